"""Tests that peers behind NAT stay reachable in a large network."""

import asyncio
import json
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl.live.access import forwarder_pins
from p2pfl.live.access.forwarder_pins import forwarders_of, pin_forwarders
from p2pfl.protocol.participant import LinksPinned, PostNotice
from tests.support.internet import internet, internet_blocker
from tests.support.live import Live
from tests.support.members import members, until
from tests.support.transports import run


def test_forwarders_of_peer_are_those_it_names_or_else_the_usual_ones():
    notices = {"ann": b"hub gate", "bob": b"hub gate", "liar": b"a b c \xff", "open": b""}
    assert forwarders_of({"liar"}, notices) == {"a", "b"}
    assert forwarders_of({"open"}, notices) == forwarders_of({"unknown"}, notices) == {"hub", "gate"}
    assert forwarders_of(set(), notices) == forwarders_of({"ann"}, {}) == set()


@pytest.mark.slow
def test_hidden_peer_pins_two_forwarders_and_those_of_a_missing_neighbor(monkeypatch):
    monkeypatch.setattr(forwarder_pins, "_INTERVAL_S", 0.001)

    async def scenario():
        async with members() as start:
            hidden, hubs, events = await start(is_hidden=True), [await start() for _ in range(3)], []
            links = {hub.id: await hidden.link_to(hub) for hub in hubs}
            first, second, third = sorted(links)
            await until(lambda: set(hidden.paths.entry_forwarders()) == set(links))  # the first choice is kept
            membership = SimpleNamespace(
                members=[SimpleNamespace(peer="far")],
                is_connected=links.__contains__,
                needs_link=lambda peer: True,
                notices=lambda topic: {"far": b"gate"},
            )
            task = asyncio.create_task(pin_forwarders(hidden.paths, membership, events.append))
            await until(lambda: LinksPinned(frozenset({first, second, "gate"})) in events)
            assert events[0] == PostNotice("forwarders", f"{first} {second}".encode())
            await links[first].close("broken")
            await until(lambda: LinksPinned(frozenset({second, third, "gate"})) in events)
            assert hidden.paths.lost_entry_addresses()
            hidden.paths.forget_entry(first)
            assert not hidden.paths.lost_entry_addresses()
            task.cancel()

    run(scenario())


@pytest.mark.exhaustive
@pytest.mark.namespaces
@pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker()))
def test_twenty_peers_train_on_a_ring_with_twelve_behind_nat(tmp_path: Path):
    rounds, flags = 12, ("--model", "tests.benchmarks.sites:slow_model", "--steps", "2", "--topology", "ring")
    with internet() as net, ExitStack() as stack:
        public, sites = [net.public_host() for _ in range(8)], [net.site(2) for _ in range(6)]
        hosts = [*public, *(site.hosts[index] for index in range(2) for site in sites)]
        lives = [first := stack.enter_context(Live(tmp_path / "0"))]
        lives += [stack.enter_context(Live(tmp_path / str(index), first)) for index in range(1, len(hosts))]
        peers = []
        for index, (live, host) in enumerate(zip(lives, hosts, strict=True)):
            host.environment["STEP_S"] = "1"
            seed = ("--peer", f"{public[index % 8 // 2].address}:7470") if index else ()
            options = ("--part", f"{index + 1}/20", "--min-peers", "20", "--rounds", str(rounds), "--alone", "no")
            peers.append(live.start(f"p{index}", *flags, *options, *seed, host=host))
        for peer in peers:
            assert peer.wait_for_exit(180) == 0, peer.output_tail()
        logs = [
            (live.folder / f"p{index}/events.jsonl").read_text(encoding="utf-8") for index, live in enumerate(lives)
        ]
    events = [json.loads(line) for log in logs for line in log.splitlines()]
    assert not [event for event in events if event["event"] == "PeerGone" and event["reason"] == "dead"]
    finished = [event for event in events if event["event"] == "RoundFinished" and event["round"] >= rounds // 2]
    assert [(event["neighbors"], event["missing"]) for event in finished] == [(2, 0)] * (20 * rounds // 2)
