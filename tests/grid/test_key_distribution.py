"""Tests that a key change made on a machine without a running peer reaches all training and serving members."""

import asyncio
import time
from functools import partial
from pathlib import Path

import pytest

from p2pfl.grid.node import key_distribution
from p2pfl.grid.node.key_distribution import change_and_distribute_key
from p2pfl.live.access.key_changes import change_key
from p2pfl.storage.keys.identities import local_peer_ids
from p2pfl.storage.keys.network_keys import load_key_ring
from p2pfl.trust.identity import Identity
from tests.support.live import LOOPBACK, TIMEOUT_S, Live

EVE = Identity(b"\x03" * 32).peer


@pytest.mark.waits(8)
def test_ban_reaches_training_and_serving_members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for timeout_name in ("_DISCOVERY_TIMEOUT_S", "_KEY_TIMEOUT_S"):  # discovery is slower on a busy machine
        monkeypatch.setattr(key_distribution, timeout_name, TIMEOUT_S)
    with (
        Live(tmp_path / "ann") as ann_machine,
        Live(tmp_path / "bob", ann_machine) as bob_machine,
        Live(tmp_path / "carol", ann_machine) as carol_machine,
    ):
        network = ann_machine.network

        def use_home(live: Live) -> None:
            monkeypatch.setenv("P2PFL_HOME", str(live.home))

        bob = bob_machine.start(
            "bob",
            "--data",
            "tests.support.live:row_one",
            "--model",
            "tests.support.live:small_model",
            "--min-peers",
            "9",
            "--no-page",
        )
        carol = carol_machine.command(
            "carol", "serve", "--name", "carol", "--network", network, "--interface", LOOPBACK
        )
        bob_machine.wait_until("bob is listening", lambda: bob.output_contains("bob is listening in network"))
        carol_machine.wait_until("carol is listening", lambda: carol.output_contains("carol is in network"))
        use_home(ann_machine)
        ring = load_key_ring(network)
        assert ring is not None
        changed, notified = asyncio.run(change_and_distribute_key(network, partial(change_key, ring, EVE), LOOPBACK))
        ids = set()
        for live in (bob_machine, carol_machine):
            use_home(live)
            ids |= set(local_peer_ids(network).values())
            deadline = time.monotonic() + TIMEOUT_S
            while (current_ring := load_key_ring(network)) != changed.ring and time.monotonic() < deadline:
                time.sleep(0.05)  # polls a file that another process writes
            assert current_ring == changed.ring
        assert notified == ids
        assert changed.ring.banned == {EVE}
