"""Tests that key changes are signed and ordered, and that all members converge regardless of arrival order."""

import itertools
from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import ProtocolError, UsageError
from p2pfl.protocol.membership.key_rotation import (
    MAX_BANNED,
    MAX_EPOCH_STEP,
    MIN_CHANGE_INTERVAL_S,
    KeyRotation,
    apply_key_change,
    create_key_change,
)
from p2pfl.protocol.messages import KeyChange, decode, encode
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.messages import naming

ALICE, BOB, EVE, MAL = (Identity(bytes([number]) * 32) for number in (1, 2, 3, 4))


def key(number: int, name: str = "home") -> NetworkKey:
    return NetworkKey(name, bytes([number]) * 32)


OLD = KeyRing(key(0))


def make_rotation(ring: KeyRing = OLD) -> KeyRotation:
    return KeyRotation(ring.name, ring.rank, ring.banned, ALICE)


def peer_ids(count: int, series: int = 0) -> list[str]:
    """Return `count` made-up peer IDs."""
    return [Identity(bytes([series]) + number.to_bytes(2, "big") + bytes(29)).peer for number in range(count)]


def test_rotation_is_accepted_once() -> None:
    rotated = OLD.rotated(key(1))
    change = create_key_change(ALICE, rotated)
    rotation = make_rotation()
    assert [rotation.accept(change), rotation.accept(change)] == [True, False]
    assert (rotation.rank, rotation.latest_change) == (rotated.rank, change)
    assert apply_key_change(OLD, change) == rotated == KeyRing(key(1), 1, (key(0),))


def test_key_change_survives_encoding() -> None:
    change = create_key_change(ALICE, OLD.rotated(key(1), banned=(EVE.peer,)))
    assert decode(encode(change)) == change
    assert make_rotation().accept(change)


def test_outdated_change_is_ignored() -> None:
    newer = OLD.rotated(key(1)).rotated(key(2))
    rotation = make_rotation(newer)
    assert not rotation.accept(create_key_change(ALICE, OLD.rotated(key(1))))
    assert (rotation.rank, rotation.latest_change) == (newer.rank, None)
    assert apply_key_change(newer, create_key_change(ALICE, OLD.rotated(key(1)))) == newer


def test_ban_discards_former_keys() -> None:
    change = create_key_change(ALICE, OLD.rotated(key(1), banned=(EVE.peer,)))
    rotation = make_rotation()
    assert rotation.accept(change)
    assert rotation.banned == {EVE.peer}
    assert apply_key_change(OLD, change) == KeyRing(key(1), 1, (), frozenset({EVE.peer}))


def test_ban_outranks_key_known_to_banned_peer() -> None:
    ours, theirs = sorted((OLD.rotated(key(1)), OLD.rotated(key(2))), key=lambda ring: ring.rank, reverse=True)
    change = create_key_change(BOB, KeyRing(theirs.key, theirs.epoch, (), frozenset({EVE.peer})))
    rotation = make_rotation(ours)
    assert rotation.accept(change)
    assert (rotation.rank, rotation.banned, rotation.latest_change) == (theirs.rank, {EVE.peer}, change)
    assert apply_key_change(ours, change) == KeyRing(theirs.key, 1, (), frozenset({EVE.peer}))


def test_change_by_banned_peer_has_no_effect_in_either_order() -> None:
    ban = create_key_change(ALICE, KeyRing(key(1), 1, (), frozenset({EVE.peer})))
    malicious = create_key_change(EVE, KeyRing(key(9), 500))
    before, after = make_rotation(), make_rotation()
    assert [before.accept(malicious), before.accept(ban)] == [True, True]
    assert [after.accept(ban), after.accept(malicious)] == [True, False]
    assert before.latest_change == after.latest_change == ban
    assert apply_key_change(apply_key_change(OLD, malicious), ban) == KeyRing(key(1), 1, (), frozenset({EVE.peer}))


def test_concurrent_bans_derive_key_unknown_to_both_banned_peers() -> None:
    by_alice = create_key_change(ALICE, OLD.rotated(key(1), (EVE.peer,)))
    by_bob = create_key_change(BOB, OLD.rotated(key(2), (MAL.peer,)))
    first, second = make_rotation(), make_rotation()
    assert [first.accept(by_alice), first.accept(by_bob), second.accept(by_bob), second.accept(by_alice)] == [True] * 4
    assert first.rank == second.rank
    assert first.latest_change is not None
    assert first.latest_change.key not in (bytes(32), key(1).secret, key(2).secret)
    assert (first.latest_change.epoch, first.latest_change.by) == (2, ALICE.peer)
    assert set(first.latest_change.banned) == first.banned == {EVE.peer, MAL.peer}
    assert make_rotation().accept(first.latest_change)
    assert apply_key_change(apply_key_change(OLD, by_alice), by_bob).key.secret == first.latest_change.key


