"""Tests that both sides can identify the cause when a peer is locked out by a key change or a ban."""

import asyncio
from pathlib import Path

import pytest

from p2pfl.errors import Unreachable
from p2pfl.events import PeerGone, PeerJoined, Refusal, Started
from p2pfl.live.monitors.lockout_monitor import LockoutDetector
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.http.transport import HttpTransport, TransportLimits, fetch_status
from p2pfl.network.transport import Rejected
from p2pfl.storage.files.home import network_folder
from p2pfl.storage.keys.network_keys import create_network, join_network, load_key_ring, store_ring
from p2pfl.trust.network_key import GRID_PURPOSE, MAX_RETIRED_TAGS, KeyRing, NetworkKey
from tests.support.messages import mentions, naming
from tests.support.tls_hosts import NEXT_KEY, REMOTE_IDENTITY, tls_host
from tests.support.transports import NETWORK, RecordingHost, close_reason, credentials, run

pytestmark = pytest.mark.slow

LIMITS = TransportLimits(idle_s=0.4, stall_s=1, connect_s=2, retired_key_grace_s=0.8)
MEMBER_ADDRESS = "192.0.2.1:7470"


def key(number: int) -> NetworkKey:
    return NetworkKey("home", bytes([number]) * 32)


# Retired keys are recognized by their tags


def test_key_ring_remembers_tags_of_retired_keys() -> None:
    rotated = KeyRing(key(0)).rotated(key(1))
    assert rotated.retired == ()
    assert rotated.without_former().retired == (key(0).tag,)
    banned = rotated.rotated(key(2), ["p" * 52]).without_former()
    assert banned.retired == (key(1).tag, key(0).tag)
    assert rotated.joined(banned).retired == (key(1).tag, key(0).tag)


def test_retired_tags_are_capped_and_ordered_newest_first() -> None:
    ring = KeyRing(key(0))
    for number in range(1, 40):
        ring = ring.rotated(key(number)).without_former()
    assert ring.retired == tuple(key(number).tag for number in range(38, 38 - MAX_RETIRED_TAGS, -1))


def test_retired_tags_are_stored_without_their_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path))
    ring = create_network("home")
    first = ring.key
    store_ring(ring.rotated(key(1)))
    store_ring(ring.rotated(key(1)).without_former())
    stored = load_key_ring("home")
    assert stored is not None
    assert (stored.former, stored.retired) == ((), (first.tag,))
    replaced = join_network(KeyRing(key(2), 5).token, replace=True)
    assert replaced.retired == (key(1).tag, first.tag)
    text = (network_folder("home") / "ring.json").read_text(encoding="utf-8")
    assert first.tag in text
    assert first.token not in text


# Connection admission


async def failed_connect(client: RecordingHost, server: RecordingHost) -> Unreachable:
    with pytest.raises(Unreachable) as failure:
        await client.transport.connect(server.address)
    return failure.value


@pytest.mark.fault(39)
def test_retired_key_is_logged_as_such_but_gets_generic_rejection() -> None:
    async def scenario() -> None:
        ring = KeyRing(NETWORK).rotated(NEXT_KEY).without_former()
        a, late = tls_host(credentials(1, ring)), tls_host(credentials(2))
        stranger = tls_host(credentials(3, KeyRing(NetworkKey("elm", b"e" * 32))))
        async with a.transport.serve(a.service()):
            texts = []
            for other in (late, stranger):
                async with other.transport.serve(other.service()):
                    error = await failed_connect(other, a)
                    texts.append(str(error))
                    assert error.reason == "other key"
            assert texts[0] == texts[1]
            assert [rejection.reason for rejection in a.rejections] == ["former key", "other network"]

    run(scenario())


def test_data_server_at_member_address_is_not_key_mismatch() -> None:
    async def scenario() -> None:
        ring, grid_ring = KeyRing(NETWORK), KeyRing(NETWORK).beside(GRID_PURPOSE)
        server = tls_host(credentials(1, grid_ring))
        trainer = tls_host(TlsCredentials(REMOTE_IDENTITY, ring, for_other_mode=lambda: credentials(2, grid_ring)))
        async with server.transport.serve(server.service()), trainer.transport.serve(trainer.service()):
            error = await failed_connect(trainer, server)
            assert error.reason == "other mode"
            assert "serve" in str(error)
            assert server.accepted.empty()

    run(scenario())


