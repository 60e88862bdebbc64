"""Tests for LAN faults between separate hosts: unplugged cables, partitions, and slow or lossy links.

Every peer learns one weight and is tested against 0, so its test loss is the square of that weight.
"""

import signal
from collections.abc import Sequence
from itertools import pairwise
from math import sqrt
from threading import Event
from time import monotonic
from typing import Any

import pytest

from tests.support.live import TIMEOUT_S, Live, LiveProcess
from tests.support.namespaces import Host, heal_partition, lan, namespace_blocker, partition_hosts
from tests.support.slack import SLACK

pytestmark = [
    pytest.mark.waits(50),
    pytest.mark.namespaces,
    pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker())),
]

DEAD_S = 6.0  # maximum time until a silent peer is declared dead
DEAD_WITHIN_S = DEAD_S * SLACK
REJOIN_WITHIN_S = 10.0 * SLACK
DOWN_S = SPLIT_S = 15.0  # `p2pfl bench faults` and the tests on the virtual clock use 30 s
SETTINGS: dict[str, Any] = {
    "rounds": 0,
    "steps": 4,
    "step_s": 0.1,
    "topology": "complete",
    "goal": 0.0,
    "max_wait_s": 8.0,
}


def start_peers(live: Live, hosts: Sequence[Host], **settings: Any) -> list[LiveProcess]:
    """Start a peer on each host, and wait until they have finished a few rounds together."""
    names = "abcdefgh"[: len(hosts)]
    started = [
        live.peer(name, host, seat=str(i), target=1.0 + i, **{"min_peers": len(hosts), **SETTINGS, **settings})
        for i, (name, host) in enumerate(zip(names, hosts, strict=True))
    ]
    live.wait_until("all peers are training", lambda: all(peer.rounds()[-1:] >= [3] for peer in started), 2 * TIMEOUT_S)
    for peer in started:
        assert peer.find_events("ViewTaken")[-1]["members"] == list(names)
    return started


def hold_fault(seconds: float) -> None:
    """Sleep while a fault is active, because its duration is part of the scenario."""
    Event().wait(seconds)


def latest_view(peer: LiveProcess) -> list[str]:
    """Return the members of the peer's latest view."""
    members: list[str] = peer.find_events("ViewTaken")[-1]["members"]
    return members


def wait_for_more_rounds(live: Live, processes: Sequence[LiveProcess], rounds: int = 3) -> None:
    """Wait until every peer has finished `rounds` more rounds."""
    before = {peer.name: len(peer.rounds()) for peer in processes}
    live.wait_until(
        "all peers finish more rounds",
        lambda: all(len(peer.rounds()) >= before[peer.name] + rounds for peer in processes),
    )


def stop_peers(processes: Sequence[LiveProcess]) -> None:
    """Stop all peers, and assert that they exit cleanly and that their round numbers always increased."""
    for peer in processes:
        peer.signal(signal.SIGTERM)
    for peer in processes:
        assert peer.wait_for_exit() == 0, peer.output_tail()
        assert all(before < after for before, after in pairwise(peer.rounds())), peer.rounds()


def declared_dead(peer: LiveProcess) -> set[str]:
    """Return the names of the peers that this peer declared dead."""
    return {gone["name"] for gone in peer.find_events("PeerGone", reason="dead")}


def learned_weight(peer: LiveProcess, since: float = 0.0) -> float:
    """Return the weight that the peer has learned so far."""
    losses: list[float] = [
        finished["test_loss"] for finished in peer.find_events("RoundFinished") if finished["at"] >= since
    ]
    return sqrt(losses[-1])


def weight_spread(processes: Sequence[LiveProcess]) -> float:
    """Return the largest difference between the peers' weights."""
    models = [learned_weight(peer) for peer in processes]
    return max(models) - min(models)


@pytest.mark.fault(2, 3)
def test_unplugged_host_is_dropped_in_six_seconds_and_rejoins(live: Live) -> None:
    with lan(4) as hosts:
        *others, d = processes = start_peers(live, hosts)
        hosts[3].set_cable("down")
        unplug_time = monotonic()
        for peer in others:
            live.wait_until("d is dead", lambda peer=peer: peer.has_event("PeerGone", other=d.id), DEAD_WITHIN_S)
            (gone,) = peer.find_events("PeerGone")
            assert (gone["name"], gone["reason"]) == ("d", "dead")
            assert gone["at"] - unplug_time > 0.5  # confirms the fault: there was no connection reset
        wait_for_more_rounds(live, [*others, d])
        hold_fault(DOWN_S - (monotonic() - unplug_time))
        assert latest_view(others[0]) == latest_view(others[1]) == latest_view(others[2]) == ["a", "b", "c"]
        # Every missed ping makes d extend its own timeouts, so it needs between 8 and 30 s to give up on all others.
        live.wait_until("d trains alone", lambda: latest_view(d) == ["d"])

        hosts[3].set_cable("up")
        replug_time = monotonic()
        live.wait_until(
            "d has rejoined", lambda: all(len(latest_view(peer)) == 4 for peer in processes), REJOIN_WITHIN_S
        )
        for peer in others:
            assert declared_dead(peer) == {"d"}
            assert {
                joined["name"]: joined["other"]
                for joined in peer.find_events("PeerJoined")
                if joined["at"] > replug_time
            } == {"d": d.id}
        wait_for_more_rounds(live, processes)
        stop_peers(processes)


