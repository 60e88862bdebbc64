"""Tests how member records and notices spread, and what that costs."""

import pytest
from msgspec.structs import replace

from p2pfl.protocol.membership.notices import MAX_NOTICE_BYTES
from p2pfl.protocol.messages import Hello, MembershipUpdate, encode
from p2pfl.protocol.participant import PostNotice
from tests.support.large_networks import advance, large_network, linked, running_network, send_to_links, stranger_to


@pytest.mark.slow
def test_start_costs_each_peer_little_per_member_and_hellos_carry_no_table():
    net, messages = large_network(20), []
    net.links.tamper.append(lambda _, __, message: messages.append(message) or message)
    net.run_to_round(0)
    assert sum(node.sent_bytes for node in net.nodes) / 20 / 20 < 2500
    assert max(len(encode(message)) for message in messages if isinstance(message, Hello)) < 1300


@pytest.mark.exhaustive
def test_member_whose_address_everyone_has_does_not_send_the_table_to_everyone():
    net = large_network(64)
    net.run_to_round(0)
    assert net[0].sent_bytes / 64 < 10_000


@pytest.mark.slow
@pytest.mark.parametrize("peers", [3, 16])
def test_latest_notice_reaches_members_and_newcomers_until_author_leaves(peers):
    net = running_network(peers)
    for body in (b"first", b"second"):
        net.feed(net[1], PostNotice("topic", body))
    net.add(peers, at=net.now + 0.5, discovers="first")
    advance(net, 2)
    assert all(node.core.notices("topic") == {net[1].peer: b"second"} for node in net.nodes)
    net.stop(net[1])
    advance(net, 1)
    assert not any(node.core.notices("topic") for node in net.living)


def test_forged_replayed_and_oversized_notices_are_ignored():
    net = running_network(3)
    sign = net[1].core._components.notices.sign
    older, newer = sign("topic", 1, b"older"), sign("topic", 2, b"newer")
    invalid = replace(newer, peer=net[2].peer), replace(newer, version=3), sign("topic", 4, bytes(MAX_NOTICE_BYTES + 1))
    send_to_links(net, net[1], MembershipUpdate((), (newer, older, *invalid)))
    advance(net, 1)
    assert net[0].core.notices("topic") == {net[1].peer: b"newer"}


@pytest.mark.exhaustive
def test_item_arrives_although_announcer_never_delivers():
    net = running_network(20)
    author = stranger_to(net, net[3])
    honest = linked(net[3])[0]

    def withhold(sender, receiver, message):
        is_delivery = receiver is net[3] and isinstance(message, MembershipUpdate) and message.notices
        return None if is_delivery and sender is not honest else message

    net.links.tamper.append(withhold)
    net.feed(author, PostNotice("topic", bytes(3000)))
    advance(net, 25)
    assert net[3].core.notices("topic") == {author.peer: bytes(3000)}


@pytest.mark.exhaustive
def test_messages_per_peer_do_not_grow_with_network():
    def messages_per_peer(peers):
        net = running_network(peers, train_s=1.0)
        before = sum(node.sent_messages for node in net.nodes)
        advance(net, 5)
        return (sum(node.sent_messages for node in net.nodes) - before) / peers

    assert messages_per_peer(40) < 1.5 * messages_per_peer(16)
