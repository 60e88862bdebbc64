"""Tests that a signed offer is valid for only one sender, one receiver and one use."""

from dataclasses import dataclass

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import ProtocolError
from p2pfl.protocol.membership import offer_signing
from p2pfl.protocol.membership.offer_signing import REPLAY_WINDOW_SIZE, OfferSigner, ReplayWindow
from p2pfl.protocol.messages import MemberRecord, ModelOffer
from p2pfl.trust.identity import Identity

UNSIGNED = ModelOffer("share", 7, "7.abc", 1024, "layout", "recipe", "view", 2, 10, 0.25, b"h" * 32, masked=b"m" * 16)


@dataclass
class Endpoint:
    """A peer with its offer signer."""

    identity: Identity
    network: str = "home"
    incarnation: int = 1 << 16

    def __post_init__(self) -> None:
        self.signer = OfferSigner(self.identity, self.network, lambda: self.incarnation)
        self.id = self.identity.peer

    @property
    def record(self) -> MemberRecord:
        return MemberRecord(self.id, "0", "peer", (), self.incarnation, key=self.identity.public)


def endpoint(number: int, **settings: object) -> Endpoint:
    return Endpoint(Identity(bytes([number]) * 32), **settings)  # type: ignore[arg-type]  # any field of the dataclass


def rejection_reason(receiver: Endpoint, record: MemberRecord, offer: ModelOffer) -> str:
    """Return the reason why the receiver rejects the offer, or an empty string if it is valid."""
    try:
        receiver.signer.verify(record, offer)
    except ProtocolError as error:
        return error.reason
    return ""


def test_verify_returns_original_offer() -> None:
    a, b = endpoint(1), endpoint(2)
    signed = a.signer.sign(UNSIGNED, b.id)
    assert (signed.receiver, signed.incarnation, signed.sequence, len(signed.signature)) == (b.id, 1 << 16, 1, 64)
    assert b.signer.verify(a.record, signed) == UNSIGNED


def test_sequence_numbers_are_per_receiver() -> None:
    a, b, c = endpoint(1), endpoint(2), endpoint(3)
    assert [a.signer.sign(UNSIGNED, receiver.id).sequence for receiver in (b, b, c, b, c)] == [1, 2, 1, 3, 2]


def test_resent_offer_is_signed_again_and_accepted() -> None:
    a, b = endpoint(1), endpoint(2)
    assert [b.signer.verify(a.record, a.signer.sign(UNSIGNED, b.id)) for _ in range(3)] == [UNSIGNED] * 3


def test_signature_survives_encoding_of_integer_duration() -> None:
    a, b = endpoint(1), endpoint(2)
    signed = a.signer.sign(msgspec.structs.replace(UNSIGNED, train_s=3), b.id)
    arrived = msgspec.msgpack.decode(msgspec.msgpack.encode(signed), type=ModelOffer)
    assert b.signer.verify(a.record, arrived).train_s == 3.0


@pytest.mark.fault(35)
@pytest.mark.parametrize(
    "field", [field for field in ModelOffer.__struct_fields__ if field not in ("receiver", "kind")]
)
def test_changing_any_field_invalidates_signature(field: str) -> None:
    a, b = endpoint(1), endpoint(2)
    signed = a.signer.sign(UNSIGNED, b.id)
    value = getattr(signed, field)
    if isinstance(value, bytes):
        changed: object = bytes([value[0] ^ 1]) + value[1:]
    elif isinstance(value, str):
        changed = value + "x"
    elif isinstance(value, tuple):
        changed = (*value, b"more")
    else:
        changed = (value or 0) + 1  # `follows` may be None
    altered = msgspec.structs.replace(signed, **{field: changed})
    assert altered != signed
    assert rejection_reason(b, a.record, altered) == "bad signature"
    assert rejection_reason(b, a.record, msgspec.structs.replace(signed, kind="snapshot")) == "bad signature"
    assert rejection_reason(b, a.record, signed) == ""  # the rejected offers left no state behind


@pytest.mark.fault(35)
def test_offer_sent_by_peer_other_than_signer_is_rejected() -> None:
    a, b, attacker = endpoint(1), endpoint(2), endpoint(3)
    signed = a.signer.sign(UNSIGNED, b.id)
    assert rejection_reason(b, attacker.record, signed) == "bad signature"
    assert (
        rejection_reason(b, msgspec.structs.replace(a.record, key=attacker.identity.public), signed) == "bad signature"
    )
    assert rejection_reason(b, msgspec.structs.replace(a.record, key=b""), signed) == "bad signature"


def test_offer_from_another_network_is_rejected() -> None:
    a, b = endpoint(1, network="school"), endpoint(2)
    assert rejection_reason(b, a.record, a.signer.sign(UNSIGNED, b.id)) == "bad signature"


