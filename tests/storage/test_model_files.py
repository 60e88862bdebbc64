"""Tests that model files and checkpoints are written atomically, and that loading them never runs untrusted code."""

import json
import os
import sys
import time
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import nn

from p2pfl.errors import ModelError
from p2pfl.learning.models.load import load_model
from p2pfl.learning.models.named import build_model
from p2pfl.storage.models.model_files import (
    CheckpointMetadata,
    ModelMetadata,
    read_checkpoint_metadata,
    read_layout,
    read_model_metadata,
    read_vector,
    save_model,
)
from p2pfl.vectors.layout import module_layout
from tests.support.messages import mentions, naming
from tests.support.platforms import needs_fifos, needs_resource_limits
from tests.support.slack import SLACK

METADATA = ModelMetadata(
    model="mlp:hidden=3",
    input_shape=(4,),
    outputs=2,
    task="classification",
    labels=("cat", "dög"),
    preparation={"kind": "array", "shape": [4]},
    data="pets",
    network="home",
    peer="alice",
    round=7,
)


def mlp(seed: int = 0) -> nn.Module:
    return build_model("mlp:hidden=3", (4,), 2, seed)


def vector_of(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])


def write(path: Path, model: nn.Module, facts: ModelMetadata = METADATA) -> Path:
    save_model(path, vector_of(model), module_layout(model), facts)
    return path


def load_error(path: Path, model: nn.Module | None = None) -> str:
    with pytest.raises(ModelError) as caught:
        load_model(path, model)
    assert "\n" not in str(caught.value)
    return str(caught.value)


# Round trips


def test_model_round_trip_is_exact(tmp_path: Path) -> None:
    model = mlp(1)
    path = write(tmp_path / "new" / "alice.safetensors", model)
    loaded = load_model(path)
    assert torch.equal(vector_of(loaded), vector_of(model))
    assert not loaded.training
    assert read_model_metadata(path) == METADATA
    assert torch.equal(read_vector(path, module_layout(model)), vector_of(model))
    assert os.listdir(path.parent) == ["alice.safetensors"]  # noqa: PTH208  # includes hidden files


def test_model_file_is_plain_safetensors(tmp_path: Path) -> None:
    model = mlp(1)
    with safe_open(write(tmp_path / "m.safetensors", model), framework="pt") as file:
        assert {name: tuple(file.get_tensor(name).shape) for name in file.keys()} == {  # noqa: SIM118
            name: tuple(parameter.shape) for name, parameter in model.named_parameters()
        }


class TiedModel(nn.Module):
    """A module with constant buffers of several dtypes, and tied input and output weights."""

    def __init__(self, position: float = 0.5) -> None:
        super().__init__()
        self.words, self.out = nn.Embedding(5, 2), nn.Linear(2, 5, bias=False)
        self.out.weight = self.words.weight
        self.register_buffer("positions", torch.tensor([[position], [1.0]]))
        self.register_buffer("mask", torch.tensor([True, False]))
        self.register_buffer("steps", torch.tensor(7))
        self.register_buffer("nothing", torch.empty(0))
        self.register_buffer("unsaved", torch.zeros(2), persistent=False)


def test_plain_pytorch_loads_constants_and_tied_weights_strictly(tmp_path: Path) -> None:
    model, other = TiedModel(), TiedModel(9.0)
    path = tmp_path / "m.safetensors"
    save_model(path, vector_of(model), module_layout(model), METADATA)
    other.load_state_dict(load_file(path), strict=True)
    assert other.positions.tolist() == [[0.5], [1.0]]
    assert torch.equal(other.out.weight, model.words.weight)
    assert read_layout(path) == module_layout(model)
    assert torch.equal(read_vector(path, module_layout(model)), vector_of(model))
    save_model(tmp_path / "again", vector_of(model), read_layout(path), METADATA)  # as when saving an averaged model
    TiedModel().load_state_dict(load_file(tmp_path / "again"), strict=True)


def test_load_model_restores_saved_constants(tmp_path: Path) -> None:
    path = write(tmp_path / "m.safetensors", TiedModel(0.25))
    loaded = load_model(path, TiedModel(9.0))
    assert loaded.get_buffer("positions").tolist() == [[0.25], [1.0]]


