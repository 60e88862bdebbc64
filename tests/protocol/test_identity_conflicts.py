import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.protocol.membership.identity_conflicts import (
    DUPLICATE_IDENTITY_ERROR,
    IdentityConflict,
    find_identity_conflict,
)
from p2pfl.protocol.messages import Hello, MemberRecord, MemberState
from tests.support.messages import mentions

ALICE = MemberRecord("aaaaaaaa", "0", "alice")
BOB = MemberRecord("bbbbbbbb", "1", "bob")


def hello(me: MemberRecord, waited_s: float = 0.0, instance: str = "one") -> Hello:
    return Hello((1, 1), "net", instance, me, 0, {}, waited_s=waited_s)


def member(peer: MemberRecord, seat: str = "0", state: MemberState = "member") -> MemberRecord:
    return msgspec.structs.replace(peer, seat=seat, state=state)


def conflict_between(theirs: Hello, ours: Hello) -> IdentityConflict | None:
    """Return the conflict between two peers that have no other connections."""
    return find_identity_conflict(theirs, ours.me, ours, None, [])


def test_distinct_identities_and_seats_do_not_conflict() -> None:
    assert conflict_between(hello(BOB), hello(ALICE)) is None


def test_instance_id_distinguishes_self_connection_from_duplicate() -> None:
    assert conflict_between(hello(ALICE), hello(ALICE)) == IdentityConflict("self", "", local_peer_loses=False)
    assert conflict_between(hello(ALICE, instance="two"), hello(ALICE)) == IdentityConflict(
        "duplicate identity", DUPLICATE_IDENTITY_ERROR, local_peer_loses=False
    )


@pytest.mark.parametrize(
    ("mine", "theirs", "yields"),
    [
        (hello(ALICE, 5.0), hello(ALICE, 2.0, "two"), False),
        (hello(ALICE, 2.0), hello(ALICE, 5.0, "two"), True),  # the peer that waited longer stays
        (hello(member(ALICE), 2.0), hello(ALICE, 5.0, "two"), False),  # a run member stays, however late it started
        (hello(ALICE, 5.0), hello(member(ALICE), 2.0, "two"), True),
        (hello(ALICE, 2.0, "one"), hello(ALICE, 2.0, "two"), False),
        (hello(ALICE, 2.0, "two"), hello(ALICE, 2.0, "one"), True),
    ],
)
def test_duplicate_identity_with_lower_priority_yields(mine: Hello, theirs: Hello, yields: bool) -> None:
    assert conflict_between(theirs, mine) == IdentityConflict("duplicate identity", DUPLICATE_IDENTITY_ERROR, yields)


@pytest.mark.parametrize(
    ("mine", "theirs", "yields"),
    [
        ((5, False, "two"), (6, False, "one"), False),  # the process that started first stays
        ((6, False, "one"), (5, False, "two"), True),
        ((6, True, "one"), (5, False, "two"), False),  # the process that cannot change its identity stays
        ((5, False, "one"), (6, True, "two"), True),
        ((5, False, "one"), (5, False, "two"), False),
        ((5, False, "two"), (5, False, "one"), True),
    ],
)
@pytest.mark.parametrize("waited_s", [(1.0, 1.01), (1.01, 1.0)])  # varies between connections
def test_same_duplicate_yields_on_every_connection(
    mine: tuple[int, bool, str], theirs: tuple[int, bool, str], yields: bool, waited_s: tuple[float, float]
) -> None:
    here, there = (
        msgspec.structs.replace(hello(ALICE, waited, instance), started_ms=started, keeps_identity=keeps)
        for (started, keeps, instance), waited in zip((mine, theirs), waited_s, strict=True)
    )
    assert conflict_between(there, here) == IdentityConflict("duplicate identity", DUPLICATE_IDENTITY_ERROR, yields)


def test_identity_with_open_connection_cannot_be_claimed_again() -> None:
    known = hello(BOB)
    assert find_identity_conflict(hello(BOB, 9.0, "two"), ALICE, hello(ALICE), known, []) == IdentityConflict(
        "duplicate identity", DUPLICATE_IDENTITY_ERROR, False
    )
    # A second connection from the same process.
    assert find_identity_conflict(hello(BOB), ALICE, hello(ALICE), known, []) is None


@pytest.mark.parametrize(
    ("mine", "theirs", "holder", "yields"),
    [
        (hello(ALICE, 5.0), hello(member(BOB, "0", "lobby"), 2.0), "alice", False),
        (hello(ALICE, 2.0), hello(member(BOB, "0", "lobby"), 5.0), "bob", True),
        (hello(ALICE, 5.0), hello(member(BOB, "0"), 2.0), "bob", True),
        (hello(ALICE), hello(member(BOB, "00", "lobby")), "alice", False),  # the IDs break the tie
    ],
)
def test_duplicate_seat_with_lower_priority_yields(mine: Hello, theirs: Hello, holder: str, yields: bool) -> None:
    conflict = conflict_between(theirs, mine)
    assert (conflict.reason, conflict.local_peer_loses) == ("duplicate seat", yields)
    assert mentions(conflict.detail, "partition 1", holder, "--part")


