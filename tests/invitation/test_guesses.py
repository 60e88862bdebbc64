"""Tests that a code can be guessed only once, using real loopback connections that are aborted at each step."""

import asyncio
import os
import re
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest

from p2pfl.errors import NetworkError, ProtocolError, UsageError
from p2pfl.invitation import joining
from p2pfl.invitation.channel import InvitationCertificate, InvitationChannel
from p2pfl.invitation.codes import parse_code
from p2pfl.invitation.inviting import Invitation, invite
from p2pfl.invitation.joining import JoinResult, find_invitations, join, join_by_code
from p2pfl.network.addresses.host_port import split_address
from p2pfl.network.discovery.candidates import PeerCandidate
from p2pfl.network.discovery.mdns import MdnsDiscovery
from p2pfl.network.discovery.service_records import INVITATION_SERVICE_TYPE
from p2pfl.storage.keys.admissions import load_admissions
from p2pfl.storage.keys.identities import local_peer_ids, lock_identity
from p2pfl.storage.keys.known_peers import load_join_addresses
from p2pfl.storage.keys.network_keys import create_network, load_key_ring, networks, store_ring
from p2pfl.trust.code_exchange import AuthenticatedPeer, Invitee, Inviter
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.messages import mentions, naming
from tests.support.slack import SLACK

LOOPBACK = "127.0.0.1"
CODE = "7-maple-violin"
END_TIMEOUT_S = 5.0 * SLACK

pytestmark = pytest.mark.waits(3)


@pytest.fixture
def invitation() -> Iterator[Invitation]:
    """An invitation from alice to the network "home"."""
    create_network("home")
    lock_identity("home", "alice").release()
    with closing(invite("home", interface=LOOPBACK)) as invitation:
        yield invitation


def wrong_code(code: str) -> str:
    """Return an incorrect code with the same invitation number."""
    return code.rpartition("-")[0] + ("-violin" if not code.endswith("-violin") else "-maple")


async def guess(invitation: Invitation, code: str, last: str = "welcome") -> list[str]:
    """Try a code as a newcomer, disconnect after the step `last`, and return the names of the inviter's replies."""
    replies = []
    certificate = InvitationCertificate()
    ((name, context),) = certificate.credentials().client_contexts()
    host, port = split_address(invitation.addresses[0])
    with suppress(EOFError, OSError):
        reader, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname=name)
        channel = InvitationChannel(reader, writer, certificate)
        exchange = Invitee(code, channel.local_certificate, channel.remote_certificate, os.urandom)
        try:
            assert await channel.receive_number() == invitation.number
            if last == "number":
                return replies
            await channel.send(exchange.make_opening())
            if last == "opening":
                return replies
            answer = await channel.receive()
            replies.append("answer")
            if last == "answer":
                return replies
            await channel.send(exchange.make_proof(answer))
            if last == "proof":
                return replies
            exchange.verify_welcome(await channel.receive())
            replies.append("welcome")
        finally:
            await channel.close()
    return replies


@pytest.mark.sampled(1)
@pytest.mark.parametrize("last", ["opening", "answer", "proof", "welcome"])
def test_fake_newcomer_gets_one_guess_wherever_it_disconnects(invitation: Invitation, last: str) -> None:
    async def scenario() -> list[list[str]]:
        first = await guess(invitation, wrong_code(invitation.code), last)
        return [first, *await asyncio.gather(*(guess(invitation, invitation.code) for _ in range(3)))]

    first, *later = asyncio.run(scenario())
    assert first == ([] if last == "opening" else ["answer"])
    assert later == [[], [], []]  # even the correct code gets no answer
    assert invitation.wait(END_TIMEOUT_S)
    assert (invitation.state, invitation.newcomer_name) == ("spent", "")
    assert "no longer valid" in invitation.outcome


def test_only_one_of_concurrent_newcomers_gets_guess(invitation: Invitation) -> None:
    async def scenario() -> list[list[str]]:
        wrong = wrong_code(invitation.code)
        return await asyncio.gather(*(guess(invitation, wrong) for _ in range(6)))

    replies = asyncio.run(scenario())
    assert sorted(replies) == [[], [], [], [], [], ["answer"]]


def test_reading_invitation_number_does_not_count_as_guess(invitation: Invitation) -> None:
    async def scenario() -> list[str]:
        for _ in range(3):
            assert await guess(invitation, invitation.code, "number") == []
        return await guess(invitation, invitation.code)

    assert asyncio.run(scenario()) == ["answer", "welcome"]


