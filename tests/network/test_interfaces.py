"""Tests for selecting and ordering the local addresses that a peer listens on and advertises."""

from ipaddress import ip_network

import pytest

from p2pfl.errors import UsageError
from p2pfl.network.addresses.interfaces import (
    Interface,
    advertised_addresses,
    expand_scopes,
    has_ipv6,
    list_interfaces,
    listening_hosts,
    local_addresses,
    rank_interfaces,
    sort_by_reachability,
)
from tests.support.announcements import LOOPBACK


def test_interfaces_are_ranked_by_likely_reachability() -> None:
    lo, docker = Interface("lo", (LOOPBACK,)), Interface("docker0", ("172.17.0.1",))
    wifi, wired = Interface("wlan0", ("192.168.1.7",)), Interface("eth0", ("10.0.0.7", "10.0.0.8"))
    link_local = Interface("eth1", ("169.254.3.4",))
    assert rank_interfaces([lo, docker, link_local, wired, wifi], {"192.168.1.7"}) == (
        wifi,
        wired,
        link_local,
        docker,
        lo,
    )
    assert rank_interfaces([docker, wired, wifi], ()) == (wired, wifi, docker)


def test_loopback_is_advertised_only_as_last_resort() -> None:
    lo, wired = Interface("lo", (LOOPBACK,)), Interface("eth0", ("10.0.0.7", "10.0.0.8"))
    assert advertised_addresses([lo, wired]) == ("10.0.0.7", "10.0.0.8")
    assert advertised_addresses([lo]) == (LOOPBACK,)
    assert advertised_addresses([]) == ()


def test_link_local_addresses_are_advertised_last_without_scope() -> None:
    wired = Interface("eth0", ("10.0.0.7", "fd77::7", "fe80::7%eth0"))
    wifi = Interface("wlan0", ("10.1.0.7", "fe80::8%wlan0"))
    assert advertised_addresses([wired, wifi]) == ("10.0.0.7", "fd77::7", "10.1.0.7", "fe80::7", "fe80::8")


def test_link_local_addresses_expand_to_local_scopes() -> None:
    wired = Interface("eth0", ("10.0.0.7", "fe80::7%eth0"))
    wifi, lo = Interface("wlan0", ("fe80::8%wlan0",)), Interface("lo", (LOOPBACK, "::1"))
    interfaces = (wired, wifi, lo)
    assert expand_scopes("fe80::9", interfaces) == ("fe80::9%eth0", "fe80::9%wlan0")
    assert expand_scopes("fe80::9%wlan0", interfaces) == ("fe80::9%wlan0", "fe80::9%eth0")
    assert expand_scopes("fe80::9%other", interfaces) == ("fe80::9%eth0", "fe80::9%wlan0")
    assert expand_scopes("fe80::9", (lo,)) == ()
    assert expand_scopes("10.0.0.9", interfaces) == ("10.0.0.9",)
    assert expand_scopes("fd77::9", interfaces) == ("fd77::9",)
    assert expand_scopes("host.example", interfaces) == ("host.example",)


def test_lan_address_is_preferred_to_a_lower_one_in_a_vpn() -> None:
    vpn = Interface("wg0", ("10.8.0.1",), (ip_network("10.8.0.0/24"),), is_tunnel=True)
    lan = Interface("eth0", ("192.168.7.1",), (ip_network("192.168.7.0/24"),))
    assert sort_by_reachability(["10.8.0.2", "192.168.7.2"], (vpn, lan)) == ("192.168.7.2", "10.8.0.2")
    assert rank_interfaces([vpn, lan], {"10.8.0.1"}) == (lan, vpn)


def test_remote_addresses_are_sorted_by_reachability() -> None:
    interfaces = (
        Interface("eth0", ("192.168.1.7", "fe80::7%eth0"), (ip_network("192.168.1.0/24"), ip_network("fe80::/64"))),
        Interface("docker0", ("172.17.0.1",), (ip_network("172.17.0.0/16"),)),
        Interface("lo", (LOOPBACK, "::1"), (ip_network("127.0.0.0/8"), ip_network("::1/128"))),
    )
    hosts = ["172.17.0.1", "10.5.0.1", "192.168.1.9", "fd77::9", "fe80::9"]
    assert sort_by_reachability(hosts, interfaces) == ("192.168.1.9", "10.5.0.1", "fd77::9", "fe80::9", "172.17.0.1")
    assert sort_by_reachability(hosts, ()) == ("172.17.0.1", "10.5.0.1", "192.168.1.9", "fd77::9", "fe80::9")


def test_listening_hosts_are_wildcards_or_selected_interface() -> None:
    assert listening_hosts() == (("0.0.0.0", "::") if has_ipv6() else ("0.0.0.0",))
    assert listening_hosts(LOOPBACK) == (LOOPBACK,)
    loopback = next(nic for nic in list_interfaces() if nic.is_loopback)
    assert listening_hosts(loopback.name) == loopback.addresses


def test_interface_is_selected_by_name_or_address() -> None:
    loopback = next(nic for nic in list_interfaces() if nic.is_loopback)
    assert local_addresses(loopback.name) == loopback.addresses
    assert local_addresses(LOOPBACK) == (LOOPBACK,)
    assert local_addresses() == advertised_addresses(list_interfaces())


def test_unknown_interface_error_lists_available_interfaces() -> None:
    with pytest.raises(UsageError, match=r"interface 'no-such0' does not exist.*\(127\.0\.0\.1[,)]"):
        local_addresses("no-such0")
