"""Tests for verifying, storing and disseminating the records of which member admitted which peer."""

from hashlib import sha512
from unittest.mock import Mock

import msgspec
import pytest

from p2pfl.errors import ProtocolError
from p2pfl.events import Refusal
from p2pfl.protocol.membership.admissions import (
    ADMISSION_KINDS,
    MAX_ADMISSIONS,
    MAX_ADMISSIONS_PER_MEMBER,
    MAX_ADMISSIONS_PER_MESSAGE,
    MAX_CLAIMS_PER_PEER,
    AdmissionSync,
    merge_admissions,
    sign_admission,
    verify_admission,
)
from p2pfl.protocol.messages import MAX_EXTENSION_BYTES, AdmissionRecord, Extension
from p2pfl.protocol.participant import PeersAdmitted
from tests.support.virtual import VirtualNetwork, identity

REQUEST_KIND, BATCH_KIND, SUMMARY_KIND = ADMISSION_KINDS


def admission(peer: int, by: int, at: int = 0) -> AdmissionRecord:
    signer = identity(by)
    unsigned = AdmissionRecord(identity(peer).peer, f"n{peer}", signer.peer, f"n{by}", signer.public, at, "code")
    return sign_admission(unsigned, "test", signer)


def unsigned_admission(peer: str, by: str) -> AdmissionRecord:
    """Return an unsigned admission, for logic that runs before signatures are verified."""
    return AdmissionRecord(peer, peer, by, by, b"", 0, "code")


def batch_message(*admissions: AdmissionRecord) -> Extension:
    return Extension(BATCH_KIND, msgspec.msgpack.encode(admissions))


def make_network(peers: int, known: tuple[AdmissionRecord, ...] = ()) -> VirtualNetwork:
    net = VirtualNetwork(min_peers=peers, rounds=0)
    for index in range(peers):
        net.add(index, admissions=known if index == 0 else ())
    return net


@pytest.mark.parametrize("field", ["peer", "name", "by_name", "at", "way", "by"])
def test_signature_covers_all_fields_and_network(field: str) -> None:
    record = admission(1, by=0)
    verify_admission(record, "test")
    new_value = 5 if field == "at" else identity(7).peer if field in ("peer", "by") else "else"
    with pytest.raises(ProtocolError, match="bad signature"):
        verify_admission(msgspec.structs.replace(record, **{field: new_value}), "test")
    with pytest.raises(ProtocolError, match="bad signature"):
        verify_admission(record, "another network")


def test_admissions_are_capped_per_member_and_per_peer() -> None:
    claims = [unsigned_admission(f"victim{number}", "liar") for number in range(5000)]
    assert len(merge_admissions((), claims, lambda peer: False)) == MAX_ADMISSIONS_PER_MEMBER
    many = [unsigned_admission("victim", f"liar{number}") for number in range(100)]
    assert len(merge_admissions((), many, lambda peer: False)) == MAX_CLAIMS_PER_PEER
    assert merge_admissions(many[:2], many[:2], lambda peer: False) == tuple(many[:2])


@pytest.mark.slow
def test_fake_admissions_do_not_crowd_out_present_peer() -> None:
    full = merge_admissions(
        (), [unsigned_admission(f"name{n}", f"liar{n % 50}") for n in range(9000)], lambda peer: False
    )
    assert len(full) == MAX_ADMISSIONS
    assert merge_admissions(full, [unsigned_admission("bob", "ann")], lambda peer: False) == full
    after = merge_admissions(full, [unsigned_admission("bob", "ann")], lambda peer: peer == "bob")
    assert len(after) == MAX_ADMISSIONS
    assert (after[-1].peer, after[0]) == ("bob", full[1])
    assert merge_admissions(after, [unsigned_admission("more", "liar")], lambda peer: peer == "bob") == after


