import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.membership.table import MemberTable, RoundView, display_names
from p2pfl.protocol.messages import MAX_MESSAGE_BYTES, MemberRecord, MembershipUpdate, encode

ME = MemberRecord("mememememe", "0", "me", ("h:1",))
OTHERS = ["aaaaaaaa", "bbbbbbbb", "cccccccc"]
RANK = {"lobby": 0, "observer": 1, "member": 2, "dead": 3, "left": 4}

records = st.builds(
    MemberRecord,
    peer=st.sampled_from(OTHERS),
    seat=st.sampled_from(["1", "2"]),
    name=st.sampled_from(["x", "y"]),
    addresses=st.sampled_from([(), ("h:2",)]),
    incarnation=st.integers(0, 2),
    state=st.sampled_from(sorted(RANK)),
    since=st.none() | st.integers(0, 3),
    until=st.none() | st.integers(0, 3),
)


def make_table(*batches: list[MemberRecord]) -> MemberTable:
    table = MemberTable(ME)
    for batch in batches:
        table.merge(batch)
    return table


@pytest.mark.exhaustive
@settings(max_examples=200)
@given(st.lists(records, max_size=12), st.randoms(use_true_random=False))
def test_merge_is_commutative(batch: list[MemberRecord], order: random.Random) -> None:
    shuffled = list(batch)
    order.shuffle(shuffled)
    assert list(make_table(batch)) == list(make_table(shuffled))


@pytest.mark.exhaustive
@given(st.lists(records, max_size=6), st.lists(records, max_size=6), st.lists(records, max_size=6))
def test_merge_is_associative(a: list[MemberRecord], b: list[MemberRecord], c: list[MemberRecord]) -> None:
    left = make_table(a, b)
    right = make_table(b, c)
    assert list(make_table(list(left), c)) == list(make_table(a, list(right))) == list(make_table(a + b + c))


@pytest.mark.exhaustive
@given(st.lists(records, max_size=8))
def test_merge_is_idempotent(batch: list[MemberRecord]) -> None:
    table = make_table(batch)
    before = list(table)
    assert table.merge(batch) == []
    assert table.merge(before) == []
    assert list(table) == before


@pytest.mark.exhaustive
@given(st.lists(records, max_size=10))
def test_incarnation_and_state_never_decrease(batch: list[MemberRecord]) -> None:
    table = MemberTable(ME)
    for record in batch:
        old = table.get(record.peer)
        changed = table.merge([record])
        new = table.get(record.peer)
        assert new is not None
        if old is not None:
            assert (new.incarnation, RANK[new.state]) >= (old.incarnation, RANK[old.state])
        assert changed == ([] if new == old else [new])


def test_claims_about_local_peer_are_ignored() -> None:
    for claim in ({"state": "dead"}, {"state": "left"}, {"incarnation": 4}, {"state": "member", "since": 7}):
        table = make_table()
        assert table.merge([msgspec.structs.replace(table.me, **claim)]) == []
        assert table.me == ME


def test_update_signs_only_local_record() -> None:
    signed: list[MemberRecord] = []

    def sign(record: MemberRecord) -> MemberRecord:
        signed.append(record)
        return msgspec.structs.replace(record, signature=b"mine")

    table = MemberTable(ME, sign)
    table.merge([MemberRecord("aaaaaaaa", "1", "a", signature=b"theirs")])
    assert table.update(ME.peer, incarnation=1).signature == b"mine"
    assert table.update("aaaaaaaa", state="dead").signature == b"theirs"
    assert [record.incarnation for record in signed] == [0, 1]


@pytest.mark.exhaustive
@given(st.lists(records, max_size=8), st.lists(records, max_size=8))
def test_digests_are_equal_exactly_when_tables_are_equal(a: list[MemberRecord], b: list[MemberRecord]) -> None:
    a, b = (
        [msgspec.structs.replace(m, signature=repr((m.seat, m.name, m.addresses)).encode()) for m in c] for c in (a, b)
    )
    first, second = make_table(a), make_table(b)
    assert (first.digest == second.digest) == (list(first) == list(second))
    first.merge(list(second))
    second.merge(list(first))
    assert first.digest == second.digest


def test_large_table_is_split_into_chunks_that_fit_message() -> None:
    table = MemberTable(ME)
    table.merge([MemberRecord(f"peer{n:05d}", str(n), "n", ("h" * 120,) * 16) for n in range(200)])
    chunks = list(table.chunks())
    assert len(chunks) == 4
    assert sorted(m.peer for chunk in chunks for m in chunk) == sorted(m.peer for m in table)
    assert all(len(encode(MembershipUpdate(chunk))) < MAX_MESSAGE_BYTES for chunk in chunks)
    assert table.records_to_send() == chunks[0]


def test_view_lists_participants_of_round_in_seat_order() -> None:
    table = MemberTable(MemberRecord(ME.peer, "10", "me", state="member", since=0))
    table.merge(
        [
            MemberRecord("aaaaaaaa", "9", "a", state="member", since=3),
            MemberRecord("bbbbbbbb", "lab", "b", state="dead", since=0, until=5),
            MemberRecord("cccccccc", "2", "c", state="lobby"),
        ]
    )
    assert table.view(2).names == ("me", "b")
    assert table.view(3).names == table.view(4).names == ("a", "me", "b")
    assert table.view(5).names == ("a", "me")
    assert table.view(3).positions == {"aaaaaaaa": 0, ME.peer: 1, "bbbbbbbb": 2}
    assert len(table.view(3)) == 3


def test_view_digest_depends_only_on_seats_and_identities() -> None:
    first = MemberRecord("aaaaaaaa", "1", "a", state="member", since=0)
    second = MemberRecord("bbbbbbbb", "2", "b", state="member", since=0)
    view = RoundView((first, second))
    assert (
        view.digest == RoundView((msgspec.structs.replace(first, name="z", incarnation=5, state="dead"), second)).digest
    )
    assert view.digest != RoundView((first,)).digest
    assert view.digest != RoundView((msgspec.structs.replace(first, seat="3"), second)).digest
    assert view.digest != RoundView((msgspec.structs.replace(first, peer="cccccccc"), second)).digest


def test_duplicate_names_get_id_prefix_as_suffix() -> None:
    members = [
        MemberRecord("aaaabbbb", "1", "pi"),
        MemberRecord("ccccdddd", "2", "pi"),
        MemberRecord("eeeeffff", "3", "mac"),
    ]
    assert display_names(members) == {"aaaabbbb": "pi-aaaa", "ccccdddd": "pi-cccc", "eeeeffff": "mac"}


def test_full_table_evicts_dead_peers_then_rejects_unknown_peers() -> None:
    table = MemberTable(ME)
    crowd = [MemberRecord(f"peer{number:05d}", str(number + 1), "n") for number in range(MAX_MEMBERS + 5)]
    table.merge([msgspec.structs.replace(crowd[0], state="dead"), *crowd[1:]])
    assert len(list(table)) == MAX_MEMBERS
    assert table.get(crowd[0].peer) is None
    assert table.get(crowd[MAX_MEMBERS - 1].peer) is not None
    assert table.get(crowd[MAX_MEMBERS].peer) is None
    assert table.me == ME
