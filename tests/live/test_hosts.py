"""Tests for peers on separate hosts of one LAN: discovery with and without mDNS, late links, and killed peers."""

import csv
import json
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.support.live import TIMEOUT_S, Live, LiveProcess
from tests.support.messages import mentions
from tests.support.namespaces import Host, lan, namespace_blocker
from tests.support.slack import SLACK

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker())),
]

DROPPED_WITHIN_S = 1.0 * SLACK
UP_WITHIN_S = 15.0 * SLACK
SETTINGS: dict[str, Any] = {"rounds": 8, "steps": 4, "step_s": 0.05}


def start_peer(live: Live, host: Host, seat: int, **settings: Any) -> LiveProcess:
    """Start a peer that waits for three members, unless `settings` override this."""
    return live.peer("abc"[seat], host, seat=str(seat), target=1.0 + seat, **{"min_peers": 3, **SETTINGS, **settings})


def assert_trained_together(live: Live, peers: list[LiveProcess]) -> None:
    """Assert that all peers finish cleanly, and that no share was lost or rejected in any round."""
    live.wait_for_event(peers, "Result", 2 * TIMEOUT_S)
    for process in peers:
        assert process.wait_for_exit() == 0
        assert process.rounds() == list(range(SETTINGS["rounds"]))
        assert not process.find_events("ShareRejected")
        assert {(finished["neighbors"], finished["missing"]) for finished in process.find_events("RoundFinished")} == {
            (len(peers) - 1, 0)
        }


def test_three_hosts_train_together_using_only_mdns(live: Live) -> None:
    flags = ["--rounds", "3", "--steps", "20", "--min-peers", "3", "--wait", "60", "--json"]
    names = ["alice", "bob", "carol"]
    with lan(3) as hosts:
        commands = [
            live.start(name, "--part", f"{i}/3", *flags, host=host)
            for i, (name, host) in enumerate(zip(names, hosts, strict=True), 1)
        ]
        for command in commands:
            assert command.wait_for_exit(2 * TIMEOUT_S) == 0, command.output_tail()
        recipes = set()
        for command, host in zip(commands, hosts, strict=True):
            folder = live.folder / command.name
            summary = json.loads((folder / "summary.json").read_text(encoding="utf-8"))
            assert json.loads("\n".join(command.out)) == summary
            assert (summary["members"], summary["rounds"], summary["failures"]) == (names, 3, {})
            assert summary["bytes_received"] == summary["bytes_sent"] > 0
            assert summary["accuracy"]["mean"] > 0.5
            events = [json.loads(line) for line in (folder / "events.jsonl").read_text(encoding="utf-8").splitlines()]
            (listening,) = [event for event in events if event["event"] == "Listening"]
            assert listening["addresses"][0] == f"{host.address}:7470"  # an IPv6 address may follow
            others = {event["name"] for event in events if event["event"] == "PeerJoined"}
            assert others == set(names) - {command.name}
            with (folder / "metrics.csv").open() as file:
                assert [row["round"] for row in csv.DictReader(file)] == ["0", "1", "2"]
            with (folder / "edges.csv").open() as file:
                edges = [(row["round"], row["from"], row["to"]) for row in csv.DictReader(file)]
            received = [edge for edge in edges if edge[2] == command.name]
            assert len(received) == len(set(received)) == 3 * 2
            with (folder / "partition.csv").open() as file:
                assert len(list(csv.DictReader(file))) == 10
            assert Path(summary["model"]).stat().st_size > 400_000
            recipes.add((folder / "recipe.toml").read_text(encoding="utf-8"))
        assert len(recipes) == 1


@pytest.mark.fault(10, 51)
def test_hosts_with_only_link_local_ipv6_lose_no_share(live: Live) -> None:
    with lan(2) as hosts:
        for host in hosts:
            host.ipv6_only(unique_local=False)
            assert "scope global" not in host.run("ip", "address", "show", "dev", "eth0")  # confirms the fault
        assert_trained_together(live, [start_peer(live, host, seat, min_peers=2) for seat, host in enumerate(hosts)])