def test_release_0_1_0_file_without_constants_loads(tmp_path: Path) -> None:
    model, path = TiedModel(), tmp_path / "m.safetensors"
    save_file({"words.weight": model.words.weight.detach()}, path, {"p2pfl": '{"model":"","round":7}'})
    loaded = load_model(path, TiedModel(9.0))
    assert torch.equal(loaded.get_parameter("out.weight"), model.words.weight)
    assert loaded.get_buffer("positions").tolist() == [[9.0], [1.0]]


def test_read_layout_returns_model_layout(tmp_path: Path) -> None:
    for model in (mlp(), mlp().double()):
        assert read_layout(write(tmp_path / "model", model)) == module_layout(model)
    save_file({"a": torch.zeros(2), "b": torch.zeros(2, dtype=torch.int64)}, tmp_path / "mixed")
    with pytest.raises(ModelError, match=naming("F32", "I64", "F64")):
        read_layout(tmp_path / "mixed")


def test_float64_model_round_trips(tmp_path: Path) -> None:
    model = nn.Linear(2, 2).double()
    path = write(tmp_path / "m.safetensors", model, ModelMetadata())
    loaded = load_model(path, nn.Linear(2, 2).double())
    assert torch.equal(vector_of(loaded), vector_of(model))
    assert "torch.float64" in load_error(path, nn.Linear(2, 2))


def test_load_model_fills_custom_module(tmp_path: Path) -> None:
    model, other = nn.Sequential(nn.Linear(2, 2)), nn.Sequential(nn.Linear(2, 2))
    path = write(tmp_path / "m.safetensors", model, ModelMetadata(model="somebody.elses:net"))
    assert load_model(path, other) is other
    assert torch.equal(vector_of(other), vector_of(model))


def test_checkpoint_round_trips(tmp_path: Path) -> None:
    metadata = CheckpointMetadata(
        peer="a" * 26,
        seat="0",
        name="alice",
        network="home",
        incarnation=2,
        round=5,
        settings={"rounds": 3},
        recipe={"rounds": 3, "lr": 0.1},
    )
    model = mlp(2)
    path = tmp_path / "alice.safetensors"
    save_model(path, vector_of(model), module_layout(model), metadata)
    assert read_checkpoint_metadata(path) == metadata
    assert torch.equal(read_vector(path, module_layout(model)), vector_of(model))


# Untrusted files


@pytest.mark.parametrize("spec", ["danger:net", "os:getcwd", ""])
def test_module_named_in_file_is_never_imported(tmp_path: Path, spec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "danger.py").write_text("open('ran', 'w')\ndef net():\n    open('ran', 'w')\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    path = write(tmp_path / "m.safetensors", nn.Linear(2, 2), ModelMetadata(model=spec))
    assert "not contain a built-in model" in load_error(path)
    assert "with --model" in load_error(path)
    assert "danger" not in sys.modules
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (ModelMetadata(model="perceiver", input_shape=(4,), outputs=2), ("model 'perceiver'",)),
        (ModelMetadata(model="mlp:hidden=-1", input_shape=(4,), outputs=2), ("an integer",)),
        (ModelMetadata(model="mlp", input_shape=(), outputs=2), ("cannot build",)),
        (ModelMetadata(model="mlp", input_shape=(-4,), outputs=2), ("cannot build",)),
        (ModelMetadata(model="mlp:hidden=4", input_shape=(4,), outputs=2), ("1.weight", "[3, 4] torch.float32")),
        (ModelMetadata(model="logistic", input_shape=(4,), outputs=2), ("same tensors",)),
    ],
)
def test_mismatched_metadata_is_rejected(tmp_path: Path, facts: ModelMetadata, expected: tuple[str, ...]) -> None:
    assert mentions(load_error(write(tmp_path / "m.safetensors", mlp(), facts)), *expected)


def test_mismatched_module_is_rejected(tmp_path: Path) -> None:
    path = write(tmp_path / "m.safetensors", mlp())
    assert "Check --model" in load_error(path, nn.Linear(4, 2))
    assert "is a BatchNorm1d" in load_error(path, nn.BatchNorm1d(3))


