"""Tests for key rotation, bans and offer signatures in networks of complete protocol cores."""

import msgspec
import pytest

from p2pfl.events import PeerGone, Refusal, ViewTaken
from p2pfl.protocol.membership import records
from p2pfl.protocol.membership.key_rotation import MIN_CHANGE_INTERVAL_S, create_key_change
from p2pfl.protocol.messages import KeyChange, MemberRecord, MembershipUpdate, Message, ModelOffer, ProgressUpdate
from p2pfl.protocol.participant import LocalKeyChange, PeerDiscovered
from p2pfl.trust.identity import is_valid_signature
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.virtual import VirtualNetwork, identity, network
from tests.support.virtual_peer import VirtualPeer

RING = KeyRing(NetworkKey("test", b"k" * 32))


def make_key_change(net: VirtualNetwork, by: VirtualPeer, banned: tuple[VirtualPeer, ...] = ()) -> KeyChange:
    return create_key_change(by.identity, RING.rotated(NetworkKey("test", b"n" * 32), [node.peer for node in banned]))


@pytest.mark.system
@pytest.mark.fault(39)
def test_new_key_reaches_current_and_later_members_once() -> None:
    net = network(5, rounds=0)
    net.run_to_round(3)
    change = make_key_change(net, net[2])
    net.feed(net[2], LocalKeyChange(change))
    net.run(until=net.now + 1.0)
    assert [[effect.change for effect in node.rekeys] for node in net.nodes] == [[change]] * 5
    late = net.add(5, at=net.now, asked={})
    net.run(until=net.now + 10.0)
    assert [effect.change for effect in late.rekeys] == [change]
    assert not any(node.find_events(PeerGone) for node in net.nodes)


@pytest.mark.fault(39)
def test_banned_peer_is_disconnected_gets_no_key_and_cannot_rejoin() -> None:
    net = network(5, rounds=0)
    net.run_to_round(3)
    change = make_key_change(net, net[2], (net[4],))
    net.feed(net[2], LocalKeyChange(change))
    net.run(until=net.now + 10.0)
    assert net[4].rekeys == []
    assert all([effect.change for effect in node.rekeys] == [change] for node in net.nodes[:4])
    assert all(node.member_state(net[4]) == "dead" for node in net.nodes[:4])
    assert all(node.find_events(ViewTaken)[-1].members == ("n0", "n1", "n2", "n3") for node in net.nodes[:4])
    net.feed(net[4], PeerDiscovered(net[0].peer, (net[0].address,)))
    net.run(until=net.now + 60.0)
    assert all(net[4].peer not in node.core._components.links.peers for node in net.nodes[:4])
    assert "banned" in {refusal.reason for refusal in net[0].find_events(Refusal)}
    assert len({node.core._components.table.digest for node in net.nodes[:4]}) == 1


def test_key_is_not_sent_or_accepted_over_unauthenticated_link() -> None:
    net = VirtualNetwork(min_peers=3, rounds=0)
    net.links.secure = False
    for index in range(3):
        net.add(index)
    net.run_to_round(2)
    net.feed(net[0], LocalKeyChange(make_key_change(net, net[0])))
    net.links.inject(net[0], net[1], make_key_change(net, net[0]))
    net.run(until=net.now + 5.0)
    assert [len(node.rekeys) for node in net.nodes] == [1, 0, 0]
    assert {refusal.reason for refusal in net[1].find_events(Refusal)} == {"no TLS"}


def test_forged_key_change_is_rejected() -> None:
    net = network(3, rounds=0)
    net.run_to_round(2)
    forged = msgspec.structs.replace(make_key_change(net, net[0]), key=b"x" * 32)
    net.links.inject(net[0], net[1], forged)
    net.run(until=net.now + 0.1)
    assert [len(node.rekeys) for node in net.nodes] == [0, 0, 0]
    assert {refusal.reason for refusal in net[1].find_events(Refusal)} == {"bad signature"}


