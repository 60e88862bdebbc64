"""Tests that a snapshot copies objects as `fork` does."""

import functools
import importlib
import sys
from contextlib import closing

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.runtime.shared_memory import SharedArena
from p2pfl.simulation.workers.snapshot import take_snapshot


@pytest.fixture(params=["memfd", "temporary file"])
def shared(request, monkeypatch):
    if request.param != "memfd":
        monkeypatch.delattr("os.memfd_create", raising=False)  # as on macOS
    with closing(SharedArena()) as arena:
        yield arena


@pytest.fixture
def snapshot(shared):
    with closing(SharedArena()) as copies:
        yield functools.partial(take_snapshot, shared=shared, copies=copies)


def test_views_of_shared_tensors_stay_shared(shared, snapshot):
    flags, rows = shared.zeros((3,), torch.uint8), shared.zeros((2, 3), torch.float32)
    column, array = snapshot((rows[:, 1], flags.numpy())).load()
    column += 5
    array[2] = 1
    assert (rows.tolist(), flags.tolist()) == ([[0, 5, 0], [0, 5, 0]], [0, 0, 1])
    assert rows.data_ptr() % 64 == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, 100_000])
def test_other_tensors_are_private_to_each_copy_and_keep_their_views(snapshot, size):
    values = torch.zeros(size, dtype=torch.bfloat16)
    taken = snapshot((values, values[2:], np.zeros(size), torch.zeros(0, 3)))
    whole, tail, array, empty = taken.load()
    tail[0] = array[0] = 7
    second = taken.load()
    assert (whole[2], values[2], second[0][2], second[2][0], empty.shape) == (7, 0, 0, 0, (0, 3))
    assert taken.pickled.stop - taken.pickled.start < 5000


def test_many_arrays_need_few_descriptors(shared):
    for _ in range(500):
        shared.zeros((100_000,), torch.uint8)
    assert len(shared.descriptors) < 25


@pytest.mark.slow
def test_module_keeps_parametrizations_and_gradient_hooks(snapshot):
    layer = nn.utils.parametrizations.weight_norm(nn.Linear(3, 2))
    layer.bias.register_hook(lambda gradient: 3 * gradient)
    copy = snapshot(layer).load()
    outputs = copy(torch.ones(3))
    outputs.sum().backward()
    assert torch.equal(outputs, layer(torch.ones(3)))
    assert copy.bias.grad.tolist() == [3, 3]


def test_function_keeps_its_file_name(snapshot):
    assert snapshot(lambda: 0).load().__code__.co_filename == __file__


@pytest.mark.slow
def test_views_and_mapped_files_are_not_expanded(snapshot, tmp_path):
    table = np.arange(40_000.0).reshape(200, 200)
    np.save(tmp_path / "table.npy", np.asfortranarray(table))
    mapped = np.load(tmp_path / "table.npy", mmap_mode="r")
    arrays = [table[::-1, :-1], np.lib.stride_tricks.sliding_window_view(table.ravel(), 20), mapped, mapped[5:, 3]]
    taken = snapshot(arrays)
    assert all(map(np.array_equal, taken.load(), arrays, strict=False))
    assert [buffer.span.stop - buffer.span.start for buffer in taken.buffers] == [table.nbytes]
    assert taken.pickled.stop - taken.pickled.start < 5000


CONFIG = """
import lab.code
FACTOR = 1
def set_factor(value):
    global FACTOR
    FACTOR = value
"""
CODE = """
import functools
from lab import config

@functools.cache
def cached():
    return 2 * config.FACTOR

def imports():
    import lab.config
    return 2 * lab.config.FACTOR

def imports_relatively():
    from .config import FACTOR
    return 2 * FACTOR

def looks_up():
    return globals()["cached"]()

def assigns():
    config.set_factor(8)
    return config.FACTOR

class Holder:
    @functools.cached_property
    def value(self):
        return 8

def has_lock():
    return Holder().value
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cached", "imports", "imports_relatively", "looks_up", "assigns", "has_lock"])
def test_user_modules_are_copied_with_their_current_globals(name, snapshot, tmp_path, monkeypatch, request):
    def unload():
        for module in ("lab", "lab.code", "lab.config"):
            sys.modules.pop(module, None)

    request.addfinalizer(unload)
    (tmp_path / "lab").mkdir()
    (tmp_path / "lab/config.py").write_text(CONFIG)
    (tmp_path / "lab/code.py").write_text(CODE)
    monkeypatch.syspath_prepend(tmp_path)
    code = importlib.import_module("lab.code")
    code.config.FACTOR = 4
    taken = snapshot(getattr(code, name))
    unload()
    assert taken.load()() == 8
