"""Tests a held and named run with dealt partitions, with `p2pfl start` processes."""

import json

import pytest

from p2pfl.storage.models.model_files import read_checkpoint_metadata
from tests.support.live import Live


@pytest.mark.exhaustive
def test_opener_starts_and_ends_a_named_run_with_files(live: Live) -> None:
    flags = "--run", "monday", "--no-page", "--alone", "no"
    teacher = live.start("teacher", *flags, "--hold", "--part", "auto/30", "--rounds", "0")
    peers = teacher, live.start("ann", *flags, "--part", "auto")
    lost = live.start("lost", "--run", "mondy", "--no-page")
    live.wait_until("a hint at the other run", lambda: lost.logged("--run monday"))
    live.wait_until("both are ready", lambda: teacher.output_contains("2 ready"))
    (live.folder / "teacher/start").touch()
    live.wait_until("a checkpoint", lambda: all(any(live.folder.glob(f"{p.name}/checkpoints/*s")) for p in peers))
    (live.folder / "teacher/end").touch()
    assert [peer.wait_for_exit() for peer in peers] == [0, 0]
    assert "teacher" in json.loads((live.folder / "ann/summary.json").read_text(encoding="utf-8"))["stopped_by"]
    assert (live.folder / "ann/models/ann.safetensors").exists()
    saved = [read_checkpoint_metadata(live.folder / f"{p.name}/checkpoints/{p.name}.safetensors") for p in peers]
    assert saved[0].part != saved[1].part
    refused = live.start("ann", "--resume", "--part", "auto", "--no-page")
    assert refused.wait_for_exit() == 2
    assert refused.logged("--run monday")