def test_unsigned_offer_is_rejected() -> None:
    a, b = endpoint(1), endpoint(2)
    assert rejection_reason(b, a.record, UNSIGNED) == "other receiver"
    assert rejection_reason(b, a.record, msgspec.structs.replace(UNSIGNED, receiver=b.id)) == "bad signature"


@pytest.mark.fault(36)
def test_offer_for_another_receiver_is_rejected() -> None:
    a, b, c = endpoint(1), endpoint(2), endpoint(3)
    signed = a.signer.sign(UNSIGNED, c.id)
    assert rejection_reason(b, a.record, signed) == "other receiver"
    assert rejection_reason(b, a.record, msgspec.structs.replace(signed, receiver=b.id)) == "bad signature"


@pytest.mark.fault(36)
def test_replayed_offer_is_rejected() -> None:
    a, b = endpoint(1), endpoint(2)
    old = a.signer.sign(UNSIGNED, b.id)
    assert [rejection_reason(b, a.record, old) for _ in range(3)] == ["", "replayed", "replayed"]
    for _ in range(REPLAY_WINDOW_SIZE):
        assert rejection_reason(b, a.record, a.signer.sign(UNSIGNED, b.id)) == ""
    assert rejection_reason(b, a.record, old) == "replayed"


@pytest.mark.fault(36)
def test_unseen_offer_from_previous_process_is_rejected() -> None:
    a, b = endpoint(1), endpoint(2)
    before = [a.signer.sign(UNSIGNED, b.id) for _ in range(2)]
    assert rejection_reason(b, a.record, before[0]) == ""
    restarted = endpoint(1, incarnation=2 << 16)
    assert rejection_reason(b, restarted.record, before[1]) == "former instance"  # the record reveals the restart
    # The signature is enough despite the stale record.
    assert rejection_reason(b, a.record, restarted.signer.sign(UNSIGNED, b.id)) == ""
    assert rejection_reason(b, a.record, before[1]) == "former instance"  # the newer offer revealed the restart


def test_refutation_does_not_invalidate_offer_in_flight() -> None:
    a, b = endpoint(1), endpoint(2)
    in_flight = a.signer.sign(UNSIGNED, b.id)
    a.incarnation += 1
    assert rejection_reason(b, a.record, a.signer.sign(UNSIGNED, b.id)) == ""
    assert rejection_reason(b, a.record, in_flight) == ""
    assert rejection_reason(b, a.record, in_flight) == "replayed"


def test_number_of_tracked_peers_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offer_signing, "MAX_TRACKED_PEERS", 2)
    a, others = endpoint(1), [endpoint(number) for number in range(2, 6)]
    first = a.signer.sign(UNSIGNED, others[0].id)
    for other in others[1:]:
        assert rejection_reason(a, other.record, other.signer.sign(UNSIGNED, a.id)) == ""
        a.signer.sign(UNSIGNED, other.id)
    assert (len(a.signer._replay_windows), len(a.signer._last_sequences)) == (2, 2)
    # A peer that is no longer tracked never gets the same sequence number twice.
    assert a.signer.sign(UNSIGNED, others[0].id).sequence > first.sequence


WINDOW_CASES = [
    ([1, 2, 3], [True, True, True]),
    ([1, 1], [True, False]),
    ([0], [False]),
    ([3, 1, 2, 2], [True, True, True, False]),
    ([64, 1, 1], [True, True, False]),
    ([65, 1, 2], [True, False, True]),  # 64 below the highest number is too old
    ([1, 1 << 40, 1, (1 << 40) - 1], [True, True, False, True]),
]


@pytest.mark.parametrize(("numbers", "expected"), WINDOW_CASES)
def test_replay_window_accepts_each_recent_number_once(numbers: list[int], expected: list[bool]) -> None:
    window = ReplayWindow()
    assert [window.check_and_mark(number) for number in numbers] == expected


@pytest.mark.slow
@given(st.lists(st.one_of(st.integers(0, 200), st.integers(0, 1 << 40)), max_size=100))
def test_replay_window_matches_reference_set(numbers: list[int]) -> None:
    window, seen = ReplayWindow(), set[int]()
    for number in numbers:
        new = number >= 1 and number not in seen and number > max(seen, default=0) - REPLAY_WINDOW_SIZE
        assert window.check_and_mark(number) == new
        if new:
            seen.add(number)
        assert window.seen < 1 << REPLAY_WINDOW_SIZE


@pytest.mark.exhaustive
@given(st.lists(st.integers(0, 30), max_size=60))
def test_each_offer_is_accepted_once_in_any_order(order: list[int]) -> None:
    a, b = endpoint(1), endpoint(2)
    offers = [a.signer.sign(msgspec.structs.replace(UNSIGNED, round=round), b.id) for round in range(31)]
    accepted = [number for number in order if rejection_reason(b, a.record, offers[number]) == ""]
    assert accepted == list(dict.fromkeys(order))
