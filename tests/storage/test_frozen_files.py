"""Tests that model files contain all parameters, whether or not the run's vectors included the frozen ones."""

from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import nn

from p2pfl.storage.models.checkpoint import CheckpointContents, CheckpointFiles
from p2pfl.storage.models.model_files import CheckpointMetadata, ModelMetadata, read_layout, read_vector, save_model
from p2pfl.vectors.layout import ModelLayout, module_layout, module_to_vector

METADATA = CheckpointMetadata(peer="p", seat="0", name="a", network="n", incarnation=0, round=3, settings={})


class Tied(nn.Module):
    """A model whose last layer shares the frozen weights of its first layer."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.first = nn.Linear(4, 4).requires_grad_(False)
        self.middle = nn.Linear(4, 4)
        self.last = nn.Linear(4, 4)
        self.last.weight = self.first.weight


def write_file(path: Path, model: nn.Module, layout: ModelLayout, kind: str) -> Path:
    if kind == "model":
        save_model(path, module_to_vector(model, layout), layout, ModelMetadata())
    else:
        CheckpointFiles(path, print).write(
            CheckpointContents(METADATA, module_to_vector(model, layout), model_metadata=ModelMetadata()), layout
        )
    return path


@pytest.mark.parametrize("kind", ["model", "checkpoint"])
@pytest.mark.parametrize("writer_has_frozen", [True, False])
@pytest.mark.parametrize("reader_has_frozen", [True, False])
def test_files_load_with_or_without_frozen_parameters_in_layout(
    tmp_path: Path, kind: str, writer_has_frozen: bool, reader_has_frozen: bool
) -> None:
    saved, other = Tied(1), Tied(2)
    path = write_file(tmp_path / "a.safetensors", saved, module_layout(saved, include_frozen=writer_has_frozen), kind)
    layout = module_layout(other, include_frozen=reader_has_frozen)
    vector = read_vector(path, layout) if kind == "model" else CheckpointFiles(path, print).read(layout).vector
    assert torch.equal(vector, module_to_vector(saved, module_layout(saved, include_frozen=reader_has_frozen)))
    # A frozen weight is loaded into the module only if it is not part of the vector.
    assert torch.equal(other.first.weight, saved.first.weight) == (not reader_has_frozen)


@pytest.mark.parametrize("kind", ["model", "checkpoint"])
def test_file_bytes_do_not_depend_on_sharing_frozen_parameters(tmp_path: Path, kind: str) -> None:
    """This lets peers of release 0.1.0 read the file, and lets a relay average it with their files."""
    model = Tied(1)
    files = [
        write_file(tmp_path / str(frozen), model, module_layout(model, include_frozen=frozen), kind)
        for frozen in (True, False)
    ]
    assert files[0].read_bytes() == files[1].read_bytes()


def test_plain_pytorch_loads_original_and_rewritten_files(tmp_path: Path) -> None:
    saved, other = Tied(1), Tied(2)
    path = write_file(tmp_path / "a.safetensors", saved, module_layout(saved, include_frozen=False), "model")
    layout = read_layout(path)
    assert layout == module_layout(saved)
    save_model(tmp_path / "b.safetensors", read_vector(path, layout), layout, ModelMetadata())
    for file in (path, tmp_path / "b.safetensors"):
        other.load_state_dict(safetensors.torch.load_file(file))
        assert all(map(torch.equal, other.parameters(), saved.parameters(), strict=False))
