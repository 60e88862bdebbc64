"""Tests that p2pfl survives the loss of any private name of another library."""

import ast
import asyncio
import json
from pathlib import Path

import aiohttp
import numpy as np
import pytest

from p2pfl.errors import Unreachable
from p2pfl.network.http.client import fetch_status
from tests.support import programs
from tests.support.messages import mentions, naming
from tests.support.private_names import NAMES, PackageCopy, files_by_name, foreign_names

CHECKS = Path(__file__).parent / "support" / "private_name_checks.py"


@pytest.fixture(scope="session")
def package(tmp_path_factory):
    return PackageCopy(tmp_path_factory.mktemp("package"))


@pytest.fixture
def run_without(package, tmp_path):
    def run(names, *checks):
        package.hide(names)
        return programs.python(str(CHECKS), str(package.folder), *checks, within_s=60, cwd=tmp_path)

    return run


def assert_commands_worked(result, folder):
    assert result.returncode == 0, result.stderr
    assert list(folder.glob("demo/models/*.safetensors"))
    assert (folder / "simulated" / "summary.json").exists()


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from torch._a import _b", {"_a", "_b"}),
        ("import torch._a as a", {"_a"}),
        ("layer._a.b(_c=1).__name__", {"_a", "_c"}),
        ("getattr(layer, '_a', ())", {"_a"}),
        ("import queue\nclass A(queue.Queue):\n def _put(self): self._own = 1", {"_put"}),
        ("from threading import Event\nclass A(Event):\n def f(self): self._flag = 1", {"_flag"}),
        ("class A:\n _own = 1\n def f(self, other): return other._own, other._replace(), f'{self}_s'", set()),
    ],
)
def test_scan_finds_each_kind_of_use(source, expected):
    assert foreign_names(ast.parse(source), inherited=set()) == expected


@pytest.mark.system
def test_source_uses_exactly_the_listed_names():
    assert {name: files for name, files in files_by_name().items() if name not in NAMES} == {}
    assert sorted(files_by_name()) == NAMES


@pytest.mark.system
@pytest.mark.computes
def test_demo_and_simulate_work_without_all_names(run_without, tmp_path):
    assert_commands_worked(run_without(NAMES, "commands", "imports", "inspection"), tmp_path)


@pytest.mark.exhaustive
@pytest.mark.computes
@pytest.mark.parametrize("name", NAMES)
def test_demo_and_simulate_work_without_one_name(name, run_without, tmp_path):
    assert_commands_worked(run_without([name], "commands"), tmp_path)


@pytest.mark.exhaustive
def test_fallbacks_train_the_same_models(run_without, tmp_path):
    def train(names):
        result = run_without(names, "training")
        assert result.returncode == 0, result.stderr
        return json.loads((tmp_path / "training.json").read_text(encoding="utf-8"))

    expected = train([])
    actual = train(NAMES)
    for case, vectors in expected.items():
        np.testing.assert_allclose(actual[case], vectors, atol=1e-10, err_msg=case)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "check"),
    [
        pytest.param("_python_dispatch", "private_training", marks=pytest.mark.system),
        ("_schema", "private_training"),
        ("_bit_generator", "private_training"),
        ("_schema", "safe_graph"),
        ("_ops", "safe_graph"),
        ("_parameters", "safe_graph"),
        ("_make_wrapper_subclass", "remote_tensor"),
    ],
)
def test_feature_refuses_without_its_name(name, check, run_without):
    error = run_without([name], check).stderr.splitlines()[-1]
    assert mentions(error, "p2pfl.errors", f"{name}_hidden", "Upgrade p2pfl")


def test_client_refuses_other_machines_if_it_cannot_choose_their_route(monkeypatch):
    monkeypatch.delattr(aiohttp.TCPConnector, "_create_connection")
    monkeypatch.delattr(aiohttp.BaseConnector, "_create_connection")
    monkeypatch.setattr(aiohttp.BaseConnector, "connect", lambda *_: pytest.fail("the client tried to connect"))
    with pytest.raises(Unreachable, match=naming("aiohttp", "_create_connection")):
        asyncio.run(fetch_status("peer.invalid:1"))
