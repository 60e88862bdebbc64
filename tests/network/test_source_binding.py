"""Tests for selecting the outgoing interface and tracking the origin of addresses. No packets are sent."""

import socket
from ipaddress import ip_network

import pytest

from p2pfl.errors import UsageError
from p2pfl.network.addresses.interfaces import Interface
from p2pfl.network.addresses.origins import AddressOrigins
from p2pfl.network.addresses.source_binding import (
    OutgoingRoute,
    RouteSelector,
    bound_socket_factory,
    resolve_added_address,
    resolve_for_interface,
)
from tests.support.messages import naming

LO = Interface("lo", ("127.0.0.1", "::1"), (ip_network("127.0.0.0/8"), ip_network("::1/128")), 1)
WIRED = Interface(
    "eth0",
    ("192.168.1.7", "fd77::7", "fe80::7%eth0"),
    (ip_network("192.168.1.0/24"), ip_network("fd77::/64"), ip_network("fe80::/64")),
    2,
)
WIFI = Interface("wlan0", ("10.0.0.7", "fe80::8%wlan0"), (ip_network("10.0.0.0/8"), ip_network("fe80::/64")), 3)
# keyed by destination
SOURCES = {"192.168.1.9": "192.168.1.7", "198.51.100.5": "192.168.1.7", "203.0.113.5": "10.0.0.7"}


def route_selector(*chosen: Interface) -> RouteSelector:
    return RouteSelector((WIRED, WIFI, LO), chosen, lambda host: SOURCES.get(host, ""))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "route"),
    [
        ("192.168.1.9", OutgoingRoute("eth0", "192.168.1.7")),
        ("::ffff:192.168.1.9", OutgoingRoute("eth0", "192.168.1.7")),
        ("fd77::9", OutgoingRoute("eth0", "fd77::7")),
        ("fe80::9%eth0", OutgoingRoute("eth0")),
        ("fe80::9%2", OutgoingRoute("eth0")),
        ("fe80::9%wlan0", None),
        ("fe80::9", None),
        ("10.0.0.9", None),
        ("::ffff:10.0.0.9", None),
        ("198.51.100.5", OutgoingRoute("eth0", "192.168.1.7")),  # behind a router
        ("203.0.113.5", None),  # behind the router of the other network
        ("192.0.2.5", None),  # no route
        ("127.0.0.1", OutgoingRoute()),
        ("::1", OutgoingRoute()),
        ("0.0.0.0", OutgoingRoute()),
        ("10.0.0.7", OutgoingRoute()),  # a local address, on any interface
        ("fe80::8%wlan0", OutgoingRoute()),
    ],
)
def test_host_is_routed_only_through_selected_interface(host: str, route: OutgoingRoute | None) -> None:
    assert route_selector(WIRED).route_to(host) == route


def test_loopback_interface_reaches_only_local_addresses() -> None:
    by_loopback = route_selector(LO)
    assert by_loopback.route_to("127.0.0.1") == by_loopback.route_to("192.168.1.7") == OutgoingRoute()
    assert [by_loopback.route_to(host) for host in ("192.168.1.9", "198.51.100.5", "fe80::9%eth0")] == [None] * 3


def test_subnet_only_excludes_hosts_behind_router() -> None:
    selector = route_selector(WIRED, WIFI, LO)
    hosts = ["192.168.1.9", "10.0.0.9", "fe80::9%wlan0", "198.51.100.5", "203.0.113.5"]
    assert [selector.route_to(host, subnet_only=True) is not None for host in hosts] == [True, True, True, False, False]
    assert [selector.route_to(host) is not None for host in hosts] == [True] * 5


def test_interface_selected_by_address_uses_it_as_source() -> None:
    both_addresses = Interface(
        "eth0", ("192.168.1.7", "172.20.0.7"), (ip_network("192.168.1.0/24"), ip_network("172.20.0.0/16"))
    )
    single_address = Interface("eth0", ("172.20.0.7",), both_addresses.networks)
    by_address = RouteSelector((both_addresses, LO), (single_address,), lambda host: "")
    by_name = RouteSelector((both_addresses, LO), (both_addresses,), lambda host: "")
    assert by_address.route_to("192.168.1.9") == OutgoingRoute("eth0", "172.20.0.7")
    assert by_name.route_to("192.168.1.9") == OutgoingRoute("eth0")  # the system selects the source address


def test_interface_alias_routes_through_parent_device() -> None:
    alias = Interface("eth0:1", ("172.20.0.7",), (ip_network("172.20.0.0/16"),))
    assert RouteSelector((WIRED, alias, LO), (alias,), lambda host: "").route_to("192.168.1.9") == OutgoingRoute(
        "eth0", "172.20.0.7"
    )