@pytest.mark.fault(34)
def test_authenticated_banned_peer_learns_only_of_its_ban() -> None:
    async def scenario() -> None:
        a = tls_host(credentials(1, KeyRing(NETWORK, banned=frozenset({REMOTE_IDENTITY.peer}))))
        b = tls_host(credentials(2))
        async with a.transport.serve(a.service()), b.transport.serve(b.service()):
            error = await failed_connect(b, a)
            assert (error.reason, error.refused) == ("banned there", False)
            assert mentions(error, "banned")
            with pytest.raises(Unreachable, match=naming("banned")):
                await fetch_status(a.address, credentials=credentials(2))
            assert set(a.rejections) == {Rejected("connection", "banned", "127.0.0.1", REMOTE_IDENTITY.peer)}
            assert len(a.rejections) == 2  # one per attempt, and none when the connection is cleaned up
            assert a.accepted.empty()
            assert isinstance(a.transport, HttpTransport)
            assert a.transport.admitted_count == 0

    run(scenario())


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.fault(39)
@pytest.mark.parametrize("one_end_only", [True, False], ids=["retired at one end", "retired at both"])
@pytest.mark.parametrize("a_dials", [True, False], ids=["a dials", "b dials"])
def test_links_with_retired_key_close_and_new_links_stay_open(one_end_only: bool, a_dials: bool) -> None:
    async def scenario() -> None:
        rotated = KeyRing(NETWORK).rotated(NEXT_KEY)
        all_credentials = [credentials(1), credentials(2)]
        a, b = (tls_host(host_credentials, LIMITS) for host_credentials in all_credentials)
        async with a.transport.serve(a.service()), b.transport.serve(b.service()):
            client, server = (a, b) if a_dials else (b, a)
            near, far = await client.connect_to(server)
            for host_credentials in all_credentials:
                host_credentials.set_key_ring(rotated)
            new_near, new_far = await client.connect_to(server)
            for host_credentials in all_credentials[: 1 if one_end_only else 2]:
                host_credentials.set_key_ring(rotated.without_former())
            await near.send(b"the new key comes this way")  # the link stays open during the grace period
            assert await far.receive() == b"the new key comes this way"
            await close_reason(far)
            await close_reason(near)
            await asyncio.sleep(2 * LIMITS.retired_key_grace_s)  # the new link must outlive the grace period
            await new_near.send(b"stays")
            assert await new_far.receive() == b"stays"

    run(scenario())


# Messages for the user


def other_key_refusal(**facts: str) -> Refusal:
    return Refusal(peer="me", what="dial", reason="other key", **facts)


def test_key_mismatch_at_member_address_counts_only_while_unconnected() -> None:
    detector = LockoutDetector("home", [MEMBER_ADDRESS])
    assert not detector.observe(other_key_refusal(remote="192.0.2.9:7470"))
    assert detector.pop_warning() == ""
    assert detector.observe(other_key_refusal(remote=f"192.0.2.9:7470, {MEMBER_ADDRESS}"))
    assert mentions(detector.message, "'home'", "another key")
    assert "p2pfl network join --replace -" in detector.message
    detector.observe(PeerJoined(peer="me", other="p", name="p", seat="p"))
    assert detector.message == ""
    assert not detector.is_banned_by_all


def test_lockout_warning_is_reported_once() -> None:
    detector = LockoutDetector("home", [])
    detector.observe(other_key_refusal(other="p"))
    assert detector.pop_warning() != ""
    assert detector.pop_warning() == ""


def test_ban_ends_only_started_run_and_only_if_all_peers_report_it() -> None:
    detector = LockoutDetector("home", [])
    refusals = [Refusal(peer="me", what="connection", reason="banned there", other=other) for other in "pq"]
    detector.observe(refusals[0])
    assert mentions(detector.message, "banned", "'home'")
    assert not detector.is_banned_by_all  # the first peer contacted could be Byzantine
    for other in "pqr":
        detector.observe(PeerJoined(peer="me", other=other, name=other, seat=other))
    detector.observe(Started(peer="me", settings={}, members=("me", "p", "q", "r"), round=0))
    for refusal in refusals:
        detector.observe(refusal)
    assert not detector.is_banned_by_all
    detector.observe(PeerGone(peer="me", other="r", name="r", reason="dead"))
    assert detector.is_banned_by_all


def test_members_without_a_link_do_not_hide_a_ban() -> None:
    detector = LockoutDetector("home", [], lambda peer: peer == "linked")
    for other in ("linked", "distant"):
        detector.observe(PeerJoined(peer="me", other=other, name=other, seat=other))
    detector.observe(Started(peer="me", settings={}, members=("me", "linked", "distant"), round=0))
    detector.observe(Refusal(peer="me", what="connection", reason="banned there", other="linked"))
    assert detector.is_banned_by_all