def test_missing_or_invalid_model_file_is_rejected(tmp_path: Path) -> None:
    assert mentions(load_error(tmp_path / "none.safetensors"), "does not exist")
    assert "Check the path" in load_error(tmp_path / "none.safetensors")
    assert mentions(load_error(tmp_path), "not a model file", "folder")
    path = tmp_path / "m.safetensors"
    for content in (b"", b"hello", b"\xff" * 100):
        path.write_bytes(content)
        assert mentions(load_error(path), "not a valid model file")
    save_file({"weight": torch.zeros(2)}, path)
    assert mentions(load_error(path), "not written", "p2pfl")
    save_file({"weight": torch.zeros(2)}, path, {"p2pfl": '{"outputs": "many"}'})
    assert mentions(load_error(path), "p2pfl", "incompatible version")


def corrupt_bytes(path: Path, how: str) -> bytes:
    """Return the bytes of a model file with one defect."""
    content = path.read_bytes()
    length = int.from_bytes(content[:8], "little")
    header, data = json.loads(content[8 : 8 + length]), content[8 + length :]
    names = [name for name in header if name != "__metadata__"]
    match how:
        case "tail":
            return content + b"tail"
        case "length 2^63":
            return (1 << 63).to_bytes(8, "little") + content[8:]
        case "length of all":
            return (len(content) - 8).to_bytes(8, "little") + content[8:]
        case "overlap":
            header[names[1]]["data_offsets"] = header[names[0]]["data_offsets"]
        case "twice":
            text = json.dumps(header, separators=(",", ":"))
            text = text[:-1] + f',"{names[0]}":{json.dumps(header[names[0]])}}}'
            return len(text).to_bytes(8, "little") + text.encode() + data
        case "100,000 tensors":
            entry = {"dtype": "F32", "shape": [0], "data_offsets": [0, 0]}
            header |= {f"t{number}": entry for number in range(100_000)}
        case "huge and empty":
            header["none"] = {"dtype": "F32", "shape": [0, 1 << 61], "data_offsets": [0, 0]}
        case "other dtype":
            header[names[0]]["dtype"] = "I32"
        case "renamed":
            header["other"] = header.pop(names[0])
        case "reshaped":
            header[names[0]]["shape"].reverse()
        case "a name of 10,000 letters":
            header["n" * 10_000] = {"dtype": "F32", "shape": [0], "data_offsets": [0, 0]}
    text = json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + data


DEFECTS = (
    "tail",
    "length 2^63",
    "length of all",
    "overlap",
    "twice",
    "100,000 tensors",
    "huge and empty",
    "other dtype",
    "renamed",
    "reshaped",
    "a name of 10,000 letters",
)
ACCEPTED_BY_SAFETENSORS = ("twice", "huge and empty")  # safetensors also accepts 100,000 empty tensors


def rejection_time_s(read: Callable[[], object]) -> float:
    """Return the shortest of five times taken to reject a file, since a single measurement may be disturbed."""
    durations = []
    for _ in range(5):
        start_time = time.perf_counter()
        with pytest.raises(ModelError):
            read()
        durations.append(time.perf_counter() - start_time)
    return min(durations)


@pytest.mark.system
@pytest.mark.alone
@pytest.mark.fault(43)
@pytest.mark.parametrize("how", DEFECTS)
def test_corrupt_file_is_rejected_within_time_and_memory_limits(tmp_path: Path, how: str) -> None:
    path = write(tmp_path / "m.safetensors", mlp())
    path.write_bytes(corrupt_bytes(path, how))
    if how in ACCEPTED_BY_SAFETENSORS:
        with safe_open(path, framework="pt") as file:
            assert file.keys()
    load_error(path)  # warm up, so that imports and one-time setup are not measured
    rng_state = torch.default_generator.get_state()
    tracemalloc.start()
    try:
        assert len(load_error(path)) < 400 + len(str(path))
        assert tracemalloc.get_traced_memory()[1] < 5e6
    finally:
        tracemalloc.stop()
    assert torch.equal(torch.default_generator.get_state(), rng_state)
    for read in (lambda: load_model(path), lambda: read_vector(path, module_layout(mlp()))):
        assert rejection_time_s(read) < 0.05 * SLACK


