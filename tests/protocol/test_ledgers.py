"""Tests for exchanging privacy ledgers: rollbacks are detected, and a false accusation cannot stop a peer."""

import msgspec
import pytest

from p2pfl.errors import ProtocolError
from p2pfl.events import RoundFinished
from p2pfl.privacy.release_chain import INITIAL_HEAD, HashChainSuffix
from p2pfl.protocol.membership.ledgers import LedgerTracker
from p2pfl.protocol.messages import (
    MAX_LEDGER_DIGESTS,
    LedgerUpdate,
    MemberRecord,
    Message,
    ModelOffer,
    SignedLedgerHead,
)
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork, identity, network
from tests.support.virtual_peer import VirtualPeer

OWNER = identity(0)
RECORD = MemberRecord(OWNER.peer, "0", "ann", key=OWNER.public)
DIGESTS = tuple(bytes([number]) * 32 for number in range(9))


def owner_tracker(digests: tuple[bytes, ...]) -> LedgerTracker:
    ledgers = LedgerTracker(OWNER, {})
    ledgers.record_release(HashChainSuffix(len(digests), INITIAL_HEAD, digests))
    return ledgers


def ledger_update(digests: tuple[bytes, ...]) -> LedgerUpdate:
    (message,) = owner_tracker(digests).pending_updates(1)
    return message


class TestSending:
    def test_each_connection_gets_full_ledger_then_only_new_entries(self) -> None:
        ledgers = owner_tracker(DIGESTS[:3])
        assert [len(message.digests) for message in ledgers.pending_updates(1)] == [3]
        assert ledgers.pending_updates(1) == []
        ledgers.record_release(HashChainSuffix(5, INITIAL_HEAD, DIGESTS[:5]))
        assert [len(message.digests) for message in ledgers.pending_updates(1)] == [2]
        assert [len(message.digests) for message in ledgers.pending_updates(2)] == [5]
        ledgers.remove_link(1)
        assert [len(message.digests) for message in ledgers.pending_updates(1)] == [5]

    def test_peer_without_ledger_sends_no_updates(self) -> None:
        assert LedgerTracker(OWNER, {}).pending_updates(1) == []

    def test_long_ledger_is_truncated_to_fit_message(self) -> None:
        digests = tuple(number.to_bytes(32, "little") for number in range(MAX_LEDGER_DIGESTS + 7))
        message = ledger_update(digests)
        assert message.count == MAX_LEDGER_DIGESTS + 7
        assert message.digests == digests[7:]
        assert LedgerTracker(identity(1), {}).verify_remote_ledger(RECORD, message) is None


class TestReceiving:
    def test_growing_ledger_is_accepted_and_stored(self) -> None:
        ledgers = LedgerTracker(identity(1), {})
        for count in (2, 3, 3, 9):
            assert ledgers.verify_remote_ledger(RECORD, ledger_update(DIGESTS[:count])) is None
            assert ledgers.known_heads[OWNER.peer].count == count
        assert not ledgers.is_rolled_back(OWNER.peer)

    @pytest.mark.parametrize(
        "later",
        [DIGESTS[:3], DIGESTS[:4] + DIGESTS[5:6], DIGESTS[:3] + DIGESTS[5:], DIGESTS[5:6]],
        ids=["rolled back", "copied", "copied and extended", "restarted"],
    )
    def test_rolled_back_ledger_is_rejected_in_later_runs(self, later: tuple[bytes, ...]) -> None:
        first = LedgerTracker(identity(1), {})
        first.verify_remote_ledger(RECORD, ledger_update(DIGESTS[:5]))
        second = LedgerTracker(identity(1), first.known_heads)
        signed_head = second.verify_remote_ledger(RECORD, ledger_update(later))
        assert signed_head == first.known_heads[OWNER.peer]
        assert second.is_rolled_back(OWNER.peer)
        assert owner_tracker(later).proves_rollback(signed_head)
        assert not owner_tracker(DIGESTS).proves_rollback(signed_head)
        # The correct ledger was restored.
        assert second.verify_remote_ledger(RECORD, ledger_update(DIGESTS[:6])) is None
        assert not second.is_rolled_back(OWNER.peer)

    def test_ledger_not_signed_by_owner_is_rejected(self) -> None:
        message = msgspec.structs.replace(ledger_update(DIGESTS[:5]), count=6)
        with pytest.raises(ProtocolError, match="bad signature"):
            LedgerTracker(identity(1), {}).verify_remote_ledger(RECORD, message)

    def test_head_signed_by_another_peer_does_not_prove_rollback(self) -> None:
        attacker = LedgerTracker(identity(1), {})
        attacker.record_release(HashChainSuffix(20, b"x" * 32, ()))
        (signed_head,) = attacker.pending_updates(1)
        assert not owner_tracker(DIGESTS).proves_rollback(SignedLedgerHead(20, b"x" * 32, signed_head.signature))


