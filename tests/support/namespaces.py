"""Builds a small LAN of hosts in network namespaces, with real network interfaces.

This requires root on Linux. Call `namespace_blocker` to check.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from p2pfl.bench.chaos import hosts
from p2pfl.bench.chaos.hosts import _run, heal_partition, namespace_blocker, partition_hosts

__all__ = ["Host", "heal_partition", "lan", "namespace_blocker", "partition_hosts"]


@dataclass
class Host(hosts.Host):
    """A benchmark host with additional fault injection methods that only tests need."""

    environment: dict[str, str] = field(default_factory=dict)  # added for the processes that `Live` starts here

    def set_link(self, state: str, nic: int = 0) -> None:
        """Set the host's interface `up` or `down`. When it goes down, local connections fail immediately."""
        _run("ip", "-n", self.namespace, "link", "set", f"eth{nic}", state)

    def lose_power(self) -> None:
        """Simulate a power failure by killing the host's processes without letting any packet reach other hosts."""
        for nic in range(self.nics):
            self.set_cable("down", nic)
        for process in self.processes:
            process.kill()

    def set_default_route(self, state: str) -> None:
        """Add (`add`) or delete (`del`) the host's default route."""
        _run("ip", "-n", self.namespace, "route", state, "default", "via", "10.77.255.254")

    def ipv4_only(self) -> None:
        """Disable IPv6 on the host."""
        self.run("sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1")

    def ipv6_only(self, *, unique_local: bool = True) -> None:
        """Remove the IPv4 addresses of `eth0`. With `unique_local`, add `address6` next to the link-local address."""
        _run("ip", "-n", self.namespace, "-4", "address", "flush", "dev", "eth0")
        if unique_local:
            _run("ip", "-n", self.namespace, "address", "add", f"{self.address6}/64", "dev", "eth0", "nodad")

    @property
    def address6(self) -> str:
        """The unique local IPv6 address that `ipv6_only` assigns to `eth0`."""
        return f"fd77::{self.number + 1:x}"

    @property
    def link_local(self) -> str:
        """The link-local IPv6 address of `eth0`, without a scope id."""
        output = _run("ip", "-n", self.namespace, "-6", "-o", "address", "show", "dev", "eth0", "scope", "link")
        return output.split()[3].partition("/")[0]

    def set_multicast(self, state: str) -> None:
        """Switch the bridge's forwarding of multicast packets to this host `on` or `off`."""
        for port in self.ports:
            _run("bridge", "-n", self.bridge, "link", "set", "dev", port, "mcast_flood", state)

    def set_isolated(self, state: str) -> None:
        """Switch bridge port isolation `on` or `off`. Isolated hosts can reach all hosts except each other."""
        for port in self.ports:
            _run("bridge", "-n", self.bridge, "link", "set", "dev", port, "isolated", state)

    def sent_packets(self, nic: int = 0) -> int:
        """Return the number of packets sent on an interface, which shows whether a connection was attempted."""
        return int(self.run("cat", f"/sys/class/net/eth{nic}/statistics/tx_packets"))


@contextmanager
def lan(count: int, nics: int = 1) -> Iterator[list[Host]]:
    """Create a LAN with `hosts.virtual_lan`, and yield its hosts as instances of the extended `Host` class.

    Each instance shares its process list with the original host, so its processes are killed on exit.
    """
    with hosts.virtual_lan(count, nics) as originals:
        yield [Host(**vars(original)) for original in originals]