def test_correct_code_delivers_key_and_records_newcomer(invitation: Invitation) -> None:
    (discovered,) = [item for item in find_invitations(LOOPBACK) if item.address == invitation.addresses[0]]
    assert discovered.number == invitation.number == parse_code(invitation.code).number
    assert discovered in find_invitations(LOOPBACK, peer=invitation.addresses[0])
    typed = invitation.code.replace("-", " ").upper()
    joined = join(typed, name="bob", interface=LOOPBACK, replace=True)  # this machine joins its own network
    assert joined.ring == load_key_ring("home")
    assert joined.inviter == AuthenticatedPeer(local_peer_ids("home")["alice"], "alice", "home")
    assert invitation.wait(END_TIMEOUT_S)
    assert (invitation.state, invitation.newcomer_name) == ("used", "bob")
    assert invitation.newcomer_id == local_peer_ids("home")["bob"]
    assert [(item.peer, item.by_name) for item in load_admissions("home")] == [(invitation.newcomer_id, "alice")]
    assert mentions(invitation.outcome, "bob", "'home'", "has joined")
    assert join(typed) == JoinResult(joined.ring)  # repeating the command needs no invitation


def test_invitation_is_announced_separately_from_peers(invitation: Invitation) -> None:
    async def scenario() -> tuple[list[PeerCandidate], list[PeerCandidate]]:
        received = asyncio.Event()
        async with (
            MdnsDiscovery(
                None, lambda _: received.set(), print, interface=LOOPBACK, service_type=INVITATION_SERVICE_TYPE
            ) as invitations,
            MdnsDiscovery(None, print, print, interface=LOOPBACK) as peers,
        ):
            await received.wait()
            return list(invitations.candidates()), list(peers.candidates())

    invitations, peers = asyncio.run(scenario())
    (announced,) = [candidate for candidate in invitations if candidate.addresses == invitation.addresses[:1]]
    assert announced.network == str(invitation.number)
    assert re.fullmatch("[0-9a-f]{16}", announced.peer)  # random for each invitation
    assert not any(candidate.addresses == announced.addresses for candidate in peers)


def test_inviter_delays_each_step(invitation: Invitation) -> None:
    async def scenario() -> float:
        loop = asyncio.get_running_loop()
        start_time = loop.time()
        assert await guess(invitation, wrong_code(invitation.code), "proof") == ["answer"]
        return loop.time() - start_time

    assert asyncio.run(scenario()) >= 4 * 0.25  # number, opening, answer and proof


def test_banned_peer_cannot_rejoin(invitation: Invitation) -> None:
    lock_identity("home", "bob").release()
    ring = load_key_ring("home")
    assert ring is not None
    store_ring(ring.rotated(NetworkKey("home", bytes(32)), banned=(local_peer_ids("home")["bob"],)))
    with pytest.raises(UsageError, match=naming("banned", "'home'")):
        join_by_code(invitation.code, name="bob", interface=LOOPBACK, replace=True)
    assert invitation.wait(END_TIMEOUT_S)
    assert invitation.state == "spent"
    assert mentions(invitation.outcome, "bob", "banned", "'home'")


def test_machine_that_has_the_key_joins_again(invitation: Invitation) -> None:
    assert join_by_code(invitation.code, name="bob", interface=LOOPBACK) == load_key_ring("home")
    assert invitation.wait(END_TIMEOUT_S)
    assert (invitation.state, invitation.newcomer_names) == ("used", ["bob"])


def test_existing_network_with_same_name_keeps_its_key(invitation: Invitation, monkeypatch: pytest.MonkeyPatch) -> None:
    other = KeyRing(NetworkKey("home", bytes(32)))
    monkeypatch.setattr(joining, "load_key_ring", lambda name: other)  # the inviter shares this home folder
    before = load_key_ring("home")
    with pytest.raises(UsageError, match=naming("'home'", "already", "not replaced")):
        join_by_code(invitation.code, interface=LOOPBACK)
    assert invitation.wait(END_TIMEOUT_S)
    assert (invitation.state, load_key_ring("home")) == ("used", before)
    assert mentions(invitation.outcome, "has received the key", "'home'", "--replace", "network ban")


def test_expired_invitation_does_not_respond() -> None:
    create_network("home")
    with closing(invite(interface=LOOPBACK, minutes=0.005)) as invitation:
        assert invitation.wait(END_TIMEOUT_S)
        assert invitation.state == "over"
        assert asyncio.run(guess(invitation, invitation.code)) == []
        with pytest.raises(NetworkError, match=naming("code", "not been used")):
            join_by_code(invitation.code, peer=invitation.addresses[0])


