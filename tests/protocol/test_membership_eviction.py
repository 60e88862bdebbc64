"""Tests for eviction from a full member table, which must never bring a dead peer back to life."""

import msgspec
import pytest

from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.membership import table as membership
from p2pfl.protocol.membership.records import sign_record
from p2pfl.protocol.membership.table import MemberTable, in_chunks
from p2pfl.protocol.messages import MemberRecord, MembershipUpdate
from tests.support.virtual import identity, network

ME = MemberRecord("mememememe", "0", "me", ("h:1",))


def peer(number: int, state: str = "member", incarnation: int = 0, until: int | None = None) -> MemberRecord:
    return MemberRecord(f"peer{number:05d}", str(number + 1), "n", ("h:2",), incarnation, state, 0, until)  # type: ignore[arg-type]


def other_peer_ids(table: MemberTable) -> list[str]:
    return [member.peer for member in table if member.peer != ME.peer]


def test_evicted_dead_peer_returns_only_with_higher_incarnation() -> None:
    table = MemberTable(ME, max_records=3)
    table.merge([peer(0, "dead", 4, 9), peer(1), peer(2)])
    assert other_peer_ids(table) == [peer(1).peer, peer(2).peer]
    table.merge([peer(1, "left", 0, 7)])
    for old in (peer(0, "member", 4), peer(0, "member", 3), peer(0, "left", 4, 5)):
        assert table.merge([old]) == []
    assert table.merge([peer(0, "member", 5)]) == [peer(0, "member", 5)]
    assert other_peer_ids(table) == [peer(0).peer, peer(2).peer]


def test_evicted_dead_peer_stays_dead_after_hello_until_it_refutes() -> None:
    table = MemberTable(ME, max_records=2)
    table.merge([peer(0, "dead", 4, 9), peer(1)])
    assert other_peer_ids(table) == [peer(1).peer]
    table.mark_greeted(peer(0).peer)
    assert table.merge([peer(0, "member", 4)]) == [peer(0, "dead", 4, 9)]
    assert table.merge([peer(0, "member", 5)]) == [peer(0, "member", 5)]


@pytest.mark.parametrize(
    ("records", "greeted", "evicted"),
    [
        ([peer(0), peer(1, "dead"), peer(2, "dead")], [0, 1], 2),
        ([peer(0), peer(1, "dead"), peer(2)], [1, 3], 1),
        ([peer(0), peer(1), peer(2, "lobby")], [3], 2),
        ([peer(0), peer(1), peer(2)], [0, 2, 3], 1),
        ([peer(0), peer(1), peer(2)], [0, 1, 2, 3], 3),
        ([peer(0), peer(1), peer(2)], [], 3),
    ],
)
def test_dead_peers_are_evicted_first_then_peers_that_never_sent_hello(
    records: list[MemberRecord], greeted: list[int], evicted: int
) -> None:
    table = MemberTable(ME, max_records=4)
    table.merge(records)
    for number in greeted:
        table.mark_greeted(peer(number).peer)
    table.merge([peer(3)])
    assert set(other_peer_ids(table)) == {peer(number).peer for number in range(4) if number != evicted}


def test_tombstones_and_greeted_peers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "MAX_TOMBSTONES", 5)
    table = MemberTable(ME, max_records=2)
    for number in range(50):
        table.mark_greeted(peer(number).peer)
        table.merge([peer(number, "dead")])
    assert len(table._tombstones) == 5
    assert len(table._greeted_peers) == 2
    assert table.merge([peer(47)]) == []


@pytest.mark.exhaustive
def test_table_full_of_fake_members_still_admits_newcomer() -> None:
    net = network(3, rounds=0)
    net.run_to_round(2)
    identities = [identity(1000 + number) for number in range(MAX_MEMBERS)]
    fake_records = tuple(
        sign_record(MemberRecord(fake.peer, f"x{number}", f"g{number}", (), 0), "test", fake)
        for number, fake in enumerate(identities)
    )
    for chunk in in_chunks(fake_records):
        net.links.inject(net[1], net[0], MembershipUpdate(chunk))
        net.links.inject(net[2], net[0], MembershipUpdate(chunk))
    net.run(until=net.now + 1.0)
    assert len(net[0].core.members) == MAX_MEMBERS
    late = net.add(3, at=net.now, asked={})
    net.run(until=net.now + 10.0)
    assert late.core.state == "running"
    assert [node.member_state(late) for node in net.nodes[:3]] == ["member"] * 3
    assert len(net[0].core.members) == MAX_MEMBERS


def test_hello_does_not_change_stored_record() -> None:
    table = MemberTable(ME)
    table.merge([peer(0, "dead", 2, 5)])
    table.mark_greeted(peer(0).peer)
    assert table.merge([peer(0, "member", 2)]) == []
    assert table.get(peer(0).peer) == msgspec.structs.replace(peer(0, "dead", 2), until=5)
