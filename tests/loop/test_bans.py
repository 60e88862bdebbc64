"""Tests that a ban ends the exchange of models between users' own loops, each on a machine of its own."""

import json
import logging
import time
from pathlib import Path

import pytest
import torch

import p2pfl
from p2pfl.events import RoundFinished
from tests.support.live import LOOPBACK, Live, LiveProcess
from tests.support.slack import SLACK

pytestmark = pytest.mark.waits(15)


def train(arguments: tuple[str, str, bool]) -> None:
    """Run an endless loop, and print the number of models that arrived in each round."""
    name, network, uses_prepare = arguments
    logging.root.handlers.clear()  # a fork of a pytest worker inherits handlers that would swallow the warnings
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = torch.utils.data.DataLoader(torch.ones(8, 1), batch_size=2)

    def report(event: object) -> None:
        if isinstance(event, RoundFinished):
            arrived = event.neighbors - event.missing
            print(json.dumps({"at": time.monotonic(), "event": "Round", "neighbors": arrived}), flush=True)

    options = {"name": name, "network": network, "interface": LOOPBACK, "min_peers": 3, "progress": False}
    with p2pfl.gossip(model, optimizer, every=2, topology="complete", sinks=(report,), **options) as peer:
        loader = peer.prepare(loader) if uses_prepare else loader
        while True:
            for batch in loader:
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
                time.sleep(0.01)


def rounds_since(start: float, process: LiveProcess, neighbors: int) -> int:
    return sum(event["at"] > start for event in process.find_events("Round", neighbors=neighbors))


@pytest.mark.parametrize(
    ("uses_prepare", "checks_message"),
    [
        (False, False),
        pytest.param(False, True, marks=pytest.mark.exhaustive),
        pytest.param(True, True, marks=pytest.mark.exhaustive),
    ],
)
def test_loops_continue_without_a_banned_loop(tmp_path: Path, uses_prepare: bool, checks_message: bool) -> None:
    with Live(tmp_path / "ann") as lan, Live(tmp_path / "ben", lan) as second, Live(tmp_path / "eve", lan) as third:
        machines = {"ann": lan, "ben": second, "eve": third}
        ann, ben, eve = (live.fork(name, train, (name, lan.network, uses_prepare)) for name, live in machines.items())
        lan.wait_for_event([ann, ben, eve], "Round", neighbors=2)
        known_peers = lan.home / "networks" / lan.network / "peers.json"
        lan.wait_until("ann knows eve", lambda: known_peers.exists() and '"eve"' in known_peers.read_text("utf-8"))
        assert lan.command("owner", "network", "ban", lan.network, "eve").wait_for_exit() == 0
        start = time.monotonic()

        def wait_for_rounds_without_eve(since: float) -> float:
            return lan.wait_until("rounds without eve", lambda: all(rounds_since(since, p, 1) >= 5 for p in (ann, ben)))

        noticed = wait_for_rounds_without_eve(start)
        wait_for_rounds_without_eve(noticed)
        cutoff = min(noticed, start + 10 * SLACK)
        assert [rounds_since(cutoff, eve, neighbors) for neighbors in (1, 2)] == [0, 0]
        assert [rounds_since(cutoff, each, 2) for each in (ann, ben)] == [0, 0]
        if checks_message:
            third.wait_until("eve reports its ban", lambda: eve.logged("continues alone", "banned"))