@pytest.fixture
def with_line() -> Iterator[Invitation]:
    """An invitation that listens on the port of a peer that has not started yet."""
    create_network("home")
    with socket.create_server((LOOPBACK, 0)) as probe:
        port = probe.getsockname()[1]
    with closing(invite(interface=LOOPBACK, port=port)) as invitation:
        yield invitation


@pytest.mark.exhaustive
def test_line_outlives_wrong_short_code_and_wrong_number(with_line: Invitation) -> None:
    assert asyncio.run(guess(with_line, wrong_code(with_line.code))) == ["answer"]
    assert asyncio.run(guess(with_line, with_line.code)) == []
    assert mentions(with_line.note, "wrong short code")
    with pytest.raises(NetworkError, match=naming("not been used", "mistyped")):
        join(str(with_line.number % 9 + 1) + with_line.line[1:], replace=True)
    assert join(with_line.line, replace=True).member_address == with_line.addresses[0]
    assert load_join_addresses("home") == with_line.addresses[:1]


@pytest.mark.exhaustive
def test_wrong_words_in_line_end_invitation(with_line: Invitation) -> None:
    code, _, address = with_line.line.partition("@")
    with pytest.raises(UsageError, match="not the correct code"):
        join(wrong_code(code), peer=address)
    assert with_line.wait(END_TIMEOUT_S)
    assert (with_line.state, load_join_addresses("home")) == ("spent", ())


@pytest.mark.exhaustive
def test_line_wins_when_both_codes_are_tried_at_once(with_line: Invitation) -> None:
    with ThreadPoolExecutor() as pool:
        by_code = pool.submit(join, with_line.code, peer=with_line.addresses[0], name="eve", replace=True)
        join(with_line.line, name="bob", replace=True)
    assert isinstance(by_code.exception(), UsageError)
    assert with_line.newcomer_name == "bob"


@pytest.mark.exhaustive
def test_invitation_port_is_not_remembered_as_member_port(invitation: Invitation) -> None:
    assert invitation.line == ""
    join(invitation.code, peer=invitation.addresses[0], replace=True)
    assert load_join_addresses("home") == (f"{LOOPBACK}:7470",)


@contextmanager
def fake_inviter(code: str, last: str) -> Iterator[tuple[str, list[str]]]:
    """Run a fake inviter that guesses a code and disconnects after the step `last`.

    Yields its address and the names of the messages that it has received.
    """
    received: list[str] = []
    started: Future[tuple[str, asyncio.AbstractEventLoop, asyncio.Event]] = Future()
    certificate = InvitationCertificate()

    async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        channel = InvitationChannel(reader, writer, certificate)
        exchange = Inviter(code, channel.local_certificate, channel.remote_certificate, os.urandom)
        with suppress(EOFError, OSError, ProtocolError):
            await channel.send_number(int(code.partition("-")[0]))
            opening = await channel.receive()
            received.append("opening")
            if last != "opening":
                await channel.send(exchange.make_answer(opening))
                proof = await channel.receive()
                received.append("proof")
                await channel.send(exchange.make_welcome(proof, Identity(bytes(32)), "alice", "home"))
        await channel.close()

    async def serve() -> None:
        context, ended = certificate.credentials().server_context, asyncio.Event()
        server = await asyncio.start_server(handle_connection, LOOPBACK, 0, ssl=context)
        async with server:
            port = server.sockets[0].getsockname()[1]
            started.set_result((f"{LOOPBACK}:{port}", asyncio.get_running_loop(), ended))
            await ended.wait()

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    address, loop, ended = started.result(END_TIMEOUT_S)
    try:
        yield address, received
    finally:
        loop.call_soon_threadsafe(ended.set)
        thread.join()


@pytest.mark.parametrize(("last", "guesses"), [("opening", ["opening"]), ("proof", ["opening", "proof"])])
def test_fake_inviter_gets_one_guess_even_if_code_is_reentered(last: str, guesses: list[str]) -> None:
    with fake_inviter("7-maple-viola", last) as (address, received):
        with pytest.raises(UsageError, match=naming("tried only once")):
            join_by_code(CODE, name="bob", peer=address)
        for typed in (CODE, "7 Maple Violin"):
            with pytest.raises(UsageError, match=naming("already been tried", "this machine")):
                join_by_code(typed, name="bob", peer=address)
    assert received == guesses
    assert networks() == []


def test_code_is_not_tried_on_invitation_with_other_number() -> None:
    with (
        fake_inviter("8-maple-violin", "proof") as (address, received),
        pytest.raises(NetworkError, match="no invitation with number 7 responded"),
    ):
        join_by_code(CODE, peer=address)
    assert received == []