def test_named_seats_never_conflict() -> None:
    assert conflict_between(hello(member(BOB, "here")), hello(member(ALICE, "here"))) is None


@pytest.mark.parametrize(
    ("holder", "newcomer", "taken"),
    [
        (member(BOB, "7"), "lobby", True),
        (member(BOB, "07"), "lobby", True),
        (member(BOB, "8"), "lobby", False),
        (member(BOB, "7", "lobby"), "lobby", False),  # two peers in the lobby resolve the conflict between themselves
        (member(BOB, "7", "left"), "lobby", False),
        (member(BOB, "7"), "member", False),
        (MemberRecord("cccccccc", "7", "carol", state="member"), "lobby", False),  # the newcomer's own earlier record
    ],
)
def test_seat_of_connected_member_cannot_be_claimed(holder: MemberRecord, newcomer: MemberState, taken: bool) -> None:
    carol = MemberRecord("cccccccc", "7", "carol", state=newcomer)
    conflict = find_identity_conflict(hello(carol), ALICE, hello(ALICE), None, [holder])
    assert (conflict is not None) == taken
    if taken:
        assert (conflict.reason, conflict.local_peer_loses) == ("duplicate seat", False)
        assert mentions(conflict.detail, "partition 8", "bob", "--part")


peer_states = st.tuples(st.sampled_from(["lobby", "member", "observer"]), st.sampled_from([0.0, 1.0, 2.0]))


@pytest.mark.slow
@given(peer_states, peer_states, st.booleans())
def test_both_ends_of_conflict_agree_on_loser(
    left: tuple[MemberState, float], right: tuple[MemberState, float], same_peer: bool
) -> None:
    first = hello(member(ALICE, "0", left[0]), left[1], "one")
    second = hello(member(ALICE if same_peer else BOB, "0", right[0]), right[1], "two")
    here, there = conflict_between(second, first), conflict_between(first, second)
    if "lobby" in (left[0], right[0]):
        assert here is not None
        assert there is not None
        assert (here.reason, here.detail, here.local_peer_loses) == (
            there.reason,
            there.detail,
            not there.local_peer_loses,
        )
    elif same_peer:  # the two processes are indistinguishable
        assert here == there == IdentityConflict("duplicate identity", DUPLICATE_IDENTITY_ERROR, local_peer_loses=False)
    else:
        assert here is there is None


@pytest.mark.slow
@given(peer_states, peer_states, st.booleans(), st.floats(0, 1e9))
def test_run_member_never_yields(
    left: tuple[MemberState, float], right: tuple[MemberState, float], same_peer: bool, waited_s: float
) -> None:
    mine = hello(member(ALICE), left[1], "one")
    theirs = hello(member(ALICE if same_peer else BOB, "0", right[0]), waited_s, "two")
    conflict = conflict_between(theirs, mine)
    assert conflict is None or not conflict.local_peer_loses


@pytest.mark.parametrize("state", ["lobby", "member", "observer"])
def test_lobby_peer_does_not_yield_to_unconfirmed_claim(state: MemberState) -> None:
    theirs = hello(member(BOB, "0", state), 1e9)
    conflict = find_identity_conflict(theirs, ALICE, hello(ALICE), None, [])
    assert (conflict.reason, conflict.local_peer_loses) == ("duplicate seat", True)
    assert mentions(conflict.detail, "partition 1", "bob", "--part")
    assert find_identity_conflict(theirs, ALICE, hello(ALICE), None, [], is_unconfirmed=True) is None


def test_unauthenticated_hello_cannot_evict_peer() -> None:
    theirs = hello(member(ALICE), 1e9, "two")
    assert find_identity_conflict(theirs, ALICE, hello(ALICE), None, []) == IdentityConflict(
        "duplicate identity", DUPLICATE_IDENTITY_ERROR, local_peer_loses=True
    )
    conflict = find_identity_conflict(theirs, ALICE, hello(ALICE), None, [], is_authenticated=False)
    assert conflict == IdentityConflict("duplicate identity", DUPLICATE_IDENTITY_ERROR, local_peer_loses=False)


def test_waiting_time_is_capped_at_one_hour() -> None:
    honest, exaggerated = hello(ALICE, 3600.0), hello(member(BOB, "0", "lobby"), 1e9)
    conflict = conflict_between(exaggerated, honest)
    assert conflict is not None
    assert not conflict.local_peer_loses  # the IDs break the tie
