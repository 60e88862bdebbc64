"""Tests for the privacy ledger across processes: an exhausted budget, a rolled-back ledger, and a killed peer."""

import shutil
import signal
from pathlib import Path
from typing import Any

import pytest

from p2pfl.budget.ledger import Ledger
from tests.support.live import Live, LiveProcess

DP_SETTINGS = {"noise": 2.0, "clip": 1.0, "batch_size": 4, "steps": 2, "min_peers": 2}


@pytest.fixture
def homes(live: Live, tmp_path: Path) -> dict[str, Path]:
    """Create a home folder with the network key for each peer."""
    original_home = live.home
    return {name: Path(shutil.copytree(original_home, tmp_path / f"home-{name}")) for name in "ab"}


def start(live: Live, homes: dict[str, Path], **settings: Any) -> list[LiveProcess]:
    peers = []
    for seat, (name, home) in enumerate(homes.items()):
        live.home = home
        peer_settings = {"seat": str(seat), "identity": home / "identity", "key": None, "target": 1.0 + seat}
        peers.append(live.peer(name, **{**DP_SETTINGS, **peer_settings, **settings}))
    return peers


def released_rounds(home: Path) -> list[int]:
    """Return the rounds recorded in a machine's ledger."""
    return [release.round for release in Ledger(home / "ledger").releases]


def test_exhausted_budget_ends_run_and_blocks_same_rows_under_any_name(live: Live) -> None:
    assert (
        live.command("limit", "privacy", "limit", "tests.support.live:row_one", "--epsilon", "4").wait_for_exit() == 0
    )
    flags = [
        "--model",
        "tests.support.live:small_model",
        "--steps",
        "2",
        "--batch-size",
        "4",
        "--noise",
        "2",
        "--delta",
        "1e-2",
    ]
    one = live.start("one", "--data", "tests.support.live:row_one", "--rounds", "30", *flags)
    two = live.start("two", "--data", "tests.support.live:row_two", "--rounds", "30", *flags)
    assert one.wait_for_exit() == 0, one.output_tail()
    assert one.logged("privacy budget", "tests.support.live:row_one", "covers only")
    assert one.logged("privacy budget", "tests.support.live:row_one", "exhausted", "epsilon")
    assert one.logged("remaining", "this dataset")
    assert (live.folder / "one" / "models" / "one.safetensors").exists()
    live.wait_until("the other peer reports the departure", lambda: two.output_contains("one has left"))
    two.signal(signal.SIGINT)
    assert two.wait_for_exit() == 0, two.output_tail()
    ledger = live.command("ledger", "privacy", "ledger")
    assert ledger.wait_for_exit() == 0
    assert ledger.output_contains("tests.support.live:row_one")

    restarted = live.start(
        "one", "--data", "tests.support.live:row_one_again", *flags, "--out", str(live.folder / "again")
    )
    live.start("two", "--data", "tests.support.live:row_two", *flags, "--out", str(live.folder / "more"))
    assert restarted.wait_for_exit() == 2, restarted.output_tail()
    assert restarted.logged(
        "tests.support.live:row_one_again", "same rows", "tests.support.live:row_one", "privacy budget"
    )
    assert restarted.logged("p2pfl privacy limit tests.support.live:row_one --epsilon")


def test_rolled_back_ledger_is_rejected_at_next_contact(live: Live, homes: dict[str, Path]) -> None:
    first = start(live, homes, rounds=3)
    live.wait_for_event(first, "Result")
    assert released_rounds(homes["a"]) == released_rounds(homes["b"]) == [0, 1, 2]
    path = homes["a"] / "ledger" / "releases.jsonl"
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(lines[0])  # simulates a backup from before the second round
    shutil.rmtree(homes["a"] / "log")  # otherwise, a notices the loss by itself and never meets b

    a, b = start(live, homes, rounds=3)
    live.wait_for_event([a], "Failed")
    assert "ledger" in a.find_events("Failed")[0]["text"]
    live.wait_until(
        "b rejects a's share", lambda: b.has_event("ShareRejected", reason="ledger put back") or b.has_event("Result")
    )
    assert not b.find_events("ShareReceived")

    new_identity = {"seat": "0", "identity": homes["a"] / "other", "key": None, "target": 1.0}
    live.home = homes["a"]
    renamed = live.peer("another", **{**DP_SETTINGS, **new_identity, "min_peers": 1, "rounds": 3})
    live.wait_for_event([renamed], "Failed")
    assert "p2pfl privacy rebuild" in renamed.find_events("Failed")[0]["text"]  # a new name does not reset the budget


@pytest.mark.parametrize("kill_round", [1, 4])
def test_killed_peer_has_recorded_every_share_that_others_received(
    live: Live, homes: dict[str, Path], kill_round: int
) -> None:
    a, b = start(live, homes, rounds=50)
    live.wait_for_event([b], "ShareReceived", round=kill_round)
    a.signal(signal.SIGKILL)
    b.signal(signal.SIGTERM)
    live.wait_for_event([b], "Result")
    received = {event["round"] for event in b.find_events("ShareReceived")}
    assert received <= set(released_rounds(homes["a"]))
    assert len(released_rounds(homes["a"])) <= len(received) + 2
