"""Tests for discovery between hosts with separate network interfaces. Time limits exclude interpreter startup."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support import dialing_process
from tests.support.discovery_process import DISCOVERY_TIMEOUT_S, DiscoveryProcess
from tests.support.live import Live
from tests.support.messages import mentions
from tests.support.namespaces import Host, lan, namespace_blocker
from tests.support.slack import SLACK
from tests.support.strict_warnings import WARNING_ACTION

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker())),
]

REFRESH_S = 1.0  # ten times as frequent as the default, to keep the tests short
RECOVERED_WITHIN_S = REFRESH_S + DISCOVERY_TIMEOUT_S


REANNOUNCED_WITHIN_S = 15.0 * SLACK
SECOND_TRIED_WITHIN_S = 2.0 * SLACK


def discover(
    host: Host, peer: str | None, refresh_s: float = REFRESH_S, interface: str | None = None
) -> DiscoveryProcess:
    return DiscoveryProcess(host.start, peer=peer, network="n", refresh_s=refresh_s, interface=interface)


def expected_addresses(host: Host) -> list[str]:
    """Return the addresses at which another host with one interface reaches `host`."""
    return [f"{host.address}:7700", f"[{host.link_local}%eth0]:7700"]


def test_hosts_without_default_route_discover_each_other_and_see_departure() -> None:
    with lan(2) as (here, there), discover(here, "a", refresh_s=10.0) as a:
        a.wait("ready")
        with discover(there, "b", refresh_s=10.0) as b:
            start_time = b.wait("ready")["at"]
            in_a, in_b = a.wait("found", peer="b"), b.wait("found", peer="a")
            assert in_a["addresses"] == expected_addresses(there)
            assert in_b["addresses"] == expected_addresses(here)
            print(f"in A after {in_a['at'] - start_time:.3f} s, in B after {in_b['at'] - start_time:.3f} s")
            assert max(in_a["at"], in_b["at"]) - start_time < DISCOVERY_TIMEOUT_S
            b.stop()
            closed = b.wait("closed")["at"]
        lost = a.wait("lost", peer="b")
        assert lost["at"] < closed  # detected from the goodbye packet, not by a timeout
        assert lost["left"] == []
        assert a.events("warning") == b.events("warning") == []


@pytest.mark.fault(7)
def test_host_started_with_link_down_warns_and_is_found_once_up() -> None:
    with lan(2) as (here, there):
        there.set_link("down")
        with discover(here, "a") as a, discover(there, "b") as b:
            assert mentions(b.wait("warning")["text"], "no network interface")
            a.wait("ready")
            b.wait("ready")
            there.set_link("up")
            assert a.wait("found", RECOVERED_WITHIN_S, peer="b")["addresses"] == expected_addresses(there)
            b.wait("found", RECOVERED_WITHIN_S, peer="a")
            assert len(b.events("warning")) == 1
            addresses = [address for line in a.events("found") for address in line["addresses"]]
            assert set(addresses) == set(expected_addresses(there))  # never the loopback address


def test_selected_interface_that_starts_down_is_used_once_up() -> None:
    with lan(2) as (here, there):
        there.set_link("down")
        with discover(here, "a") as a, discover(there, "b", interface="eth0") as b:
            assert mentions(b.wait("warning")["text"], "interface eth0", "down")
            a.wait("ready")
            there.set_link("up")
            a.wait("found", RECOVERED_WITHIN_S, peer="b")
            b.wait("found", RECOVERED_WITHIN_S, peer="a")


def test_discovery_works_with_default_route() -> None:
    with lan(2) as (here, there):
        here.set_default_route("add")
        with discover(here, "a") as a, discover(there, "b") as b:
            a.wait("found", peer="b")
            b.wait("found", peer="a")
            assert a.events("warning") == []


@pytest.mark.exhaustive
def test_host_is_discovered_once_its_cable_is_plugged_in() -> None:
    with lan(2) as (here, there):
        there.set_cable("down")
        with discover(here, "a") as a, discover(there, "b") as b:
            a.wait("ready")
            b.wait("ready")
            with pytest.raises(TimeoutError):
                a.wait("found", 2 * REFRESH_S)
            there.set_cable("up")
            a.wait("found", RECOVERED_WITHIN_S, peer="b")
            b.wait("found", RECOVERED_WITHIN_S, peer="a")


def test_renumbered_host_is_reported_with_new_address() -> None:
    with lan(2) as (here, there), discover(here, "a") as a, discover(there, "b") as b:
        assert a.wait("found", peer="b")["addresses"] == expected_addresses(there)
        b.wait("found", peer="a")
        there.change_address("10.77.9.9")
        addresses: list[str] = []
        while "10.77.9.9:7700" not in addresses:
            addresses = a.wait("found", RECOVERED_WITHIN_S, peer="b")["addresses"]
        with discover(here, "c") as c:  # the renumbered host must still receive announcements
            c.wait("ready")
            b.wait("found", RECOVERED_WITHIN_S, peer="c")


@pytest.mark.exhaustive
@pytest.mark.fault(6)
def test_discovery_recovers_after_multicast_is_unblocked() -> None:
    with lan(2) as (here, there):
        for host in (here, there):
            host.set_multicast("off")
        with discover(here, "a") as a, discover(there, "b") as b:
            a.wait("ready")
            b.wait("ready")
            sent = here.sent_packets()
            for process in (a, b):
                with pytest.raises(TimeoutError):
                    process.wait("found", 2 * REFRESH_S)
            assert here.sent_packets() > sent  # it kept sending queries
            for host in (here, there):
                host.set_multicast("on")
            blocked_s = 4 * REFRESH_S  # the interval between queries doubles each time
            a.wait("found", blocked_s + RECOVERED_WITHIN_S, peer="b")
            b.wait("found", blocked_s + RECOVERED_WITHIN_S, peer="a")


def test_occupied_mdns_port_warns_and_discovery_recovers_once_free() -> None:
    occupy_port = "import socket, sys; s = socket.socket(2, 2); s.bind(('', 5353)); print(flush=True); sys.stdin.read()"
    with lan(2) as (here, there), discover(here, "a") as a:
        holder = there.start(
            [sys.executable, "-c", occupy_port], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert holder.stdout is not None
        assert holder.stdout.readline() == "\n"
        settings = {"peer": "b", "network": "n", "refresh_s": REFRESH_S}
        # The library does not close a socket that it failed to bind, which causes a ResourceWarning.
        with DiscoveryProcess(there.start, "ignore::ResourceWarning", **settings) as b:
            assert mentions(b.wait("warning")["text"], "discovery", "LAN", "failed")
            b.wait("ready")
            a.wait("ready")
            holder.kill()
            a.wait("found", RECOVERED_WITHIN_S, peer="b")
            b.wait("found", RECOVERED_WITHIN_S, peer="a")


def test_exceeding_multicast_membership_limit_warns() -> None:
    add_nic = (
        "ip link add nic$i type veth peer name other$i; ip address add 10.$i.0.1/24 dev nic$i; ip link set nic$i up"
    )
    add_nics = f"for i in $(seq 100 124); do {add_nic}; done"
    with lan(2) as (here, there):
        assert there.start(["sh", "-ec", add_nics]).wait(timeout=30) == 0
        with discover(here, "a") as a, discover(there, "b") as b:
            assert mentions(b.wait("warning")["text"], "discovery", "20 of 27")
            assert f"{there.address}:7700" in a.wait("found", peer="b")["addresses"]
            b.wait("found", peer="a")  # works because the LAN interface is listed first


def test_killed_peer_remains_candidate() -> None:
    with lan(2) as (here, there), discover(here, "a") as a, discover(there, "b") as b:
        a.wait("found", peer="b")
        b.wait("found", peer="a")
        b.process.kill()
        with pytest.raises(TimeoutError):
            a.wait("lost", 1.0 * SLACK)


def start_dialing_process(arguments: list[str], host: Host, **options: Any) -> "subprocess.Popen[str]":
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parents[2])}
    command = [sys.executable, "-W", WARNING_ACTION, dialing_process.__file__, *arguments]
    return host.start(command, stdout=subprocess.PIPE, text=True, env=environment, **options)


@contextmanager
def serving(host: Host) -> Iterator[None]:
    """Run a server on port 7700 on all addresses of the host."""
    process = start_dialing_process(["serve"], host, stdin=subprocess.PIPE)
    assert process.stdout is not None
    assert process.stdin is not None
    assert json.loads(process.stdout.readline()) == {"listening": 7700}
    yield
    process.stdin.close()
    assert process.wait(timeout=10.0) == 0


def dial(host: Host, addresses: list[str]) -> dict[str, Any]:
    """Connect from a host to any of the addresses, and return the outcome."""
    output, _ = start_dialing_process(["dial", *addresses], host).communicate(timeout=30.0)
    answer: dict[str, Any] = json.loads(output)
    return answer


@pytest.mark.exhaustive
@pytest.mark.fault(8)
def test_changed_address_is_announced_and_dialed_within_fifteen_seconds() -> None:
    with (
        lan(2) as (here, there),
        serving(there),
        discover(here, "a", refresh_s=10.0) as a,
        discover(there, "b", refresh_s=10.0) as b,
    ):
        old_addresses = a.wait("found", peer="b")["addresses"]
        b.wait("found", peer="a")
        there.change_address("10.77.9.9")
        assert "failed" in dial(here, [old_addresses[0]])  # confirms that the old address is unreachable
        addresses: list[str] = []
        while "10.77.9.9:7700" not in addresses:
            addresses = a.wait("found", REANNOUNCED_WITHIN_S, peer="b")["addresses"]
        assert dial(here, ["10.77.9.9:7700"])["remote"] == "10.77.9.9"


@pytest.mark.exhaustive
@pytest.mark.fault(9)
@pytest.mark.parametrize("broken", [0, 1])
def test_working_interface_is_reached_within_two_seconds_if_other_is_down(broken: int) -> None:
    with lan(2, nics=2) as (here, there), serving(there):
        with discover(here, "a") as a, discover(there, "b") as b:
            addresses: list[str] = []
            while len(addresses) < 4:  # two per address family
                addresses = a.wait("found", peer="b")["addresses"]
            b.wait("found", peer="a")
        assert addresses[:2] == [f"{address}:7700" for address in there.addresses()]
        there.set_cable("down", nic=broken)
        silent, working = addresses[broken], addresses[1 - broken]
        assert dial(here, [silent])["refused"] is False  # confirms that the address is silent rather than refusing
        answer = dial(here, [silent, working])
        assert answer["remote"] == there.addresses()[1 - broken]
        assert answer["took_s"] < SECOND_TRIED_WITHIN_S
        answer = dial(here, addresses)
        assert answer["remote"] != there.addresses()[broken]
        assert answer["took_s"] < SECOND_TRIED_WITHIN_S


@pytest.mark.sampled(1)
@pytest.mark.fault(10)
@pytest.mark.parametrize("unique_local", [True, False])
def test_ipv6_only_hosts_discover_and_reach_each_other(unique_local: bool) -> None:
    with lan(2) as (here, there):
        for host in (here, there):
            host.ipv6_only(unique_local=unique_local)
            assert " inet " not in host.run("ip", "address", "show", "dev", "eth0")  # confirms that there is no IPv4
        with serving(there), discover(here, "a") as a, discover(there, "b") as b:
            addresses = a.wait("found", peer="b")["addresses"]
            b.wait("found", peer="a")
            expected = ([there.address6] if unique_local else []) + [f"{there.link_local}%eth0"]
            assert addresses == [f"[{address}]:7700" for address in expected]
            for address in addresses:
                assert dial(here, [address])["remote"] == address[1:-6]
            # An address learned from another peer has a scope id that is not valid on this host.
            assert dial(here, [f"[{there.link_local}%elsewhere]:7700"])["remote"] == f"{there.link_local}%eth0"
            assert a.events("warning") == b.events("warning") == []


@pytest.mark.exhaustive
@pytest.mark.fault(10)
@pytest.mark.parametrize("other", ["dual", "ipv4"])
def test_ipv4_only_host_discovers_and_reaches_others(other: str) -> None:
    with lan(2) as (here, there):
        here.ipv4_only()
        assert "inet6" not in here.run("ip", "address", "show")  # confirms that there is no IPv6
        if other == "ipv4":
            there.ipv4_only()
        with serving(there), serving(here), discover(here, "a") as a, discover(there, "b") as b:
            addresses = a.wait("found", peer="b")["addresses"]
            assert addresses == [f"{there.address}:7700"]  # IPv6 addresses are omitted on this host
            assert dial(here, addresses)["remote"] == there.address
            assert b.wait("found", peer="a")["addresses"] == [f"{here.address}:7700"]
            assert dial(there, [f"{here.address}:7700"])["remote"] == here.address
            assert a.events("warning") == b.events("warning") == []


@pytest.mark.parametrize("other", ["ipv4", "ipv6"])
def test_both_families_are_discovered_without_dual_stack_sockets(other: str) -> None:
    with lan(2) as (here, there):
        # As on macOS, the IPv6 socket of peer a receives no IPv4 packets.
        if other == "ipv4":
            there.ipv4_only()
        else:
            there.ipv6_only(unique_local=False)
        settings = {"network": "n", "refresh_s": REFRESH_S, "as_on_macos": True}
        with DiscoveryProcess(here.start, peer="a", **settings) as a, discover(there, "b") as b:
            a.wait("found", peer="b")
            b.wait("found", peer="a")
            assert a.events("warning") == b.events("warning") == []


@pytest.mark.exhaustive
@pytest.mark.fault(10)
def test_ipv6_only_and_dual_stack_hosts_discover_each_other() -> None:
    with lan(2) as (here, there):
        here.ipv6_only(unique_local=False)
        with serving(there), discover(here, "a") as a, discover(there, "b") as b:
            addresses = a.wait("found", peer="b")["addresses"]
            assert dial(here, addresses)["remote"] == f"{there.link_local}%eth0"
            assert b.wait("found", peer="a")["addresses"] == [f"[{here.link_local}%eth0]:7700"]


def test_interface_added_at_run_time_is_used_for_discovery() -> None:
    with lan(2) as (here, there):
        there.set_link("down")
        bridge = here.bridge
        with discover(here, "a") as a, discover(there, "b") as b:
            a.wait("ready")
            b.wait("ready")
            there.run("ip", "link", "add", "eth9", "type", "veth", "peer", "name", "late", "netns", bridge)
            there.run("ip", "address", "add", "10.77.9.9/16", "dev", "eth9")
            there.run("ip", "link", "set", "eth9", "up")
            subprocess.run(["ip", "-n", bridge, "link", "set", "late", "master", "lan", "up"], check=True, timeout=30.0)
            assert "10.77.9.9:7700" in a.wait("found", RECOVERED_WITHIN_S, peer="b")["addresses"]
            b.wait("found", RECOVERED_WITHIN_S, peer="a")


def test_interface_recreated_between_refreshes_is_used_again() -> None:
    with lan(2) as (here, there):
        for host in (here, there):
            host.ipv4_only()  # with IPv6, the new interface would get a different address
        with discover(there, "b", refresh_s=2.0) as b:
            b.wait("ready")
            commands = (
                "ip link del eth0",
                f"ip link add eth0 type veth peer name {there.port} netns {there.bridge}",
                f"ip address add {there.address}/16 dev eth0",
                "ip link set eth0 up",
                f"ip -n {there.bridge} link set {there.port} master lan up",
            )
            subprocess.run(["ip", "netns", "exec", there.namespace, "sh", "-ec", "; ".join(commands)], check=True)
            assert b.events("warning") == []  # same address but a new interface index, within one refresh
            with discover(here, "a") as a:
                assert a.wait("found", peer="b")["addresses"] == [f"{there.address}:7700"]
                b.wait("found", 2 * RECOVERED_WITHIN_S, peer="a")


# A script that copies all packets on an interface to stdout until stdin is closed.
_TAP = """
import socket, sys, threading
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
tap.bind(("eth0", 0))
print(file=sys.stderr, flush=True)
def copy():
    while True:
        sys.stdout.buffer.write(tap.recv(1 << 16))
        sys.stdout.buffer.flush()
