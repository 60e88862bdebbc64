"""Tests that a second run in the same output folder is rejected before it changes anything."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

import p2pfl
from p2pfl.cli.app import app
from p2pfl.errors import FolderInUse, UsageError
from p2pfl.events import Listening, RunEvent
from p2pfl.live.peer import Peer, no_discovery
from p2pfl.simulation import simulate as simulation
from p2pfl.storage.run_lock import lock_run_folder
from tests.support.platforms import HAS_SYMLINKS, needs_fork

SMALL = {"peers": 2, "rounds": 1, "steps": 1, "model": "logistic", "data": "mnist10k"}
START = ("start", "--insecure", "--no-page", "--min-peers", "1", "--rounds", "1", "--model", "logistic")


def contents(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "words",
    [
        START,
        (*START, "--resume"),
        ("demo", "--no-page"),
        ("simulate", "--peers", "2", "--rounds", "1"),
        ("sweep", "--grid", "seed=0 1", "--peers", "2", "--rounds", "1"),
    ],
    ids=" ".join,
)
def test_command_is_rejected_while_empty_folder_is_locked(tmp_path: Path, words: tuple[str, ...]) -> None:
    folder = tmp_path / "runs" / "first"
    with lock_run_folder(folder):
        alias = folder / ".." / "first"
        if HAS_SYMLINKS:
            alias = tmp_path / "link"
            alias.symlink_to(folder, target_is_directory=True)
        before = contents(folder.parent)
        for out in (folder, alias):
            assert isinstance(CliRunner().invoke(app, [*words, "--out", str(out)]).exception, FolderInUse)
        assert contents(folder.parent) == before
    assert list(folder.parent.iterdir()) == []


@pytest.mark.slow
def test_simulation_is_rejected_if_another_finishes_while_it_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "run"
    with monkeypatch.context() as patch:

        def lock_after_other_run(path: Path) -> object:
            patch.undo()
            p2pfl.simulate(SMALL, out=folder, seed=1)
            return lock_run_folder(path)

        patch.setattr(simulation, "lock_run_folder", lock_after_other_run)
        with pytest.raises(UsageError, match="already contains a run"):
            p2pfl.simulate(SMALL, out=folder, seed=2)
    assert "seed = 1" in (folder / "recipe.toml").read_text(encoding="utf-8")


@pytest.mark.slow
def test_simulation_holds_lock_while_baselines_run(tmp_path: Path) -> None:
    baselines_started = []

    def try_lock(progress_event: object) -> None:
        with pytest.raises(FolderInUse), lock_run_folder(tmp_path / "run"):
            pass
        baselines_started.append((tmp_path / "run" / "references").exists())

    p2pfl.simulate(SMALL, out=tmp_path / "run", references=["alone"], progress=try_lock)
    assert baselines_started[-1]


LOCK_HOLDER_SCRIPT = """
import os, sys
from pathlib import Path
from p2pfl.storage.run_lock import lock_run_folder
with lock_run_folder(Path(sys.argv[1])):
    if os.fork() == 0:
        print("forked", flush=True)
    sys.stdin.read()
    os._exit(0)
"""


@needs_fork
def test_sigkill_releases_lock_despite_surviving_forked_worker(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    command = [sys.executable, "-c", LOCK_HOLDER_SCRIPT, str(folder)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"forked\n"
        with pytest.raises(FolderInUse), lock_run_folder(folder):
            pass
        holder.kill()
        holder.wait()
        with lock_run_folder(folder):
            pass


def peer(name: str, folder: Path, **overrides: object) -> Peer:
    data = torch.zeros(8, 2), torch.zeros(8, dtype=torch.long)
    options = {"insecure": True, "discovery": no_discovery, "min_peers": 1, "rounds": 1, **overrides}
    return Peer(name, nn.Linear(2, 2), data, out=folder, **options)


@pytest.mark.slow
def test_peers_share_folder_only_under_different_names(tmp_path: Path) -> None:
    async def scenario() -> None:
        listening = asyncio.Event()

        def sink(event: RunEvent) -> None:
            if isinstance(event, Listening):
                listening.set()

        first = peer("a b?", tmp_path, min_peers=2, sinks=(sink,))
        waiting = asyncio.create_task(first.run())
        await listening.wait()
        with pytest.raises(FolderInUse):
            await peer("a b!", tmp_path, network="other").run()  # maps to the same file names
        await peer("bob", tmp_path).run()
        first.stop()
        await waiting

    asyncio.run(scenario())
    assert (tmp_path / "models" / "bob.safetensors").exists()
    assert not list(tmp_path.glob(".*"))


@pytest.mark.exhaustive
def test_peer_does_not_overwrite_model_saved_since_its_creation(tmp_path: Path) -> None:
    first, second = peer("ann", tmp_path), peer("ann", tmp_path)
    first.run_sync()
    before = contents(tmp_path)
    with pytest.raises(FolderInUse):
        second.run_sync()
    for again in (first, peer("ann", tmp_path)):
        with pytest.raises(UsageError, match="resume"):
            again.run_sync()
    assert contents(tmp_path) == before
