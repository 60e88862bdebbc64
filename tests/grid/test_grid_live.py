"""Tests for `p2pfl serve` and `p2pfl search` as real processes: discovery, catalog updates, key rotation and bans."""

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfl.storage.keys.network_keys import load_key_ring
from tests.support.live import LOOPBACK, Live, LiveProcess
from tests.support.messages import mentions


@pytest.fixture
def live(tmp_path: Path) -> Iterator[Live]:
    with Live(tmp_path / "here") as live:
        yield live


@pytest.fixture
def other_machine(tmp_path: Path, live: Live, monkeypatch: pytest.MonkeyPatch) -> Iterator[Live]:
    """A second machine in the same network."""
    with Live(tmp_path / "there", live) as other:
        monkeypatch.setenv("P2PFL_HOME", str(other.home))
        yield other


def serve(live: Live, name: str, *arguments: str) -> LiveProcess:
    network_flags = ("--network", live.network, "--interface", LOOPBACK)
    return live.command(name, "serve", "--name", name, *network_flags, *arguments)


def search(live: Live, *arguments: str) -> LiveProcess:
    return live.command("dana", "search", "--network", live.network, "--interface", LOOPBACK, *arguments)


def publish(live: Live, name: str, *arguments: str) -> None:
    path = live.folder / "rows.csv"
    path.write_text("\n".join(["age,ill", *(f"{20 + row},{row % 2}" for row in range(40))]))
    assert live.command("owner", "dataset", "add", name, str(path), "--target", "ill", *arguments).wait_for_exit() == 0


def test_published_dataset_is_searchable_until_withdrawn(live: Live, other_machine: Live) -> None:
    publish(live, "patients", "--tags", "health")
    north, south = serve(live, "north", "--json"), serve(other_machine, "south")
    other_machine.wait_until("south receives the catalog", lambda: south.output_contains("north publishes patients"))
    hit = search(other_machine, "#health", "--json")
    assert hit.wait_for_exit() == 0, hit.output_tail()
    datasets = json.loads("\n".join(hit.out))["datasets"]
    assert [(dataset["owner"], dataset["name"], dataset["samples"], dataset["here"]) for dataset in datasets] == [
        ("north", "patients", 30, True)
    ]
    assert datasets[0]["id"] == json.loads("\n".join(north.out))["id"]
    miss = search(other_machine, "#heath")
    assert miss.wait_for_exit() == 0
    assert miss.err == [f"p2pfl: in network {live.network!r}, the tag #heath does not exist (similar tags: #health)."]
    assert live.command("owner", "dataset", "remove", "patients").wait_for_exit() == 0
    other_machine.wait_until("south receives the withdrawal", lambda: south.output_contains("north publishes nothing"))
    north.signal(signal.SIGINT)
    assert north.wait_for_exit() == 0
    other_machine.wait_until("south sees north leave", lambda: south.output_contains("north has left"))


def test_rotated_key_reaches_other_machines_and_ban_excludes_member(live: Live, other_machine: Live) -> None:
    north, south = serve(live, "north"), serve(other_machine, "south")
    other_machine.wait_until(
        "north and south are connected",
        lambda: south.output_contains("north is online") and north.output_contains("south is online"),
    )
    rotated = live.command("owner", "network", "rotate", live.network, "--json")
    assert rotated.wait_for_exit() == 0, rotated.output_tail()
    report = json.loads("\n".join(rotated.out))
    assert report["running"] == {"north": True}

    def epoch() -> int:
        ring = load_key_ring(live.network)  # reads the other machine's key ring
        return ring.epoch if ring is not None else 0

    publish(live, "patients")
    other_machine.wait_until(
        "south receives a catalog under the new key", lambda: south.output_contains("north publishes patients")
    )
    assert epoch() == report["epoch"] == 1
    banned = live.command("owner", "network", "ban", live.network, "south", "--json")
    assert banned.wait_for_exit() == 0, banned.output_tail()
    other_machine.wait_until("south reports its ban", lambda: south.output_contains("was banned from network"))
    assert epoch() == 1


def test_empty_network_and_missing_key_are_reported_with_hint(live: Live) -> None:
    empty_search = search(live, "#mnist", "--seconds", "0.2")
    assert empty_search.wait_for_exit() == 0
    assert mentions(empty_search.err[-1], "p2pfl serve")
    for command in ("serve", "search"):
        keyless = live.command("stranger", command, "--network", "nowhere")
        assert keyless.wait_for_exit() == 2
        assert "p2pfl network create nowhere" in keyless.err[1]
