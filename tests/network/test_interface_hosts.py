"""Tests that `--interface` keeps traffic off other interfaces, by counting the packets of a second interface."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import dialing_process, outgoing_process
from tests.support.discovery_process import DiscoveryProcess
from tests.support.live import TIMEOUT_S, Live
from tests.support.messages import mentions
from tests.support.namespaces import Host, lan, namespace_blocker

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker())),
]

ROUTED_ADDRESS = "192.0.2.77:7470"  # reachable only through the default route
ROUTER = "10.78.255.254"
MDNS_QUERY_SCRIPT = """
import socket, sys
from p2pfl.network.discovery.mdns import PEER_SERVICE_TYPE
name = b"".join(bytes([len(part)]) + part.encode() for part in PEER_SERVICE_TYPE.rstrip(".").split(".")) + b"\\0"
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as end:
    end.settimeout(float(sys.argv[2]))
    end.sendto(bytes(5) + b"\\1" + bytes(6) + name + b"\\0\\x0c\\0\\1", (sys.argv[1], 5353))
    try:
        print(len(end.recv(9000)) > 0)
    except TimeoutError:
        print(False)
"""


@contextmanager
def two_networks() -> Iterator[tuple[Host, Host]]:
    """Yield two hosts that share two networks.

    The first host's default route uses the second network. Only the first network has IPv6.
    """
    with lan(2, nics=2) as (local, remote):
        for host in (local, remote):
            host.run("sysctl", "-qw", "net.ipv6.conf.eth1.disable_ipv6=1")
        local.run("ip", "route", "add", "default", "via", ROUTER)
        yield local, remote


def arp_targets(host: Host) -> set[str]:
    """Return the addresses that the host has looked up by ARP on its second network."""
    return {line.split()[0] for line in host.run("ip", "neighbor", "show", "dev", "eth1").splitlines()}


def test_outgoing_requests_use_only_selected_interface() -> None:
    with two_networks() as (local, remote):
        path = os.environ["PYTHONPATH"]
        server = remote.start(
            [sys.executable, dialing_process.__file__, "serve"],
            stdin=-1,
            stdout=-1,
            env={**os.environ, "PYTHONPATH": path},
        )
        assert server.stdout is not None
        port = json.loads(server.stdout.readline())["listening"]
        first, second = (f"{address}:{port}" for address in remote.addresses())
        mapped, link_local = f"[::ffff:{remote.addresses()[1]}]:{port}", f"[{remote.link_local}%eth0]:{port}"

        def reachable_through(interface: str) -> list[str]:
            command = [
                sys.executable,
                outgoing_process.__file__,
                interface,
                first,
                link_local,
                second,
                mapped,
                ROUTED_ADDRESS,
            ]
            reachable: list[str] = json.loads(local.run("env", f"PYTHONPATH={path}", *command))
            return reachable

        for interface in ("eth0", local.address):
            before = local.sent_packets(1)
            assert reachable_through(interface) == [first, link_local]
            assert local.sent_packets(1) == before
        assert reachable_through("") == [first, link_local, second, mapped]
        assert ROUTER in arp_targets(local)  # confirms that the packet count check can fail


@pytest.mark.exhaustive
def test_discovery_responds_only_on_selected_interface() -> None:
    with two_networks() as (local, remote):
        mac_address = local.run("cat", "/sys/class/net/eth1/address").strip()
        # avoids an ARP request
        remote.run("ip", "neighbor", "replace", local.addresses()[1], "lladdr", mac_address, "dev", "eth1")

        def responds(nic: int, within_s: float) -> bool:
            path = f"PYTHONPATH={Path(__file__).parents[2]}"
            command = (sys.executable, "-c", MDNS_QUERY_SCRIPT, local.addresses()[nic], str(within_s))
            return remote.run("env", path, *command).strip() == "True"

        for interface, on_second in (("eth0", False), (None, True)):
            with DiscoveryProcess(local.start, peer="a", network="n", interface=interface) as a:
                a.wait("ready")
                assert responds(0, TIMEOUT_S)
                before = local.sent_packets(1)
                assert responds(1, 1.0 if not on_second else TIMEOUT_S) is on_second
                assert (local.sent_packets(1) > before) is on_second


def store_known_peer(live: Live, subnet_address: str, *user_provided: str) -> None:
    """Write the known-peers file that an earlier run on other networks would have left."""
    known = {
        "peer": "y64bevpfgrzmqoq7wskcgk3fepqlehb6fyvu3rir46ek73ku7f3a",
        "name": "b",
        "addresses": [subnet_address, ROUTED_ADDRESS],
    }
    path = live.home / "networks" / live.network / "peers.json"
    path.write_text(json.dumps([{**known, "given": user_provided} if user_provided else known]))


@pytest.mark.exhaustive
def test_stored_addresses_are_dialed_only_if_local_or_user_provided(
    tmp_path: Path,
) -> None:
    with two_networks() as (local, _):
        subnet_address = "10.78.0.99:7470"
        for name, user_provided, options, expected in (
            ("kept", (ROUTED_ADDRESS,), ("--interface", "eth0"), set()),
            ("near", (), (), {"10.78.0.99"}),
            ("given", (ROUTED_ADDRESS,), (), {"10.78.0.99", ROUTER}),
        ):
            local.run("ip", "neighbor", "flush", "dev", "eth1")
            before = local.sent_packets(1)
            with Live(tmp_path / name) as live:
                store_known_peer(live, subnet_address, *user_provided)
                peer = live.start("a", "--wait", "2", *options, host=local)
                assert peer.wait_for_exit(2 * TIMEOUT_S) != 0
                assert any(mentions(line, "no peer", "2 s") for line in [*peer.out, *peer.err])
            assert arp_targets(local) == expected
            assert (local.sent_packets(1) > before) is bool(expected)


def test_peer_address_behind_other_interface_is_rejected_at_startup(tmp_path: Path) -> None:
    with two_networks() as (local, _), Live(tmp_path) as live:
        before = local.sent_packets(1)
        peer = live.start("a", "--interface", "eth0", "--peer", ROUTED_ADDRESS, host=local)
        assert peer.wait_for_exit(2 * TIMEOUT_S) == 2
        facts = (f"--peer {ROUTED_ADDRESS}", "interface eth0", f"--interface {local.addresses()[1]}")
        assert any(mentions(line, *facts) for line in [*peer.out, *peer.err])
        assert local.sent_packets(1) == before