@pytest.mark.alone
@pytest.mark.fault(43)
@pytest.mark.parametrize(
    "facts",
    [
        ModelMetadata(model="mlp:hidden=1048576-1048576", input_shape=(1 << 20,), outputs=1),
        ModelMetadata(model="logistic", input_shape=(1 << 30, 1 << 30), outputs=1 << 30),
        ModelMetadata(model="logistic", input_shape=(4,), outputs=1 << 62),
        ModelMetadata(model="mlp:hidden=" + "-".join(["1"] * 100_000), input_shape=(4,), outputs=2),
    ],
    ids=["terabytes", "overflow", "outputs", "layers"],
)
def test_file_naming_huge_model_is_rejected_before_allocation(tmp_path: Path, facts: ModelMetadata) -> None:
    path = write(tmp_path / "m.safetensors", mlp(), facts)
    assert len(load_error(path)) < 500 + len(str(path))
    assert rejection_time_s(lambda: load_model(path)) < 0.05 * SLACK


@pytest.mark.exhaustive
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(place=st.integers(min_value=0), value=st.integers(0, 255), cut=st.integers(0, 40))
def test_mutated_file_loads_or_raises_model_error(tmp_path: Path, place: int, value: int, cut: int) -> None:
    path = write(tmp_path / "m.safetensors", mlp())
    content = bytearray(path.read_bytes())
    content[place % len(content)] = value
    path.write_bytes(content[: len(content) - cut])
    try:
        load_model(path)
    except ModelError as error:
        assert "\n" not in str(error)  # noqa: PT017  # both outcomes are valid


@needs_fifos
def test_named_pipe_is_rejected_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert mentions(load_error(tmp_path / "pipe"), "not a model file", "special file")


@pytest.mark.exhaustive
def test_model_with_too_many_tensors_is_rejected() -> None:
    with pytest.raises(ModelError, match=naming("10000 tensors", "header")):
        module_layout(nn.ParameterList([nn.Parameter(torch.zeros(1)) for _ in range(10_000)]))


def test_truncated_file_is_rejected_at_every_length(tmp_path: Path) -> None:
    path = write(tmp_path / "m.safetensors", mlp())
    content = path.read_bytes()
    for length in (*range(0, len(content), 7), len(content) - 1):
        path.write_bytes(content[:length])
        assert "is not a valid model file" in load_error(path)


def test_unknown_metadata_fields_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "m.safetensors"
    save_file({"weight": torch.zeros(2)}, path, {"p2pfl": '{"model": "mlp", "invented_later": [1]}'})
    assert read_model_metadata(path) == ModelMetadata(model="mlp")


# Atomic writes


class Crash(Exception):
    """Simulates a process crash."""


@pytest.mark.parametrize("moment", ["fsync", "replace"])
def test_crash_during_save_preserves_old_file(tmp_path: Path, moment: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write(tmp_path / "m.safetensors", mlp(1))
    crashed = []

    def crash(*arguments: Any) -> None:
        crashed.append(moment)
        raise Crash

    with monkeypatch.context() as patch:
        patch.setattr(os if moment == "fsync" else Path, moment, crash)
        with pytest.raises(Crash):
            write(path, mlp(2))
    assert crashed == [moment]
    assert torch.equal(vector_of(load_model(path)), vector_of(mlp(1)))
    assert [file.name for file in tmp_path.iterdir()] == ["m.safetensors"]


@pytest.mark.fault(57)
@needs_resource_limits
def test_full_disk_preserves_old_file(tmp_path: Path) -> None:
    import resource
    import signal

    path = write(tmp_path / "m.safetensors", mlp(1))
    old = path.read_bytes()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    previous_handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(old) - 10, limits[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            write(path, mlp(2))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, previous_handler)
    assert path.read_bytes() == old
    assert [file.name for file in tmp_path.iterdir()] == ["m.safetensors"]


def test_uncreatable_folder_raises_os_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(OSError, match="file"):
        write(tmp_path / "file" / "m.safetensors", mlp())