@pytest.mark.parametrize("has_outage", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
def test_models_take_the_faster_of_two_networks(live: Live, has_outage: bool) -> None:
    """The slow network has the lower addresses, and no flag marks it as a tunnel."""
    with lan(2, nics=2) as hosts:
        hosts[0].limit_bandwidth(2)
        a, b = (start_peer(live, host, seat, min_peers=2, rounds=0) for seat, host in enumerate(hosts))

        def wait_for_network(nic: int) -> None:
            def is_in_use(process: LiveProcess, other: Host) -> bool:
                latest = process.find_events("LinkChanged")[-1:]
                return [event["address"] for event in latest] == [f"{other.addresses()[nic]}:7470"]

            live.wait_until(f"both use eth{nic}", lambda: is_in_use(a, hosts[1]) and is_in_use(b, hosts[0]))
            received = len(a.find_events("ShareReceived"))
            live.wait_until("models arrive", lambda: len(a.find_events("ShareReceived")) > received + 1)

        wait_for_network(1)
        if has_outage:
            hosts[0].set_cable("down", 1)
            wait_for_network(0)
            hosts[0].set_cable("up", 1)
            wait_for_network(1)


@pytest.mark.fault(6)
def test_one_address_suffices_when_multicast_is_blocked(live: Live) -> None:
    with lan(3) as hosts:
        for host in hosts:
            host.set_multicast("off")
        a = start_peer(live, hosts[0], 0)
        live.wait_for_event([a], "Listening")
        isolated = start_peer(live, hosts[2], 2, wait_s=2.0)
        b = start_peer(live, hosts[1], 1, peers=(a.address,))
        live.wait_for_event([isolated], "Failed")  # confirms the fault: no peer is found without an address
        assert mentions(isolated.find_events("Failed")[0]["text"], "no peer", "2 s")
        assert isolated.wait_for_exit() == 0
        live.wait_for_event([a, b], "PeerJoined")
        c = start_peer(live, hosts[2], 2, peers=(b.address,))  # c learns of a through b
        assert_trained_together(live, [a, b, c])
        for process in (a, b, c):
            assert {joined["other"] for joined in process.find_events("PeerJoined")} == {a.id, b.id, c.id} - {
                process.id
            }
        assert not a.has_event("PeerJoined", other=isolated.id)


@pytest.mark.fault(7)
def test_host_started_with_link_down_warns_and_joins_once_up(live: Live) -> None:
    with lan(2) as (online, offline):
        offline.set_link("down")
        a, b = (start_peer(live, host, seat, min_peers=2) for seat, host in enumerate((online, offline)))
        live.wait_for_event([a, b], "Listening")
        live.wait_for_event([b], "Warned")
        assert mentions(b.find_events("Warned")[0]["text"], "no network interface")
        assert not a.has_event("PeerJoined")  # confirms the fault: the peers are disconnected
        offline.set_link("up")
        live.wait_for_event([a, b], "Started", UP_WITHIN_S)
        assert_trained_together(live, [a, b])
        assert len(b.find_events("Warned")) == 1


@pytest.mark.exhaustive
@pytest.mark.fault(1)
def test_killed_peer_is_dropped_within_one_second(live: Live) -> None:
    with lan(3) as hosts:
        a, b = (start_peer(live, host, seat) for seat, host in enumerate(hosts[:2]))
        c = start_peer(live, hosts[2], 2, step_s=0.25)  # a round takes one second, which leaves time to kill the peer
        live.wait_for_event([c], "StateChanged", state="training", round=3)
        kill_time = c.signal(signal.SIGKILL)
        live.wait_for_event([a, b], "Result")
        assert c.wait_for_exit() == -signal.SIGKILL
        for process in (a, b):
            assert process.wait_for_exit() == 0
            assert process.rounds() == list(range(SETTINGS["rounds"]))
            (gone,) = process.find_events("PeerGone")
            assert (gone["other"], gone["reason"]) == (c.id, "dead")
            assert 0.0 < gone["at"] - kill_time < DROPPED_WITHIN_S
            assert process.find_events("ViewTaken")[-1]["members"] == ["a", "b"]
            assert (
                sum(process.find_events("Result")[0]["failures"].values())
                == len(process.find_events("ShareRejected", other=c.id))
                > 0
            )
