"""Emulates a small LAN with one network namespace per host, connected by a bridge in a separate namespace.

This requires Linux and root, so check `namespace_blocker` first. The LAN supports multicast and has no default
route. Packet loss and one-way blocking require `nft` (Debian package nftables). Everything else only requires iproute2.
"""

import itertools
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from p2pfl.runtime.processes import run_program

_serial = itertools.count(1)


@cache
def namespace_blocker() -> str | None:
    """Return the reason why network namespaces cannot be created on this machine, or None if they can."""
    if sys.platform != "linux":
        return "network namespaces are only available on Linux"
    if os.geteuid() != 0:
        return "creating network namespaces requires root (run 'sudo $(which p2pfl) bench …')"
    if any(shutil.which(tool) is None for tool in ("ip", "bridge", "tc")):
        return "emulating hosts requires iproute2 (ip, bridge, tc), which is not installed"
    if shutil.which("nft") is None:
        return "emulating hosts requires nftables (nft), which is not installed"
    try:
        with virtual_lan(1):
            return None
    except (OSError, RuntimeError) as error:
        return f"cannot create network namespaces on this machine: {error}"


@dataclass
class Host:
    """An emulated machine on a virtual LAN, implemented as a network namespace.

    The host has a loopback interface and `eth0`, which has one IPv4 address and one link-local IPv6 address. Each
    additional interface (`eth1` and so on) is on a separate LAN. The `nic` argument of a method is the index of an
    interface.
    """

    namespace: str
    address: str  # IPv4 address in 10.77.0.0/16
    bridge: str  # name of the namespace that contains the bridges
    port: str  # bridge port to which `eth0` is connected
    number: int = 0  # zero-based index of the host on the LAN
    nics: int = 1
    processes: list[subprocess.Popen[Any]] = field(default_factory=list)
    cleanup: ExitStack = field(default_factory=ExitStack)  # kills the processes

    def start(self, command: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
        """Start a command on this host. The process is killed if it is still running when the LAN is removed."""
        process = self.cleanup.enter_context(run_program(["ip", "netns", "exec", self.namespace, *command], **options))
        self.processes.append(process)
        return process

    def run(self, *command: str) -> str:
        """Run a command on this host and return its standard output, or raise `RuntimeError` if it fails."""
        return _run("ip", "netns", "exec", self.namespace, *command)

    def set_cable(self, state: str, nic: int = 0) -> None:
        """Connect ("up") or disconnect ("down") the host's virtual network cable.

        While the cable is disconnected, the host's interface stays up but has no carrier.
        """
        _run("ip", "-n", self.bridge, "link", "set", self.ports[nic], state)

    def change_address(self, address: str) -> None:
        """Replace the IPv4 address of the host's `eth0` interface."""
        _run("ip", "-n", self.namespace, "address", "del", f"{self.address}/16", "dev", "eth0")
        _run("ip", "-n", self.namespace, "address", "add", f"{address}/16", "dev", "eth0")
        self.address = address

    def unused_address(self) -> str:
        """Return an IPv4 address that no host on this LAN uses. Each call returns a different address."""
        return f"10.77.{128 + next(_serial) % 120}.{self.number % 250 + 1}"

    def addresses(self) -> tuple[str, ...]:
        """Return the IPv4 address of each of the host's interfaces, starting with `eth0`."""
        return (self.address, *(_ipv4_address(self.number, nic) for nic in range(1, self.nics)))

    @property
    def ports(self) -> tuple[str, ...]:
        """The name of the bridge port of each of the host's interfaces."""
        return tuple(_port_name(self.number, nic) for nic in range(self.nics))

    def block_traffic_to(self, other: "Host", state: str) -> None:
        """Start ("on") or stop ("off") dropping all packets from this host to the host `other`.

        Packets in the opposite direction are not affected.
        """
        rules = [
            f"iifname {{{_nft_set_elements(self.ports)}}} oifname {{{_nft_set_elements(other.ports)}}} counter drop"
        ]
        self._set_drop_rules(f"cut_{self.number}_{other.number}", rules if state == "on" else [])

    def blocked_packets(self, other: "Host") -> int:
        """Return the number of packets to the host `other` that were dropped since `block_traffic_to` was turned on."""
        return self._count_dropped(f"cut_{self.number}_{other.number}")

    def set_packet_loss(self, percent: int) -> None:
        """Randomly drop `percent` percent of the host's packets in each direction. Pass 0 to stop."""
        random_drop = f"numgen random mod 100 <= {percent - 1} counter drop"
        rules = [
            f"iifname {{{_nft_set_elements(self.ports)}}} {random_drop}",
            f"oifname {{{_nft_set_elements(self.ports)}}} {random_drop}",
        ]
        self._set_drop_rules(f"loss_{self.number}", rules if percent else [])

    def lost_packets(self) -> int:
        """Return the number of packets that were dropped since packet loss was enabled on this host."""
        return self._count_dropped(f"loss_{self.number}")

    def limit_bandwidth(self, mbit_per_s: float | None, nic: int = 0) -> None:
        """Limit the host's send and receive rates to `mbit_per_s` Mbit/s, or remove the limit if it is None."""
        for namespace, device in ((self.namespace, f"eth{nic}"), (self.bridge, self.ports[nic])):
            if mbit_per_s is None:
                _run("tc", "-n", namespace, "qdisc", "del", "dev", device, "root")
            else:
                rate = ("rate", f"{round(mbit_per_s * 1e6)}bit", "burst", "32kb", "latency", "200ms")
                _run("tc", "-n", namespace, "qdisc", "replace", "dev", device, "root", "tbf", *rate)

    def _set_drop_rules(self, table: str, rules: list[str]) -> None:
        """Replace an nftables table on the bridge with `rules`, or delete the table if `rules` is empty."""
        # Declare the table first, because deleting a table that does not exist is an error.
        lines = [f"table bridge {table}", f"delete table bridge {table}"]
        if rules:
            chain = ["chain forward {", "type filter hook forward priority 0;", *rules, "}"]
            lines += [f"table bridge {table} {{", *chain, "}"]
        _run("ip", "netns", "exec", self.bridge, "nft", "-f", "-", text="\n".join((*lines, "")))

    def _count_dropped(self, table: str) -> int:
        rules = _run("ip", "netns", "exec", self.bridge, "nft", "list", "table", "bridge", table)
        return sum(int(packets) for packets in re.findall(r"counter packets (\d+)", rules))


def partition_hosts(*groups: Sequence[Host]) -> None:
    """Partition the LAN so that each host can only reach the hosts in the same group.

    All links stay up, so hosts can only detect the partition through timeouts.
    """
    for number, group in enumerate(groups):
        for host in group:
            for nic, port in enumerate(host.ports):
                name = f"part{number}x{nic}"
                if name not in _run("ip", "-n", host.bridge, "-br", "link", "show", "type", "bridge"):
                    _run_ip_batch(host.bridge, *_bridge_commands(name))
                _run_ip_batch(host.bridge, f"link set {port} master {name}")


def heal_partition(hosts: Sequence[Host]) -> None:
    """End a network partition by reconnecting the hosts to their original bridges."""
    for host in hosts:
        _run_ip_batch(
            host.bridge, *(f"link set {port} master {_bridge_name(nic)}" for nic, port in enumerate(host.ports))
        )


@contextmanager
def virtual_lan(count: int, nics: int = 1) -> Iterator[list[Host]]:
    """Create a virtual LAN of `count` hosts without a default route, and remove it when the context exits.

    Args:
        nics: Number of interfaces per host. The `eth1` interfaces are on a second bridge in 10.78.0.0/16, and so on.
    """
    name = f"p2pfl-{os.getpid()}-{next(_serial)}"
    bridge = f"{name}-b"
    hosts = [Host(f"{name}-{i}", _ipv4_address(i, 0), bridge, _port_name(i, 0), i, nics) for i in range(count)]
    with ExitStack() as cleanup:
        # The bridges have a network namespace of their own, as does each host.
        for namespace in (bridge, *(host.namespace for host in hosts)):
            _run("ip", "netns", "add", namespace)
            cleanup.callback(_run, "ip", "netns", "del", namespace)
        for host in hosts:
            cleanup.enter_context(host.cleanup)

        # Create the bridges, and connect each interface of each host to one with a virtual cable (veth).
        bridge_commands = [command for nic in range(nics) for command in _bridge_commands(_bridge_name(nic))]
        _run_ip_batch(bridge, *bridge_commands)
        for host in hosts:
            # Disable duplicate address detection, which makes a new IPv6 address unusable for a second or two.
            host.run("sysctl", "-qw", "net.ipv6.conf.all.accept_dad=0", "net.ipv6.conf.default.accept_dad=0")
            nic_ports = list(enumerate(host.ports))
            veth_commands = [f"link add eth{nic} type veth peer name {port} netns {bridge}" for nic, port in nic_ports]
            address_commands = [
                f"address add {address}/16 dev eth{nic}" for nic, address in enumerate(host.addresses())
            ]
            up_commands = [f"link set eth{nic} up" for nic in range(nics)]
            _run_ip_batch(host.namespace, *veth_commands, *address_commands, "link set lo up", *up_commands)
            _run_ip_batch(bridge, *(f"link set {port} master {_bridge_name(nic)} up" for nic, port in nic_ports))
        yield hosts


def _ipv4_address(number: int, nic: int) -> str:
    return f"10.{77 + nic}.{number // 250}.{number % 250 + 1}"


def _port_name(number: int, nic: int) -> str:
    return f"port{number}" + (f"x{nic}" if nic else "")


def _bridge_name(nic: int) -> str:
    return "lan" + (f"{nic}" if nic else "")


def _bridge_commands(name: str) -> tuple[str, ...]:
    # Without spanning tree, ports forward immediately. Multicast snooping is off because it needs a querier.
    return f"link add {name} type bridge stp_state 0 forward_delay 0 mcast_snooping 0", f"link set {name} up"


def _nft_set_elements(names: Sequence[str]) -> str:
    return ", ".join(f'"{name}"' for name in names)


def _run_ip_batch(namespace: str, *commands: str) -> None:
    _run("ip", "-n", namespace, "-batch", "-", text="\n".join(commands))


def _run(*command: str, text: str | None = None) -> str:
    process = subprocess.run(command, input=text, capture_output=True, text=True, timeout=30, check=False)
    if process.returncode != 0:
        raise RuntimeError(f"the command '{' '.join(command)}' failed: {process.stderr.strip()}")
    return process.stdout