threading.Thread(target=copy, daemon=True).start()
sys.stdin.read()
"""


@pytest.mark.parametrize("insecure", [False, True])
def test_network_key_hides_peer_and_network_names_on_wire(insecure: bool, tmp_path: Path) -> None:
    settings = {"rounds": 2, "steps": 2, "min_peers": 2, "insecure": insecure, "interface": "eth0"}
    packets = tmp_path / "packets"
    with Live(tmp_path) as live, lan(2) as hosts, packets.open("wb") as file:
        # The tap's stdout carries the packets, so it signals readiness on stderr.
        tap = hosts[0].start([sys.executable, "-c", _TAP], stdin=subprocess.PIPE, stdout=file, stderr=subprocess.PIPE)
        assert tap.stderr is not None
        assert tap.stderr.readline() == b"\n"
        names = ["alice-of-ward-7", "bob-of-ward-8"]
        peers = [live.peer(name, host, **settings) for name, host in zip(names, hosts, strict=True)]
        live.wait_for_event(peers, "Result")
        assert all(peer.wait_for_exit() == 0 for peer in peers)
        captured = packets.read_bytes()
        assert len(captured) > 10_000
        assert b"_p2pfl" in captured
        secrets = [*names, live.network, *(peer.id for peer in peers)]
        leaked = {secret for secret in secrets if secret.encode() in captured}
        assert leaked == ({*names, live.network, *(peer.id for peer in peers)} if insecure else set())