@pytest.mark.exhaustive
@pytest.mark.fault(4)
def test_mutually_unreachable_hosts_exchange_models_through_third(live: Live) -> None:
    with lan(3) as hosts:
        processes = start_peers(live, hosts)
        hosts[0].block_traffic_to(hosts[1], "on")
        hosts[1].block_traffic_to(hosts[0], "on")
        block_time = monotonic()
        hold_fault(2 * DEAD_S)
        assert hosts[0].blocked_packets(hosts[1]) > 0  # confirms the fault
        assert hosts[1].blocked_packets(hosts[0]) > 0
        wait_for_more_rounds(live, processes)
        for peer in processes:
            assert not declared_dead(peer)
            assert latest_view(peer) == ["a", "b", "c"]
        for peer in processes:  # c forwards the models of a and b
            live.wait_until("all models arrive", lambda peer=peer: last_round_counts(peer, block_time) == (2, 0))
        stop_peers(processes)


def last_round_counts(peer: LiveProcess, since: float) -> tuple[int, int]:
    """Return the neighbor and missing share counts of the last round, or (0, 0) if it finished before `since`."""
    last = peer.find_events("RoundFinished")[-1]
    return (last["neighbors"], last["missing"]) if last["at"] > since else (0, 0)


@pytest.mark.exhaustive
@pytest.mark.fault(5)
def test_partitioned_halves_continue_and_merge_after_healing(live: Live) -> None:
    with lan(6) as hosts:
        processes = start_peers(live, hosts)
        left, right = processes[:3], processes[3:]
        spread_before = weight_spread(processes)
        partition_hosts(hosts[:3], hosts[3:])
        start_time = monotonic()
        live.wait_until(
            "each half has a separate view",
            lambda: (
                all(latest_view(peer) == list("abc") for peer in left)
                and all(latest_view(peer) == list("def") for peer in right)
            ),
            DEAD_WITHIN_S + TIMEOUT_S,
        )
        hold_fault(SPLIT_S - (monotonic() - start_time))
        spread_during = weight_spread(processes)
        assert spread_during > 1.0 > spread_before  # confirms the fault: the halves converge to 2 and 5
        assert all(declared_dead(peer) == set("def") for peer in left)
        assert all(declared_dead(peer) == set("abc") for peer in right)

        heal_partition(hosts)
        live.wait_until(
            "all peers have the same view",
            lambda: all(latest_view(peer) == list("abcdef") for peer in processes),
            REJOIN_WITHIN_S,
        )
        live.wait_until("the models agree again", lambda: weight_spread(processes) < spread_during / 2)
        wait_for_more_rounds(live, processes)
        stop_peers(processes)


@pytest.mark.exhaustive
@pytest.mark.fault(29)
def test_heartbeats_arrive_during_large_transfer_on_slow_link(live: Live) -> None:
    """Transferring 50 MB takes 40 s at 10 Mbit/s in each direction."""
    megabytes = 50
    with lan(2) as hosts:
        hosts[1].limit_bandwidth(10.0)
        settings = {**SETTINGS, "ballast": megabytes * 250_000, "steps": 1, "rounds": 1, "min_peers": 2}
        settings |= {"max_wait_s": 600.0, "min_deadline_s": 600.0}
        processes = [
            live.peer(name, host, seat=str(i), target=1.0 + i, **settings)
            for i, (name, host) in enumerate(zip("ab", hosts, strict=True))
        ]
        live.wait_for_event(processes, "StateChanged", 2 * TIMEOUT_S, state="gathering")
        start_time, min_transfer_s = monotonic(), 8 * megabytes / 10.0
        live.wait_for_event(processes, "RoundFinished", 2 * min_transfer_s + TIMEOUT_S)
        assert monotonic() - start_time > 0.8 * min_transfer_s  # confirms the fault: the bandwidth limit applies
        for peer in processes:
            assert not peer.has_event("PeerGone", reason="dead")
            (finished,) = peer.find_events("RoundFinished")
            assert (finished["neighbors"], finished["missing"]) == (1, 0)
            assert peer.wait_for_exit() == 0, peer.output_tail()


@pytest.mark.exhaustive
@pytest.mark.fault(30)
def test_training_continues_with_20_percent_packet_loss(live: Live) -> None:
    with lan(4) as hosts:
        *others, d = processes = start_peers(live, hosts)
        hosts[3].set_packet_loss(20)
        start_time = monotonic()
        hold_fault(15.0)
        assert hosts[3].lost_packets() > 20  # confirms the fault
        for peer in others:
            times = [finished["at"] for finished in peer.find_events("RoundFinished") if finished["at"] > start_time]
            assert len(times) >= 5
            waits = [after - before for before, after in pairwise([start_time, *times, monotonic()])]
            assert max(waits) < (8.0 + 1.0) * SLACK  # bounded by `max_wait_s`
            assert declared_dead(peer) <= {"d"}
        assert d.find_events("RoundFinished")[-1]["at"] > start_time
        hosts[3].set_packet_loss(0)
        live.wait_until(
            "all peers have the same view",
            lambda: all(latest_view(peer) == list("abcd") for peer in processes),
            REJOIN_WITHIN_S,
        )
        wait_for_more_rounds(live, processes)
        stop_peers(processes)
