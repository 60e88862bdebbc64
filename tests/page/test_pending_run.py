"""Tests for the page of a run whose folder does not exist yet when the page is opened."""

import asyncio
import threading
import time
from contextlib import closing
from pathlib import Path

import pytest

from p2pfl.errors import P2pflError
from p2pfl.events import Listening, RoundFinished, Started
from p2pfl.page import pending_run
from p2pfl.page.machine import MachineSite
from p2pfl.page.pending_run import PendingRunSite
from p2pfl.page.server import serve_page
from p2pfl.telemetry.run_folder.writer import RunFolderSink
from tests.support.messages import mentions
from tests.support.page_client import EventStreamClient


def test_pending_run_is_shown_from_before_start_to_last_round(tmp_path: Path) -> None:
    site = PendingRunSite(tmp_path / "run", "simulation")
    assert list(site.home()) == ["soon"]
    assert mentions(site.home()["soon"], "simulation")
    assert (site.run("run"), site.sweep("run")) == (None, None)
    with pytest.raises(P2pflError, match="not started"):
        asyncio.run(site.infer("run", {}))
    sink = RunFolderSink(tmp_path / "run", pytest.fail)
    sink.open()
    sink(Listening(peer="a", name="ann", seat="0", addresses=()))
    sink(Started(peer="a", settings={"rounds": 2}, round=0, members=("ann",)))
    view = site.run(site.home()["only"])
    assert view is not None
    unsubscribe = view.subscribe(lambda: None)
    for round in range(2):
        sink(RoundFinished(peer="a", round=round, steps=1, neighbors=0, missing=0, test_accuracy=0.5))
    sink.close()
    site.finish()
    update, _ = view.changes_since()
    unsubscribe()
    assert update is not None
    assert update.cells["round"] == [0, 1]


def test_slow_final_refresh_does_not_block_finish(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    release, refreshed = threading.Event(), threading.Event()

    def slow_refresh(machine: MachineSite) -> None:
        release.wait(60)
        refreshed.set()

    monkeypatch.setattr(pending_run, "_FINAL_UPDATE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(MachineSite, "refresh", slow_refresh)
    sink = RunFolderSink(tmp_path, pytest.fail)
    sink.open()
    site = PendingRunSite(tmp_path, "simulation")
    assert "only" in site.home()
    site.finish()
    assert not refreshed.is_set()
    release.set()
    sink.close()


@pytest.mark.slow
def test_open_page_receives_the_end_of_a_sweep_that_is_slow_to_read(tmp_path, monkeypatch) -> None:
    progress = {"done": 5}

    def read_sweep(machine: MachineSite, id: str) -> dict[str, int]:
        snapshot = dict(progress)
        time.sleep(1.5 if snapshot["done"] == 6 else 0)  # longer than a stopping server waits
        return snapshot

    monkeypatch.setattr(MachineSite, "sweep", read_sweep)
    (tmp_path / "results.csv").touch()
    site = PendingRunSite(tmp_path, "sweep")
    with serve_page(site) as address:
        stream = EventStreamClient(address, "sweeps/x")
        assert stream.data() == {"done": 5}
        progress["done"] = 6
        site.finish()
    with closing(stream):
        assert stream.data() == {"done": 6}
