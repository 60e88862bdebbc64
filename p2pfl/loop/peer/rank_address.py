"""Chooses the address at which a rank listens for the other ranks of its site.

Gloo uses the address of the host name, which is 127.0.1.1 on Debian. A script's NCCL group works regardless, and its
store shows a route between the machines.
"""

import ipaddress
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec

from p2pfl.network.addresses.interfaces import local_addresses, source_address_for

INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"


class RankLocation(msgspec.Struct, frozen=True):
    """Where a rank runs.

    Attributes:
        machine: The host name.
        address: The machine's address on its route to the store, or an empty string if that is a loopback address.
    """

    machine: str
    address: str


def locate_rank(store: Any) -> RankLocation:
    """Return the location of this process, given the store of its process group."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    machine = socket.gethostname()
    with suppress(OSError):
        hosts = socket.getaddrinfo(getattr(store, "host", machine), None)  # a file store has no host
        for *_, (host, *_) in sorted(hosts):  # IPv4 first, because all ranks need the same family
            address = source_address_for(str(host))
            if address and not ipaddress.ip_address(address).is_loopback:
                return RankLocation(machine, address)
    return RankLocation(machine, "")


def choose_address(own: RankLocation, locations: Sequence[RankLocation]) -> str:
    """Return an address of this rank that all ranks can reach, or an empty string to leave the choice to Gloo."""
    if os.environ.get(INTERFACE_VARIABLE) or len(set(locations)) == 1:
        return ""
    if own.address:
        return own.address
    routes = [source_address_for(other.address) for other in locations if other.address]
    return next(filter(None, (*routes, *local_addresses())), "")