def test_unbound_socket_follows_route_if_interfaces_share_subnet() -> None:
    second = Interface("eth1", ("192.168.1.8",), (ip_network("192.168.1.0/24"),))
    both = (WIRED, second, LO)
    by_first, by_second = (RouteSelector(both, (nic,), lambda host: "192.168.1.7") for nic in (WIRED, second))
    assert (by_first.is_routed_without_binding("192.168.1.9"), by_second.is_routed_without_binding("192.168.1.9")) == (
        True,
        False,
    )
    assert by_second.route_to("192.168.1.9") == OutgoingRoute("eth1", "192.168.1.8")  # the socket is bound explicitly


def test_peer_unreachable_through_interface_is_rejected() -> None:
    assert resolve_for_interface(None, ["192.0.2.77:7470"]) == ("192.0.2.77:7470",)
    assert resolve_for_interface("127.0.0.1", ["127.0.0.1:7470", "[::1]:7471"]) == ("127.0.0.1:7470", "[::1]:7471")
    with pytest.raises(UsageError, match=naming("--peer 192.0.2.77:7470", "interface 127.0.0.1", "not reachable")):
        resolve_for_interface("127.0.0.1", ["127.0.0.1:7470", "192.0.2.77:7470"])


def test_host_name_is_resolved_then_checked_against_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    dns_records = {
        "here.example": ["127.0.0.1"],
        "there.example": ["192.0.2.77"],
        "both.example": ["192.0.2.77", "127.0.0.2"],
    }

    def fake_lookup(host: str, port: int, **_: object) -> list[tuple[object, ...]]:
        if host not in dns_records:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)) for address in dns_records[host]]

    monkeypatch.setattr(socket, "getaddrinfo", fake_lookup)
    assert resolve_for_interface("127.0.0.1", ["here.example:1", "both.example:2"]) == ("127.0.0.1:1", "127.0.0.2:2")
    with pytest.raises(UsageError, match=naming("--peer there.example:1", "interface 127.0.0.1")):
        resolve_for_interface("127.0.0.1", ["there.example:1"])
    with pytest.raises(UsageError, match=naming("--peer nobody.example:1", "cannot be resolved")):
        resolve_for_interface("127.0.0.1", ["nobody.example:1"])


def test_socket_factory_rejects_unreachable_host_or_missing_interface() -> None:
    factory = bound_socket_factory("127.0.0.1")
    assert factory is not None
    assert bound_socket_factory(None) is None
    with factory((socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", 9))) as sock:
        assert sock.family == socket.AF_INET
    with pytest.raises(OSError, match=naming("interface 127.0.0.1", "not reachable")):
        factory((socket.AF_INET, socket.SOCK_STREAM, 0, "", ("192.0.2.77", 9)))
    missing_interface_factory = bound_socket_factory("no-such0")
    assert missing_interface_factory is not None
    with pytest.raises(OSError, match=naming("no longer exists", "no-such0")):
        missing_interface_factory((socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", 9)))


def test_stored_addresses_are_subnet_only_unless_provided_or_announced() -> None:
    origins = AddressOrigins(
        user_provided={"198.51.100.5:1"}, unconfirmed={"198.51.100.5:1", "10.0.0.9:1", "10.0.0.8:1"}
    )
    assert [origins.is_subnet_only(address) for address in ("198.51.100.5:1", "10.0.0.9:1", "10.0.0.8:1", "new:1")] == [
        False,
        True,
        True,
        False,
    ]
    origins.mark_announced(["10.0.0.8:1"])
    assert not origins.is_subnet_only("10.0.0.8:1")


def test_user_address_belongs_to_peer_reached_there() -> None:
    origins = AddressOrigins(user_provided={"198.51.100.5:1", "198.51.100.6:1"})
    origins.mark_reached("alice", ["198.51.100.5:1", "10.0.0.9:1"])
    assert origins.user_addresses_for("alice") == ("198.51.100.5:1",)
    assert origins.user_addresses_for("bob") == ()


def test_added_name_is_resolved_only_if_interface_is_selected() -> None:
    assert resolve_added_address(None, "localhost:7") == ("localhost:7",)
    assert "127.0.0.1:7" in resolve_added_address("127.0.0.1", "localhost:7")
    assert resolve_added_address("127.0.0.1", "192.0.2.1:7") == (
        "192.0.2.1:7",
    )  # the route is checked later, when dialing