def test_latest_change_retains_all_bans() -> None:
    ban = OLD.rotated(key(1), (EVE.peer,))
    rotation = make_rotation()
    rotation.accept(create_key_change(ALICE, ban))
    assert not rotation.accept(create_key_change(BOB, KeyRing(ban.key, ban.epoch)))
    assert rotation.latest_change == create_key_change(ALICE, ban)
    assert not rotation.accept(create_key_change(BOB, KeyRing(key(3), 9)))  # the banned peer may know this key
    assert rotation.latest_change == create_key_change(ALICE, ban)


def test_total_number_of_bans_is_capped() -> None:
    rotation = make_rotation()
    assert rotation.accept(create_key_change(EVE, OLD.rotated(key(1), peer_ids(200))))
    with pytest.raises(ProtocolError, match=naming("bans", "400", "256")):
        rotation.accept(create_key_change(EVE, OLD.rotated(key(2), peer_ids(200, 1))))
    assert len(rotation.banned) == 200


@pytest.mark.parametrize("banned", ["abcdefgh", "A" * 52, "1" * 52, EVE.peer])
def test_self_ban_or_invalid_peer_id_is_rejected(banned: str) -> None:
    with pytest.raises(ProtocolError, match="bad ban"):
        make_rotation().accept(create_key_change(EVE, OLD.rotated(key(1), (banned,))))


def test_remote_changes_are_rate_limited_unless_they_ban() -> None:
    first, second, third = OLD.rotated(key(1)), OLD.rotated(key(1)).rotated(key(2)), KeyRing(key(3), 3)
    rotation = make_rotation()
    assert not rotation.defer_if_too_soon(BOB.peer, create_key_change(BOB, first), 10.0)
    assert rotation.accept(create_key_change(BOB, first))
    rotation.start_cooldown(10.0)
    assert rotation.next_deadline() is None
    assert rotation.defer_if_too_soon(BOB.peer, create_key_change(BOB, second), 10.1)
    assert rotation.defer_if_too_soon(BOB.peer, create_key_change(BOB, third), 10.2)
    assert (rotation.rank, rotation.next_deadline()) == (first.rank, 10.0 + MIN_CHANGE_INTERVAL_S)
    assert rotation.pop_due_changes(10.0 + MIN_CHANGE_INTERVAL_S - 0.1) == {}
    assert rotation.pop_due_changes(10.0 + MIN_CHANGE_INTERVAL_S) == {BOB.peer: create_key_change(BOB, third)}
    assert rotation.next_deadline() is None
    assert not rotation.defer_if_too_soon(BOB.peer, create_key_change(BOB, first.rotated(key(4), (EVE.peer,))), 10.3)


def test_concurrent_rotations_converge() -> None:
    by_alice, by_bob = OLD.rotated(key(1)), OLD.rotated(key(2))
    at_alice = apply_key_change(by_alice, create_key_change(BOB, by_bob))
    at_bob = apply_key_change(by_bob, create_key_change(ALICE, by_alice))
    assert at_alice.key == at_bob.key == max((by_alice, by_bob), key=lambda ring: ring.rank).key
    loser = min((by_alice, by_bob), key=lambda ring: ring.rank)
    at_loser = at_alice if loser is by_alice else at_bob
    assert at_loser.former == (loser.key, key(0))  # other members may still use either key


def test_latest_change_is_change_in_effect() -> None:
    first, second = OLD.rotated(key(1)), OLD.rotated(key(1)).rotated(key(2))
    rotation = make_rotation()
    rotation.accept(create_key_change(ALICE, second))
    rotation.accept(create_key_change(BOB, first))
    assert rotation.latest_change == create_key_change(ALICE, second)
    # A newly started process already has this ring, but must store the change to send it to later members.
    restarted = make_rotation(second)
    assert not restarted.accept(create_key_change(BOB, second))
    assert restarted.latest_change == create_key_change(BOB, second)


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        ("epoch", 2, "bad signature"),
        ("key", bytes(32), "bad signature"),
        ("key", b"short", "bad key"),
        ("by", BOB.peer, "bad signature"),
        ("by_key", BOB.public, "bad signature"),
        ("by_key", b"", "bad signature"),
        ("banned", (BOB.peer,), "bad signature"),
        ("signature", b"", "bad signature"),
        ("signature", bytes(64), "bad signature"),
    ],
)
def test_tampered_change_is_rejected_without_effect(field: str, value: object, reason: str) -> None:
    change = msgspec.structs.replace(create_key_change(ALICE, OLD.rotated(key(1))), **{field: value})
    rotation = make_rotation()
    with pytest.raises(ProtocolError) as caught:
        rotation.accept(change)
    assert caught.value.reason == reason
    assert (rotation.rank, rotation.banned, rotation.latest_change) == (OLD.rank, frozenset(), None)


