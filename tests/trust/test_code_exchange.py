"""In-memory tests of the invitation code exchange, with honest peers and with attackers."""

import random
from collections.abc import Callable

import pytest

from p2pfl.errors import ProtocolError
from p2pfl.trust.code_exchange import WRONG_CODE, AuthenticatedPeer, Invitee, Inviter
from p2pfl.trust.identity import Identity

ALICE, BOB, EVE = (Identity(bytes([number]) * 32) for number in (1, 2, 3))
INVITEE_CERT, INVITER_CERT = b"certificate of the newcomer", b"certificate of the inviter"
CODE = "7-maple-violin"


def entropy(seed: int) -> Callable[[int], bytes]:
    return random.Random(seed).randbytes


def invitee(code: str = CODE, local: bytes = INVITEE_CERT, remote: bytes = INVITER_CERT, seed: int = 1) -> Invitee:
    return Invitee(code, local, remote, entropy(seed))


def inviter(code: str = CODE, local: bytes = INVITER_CERT, remote: bytes = INVITEE_CERT, seed: int = 2) -> Inviter:
    return Inviter(code, local, remote, entropy(seed))


def exchange_until_welcome(bob: Invitee, alice: Inviter) -> bytes:
    """Run the exchange up to the inviter's welcome message, and return that message."""
    return alice.make_welcome(bob.make_proof(alice.make_answer(bob.make_opening())), ALICE, "alice", "home")


def test_correct_code_authenticates_both_peers_and_transfers_secret() -> None:
    bob, alice = invitee(), inviter()
    assert bob.verify_welcome(exchange_until_welcome(bob, alice)) == AuthenticatedPeer(ALICE.peer, "alice", "home")
    assert alice.verify_introduction(bob.make_introduction(BOB, "bob\n\x1b[2J" + 99 * "b")) == AuthenticatedPeer(
        BOB.peer, "bob [2J" + 56 * "b"
    )
    assert bob.decrypt_secret(alice.encrypt_secret(b"the key")) == b"the key"


def test_wrong_code_ends_exchange_before_inviter_reveals_anything() -> None:
    bob, alice = invitee("7-maple-viola"), inviter()
    proof = bob.make_proof(alice.make_answer(bob.make_opening()))
    with pytest.raises(ProtocolError, match=WRONG_CODE):
        alice.make_welcome(proof, ALICE, "alice", "home")
    with pytest.raises(ValueError, match="Start a new exchange"):  # one guess per exchange
        alice.make_welcome(proof, ALICE, "alice", "home")


@pytest.mark.slow
def test_inviter_with_wrong_code_is_detected() -> None:
    bob, mallory = invitee(), inviter("7-maple-viola")
    proof = bob.make_proof(mallory.make_answer(bob.make_opening()))
    with pytest.raises(ProtocolError, match=WRONG_CODE):
        mallory.make_welcome(proof, EVE, "alice", "home")
    forger = inviter("7-maple-viola")  # produces a welcome as if the proof had been valid
    accomplice = invitee("7-maple-viola", seed=3)
    with pytest.raises(ProtocolError, match=WRONG_CODE):
        bob.verify_welcome(exchange_until_welcome(accomplice, forger))
    with pytest.raises(ValueError, match="Start a new exchange"):
        bob.make_introduction(BOB, "bob")


@pytest.mark.parametrize("changed", ["local", "remote"])
def test_man_in_the_middle_is_detected(changed: str) -> None:
    bob, alice = invitee(**{changed: b"certificate of Mallory"}), inviter()
    with pytest.raises(ProtocolError, match=WRONG_CODE):
        exchange_until_welcome(bob, alice)


def test_replayed_messages_are_rejected() -> None:
    bob, alice = invitee(), inviter()
    opening = bob.make_opening()
    proof = bob.make_proof(alice.make_answer(opening))
    second_inviter = inviter(seed=4)
    second_inviter.make_answer(opening)
    with pytest.raises(ProtocolError, match=WRONG_CODE):
        second_inviter.make_welcome(proof, ALICE, "alice", "home")


def test_reflected_messages_are_rejected() -> None:
    bob = invitee()
    with pytest.raises(ProtocolError, match="malformed message"):
        bob.make_proof(bob.make_opening())
    bob, alice = invitee(), inviter()
    proof = bob.make_proof(alice.make_answer(bob.make_opening()))
    with pytest.raises(ProtocolError, match=WRONG_CODE):
        bob.verify_welcome(proof)


def test_introduction_with_stolen_public_key_is_rejected() -> None:
    class Pretender(Identity):
        """An identity that presents another peer's public key."""

        public = BOB.public

    bob, alice = invitee(), inviter()
    bob.verify_welcome(exchange_until_welcome(bob, alice))
    with pytest.raises(ProtocolError, match="bad signature"):
        alice.verify_introduction(bob.make_introduction(Pretender(EVE.secret), "bob"))
    with pytest.raises(ValueError, match="Start a new exchange"):
        alice.encrypt_secret(b"the key")


@pytest.mark.slow
def test_introductions_cannot_be_swapped_between_exchanges() -> None:
    pairs = [(invitee(seed=seed), inviter(seed=seed + 10)) for seed in (1, 2)]
    introductions = []
    for (bob, alice), identity in zip(pairs, (BOB, EVE), strict=True):
        bob.verify_welcome(exchange_until_welcome(bob, alice))
        introductions.append(bob.make_introduction(identity, "bob"))
    for (_, alice), other in zip(pairs, reversed(introductions), strict=True):
        with pytest.raises(ProtocolError, match=WRONG_CODE):
            alice.verify_introduction(other)


def test_steps_cannot_be_skipped_or_repeated() -> None:
    with pytest.raises(ValueError, match="'handover'"):
        inviter().encrypt_secret(b"the key")
    alice = inviter()
    opening = invitee().make_opening()
    alice.make_answer(opening)
    with pytest.raises(ValueError, match="'answer'"):
        alice.make_answer(opening)


@pytest.mark.parametrize("garbage", [b"", b"A", b"B" + bytes(32), b"A" + b"\xff" * 32, b"A" * 34, b"S" + bytes(32)])
def test_garbage_raises_protocol_error_on_both_sides(garbage: bytes) -> None:
    with pytest.raises(ProtocolError, match="malformed message"):
        inviter().make_answer(garbage)
    bob = invitee()
    bob.make_opening()
    with pytest.raises(ProtocolError, match="malformed message"):
        bob.make_proof(garbage)
    bob, alice = invitee(), inviter()
    alice.make_answer(bob.make_opening())
    with pytest.raises(ProtocolError, match=WRONG_CODE):
        alice.make_welcome(garbage, ALICE, "alice", "home")


@pytest.mark.slow
def test_messages_are_not_determined_by_code() -> None:
    """No 8-byte sequence repeats among the messages of two exchanges that use the same code."""
    seen: list[bytes] = []
    for seed in (1, 3):
        bob, alice = invitee(seed=seed), inviter(seed=seed + 1)
        opening = bob.make_opening()
        answer = alice.make_answer(opening)
        seen += [opening, answer, bob.make_proof(answer)]
    pieces = {message[start : start + 8] for message in seen for start in range(1, len(message) - 7)}
    assert len(pieces) == sum(len(message) - 8 for message in seen)