def test_largest_batch_fits_in_one_message() -> None:
    longest = AdmissionRecord(
        "a" * 64, "\U0001f600" * 64, "b" * 64, "\U0001f600" * 64, b"k" * 32, 1 << 33, "code", b"s" * 64
    )
    assert len(batch_message(*[longest] * MAX_ADMISSIONS_PER_MESSAGE).body) <= MAX_EXTENSION_BYTES


@pytest.mark.exhaustive
def test_admissions_reach_all_members_and_late_joiners() -> None:
    earlier, new = admission(8, by=0), admission(9, by=2)
    net = make_network(5, known=(earlier,))
    net.run_to_round(2)
    assert [node.core.admissions for node in net.nodes] == [(earlier,)] * 5
    net.feed(net[2], PeersAdmitted((earlier, new)))
    net.run(until=net.now + 1.0)
    late = net.add(5, at=net.now, asked={}, admissions=())
    net.run(until=net.now + 10.0)
    assert [set(node.core.admissions) for node in net.nodes] == [{earlier, new}] * 6
    sent = []
    net.links.alter.append(lambda _, __, message: sent.append(message) or message)
    net.run(until=net.now + 30.0)
    assert {message.kind for message in sent if isinstance(message, Extension)}.isdisjoint(ADMISSION_KINDS)
    assert late.core.admissions


def test_forged_or_malformed_admission_is_rejected() -> None:
    net = make_network(3)
    net.run_to_round(1)
    net.links.inject(net[1], net[0], batch_message(msgspec.structs.replace(admission(9, by=2), name="eve")))
    net.links.inject(net[2], net[0], Extension(BATCH_KIND, b"\xc1"))
    net.run(until=net.now + 1.0)
    assert {refusal.reason for refusal in net[0].find_events(Refusal)} == {"bad signature", "malformed message"}
    assert not any(node.core.admissions for node in net.nodes)


def test_repeated_requests_are_answered_once() -> None:
    net = make_network(2, known=(admission(9, by=0),))
    net.run_to_round(1)
    before = net.links.sent["Extension"]
    for number in range(20):
        for kind in (REQUEST_KIND, SUMMARY_KIND):
            net.links.inject(net[1], net[0], Extension(kind, bytes([number])))
    net.run(until=net.now + 1.0)
    assert net.links.sent["Extension"] == before


def large_store(count: int) -> AdmissionSync:
    """Return a store of `count` admissions with made-up signatures, of which only the last peer is a member."""
    records = (
        msgspec.structs.replace(unsigned_admission(str(n), "ann"), signature=sha512(str(n).encode()).digest())
        for n in range(count)
    )
    return AdmissionSync("test", Mock(), Mock(), lambda peer: peer == str(count - 1), records)


def replies(store: AdmissionSync, messages: list[Extension]) -> list[Extension]:
    return [effect.message for message in messages for effect in store.handle_message(1, message, 0.0)]


def opening(store: AdmissionSync) -> list[Extension]:
    return [effect.message for effect in store.request_admissions(1)]


def admitted_peers(batches: list[Extension]) -> list[str]:
    return [record["peer"] for batch in batches for record in msgspec.msgpack.decode(batch.body)]


def test_equal_stores_exchange_only_a_digest() -> None:
    messages = opening(large_store(4096))
    assert sum(len(message.body) for message in messages) == 16
    assert replies(large_store(4096), messages) == []


def test_different_stores_exchange_only_differing_buckets() -> None:
    complete, behind = large_store(4096), large_store(4095)
    sent = admitted_peers(replies(complete, replies(behind, opening(complete))))
    assert "4095" in sent
    assert len(sent) < 32


def test_admissions_are_not_exchanged_without_encryption() -> None:
    net = make_network(3, known=(admission(9, by=0),))
    net.links.secure = False
    net.run_to_round(1)
    net.links.inject(net[0], net[1], batch_message(admission(9, by=0)))
    net.run(until=net.now + 1.0)
    assert [len(node.core.admissions) for node in net.nodes] == [1, 0, 0]