def test_change_for_another_network_is_rejected() -> None:
    change = create_key_change(ALICE, KeyRing(key(1, "lab"), 1))
    with pytest.raises(ProtocolError, match="bad signature"):
        make_rotation().accept(change)


def test_byzantine_peer_cannot_exhaust_epochs() -> None:
    rotation = make_rotation()
    with pytest.raises(ProtocolError, match=naming("too far ahead", "epoch 1025", "0")):
        rotation.accept(create_key_change(EVE, KeyRing(key(1), MAX_EPOCH_STEP + 1)))
    assert rotation.accept(create_key_change(EVE, KeyRing(key(1), MAX_EPOCH_STEP)))


def test_change_with_too_many_bans_cannot_be_created() -> None:
    banned = peer_ids(MAX_BANNED + 1)
    create_key_change(ALICE, OLD.rotated(key(1), banned[1:]))
    with pytest.raises(UsageError, match=naming("257 peers", "banned", "256")):
        create_key_change(ALICE, OLD.rotated(key(1), banned))


def test_error_message_does_not_reveal_key() -> None:
    change = create_key_change(ALICE, OLD.rotated(key(7)))
    with pytest.raises(ProtocolError) as caught:
        make_rotation().accept(msgspec.structs.replace(change, epoch=9))
    assert (b"\x07" * 4).hex() not in str(caught.value)
    assert "\x07" not in str(caught.value)


key_changes = st.builds(
    lambda epoch, number, banned: create_key_change(ALICE, KeyRing(key(number), epoch, (), frozenset(banned))),
    st.integers(1, 3),
    st.integers(1, 4),
    st.sets(st.sampled_from((BOB.peer, EVE.peer))),
)


def bans_are_nested(changes: list[KeyChange]) -> bool:
    bans = [set(first.banned) for first in changes]
    return all(first <= second or second <= first for first, second in itertools.combinations(bans, 2))


@pytest.mark.exhaustive
@given(st.lists(key_changes, max_size=4).filter(bans_are_nested))
def test_result_is_independent_of_arrival_order(changes: list[KeyChange]) -> None:
    final_states = set()
    for order in itertools.permutations(changes):
        rotation, ring = make_rotation(), OLD
        for change in (*order, *order):  # apply each change twice
            rotation.accept(change)
            ring = apply_key_change(ring, change)
        assert (rotation.rank, rotation.banned) == (ring.rank, ring.banned)
        final_states.add((ring.key, ring.epoch, ring.banned))
    assert len(final_states) == 1


@pytest.mark.exhaustive
@given(st.lists(key_changes, max_size=6))
def test_applying_only_accepted_changes_gives_same_ring(changes: list[KeyChange]) -> None:
    rotation, ring = make_rotation(), OLD
    for change in changes:
        before = ring
        if rotation.accept(change):
            ring = apply_key_change(ring, change)
            assert (ring.key, ring.banned) != (before.key, before.banned) or ring.epoch > before.epoch
        assert (rotation.rank, rotation.banned) == (ring.rank, ring.banned)
        assert ring.key not in ring.former


@pytest.mark.exhaustive
@given(st.lists(key_changes, min_size=1, max_size=6), st.randoms(use_true_random=False))
def test_members_that_forward_changes_converge_on_one_ring(changes: list[KeyChange], random: Random) -> None:
    """Changes go to random members, which forward their merged result in any order. The bans may be concurrent."""
    members = [KeyRotation("home", OLD.rank, (), Identity(bytes([number + 10]) * 32)) for number in range(3)]
    in_flight = [(random.randrange(3), change) for change in changes]
    for _ in range(1000):
        if not in_flight:
            break
        receiver, change = in_flight.pop(random.randrange(len(in_flight)))
        latest = members[receiver].latest_change if members[receiver].accept(change) else None
        in_flight += [(other, latest) for other in range(3) if other != receiver and latest is not None]
    assert not in_flight
    assert len({(member.rank, member.banned) for member in members}) == 1
    assert members[0].banned == {peer for change in changes for peer in change.banned}
