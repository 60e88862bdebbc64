"""Tests that network faults on emulated hosts take effect and can be undone. Each probe opens one connection."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.namespaces import Host, heal_partition, lan, namespace_blocker, partition_hosts
from tests.support.slack import SLACK

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker())),
]

_BYTES = 250_000
_SERVER = f"""
import socket
server = socket.create_server(("::", 80), family=socket.AF_INET6, dualstack_ipv6=True)
print(flush=True)
while True:
    connection, _ = server.accept()
    try:
        connection.sendall(bytes({_BYTES}))
    except OSError:
        pass
    connection.close()
"""
_CLIENT = """
import socket, sys, time
for address in sys.argv[2:]:
    began = time.monotonic()
    try:
        with socket.create_connection((address, 80), float(sys.argv[1])) as connection:
            if connection.getsockname()[0] == connection.getpeername()[0]:
                raise OSError("itself")
            received = 0
            while data := connection.recv(1 << 16):
                received += len(data)
        print(received, time.monotonic() - began)
    except OSError:
        print(0, time.monotonic() - began)
"""


@pytest.fixture
def hosts() -> Iterator[list[Host]]:
    with lan(4, nics=2) as hosts, ExitStack() as streams:
        for host in hosts:
            server = host.start([sys.executable, "-c", _SERVER], stdout=subprocess.PIPE, text=True)
            assert server.stdout is not None
            streams.enter_context(server.stdout)
            assert server.stdout.readline() == "\n"
        yield hosts


def can_fetch(host: Host, *addresses: str, within_s: float = 1.0) -> list[bool]:
    """Return whether the host can download the full payload from each address."""
    lines = host.run(sys.executable, "-c", _CLIENT, str(within_s * SLACK), *addresses).splitlines()
    return [line.split()[0] == str(_BYTES) for line in lines]


def wait_until_reachable(host: Host, *addresses: str) -> bool:
    """Return whether all addresses become reachable soon.

    An address lookup that failed during a partition can block connections for several seconds.
    """
    deadline = time.monotonic() + 10.0 * SLACK
    while not all(can_fetch(host, *addresses)):
        if time.monotonic() > deadline:
            return False
    return True


def test_hosts_connect_on_every_interface_over_ipv4_and_ipv6(hosts: list[Host]) -> None:
    a, b, _, _ = hosts
    assert can_fetch(a, *b.addresses(), f"{b.link_local}%eth0") == [True, True, True]
    assert b.addresses() == ("10.77.0.2", "10.78.0.2")
    a.set_cable("down", nic=1)
    assert can_fetch(a, *b.addresses(), within_s=0.3) == [True, False]


def test_one_way_block_drops_and_counts_packets(hosts: list[Host]) -> None:
    a, b, c, _ = hosts
    a.block_traffic_to(b, "on")
    assert can_fetch(a, b.address, c.address, within_s=0.3) == [False, True]
    assert a.blocked_packets(b) > 0
    a.block_traffic_to(b, "off")
    assert can_fetch(a, b.address) == [True]


def test_packet_loss_is_counted_and_transfers_stay_complete(hosts: list[Host]) -> None:
    a, b, _, _ = hosts
    # After a lost ARP reply, the kernel refuses connections for seconds, regardless of TCP retransmissions.
    for host, other in ((a, b), (b, a)):
        mac_address = other.run("cat", "/sys/class/net/eth0/address").strip()
        host.run("ip", "neighbor", "replace", other.address, "lladdr", mac_address, "dev", "eth0", "nud", "permanent")
    a.set_packet_loss(10)
    for _ in range(100):  # a single transfer may lose no packet
        assert can_fetch(a, b.address, within_s=20.0) == [True]
        if a.lost_packets() > 0:
            break
    assert a.lost_packets() > 0
    a.set_packet_loss(0)
    a.set_packet_loss(100)
    assert can_fetch(a, b.address, within_s=0.3) == [False]
    a.set_packet_loss(0)
    assert can_fetch(a, b.address) == [True]


@pytest.mark.exhaustive
def test_partition_separates_groups_until_healed(hosts: list[Host]) -> None:
    a, b, c, d = hosts
    for _ in range(2):
        partition_hosts([a, b], [c, d])
        assert can_fetch(a, b.address, c.address, c.addresses()[1], within_s=0.3) == [True, False, False]
        assert can_fetch(d, c.address, b.address, within_s=0.3) == [True, False]
        heal_partition(hosts)
        assert wait_until_reachable(a, c.address, c.addresses()[1])


def test_bandwidth_is_limited_in_both_directions(hosts: list[Host]) -> None:
    a, b, _, _ = hosts
    a.limit_bandwidth(4)
    for client, server in ((a, b), (b, a)):
        line = client.run(sys.executable, "-c", _CLIENT, "10", server.address)
        assert float(line.split()[1]) > 0.8 * (_BYTES * 8 - 32 * 1024 * 8) / 4e6
    a.limit_bandwidth(None)
    assert can_fetch(a, b.address) == [True]


def test_address_families_can_be_disabled(hosts: list[Host]) -> None:
    a, b, c, _ = hosts
    a.ipv6_only()
    b.ipv6_only(unique_local=False)
    c.ipv4_only()
    assert can_fetch(a, f"{b.link_local}%eth0", c.address) == [True, False]
    assert can_fetch(b, f"{a.link_local}%eth0", a.address6) == [True, False]
    assert can_fetch(c, f"{a.link_local}%eth0", a.address) == [False, False]


def test_host_is_unreachable_after_power_loss(hosts: list[Host]) -> None:
    a, b, _, _ = hosts
    b.lose_power()
    assert all(process.wait(timeout=5.0) != 0 for process in b.processes)
    assert can_fetch(a, b.address, within_s=0.3) == [False]
