"""Tests that the weight files that PyTorch users save are matched to a model, or rejected with the cause."""

import pickle
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file, save_model
from torch import nn

from p2pfl.errors import ModelError
from p2pfl.storage.models.weight_files import read_weights
from p2pfl.vectors.layout import module_layout
from tests.support.messages import naming
from tests.support.wrappers import Delegating

State = dict[str, torch.Tensor]


@pytest.fixture
def model() -> nn.Module:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 2))
    model[2].weight = model[0].weight
    for index, parameter in enumerate(model.parameters()):
        nn.init.constant_(parameter, index + 0.5)
    return model


def converted(state: State, dtype: torch.dtype) -> State:
    return {name: tensor.to(dtype, copy=True) for name, tensor in state.items() if tensor.is_floating_point()}


def prefixed(state: State, prefix: str) -> State:
    return {prefix + name: tensor for name, tensor in state.items()}


def assert_matches(path: Path, model: nn.Module) -> None:
    layout = module_layout(model, "mix")
    expected = {name: model.state_dict()[name] for name, _ in layout.tensors}
    torch.testing.assert_close(read_weights(path, layout), expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    "content",
    [
        lambda state: state,
        lambda state: dict(reversed(state.items())),
        lambda state: {"epoch": 3, "state_dict": prefixed(state, "model.")},
        lambda state: {"model": prefixed(state, "module._orig_mod."), "optimizer": {"state": {}}},
        lambda state: {"model_state_dict": converted(state, torch.float64), "loss": torch.tensor(1.0)},
        lambda state: converted(state, torch.float16),
    ],
)
@pytest.mark.parametrize("is_zip", [True, False])
def test_torch_files_are_recognized_by_content(
    tmp_path: Path, model: nn.Module, content: Callable[[State], object], is_zip: bool
) -> None:
    torch.save(content(model.state_dict()), tmp_path / "w.safetensors", _use_new_zipfile_serialization=is_zip)
    assert_matches(tmp_path / "w.safetensors", model)


def test_safetensors_files_and_wrapped_models(tmp_path: Path, model: nn.Module) -> None:
    save_model(model, str(tmp_path / "tied.pt"))
    save_file(converted(model.state_dict(), torch.bfloat16), tmp_path / "half.bin")
    assert_matches(tmp_path / "tied.pt", model)
    assert_matches(tmp_path / "half.bin", model)
    assert_matches(tmp_path / "tied.pt", nn.ModuleDict({"module": model}))


def test_wrapper_reads_the_state_dict_that_it_delegates(tmp_path: Path, model: nn.Module) -> None:
    torch.save(Delegating(model).state_dict(), tmp_path / "w.pt")
    expected = prefixed(read_weights(tmp_path / "w.pt", module_layout(model, "mix")), "inner.")
    torch.testing.assert_close(read_weights(tmp_path / "w.pt", module_layout(Delegating(model), "mix")), expected)


def test_tensors_saved_from_gpu(tmp_path: Path, model: nn.Module, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.serialization, "location_tag", lambda storage: "cuda:1")
    torch.save(model.state_dict(), tmp_path / "w.pt")
    assert b"cuda:1" in (tmp_path / "w.pt").read_bytes()
    assert_matches(tmp_path / "w.pt", model)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "facts"),
    [
        (lambda state: nn.Linear(2, 2), ("whole module", "model.state_dict()")),
        (lambda state: [1, 2], ("state_dict",)),
        (lambda state: {**state, "head": torch.zeros(1)}, ("'head'",)),
        (lambda state: {name: state[name] for name in state if name != "2.bias"}, ("'2.bias'",)),
        (lambda state: {**state, "0.bias": torch.zeros(3)}, ("0.bias", "[3]", "[2]")),
        (lambda state: {**state, "0.bias": torch.zeros(2, dtype=torch.int8)}, ("0.bias", "torch.int8")),
        (lambda state: {**state, "0.bias": torch.full((2,), torch.nan)}, ("0.bias", "NaN")),
        (lambda state: {**state, "2.weight": torch.zeros(2, 2)}, ("2.weight", "ties")),
    ],
)
def test_unsuitable_content_is_rejected(
    tmp_path: Path, model: nn.Module, content: Callable[[State], object], facts: tuple[str, ...]
) -> None:
    torch.save(content(model.state_dict()), tmp_path / "w.pt")
    with pytest.raises(ModelError, match=naming("w.pt", *facts)):
        read_weights(tmp_path / "w.pt", module_layout(model, "mix"))


@pytest.mark.parametrize("length", [0, 5, 100, -3])
def test_truncated_files_are_rejected(tmp_path: Path, model: nn.Module, length: int) -> None:
    torch.save(model.state_dict(), tmp_path / "w.pt")
    save_model(model, str(tmp_path / "w.safetensors"))
    torch.save(model.state_dict(), tmp_path / "old.pt", _use_new_zipfile_serialization=False)
    for path in (tmp_path / "w.pt", tmp_path / "old.pt", tmp_path / "w.safetensors"):
        path.write_bytes(path.read_bytes()[:length])
        with pytest.raises(ModelError, match=naming(path.name)):
            read_weights(path, module_layout(model, "mix"))


def test_old_format_keeps_views_among_many_storages_of_other_types(tmp_path: Path) -> None:
    flat = torch.arange(7.0)
    dtypes = (torch.bool, torch.bfloat16, torch.int64, torch.complex128, torch.float8_e5m2)
    others = [torch.ones(size).to(dtype) for size in range(20) for dtype in dtypes]
    content = {"others": others, "model": {"weight": flat[1:5].view(2, 2).T, "bias": nn.Parameter(flat[5:])}}
    torch.save(content, tmp_path / "w.pt", _use_new_zipfile_serialization=False)
    weights = read_weights(tmp_path / "w.pt", module_layout(nn.Linear(2, 2), "mix"))
    assert weights["weight"].tolist() == [[1, 3], [2, 4]]
    assert weights["bias"].tolist() == [5, 6]


def test_old_format_runs_no_code(tmp_path: Path, model: nn.Module) -> None:
    class CreatesFile:
        def __reduce__(self):
            return Path.touch, (tmp_path / "created",)

    for content in (model, {"model": model.state_dict(), "extra": CreatesFile()}):
        torch.save(content, tmp_path / "w.pt", _use_new_zipfile_serialization=False)
        with pytest.raises(ModelError, match=naming("w.pt", "could run code")):
            read_weights(tmp_path / "w.pt", module_layout(model, "mix"))
    assert not (tmp_path / "created").exists()


def test_intact_file_of_another_pickle_format_is_not_called_damaged(tmp_path: Path, model: nn.Module) -> None:
    (tmp_path / "plain.pt").write_bytes(pickle.dumps(model.state_dict()))
    torch.save(model.state_dict(), tmp_path / "old.pt", pickle_protocol=4, _use_new_zipfile_serialization=False)
    for name in ("plain.pt", "old.pt"):
        with pytest.raises(ModelError, match=naming(name, "pickle.dump", "pickle_protocol")):
            read_weights(tmp_path / name, module_layout(model, "mix"))
