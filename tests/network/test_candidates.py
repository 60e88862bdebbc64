"""Tests for in-memory discovery, the candidate table and the parsing of service records."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import ProtocolError
from p2pfl.network.addresses.host_port import join_address, split_address
from p2pfl.network.discovery.candidates import (
    CandidateTable,
    Discovery,
    MemoryDiscovery,
    MemoryLan,
    NoDiscovery,
    PeerCandidate,
)
from p2pfl.network.discovery.multicast import join_with_fallback
from p2pfl.network.discovery.service_records import parse_candidate
from tests.support.announcements import announcement
from tests.support.messages import naming


def candidate(peer: str, address: str = "10.0.0.1:7700", network: str = "n") -> PeerCandidate:
    return PeerCandidate(peer, network, (address,))


# In-memory discovery


def test_memory_discovery_works_in_both_start_orders() -> None:
    async def scenario() -> None:
        lan, found_by_a, found_by_b = MemoryLan(), list[PeerCandidate](), list[PeerCandidate]()
        async with MemoryDiscovery(lan, "n", found_by_a.append) as a:
            await a.announce(announcement("a"))
            async with MemoryDiscovery(lan, "n", found_by_b.append) as b:
                assert found_by_b == [candidate("a")]
                await b.announce(announcement("b"))
                assert found_by_a == [candidate("b")]
                assert a.candidates() == (candidate("b"),)

    asyncio.run(scenario())


def test_memory_discovery_reports_peer_again_only_if_changed() -> None:
    async def scenario() -> None:
        lan, found = MemoryLan(), list[PeerCandidate]()
        async with MemoryDiscovery(lan, "n", found.append), MemoryDiscovery(lan, "n", found.append) as b:
            await b.announce(announcement("b"))
            await b.announce(announcement("b"))
            await b.announce(announcement("b", address="10.0.0.2:7700"))
        assert found == [candidate("b"), candidate("b", "10.0.0.2:7700")]

    asyncio.run(scenario())


def test_memory_discovery_reports_own_name_only_at_another_address() -> None:
    async def scenario() -> None:
        lan, found = MemoryLan(), list[PeerCandidate]()
        async with MemoryDiscovery(lan, "n", found.append) as a, MemoryDiscovery(lan, "n", print) as copy:
            await a.announce(announcement("a"))
            assert found == []
            await copy.announce(announcement("a", address="10.0.0.9:7470"))
            assert found == [PeerCandidate("a", "n", ("10.0.0.9:7470",))]

    asyncio.run(scenario())


def test_memory_discovery_drops_departed_peers_and_ignores_other_networks() -> None:
    async def scenario() -> None:
        lan, found, lost = MemoryLan(), list[PeerCandidate](), list[str]()
        async with MemoryDiscovery(lan, "n", found.append, lost.append) as a:
            async with MemoryDiscovery(lan, "n", found.append) as b, MemoryDiscovery(lan, None, found.append) as c:
                await b.announce(announcement("b"))
                await c.announce(announcement("c", network="other"))
                assert [entry.peer for entry in c.candidates()] == ["b"]
                assert [entry.peer for entry in a.candidates()] == ["b"]
            assert lost == ["b"]
            assert a.candidates() == ()

    asyncio.run(scenario())


def test_memory_discovery_drops_old_name_of_renamed_peer() -> None:
    async def scenario() -> None:
        lan, found, lost = MemoryLan(), list[PeerCandidate](), list[str]()
        async with MemoryDiscovery(lan, "n", found.append, lost.append) as a, MemoryDiscovery(lan, "n", print) as b:
            await b.announce(announcement("b"))
            await b.announce(announcement("b2"))
            assert lost == ["b"]
            assert a.candidates() == (candidate("b2"),)

    asyncio.run(scenario())


def test_memory_discovery_applies_network_filter_changes() -> None:
    async def scenario() -> None:
        lan, found, lost = MemoryLan(), list[PeerCandidate](), list[str]()
        async with (
            MemoryDiscovery(lan, "old", found.append, lost.append) as a,
            MemoryDiscovery(lan, None, print) as b,
            MemoryDiscovery(lan, None, print) as c,
        ):
            await b.announce(announcement("b", network="old"))
            await c.announce(announcement("c", network="new"))
            a.set_network_filter({"old", "new"})
            assert found == [candidate("b", network="old"), candidate("c", network="new")]
            a.set_network_filter("new")
            assert a.candidates() == (candidate("c", network="new"),)
            assert lost == ["b"]

    asyncio.run(scenario())


def test_no_discovery_has_no_candidates() -> None:
    async def scenario() -> None:
        discovery: Discovery = NoDiscovery()
        async with discovery:
            await discovery.announce(announcement("a"))
            discovery.mark_verified("a")
            assert discovery.candidates() == ()

    asyncio.run(scenario())


# Candidate table


def test_full_table_evicts_least_recently_seen_candidate() -> None:
    table = CandidateTable(limit=2)
    assert table.add_or_update(candidate("a"))
    assert table.add_or_update(candidate("b"))
    assert not table.add_or_update(candidate("a"))  # refreshes a, so b is now the least recently seen
    assert table.add_or_update(candidate("c"))
    assert [entry.peer for entry in table.candidates()] == ["a", "c"]
    assert table.dropped == 1


def test_verified_candidates_survive_flood_of_unverified_ones() -> None:
    table = CandidateTable(limit=64)
    for i in range(8):
        table.add_or_update(candidate(f"real{i}"))
        table.mark_verified(f"real{i}")
    for i in range(10_000):
        table.add_or_update(candidate(f"ghost{i}"))
    assert len(table) == 64
    assert {f"real{i}" for i in range(8)} <= {entry.peer for entry in table.candidates()}
    assert table.dropped == 10_000 - 56


def test_table_full_of_verified_candidates_rejects_new_ones() -> None:
    table = CandidateTable(limit=1)
    table.add_or_update(candidate("a"))
    table.mark_verified("a")
    assert not table.add_or_update(candidate("b"))
    assert table.add_or_update(candidate("a", "10.0.0.2:7700"))
    assert table.candidates() == (candidate("a", "10.0.0.2:7700"),)
    assert table.remove("a")
    assert not table.remove("a")


@pytest.mark.parametrize(
    ("address", "parts"),
    [("10.0.0.1:80", ("10.0.0.1", 80)), ("[fe80::1]:7700", ("fe80::1", 7700)), ("host:65535", ("host", 65535))],
)
def test_address_split_and_join_round_trip(address: str, parts: tuple[str, int]) -> None:
    assert split_address(address) == parts
    assert join_address(*parts) == address


@pytest.mark.parametrize(
    "address", ["", "host", "host:", ":80", "host:0", "host:65536", "h:8o", "::1:80", f"h:{'9' * 9999}"]
)
def test_malformed_address_is_rejected(address: str) -> None:
    with pytest.raises(ValueError, match=naming("host:port")):
        split_address(address)


# Parsing service records


VALID_TXT = {b"v": b"1", b"net": b"n"}


def test_record_is_parsed_to_candidate_with_sorted_addresses() -> None:
    hosts = ["10.0.0.9", "0.0.0.0", "10.0.0.10", "224.0.0.1", "255.255.255.255", "10.0.0.9", "fe80::1"]
    expected = ("10.0.0.9:7700", "10.0.0.10:7700", "[fe80::1]:7700")
    assert parse_candidate("peer", VALID_TXT, 7700, hosts) == PeerCandidate("peer", "n", expected)


def test_addresses_per_candidate_are_capped() -> None:
    hosts = [f"10.0.{i // 256}.{i % 256}" for i in range(1000)]
    assert len(parse_candidate("peer", VALID_TXT, 7700, hosts).addresses) == 16


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reason", "instance", "text", "port", "hosts"),
    [
        ("bad name", "", VALID_TXT, 7700, ["10.0.0.1"]),
        ("bad name", "a.b", VALID_TXT, 7700, ["10.0.0.1"]),
        ("bad name", "x" * 64, VALID_TXT, 7700, ["10.0.0.1"]),
        ("bad name", "pe\x1b[2Jer", VALID_TXT, 7700, ["10.0.0.1"]),
        ("bad text", "peer", {}, 7700, ["10.0.0.1"]),
        ("bad text", "peer", VALID_TXT | {b"v": b"-1"}, 7700, ["10.0.0.1"]),
        ("bad text", "peer", VALID_TXT | {b"v": b"9" * 99}, 7700, ["10.0.0.1"]),
        ("bad text", "peer", VALID_TXT | {b"net": None}, 7700, ["10.0.0.1"]),
        ("bad text", "peer", VALID_TXT | {b"net": b"\xff"}, 7700, ["10.0.0.1"]),
        ("bad text", "peer", VALID_TXT | {b"net": b"\x1b[2J"}, 7700, ["10.0.0.1"]),
        ("bad text", "peer", VALID_TXT | {b"net": b"n" * 129}, 7700, ["10.0.0.1"]),
        ("bad address", "peer", VALID_TXT, 0, ["10.0.0.1"]),
        ("bad address", "peer", VALID_TXT, None, ["10.0.0.1"]),
        ("bad address", "peer", VALID_TXT, 7700, []),
        ("bad address", "peer", VALID_TXT, 7700, ["0.0.0.0", "239.1.1.1", "255.255.255.255"]),
    ],
)
def test_invalid_record_is_rejected_with_reason(
    reason: str, instance: str, text: dict[bytes, bytes | None], port: int | None, hosts: list[str]
) -> None:
    with pytest.raises(ProtocolError) as rejection:
        parse_candidate(instance, text, port, hosts)
    assert rejection.value.reason == reason


@pytest.mark.exhaustive
@given(
    st.sampled_from(["peer"]) | st.text(max_size=70),
    st.dictionaries(st.sampled_from([b"v", b"net", b"x"]), st.none() | st.sampled_from([b"1", b"peer"]) | st.binary()),
    st.none() | st.integers(-1, 70000),
    st.lists(st.ip_addresses().map(str)),
)
def test_arbitrary_record_is_parsed_or_raises_protocol_error(
    instance: str, text: dict[bytes, bytes | None], port: int | None, hosts: list[str]
) -> None:
    try:
        parsed = parse_candidate(instance, text, port, hosts)
    except ProtocolError:
        return
    assert parsed.peer == instance
    assert all(split_address(address)[1] == port for address in parsed.addresses)


def test_failing_address_does_not_prevent_others_from_joining_multicast() -> None:
    async def scenario(broken: set[str], error: Exception | None) -> list[str]:
        joined: list[str] = []

        async def update(addresses: list[str]) -> None:
            joined[:] = [host for host in joined if host in addresses]
            for address in addresses:
                if address in broken:
                    if error is not None:
                        raise error
                elif address not in joined:
                    joined.append(address)

        all_addresses = ["a", "b", "c", "d"]
        await join_with_fallback(all_addresses, update, lambda: [host for host in all_addresses if host not in joined])
        return joined

    for error in (OSError("in use"), RuntimeError("no adapter"), None):
        assert asyncio.run(scenario(set(), error)) == ["a", "b", "c", "d"]
        assert asyncio.run(scenario({"a"}, error)) == ["b", "c", "d"]
        assert asyncio.run(scenario({"b", "d"}, error)) == ["a", "c"]
        assert asyncio.run(scenario({"a", "b", "c", "d"}, error)) == []