@pytest.mark.slow
@pytest.mark.fault(35)
@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        ("steps", 1, "bad signature"),
        ("payload", b"\x01" * 32, "bad signature"),
        ("signature", b"", "bad signature"),
        ("receiver", identity(2).peer, "other receiver"),
    ],
)
def test_tampered_offer_loses_only_that_share(field: str, value: object, reason: str) -> None:
    net = network(3, rounds=4)
    changed: list[ModelOffer] = []

    def tamper(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message:
        if isinstance(message, ModelOffer) and sender is net[1] and receiver is net[0] and message.round == 2:
            changed.append(message)
            return msgspec.structs.replace(message, **{field: value})
        return message

    net.links.tamper.append(tamper)
    net.run()
    assert len(changed) >= 1
    assert (2, net[1].peer, reason) in net[0].count_rejections()
    assert [node.rounds() for node in net.nodes] == [[0, 1, 2, 3]] * 3
    assert net[0].mixes[2].parties == (net[2].peer,)
    assert net[0].mixes[3].parties == (net[1].peer, net[2].peer)


@pytest.mark.slow
@pytest.mark.fault(36)
def test_replayed_offer_is_rejected() -> None:
    net = network(3, rounds=4)
    sent_offers: list[ModelOffer] = []

    def record_offer(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message:
        if isinstance(message, ModelOffer) and sender is net[1] and receiver is net[0]:
            sent_offers.append(message)
        return message

    net.links.tamper.append(record_offer)
    net.run_to_round(2)
    old = next(offer for offer in sent_offers if offer.round == 0)
    net.links.tamper.append(lambda a, b, m: old if isinstance(m, ProgressUpdate) and (a, b) == (net[1], net[0]) else m)
    net.run()
    assert (0, net[1].peer, "replayed") in net[0].count_rejections()
    assert all(node.rounds() == [0, 1, 2, 3] for node in net.nodes)


def test_first_bad_signature_stops_verification_and_closes_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    net = network(3, rounds=0)
    net.run_to_round(2)
    attacker = net[1].identity
    checked_signatures: list[bytes] = []

    def recording_verify(key: bytes, data: bytes, signature: bytes) -> bool:
        checked_signatures.append(signature)
        return is_valid_signature(key, data, signature)

    monkeypatch.setattr(records, "is_valid_signature", recording_verify)
    forged = tuple(
        MemberRecord(
            attacker.peer, "s", "n", incarnation=number, key=attacker.public, signature=bytes([number % 256]) * 64
        )
        for number in range(512)
    )
    link = net[0].core._components.links.active_link(net[1].peer)
    net.links.inject(net[1], net[0], MembershipUpdate(forged))
    net.run(until=net.now + 0.1)
    assert checked_signatures == [bytes(64)]
    assert net[0].core._components.links.active_link(net[1].peer) != link
    assert {refusal.reason for refusal in net[0].find_events(Refusal)} == {"bad signature"}


def ban_and_malicious_change(net: VirtualNetwork) -> tuple[KeyChange, KeyChange]:
    """Return a key change that bans the last peer, and a malicious key change that this peer prepared earlier."""
    malicious = create_key_change(net[3].identity, KeyRing(NetworkKey("test", b"E" * 32), 900))
    return make_key_change(net, net[0], (net[3],)), malicious


@pytest.mark.slow
@pytest.mark.fault(39)
@pytest.mark.parametrize("sender_index", [1, 3])
def test_key_from_banned_peer_is_ignored_on_every_link(sender_index: int) -> None:
    net = network(4, rounds=0)
    net.run_to_round(2)
    ban, malicious = ban_and_malicious_change(net)
    net.feed(net[0], LocalKeyChange(ban))
    net.links.inject(net[sender_index], net[0], malicious)
    net.links.inject(net[sender_index], net[2], malicious)
    net.run(until=net.now + 10.0)
    assert [node.rekeys[-1].change for node in net.nodes[:3]] == [ban] * 3
    assert [effect.change for effect in net[0].rekeys] == [ban]


@pytest.mark.slow
@pytest.mark.fault(39)
def test_ban_overrides_earlier_key_change_by_banned_peer() -> None:
    net = network(4, rounds=0)
    net.run_to_round(2)
    ban, malicious = ban_and_malicious_change(net)
    net.feed(net[3], LocalKeyChange(malicious))
    net.run(until=net.now + 1.0)
    assert [node.rekeys[-1].change for node in net.nodes] == [malicious] * 4  # accepted, because it was still a member
    net.feed(net[0], LocalKeyChange(ban))
    net.run(until=net.now + 10.0)
    assert [node.rekeys[-1].change for node in net.nodes] == [ban, ban, ban, malicious]


@pytest.mark.system
def test_concurrent_bans_converge_on_key_unknown_to_banned_peers() -> None:
    net = network(6, rounds=0)
    net.run_to_round(2)
    rings = [RING.rotated(NetworkKey("test", bytes([number]) * 32), (net[number].peer,)) for number in (4, 5)]
    for node, ring in zip(net.nodes, rings, strict=False):
        net.feed(node, LocalKeyChange(create_key_change(node.identity, ring)))
    net.run(until=net.now + 20.0)
    final_changes = [node.rekeys[-1].change for node in net.nodes[:4]]
    assert len({(change.key, change.epoch, change.banned) for change in final_changes}) == 1
    assert set(final_changes[0].banned) == {net[4].peer, net[5].peer}
    leaked_keys = {effect.change.key for node in net.nodes[4:] for effect in node.rekeys}
    assert final_changes[0].key not in leaked_keys | {ring.key.secret for ring in rings}


@pytest.mark.exhaustive
def test_key_change_flood_is_rate_limited() -> None:
    net = network(3, rounds=0)
    net.run_to_round(2)
    start_time = net.now
    for number in range(200):
        ring = KeyRing(NetworkKey("test", number.to_bytes(32, "big")), number + 1)
        net.links.inject(net[2], net[0], create_key_change(net[2].identity, ring))
        net.run(until=start_time + number * 0.1)
    net.run(until=net.now + 6.0)
    assert net[0].rekeys[-1].change.epoch == 200
    assert len(net[0].rekeys) <= 2 + (net.now - start_time) / MIN_CHANGE_INTERVAL_S
