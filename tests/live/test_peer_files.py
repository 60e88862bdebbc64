"""Tests that a run's model survives write failures, through a fallback folder or a checkpoint."""

import asyncio
import json
import os
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl.cli.app import main
from p2pfl.events import RoundFinished, RunEvent, Warned
from p2pfl.learning.models.load import load_model
from p2pfl.learning.models.named import build_model
from p2pfl.live.peer import Peer, Result, no_discovery
from p2pfl.live.state.peer_files import PeerFiles
from p2pfl.network.memory import MemoryNetwork, MemoryTransport
from p2pfl.network.transport import TransportHandlers
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import home
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.storage.models.model_files import CheckpointMetadata, ModelMetadata
from p2pfl.vectors.layout import ModelLayout, module_layout
from tests.support.messages import mentions
from tests.support.platforms import FILE_EXISTS

METADATA = ModelMetadata(model="logistic", input_shape=(2,), outputs=1, task="regression", peer="ann", round=3)
VECTOR = torch.tensor([1.0, 2.0, 3.0])
LAYOUT = module_layout(build_model("logistic", (2,), 1, seed=0))


def block_folder(folder: Path) -> Path:
    """Create a file at the folder's path, so that not even root can write into the folder."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    folder.write_text("in the way")
    return folder


def write_checkpoint(files: PeerFiles, round: int) -> None:
    metadata = CheckpointMetadata(
        peer="a", seat="0", name="ann", network="home", incarnation=0, round=round, settings={}
    )
    files.generations.write(CheckpointContents(metadata, VECTOR, model_metadata=METADATA), LAYOUT)


def isolated_peer_options(out: Path) -> dict[str, Any]:
    """Return the arguments for a peer that trains in isolation and writes its files to `out`."""
    transport = MemoryTransport(MemoryNetwork(), "memory:1")
    return {
        "network": "n",
        "transport": transport,
        "discovery": no_discovery,
        "out": out,
        "device": "cpu",
        "min_peers": 1,
    }


def load_weights(path: Path | None, model: nn.Module | None = None) -> list[float]:
    assert path is not None
    return torch.cat([parameter.detach().flatten() for parameter in load_model(path, model).parameters()]).tolist()


@pytest.mark.fault(57)
def test_model_is_saved_in_home_if_output_folder_is_unwritable(tmp_path: Path) -> None:
    block_folder(tmp_path / "models")
    result = PeerFiles(tmp_path, "ann", pytest.fail).save_final_model(VECTOR, LAYOUT, METADATA)
    assert result.file is not None
    assert result.file.parent == home() / "rescued"
    assert load_weights(result.file) == [1.0, 2.0, 3.0]
    assert mentions(result.error, "cannot save the model", tmp_path / "models", FILE_EXISTS, result.file)


@pytest.mark.fault(57)
@pytest.mark.parametrize(
    ("before", "facts"),
    [
        (None, ("no checkpoint", "lost")),
        (2, ("ann.safetensors", "round 2", "--resume")),
        (3, ("ann.safetensors", "last round", "model file")),
    ],
)
def test_save_error_names_recovery_option_if_no_folder_is_writable(
    tmp_path: Path, before: int | None, facts: tuple[str, ...]
) -> None:
    block_folder(tmp_path / "models")
    block_folder(home() / "rescued")
    files = PeerFiles(tmp_path, "ann", pytest.fail)
    if before is not None:
        write_checkpoint(files, before)
    result = files.save_final_model(VECTOR, LAYOUT, METADATA)
    assert result.file is None
    assert mentions(result.error, *facts)


def test_checkpoint_loads_as_model_file(tmp_path: Path) -> None:
    files = PeerFiles(tmp_path, "ann", pytest.fail)
    write_checkpoint(files, 3)
    assert load_weights(files.generations.path) == [1.0, 2.0, 3.0]


def test_model_recovered_from_checkpoint_has_buffers_and_tied_weights(tmp_path: Path) -> None:
    module = nn.Linear(2, 1)
    module.register_buffer("scale", torch.tensor(3.0))
    module.register_parameter("again", module.bias)
    files, layout = PeerFiles(tmp_path, "ann", pytest.fail), module_layout(module)
    metadata = CheckpointMetadata(peer="a", seat="0", name="ann", network="home", incarnation=0, round=3, settings={})
    files.generations.write(CheckpointContents(metadata, VECTOR, model_metadata=METADATA), layout)
    assert torch.equal(files.generations.read(layout).vector, VECTOR)
    path = files.final_model(metadata)
    assert path is not None
    assert {name: tensor.tolist() for name, tensor in load_file(path).items()} == {
        "weight": [[1.0, 2.0]],
        "bias": [3.0],
        "again": [3.0],
        "scale": 3.0,
    }


def test_metrics_are_synced_to_disk_before_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    metrics_file = tmp_path / "metrics.csv"
    metrics_file.write_text("round\n0\n")
    files = PeerFiles(tmp_path, "ann", pytest.fail)
    synced: list[tuple[bool, bool]] = []

    def sync(descriptor: int) -> None:
        synced.append((os.fstat(descriptor).st_ino == metrics_file.stat().st_ino, files.generations.exists))

    monkeypatch.setattr(atomic_files, "sync", sync)
    metadata = CheckpointMetadata(peer="a", seat="0", name="ann", network="home", incarnation=0, round=1, settings={})
    assert files.save_checkpoint(CheckpointContents(metadata, VECTOR), LAYOUT)
    assert synced == [(True, False), (False, False)]  # first the metrics, then the checkpoint before its rename


@pytest.mark.exhaustive
def test_at_most_one_round_finishes_before_first_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    had_checkpoint: list[bool] = []  # whether a checkpoint existed at the end of each round
    second_round_finished, save = threading.Event(), PeerFiles.save_checkpoint

    def save_slowly(files: PeerFiles, contents: CheckpointContents, layout: ModelLayout) -> bool:
        if not files.generations.exists:
            second_round_finished.wait(0.5)  # simulates a disk so slow that this small model could finish many rounds
        return save(files, contents, layout)

    def record_round(event: RunEvent) -> None:
        if isinstance(event, RoundFinished):
            had_checkpoint.append(files.generations.exists)
            if len(had_checkpoint) > 1:
                second_round_finished.set()

    monkeypatch.setattr(PeerFiles, "save_checkpoint", save_slowly)
    files = PeerFiles(tmp_path, "ann", pytest.fail)
    peer = Peer(
        "ann",
        nn.Linear(2, 1),
        (torch.ones(4, 2), torch.ones(4, 1)),
        **isolated_peer_options(tmp_path),
        sinks=(record_round,),
    )
    assert asyncio.run(peer.run(4)).round == 4
    assert had_checkpoint == [False, True, True, True]


class FailsOnCloseTransport(MemoryTransport):
    """A transport that raises an error when it is closed."""

    @asynccontextmanager
    async def serve(self, service: TransportHandlers) -> AsyncIterator[None]:
        async with super().serve(service):
            yield
        raise AttributeError("'NoneType' object has no attribute '_abort'")


@pytest.mark.slow
def test_transport_close_error_preserves_model_and_result(tmp_path: Path) -> None:
    events: list[RunEvent | Result] = []
    samples = (torch.ones(4, 2), torch.ones(4, 1))
    peer = Peer(
        "ann",
        nn.Linear(2, 1),
        samples,
        **isolated_peer_options(tmp_path) | {"transport": FailsOnCloseTransport(MemoryNetwork(), "memory:1")},
        sinks=(events.append,),
    )
    result = asyncio.run(peer.run(2, on_result=events.append))
    assert result.round == 2
    assert result.file == tmp_path / "models" / "ann.safetensors"
    assert result.vector is not None
    assert load_weights(result.file, nn.Linear(2, 1)) == result.vector.tolist()
    assert events[-2] is result  # the result was reported before the transport was closed
    assert isinstance(events[-1], Warned)
    assert mentions(events[-1].text, "network", "close", "AttributeError", "'NoneType'")


@pytest.mark.system
@pytest.mark.fault(57)
def test_start_exits_with_error_if_model_save_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    create_network("home")
    monkeypatch.setenv("COLUMNS", "400")
    monkeypatch.chdir(tmp_path)
    block_folder(tmp_path / "run" / "models")
    flags = ["--min-peers", "1", "--rounds", "1", "--steps", "1", "--device", "cpu", "--interface", "127.0.0.1"]
    monkeypatch.setattr(sys, "argv", ["p2pfl", "start", "--name", "ann", "--data", "digits", "--out", "run", *flags])
    with pytest.raises(SystemExit) as exit_info:
        main()
    assert exit_info.value.code == 2
    out, err = capfd.readouterr()
    [rescued] = (home() / "rescued").iterdir()
    assert err.count("\n") == 1
    assert mentions(err, "cannot save the model", Path("run/models"), FILE_EXISTS, rescued)
    assert "cannot save the model" not in out  # the error is printed only once, at the end
    assert json.loads((tmp_path / "run" / "summary.json").read_text(encoding="utf-8"))["model"] == str(rescued)