def network_with_ledgers(peers: int, **settings: object) -> VirtualNetwork:
    net = network(peers, topology="complete", rounds=6, **settings)  # type: ignore[arg-type]
    for node in net.nodes:
        node.ledger = []
    return net


@pytest.mark.sampled(3)
class TestNetwork:
    @pytest.mark.slow
    def test_ledger_update_precedes_offer_that_it_counts(self) -> None:
        net = network_with_ledgers(3)
        latest: dict[tuple[str, str], int] = {}

        def check_order(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message:
            if isinstance(message, LedgerUpdate):
                latest[sender.name, receiver.name] = message.count
            if isinstance(message, ModelOffer):
                assert latest[sender.name, receiver.name] >= message.round + 1
            return message

        net.links.alter.append(check_order)
        net.run()
        assert [node.rounds() for node in net.nodes] == [list(range(6))] * 3
        assert not any(node.count_rejections() for node in net.nodes)
        assert net[0].core.ledgers[net[1].peer].count == 6

    @pytest.mark.slow
    def test_rolled_back_ledger_stops_peer_and_its_shares_are_rejected(self) -> None:
        first = network_with_ledgers(3)
        first.run()
        remembered = {first[0].peer: first[1].core.ledgers[first[0].peer]}
        net = VirtualNetwork(min_peers=3, topology="complete", rounds=6)
        net.add(0, ledger=[])  # the state before the first run
        net.add(1, ledgers=remembered, ledger=[])
        net.add(2, ledger=[])
        net.run()
        assert net[0].done is not None
        assert mentions(net[0].done.error, "n1", "models", "ledger")
        assert (0, net[0].peer, "ledger put back") in net[1].count_rejections()
        assert all(net[0].peer not in mix.parties for mix in net[1].mixes.values())
        assert net[1].rounds() == net[2].rounds() == list(range(6))

    @pytest.mark.slow
    def test_false_rollback_claim_does_not_stop_peer(self) -> None:
        net = network_with_ledgers(3)
        net.run_to_round(2)
        net.links.inject(net[1], net[0], SignedLedgerHead(9, b"x" * 32, b"s" * 64))
        net.run()
        assert net[0].rounds() == list(range(6))

    @pytest.mark.system
    @pytest.mark.parametrize("secure", [False, True])
    def test_unapproved_peer_gets_no_model_and_does_not_wait(self, secure: bool) -> None:
        net = network_with_ledgers(5, secure=secure)
        net[0].withheld = frozenset({net[1].peer})
        net.run()
        assert net[1].count_rejections()[0, net[0].peer, "withheld"] == 1
        assert all(net[0].peer not in mix.parties for mix in net[1].mixes.values())
        assert all(net[1].peer not in train.recipients for train in net[0].trains.values())
        assert all(net[0].peer in mix.parties for mix in net[2].mixes.values())
        # A missing share would take at least two seconds.
        assert all(event.wait_s < 1.0 for event in net[1].find_events(RoundFinished))

    @pytest.mark.slow
    def test_unapproved_newcomer_gets_models_from_other_members(self) -> None:
        net = network_with_ledgers(3, min_peers=3)
        late = identity(7).peer
        net[0].withheld = frozenset({late})
        net.run_to_round(2)
        node = net.add(3, identity_number=7, at=net.now, ledger=[])
        net.run()
        assert node.rounds()
        assert all(late not in train.recipients for train in net[0].trains.values())
        assert any(late in train.recipients for other in net.nodes[1:3] for train in other.trains.values())
