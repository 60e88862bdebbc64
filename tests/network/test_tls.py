"""Tests for network certificates, the rejection of unauthorized TLS clients, and key rotation at run time."""

import asyncio
import datetime
import hashlib
import os
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from p2pfl.errors import FetchError, Unreachable
from p2pfl.network.addresses.host_port import split_address
from p2pfl.network.http import tls
from p2pfl.network.http.tls import TlsCredentials, authenticated_peer_id, create_ca_certificate, create_peer_certificate
from p2pfl.network.http.transport import HttpTransport, TransportLimits, fetch_status
from p2pfl.network.transport import Rejected, body_from_blocks
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.messages import mentions, naming
from tests.support.platforms import has_mode
from tests.support.slack import SLACK
from tests.support.tls_hosts import LOCAL_IDENTITY, NEXT_KEY, REMOTE_IDENTITY, tls_host
from tests.support.transports import NETWORK, close_reason, credentials, hosts, run

OTHER_NETWORK = NetworkKey("elm", b"e" * 32)


# Certificates


def test_ca_certificate_is_determined_by_network_key() -> None:
    certificate = create_ca_certificate(NETWORK).public_bytes(Encoding.DER)
    assert certificate == create_ca_certificate(NetworkKey("oak", b"k" * 32)).public_bytes(Encoding.DER)
    assert hashlib.sha256(certificate).hexdigest() == "c2a912f33258f9f1f56071e81912ea0d5f1c1e8d89a7f022c13e6780414ec9e5"
    assert certificate != create_ca_certificate(NetworkKey("oak", b"l" * 32)).public_bytes(Encoding.DER)
    assert certificate != create_ca_certificate(NetworkKey("ash", b"k" * 32)).public_bytes(Encoding.DER)


def test_peer_certificate_contains_only_peer_id_and_cannot_sign() -> None:
    certificate, ca_certificate = create_peer_certificate(LOCAL_IDENTITY, NETWORK), create_ca_certificate(NETWORK)
    certificate.verify_directly_issued_by(ca_certificate)
    assert certificate.subject.rfc4514_string() == f"CN={LOCAL_IDENTITY.peer}"
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == [LOCAL_IDENTITY.peer]
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert b"oak" not in certificate.public_bytes(Encoding.DER)
    assert b"oak" not in ca_certificate.public_bytes(Encoding.DER)
    with pytest.raises(InvalidSignature):
        certificate.verify_directly_issued_by(create_ca_certificate(NEXT_KEY))


@pytest.mark.parametrize(
    "certificate",
    [create_ca_certificate(NETWORK), create_peer_certificate(LOCAL_IDENTITY, NETWORK)],
    ids=["authority", "leaf"],
)
def test_certificates_are_valid_2020_to_2099_for_release_0_1_0(certificate: x509.Certificate) -> None:
    assert certificate.not_valid_before_utc.year == 2020
    assert certificate.not_valid_after_utc.year == 2099


@pytest.mark.system
@pytest.mark.fault(55)
@pytest.mark.parametrize("years", [(1980, 1990), (2090, 2099)], ids=["expired", "not valid yet"])
def test_peers_connect_despite_wrong_clocks(years: tuple[int, int], monkeypatch: pytest.MonkeyPatch) -> None:
    """To TLS, a clock that is wrong by decades is equivalent to certificates that are valid in other decades."""
    for name, year in zip(("_NOT_BEFORE", "_NOT_AFTER"), years, strict=True):
        monkeypatch.setattr(tls, name, datetime.datetime(year, 1, 1, tzinfo=datetime.UTC))

    async def scenario() -> None:
        numbers = iter((1, 2))
        make_transport = lambda: HttpTransport(("127.0.0.1",), 0, credentials=credentials(next(numbers)))  # noqa: E731
        async with hosts(make_transport) as (first, second):
            link = await first.transport.connect(second.address)
            assert link.authenticated_peer == REMOTE_IDENTITY.peer
            await link.close("")

    run(scenario())


class FakeTlsConnection:
    """A fake TLS connection whose remote end has presented the given certificate."""

    def __init__(self, certificate: bytes | None) -> None:
        self._certificate = certificate

    def getpeercert(self, binary_form: bool) -> bytes | None:
        assert binary_form
        return self._certificate


def test_authenticated_peer_id_is_derived_from_certificate_key() -> None:
    certificate = create_peer_certificate(LOCAL_IDENTITY, NETWORK).public_bytes(Encoding.DER)
    assert authenticated_peer_id(FakeTlsConnection(certificate)) == LOCAL_IDENTITY.peer  # type: ignore[arg-type]  # fake connection
    assert authenticated_peer_id(FakeTlsConnection(None)) == ""  # type: ignore[arg-type]  # fake connection
    assert authenticated_peer_id(None) == ""


def test_private_key_is_loaded_from_memory_without_temp_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    if not hasattr(os, "memfd_create"):
        pytest.skip("this system has no memfd_create")
    monkeypatch.setattr(tempfile, "tempdir", "/nowhere")
    assert TlsCredentials(LOCAL_IDENTITY, KeyRing(NETWORK)).peer == LOCAL_IDENTITY.peer


def test_fallback_key_file_is_private_encrypted_and_removed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with tls._temporary_pem_file(LOCAL_IDENTITY, create_peer_certificate(LOCAL_IDENTITY, NETWORK)) as (path, password):
        file = Path(path)
        assert has_mode(file, 0o600)
        assert has_mode(file.parent, 0o700)
        assert b"BEGIN ENCRYPTED PRIVATE KEY" in file.read_bytes()
        assert password is not None
        assert password not in file.read_bytes()
    assert list(tmp_path.iterdir()) == []
    TlsCredentials(LOCAL_IDENTITY, KeyRing(NETWORK))
    assert list(tmp_path.iterdir()) == []


def test_contexts_require_mutual_tls_1_3_without_session_tickets() -> None:
    local_credentials = TlsCredentials(LOCAL_IDENTITY, KeyRing(NETWORK).rotated(NEXT_KEY))
    assert [tag for tag, _ in local_credentials.client_contexts()] == [NEXT_KEY.tag, NETWORK.tag]
    for context in (local_credentials.server_context, *(context for _, context in local_credentials.client_contexts())):
        assert context.verify_mode is ssl.CERT_REQUIRED
        assert context.minimum_version is ssl.TLSVersion.TLSv1_3
    assert local_credentials.server_context.num_tickets == 0
    assert local_credentials.server_context.cert_store_stats() == {"x509": 0, "crl": 0, "x509_ca": 0}


# Authentication


def test_both_ends_authenticate_each_other() -> None:
    async def scenario() -> None:
        async with hosts(lambda: HttpTransport(("127.0.0.1",), 0, credentials=credentials(1)), 1) as (a,):
            b = tls_host(credentials(2))
            async with b.transport.serve(b.service()):
                outgoing, incoming = await b.connect_to(a)
                assert outgoing.authenticated_peer == LOCAL_IDENTITY.peer
                assert incoming.authenticated_peer == REMOTE_IDENTITY.peer
                await outgoing.send(b"hello")
                assert await incoming.receive() == b"hello"

    run(scenario())


def test_fetch_sends_no_request_to_wrong_peer() -> None:
    """If a Byzantine peer advertises another peer's address, no token is sent there and no body is accepted."""

    async def scenario() -> None:
        a, b = tls_host(credentials(1)), tls_host(credentials(2))
        async with a.transport.serve(a.service()), b.transport.serve(b.service()):
            a.bodies["t"] = body_from_blocks(memoryview(b"body"))
            into = bytearray(4)
            with pytest.raises(FetchError) as failure:
                await b.transport.fetch(a.address, "t", "me", memoryview(into), credentials(3).peer)
            assert failure.value.reason == "wrong peer"
            assert into == bytes(4)
            assert a.requests == []
            for _ in range(2):  # the second pass reuses the connection
                await b.transport.fetch(a.address, "t", "me", memoryview(into), LOCAL_IDENTITY.peer)
                with pytest.raises(FetchError, match="wrong peer"):
                    await b.transport.fetch(a.address, "t", "me", memoryview(into), credentials(3).peer)
            assert into == b"body"
            assert a.requests == [("t", REMOTE_IDENTITY.peer)] * 2

    run(scenario())


def test_small_bodies_reuse_one_connection() -> None:
    async def scenario() -> None:
        a, b = tls_host(credentials(1)), tls_host(credentials(2))
        async with a.transport.serve(a.service()), b.transport.serve(b.service()):
            a.bodies["t"] = body_from_blocks(memoryview(bytes(400_000)))
            for _ in range(5):
                await b.transport.fetch(a.address, "t", "me", memoryview(bytearray(400_000)), LOCAL_IDENTITY.peer)
            assert len(a.sent) == 5
            assert isinstance(a.transport, HttpTransport)
            assert a.transport.admitted_count == 1

    run(scenario())


# Rejected clients


def client_context(with_certificate: bool, max_version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> ssl.SSLContext:
    """Return the TLS context of a non-member client that accepts any server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = max_version
    if with_certificate:
        with tls._temporary_pem_file(REMOTE_IDENTITY, create_peer_certificate(REMOTE_IDENTITY, OTHER_NETWORK)) as (
            path,
            password,
        ):
            context.load_cert_chain(path, password=password)
    return context


REQUEST = b"GET /v1/body/t?peer=me HTTP/1.1\r\nHost: p2pfl\r\n\r\n"
NON_MEMBERS: dict[str, tuple[Callable[[], ssl.SSLContext | None], str, str]] = {
    "unencrypted": (lambda: None, "", "no TLS"),
    "TLS 1.2": (
        lambda: client_context(with_certificate=True, max_version=ssl.TLSVersion.TLSv1_2),
        NETWORK.tag,
        "old TLS",
    ),
    "another network": (lambda: client_context(with_certificate=True), OTHER_NETWORK.tag, "other network"),
    "no network named": (lambda: client_context(with_certificate=True), "", "other network"),
    "another network's certificate": (
        lambda: client_context(with_certificate=True),
        NETWORK.tag,
        "foreign certificate",
    ),
    "no certificate": (lambda: client_context(with_certificate=False), NETWORK.tag, "no certificate"),
}


@pytest.mark.fault(34)
@pytest.mark.parametrize(("context", "tag", "reason"), NON_MEMBERS.values(), ids=NON_MEMBERS)
def test_non_member_is_rejected_with_specific_reason_and_gets_no_data(
    context: Callable[[], ssl.SSLContext | None], tag: str, reason: str
) -> None:
    async def scenario() -> None:
        a = tls_host(credentials(1))
        async with a.transport.serve(a.service()):
            a.bodies["t"] = body_from_blocks(memoryview(b"secret"))
            tls_context = context()
            sock = socket.create_connection(split_address(a.address))
            sock.settimeout(5 * SLACK)

            def send_request() -> bytes:
                """Return everything that the server sends to the non-member, with or without encryption."""
                received = b""
                try:
                    if tls_context is None:
                        connection: socket.socket = sock
                    else:
                        connection = tls_context.wrap_socket(sock, server_hostname=tag or None)
                    with connection:
                        connection.sendall(REQUEST)
                        while data := connection.recv(1000):
                            received += data
                except OSError:  # the server has rejected the connection
                    sock.close()
                return received

            received = await asyncio.to_thread(send_request)
            await a.wait_for_rejections(1)
            assert [(rejection.kind, rejection.reason) for rejection in a.rejections] == [("connection", reason)]
            assert a.rejections[0].remote == "127.0.0.1"
            assert received in (b"", b"\x15\x03\x03\x00\x02\x02\x46")  # at most a TLS alert
            assert a.requests == []
            assert a.accepted.empty()
            assert await fetch_status(a.address, credentials=credentials(2)) == b"{}"  # members are still accepted

    run(scenario())


@pytest.mark.fault(34)
@pytest.mark.parametrize(
    ("dialer", "listener", "facts"),
    [
        (None, credentials(1), ("uses TLS", "--insecure")),
        (credentials(2), None, ("does not use TLS", "--insecure")),
        (credentials(2, KeyRing(OTHER_NETWORK)), credentials(1), ("another network", "key")),
        (credentials(2, KeyRing(OTHER_NETWORK).rotated(NEXT_KEY)), credentials(1), ("another network", "key")),
        (
            credentials(2),
            credentials(1, KeyRing(NETWORK, banned=frozenset({REMOTE_IDENTITY.peer}))),
            ("banned this peer",),
        ),
        (credentials(2, KeyRing(NETWORK, banned=frozenset({LOCAL_IDENTITY.peer}))), credentials(1), ("is banned",)),
    ],
    ids=["plain to TLS", "TLS to plain", "other network", "two other keys", "banned there", "banned here"],
)
def test_rejected_peer_learns_reason_immediately(
    dialer: TlsCredentials | None, listener: TlsCredentials | None, facts: tuple[str, ...]
) -> None:
    async def scenario() -> None:
        a, b = tls_host(listener, TransportLimits()), tls_host(dialer, TransportLimits())
        async with a.transport.serve(a.service()), b.transport.serve(b.service()):
            start_time = asyncio.get_running_loop().time()
            with pytest.raises(Unreachable) as failure:
                await b.transport.connect(a.address)
            assert mentions(failure.value, *facts)
            assert a.address in str(failure.value)
            assert not failure.value.refused
            with pytest.raises(Unreachable) as failure:
                await fetch_status(a.address, credentials=dialer)
            assert mentions(failure.value, *facts)
            with pytest.raises(FetchError):
                await b.transport.fetch(a.address, "t", "me", memoryview(bytearray(4)))
            assert asyncio.get_running_loop().time() - start_time < 2 * SLACK
            assert a.requests == []
            assert a.accepted.empty()

    run(scenario())


@pytest.mark.fault(34)
def test_banned_peer_rejection_records_peer_id() -> None:
    async def scenario() -> None:
        a, b = (
            tls_host(credentials(1, KeyRing(NETWORK, banned=frozenset({REMOTE_IDENTITY.peer})))),
            tls_host(credentials(2)),
        )
        async with a.transport.serve(a.service()), b.transport.serve(b.service()):
            with pytest.raises(Unreachable):
                await b.transport.connect(a.address)
            assert set(a.rejections) == {Rejected("connection", "banned", "127.0.0.1", REMOTE_IDENTITY.peer)}
            assert a.accepted.empty()

    run(scenario())


@pytest.mark.slow
def test_connected_peer_is_disconnected_when_banned() -> None:
    async def scenario() -> None:
        server_credentials = credentials(1)
        a, b = tls_host(server_credentials), tls_host(credentials(2))
        async with a.transport.serve(a.service()), b.transport.serve(b.service()):
            outgoing, _ = await b.connect_to(a)
            server_credentials.set_key_ring(KeyRing(NETWORK, banned=frozenset({REMOTE_IDENTITY.peer})))
            await close_reason(outgoing)
            assert a.rejections == [Rejected("connection", "banned", "127.0.0.1", REMOTE_IDENTITY.peer)]

    run(scenario())


@pytest.mark.slow
@pytest.mark.fault(21)
@pytest.mark.parametrize(
    ("payload", "reason"),
    [(b"", "said nothing"), (b"\x16", "handshake too slow"), (b"\x16\x03\x01\xff", "handshake too slow")],
)
def test_unfinished_handshake_is_closed_and_recorded(payload: bytes, reason: str) -> None:
    async def scenario() -> None:
        a = tls_host(credentials(1))
        async with a.transport.serve(a.service()):
            reader, writer = await asyncio.open_connection(*split_address(a.address))
            writer.write(payload)
            start_time = asyncio.get_running_loop().time()
            assert await reader.read() == b""
            assert 0.3 <= asyncio.get_running_loop().time() - start_time < 2 * SLACK
            await a.wait_for_rejections(1)
            assert [rejection.reason for rejection in a.rejections] == [reason]
            writer.close()

    run(scenario())


@pytest.mark.exhaustive
def test_stalled_handshakes_of_one_host_do_not_block_other_hosts() -> None:
    async def scenario() -> None:
        a = tls_host(credentials(1), TransportLimits(idle_s=3 * SLACK, max_handshakes=4, max_handshakes_per_host=2))
        async with a.transport.serve(a.service()):
            stalled = []
            for _ in range(10):
                reader, writer = await asyncio.open_connection(*split_address(a.address))
                writer.write(b"\x16")
                stalled.append((reader, writer))
            ((tag, context),) = credentials(2).client_contexts()
            async with asyncio.timeout(2 * SLACK):
                _, writer = await asyncio.open_connection(
                    *split_address(a.address), ssl=context, server_hostname=tag, local_addr=("127.0.0.2", 0)
                )
            writer.transport.abort()
            assert a.rejections == []  # the other handshakes are still stalled
            for _, writer in stalled:
                writer.transport.abort()
            await a.wait_for_rejections(10)

    run(scenario())


@pytest.mark.slow
@pytest.mark.fault(40)
def test_invalid_handshake_bytes_are_rejected_with_reason() -> None:
    """Sends random bytes, either alone or after the start of a valid handshake."""

    async def scenario() -> None:
        a = tls_host(credentials(1))
        async with a.transport.serve(a.service()):
            for number in range(60):
                noise = hashlib.shake_128(bytes([number])).digest(200)
                payloads = [
                    noise,
                    b"\x16\x03\x01\x00\xc3" + noise,
                    b"\x16\x03\x01\x00\xc3\x01\x00\x00\xbf\x03\x03" + noise,
                ]
                reader, writer = await asyncio.open_connection(*split_address(a.address))
                writer.write(payloads[number % 3])
                writer.write_eof()
                try:
                    response = await reader.read()
                except ConnectionError:
                    response = b""
                assert response[:1] in (b"", b"\x15")
                writer.close()
            await a.wait_for_rejections(60)
            reasons = {rejection.reason for rejection in a.rejections}
            assert reasons <= {"no TLS", "broken handshake", "old TLS", "other network"}
            assert await fetch_status(a.address, credentials=credentials(2)) == b"{}"

    run(scenario())


# Key rotation


@pytest.mark.system
@pytest.mark.fault(39)
def test_peers_connect_across_key_rotation_until_old_key_is_removed() -> None:
    async def scenario() -> None:
        old, new = KeyRing(NETWORK), KeyRing(NETWORK).rotated(NEXT_KEY)
        first, second = credentials(1, old), credentials(2, old)
        a, b = tls_host(first), tls_host(second)
        async with a.transport.serve(a.service()), b.transport.serve(b.service()):
            a.bodies["t"] = b.bodies["t"] = body_from_blocks(memoryview(b"body"))
            existing_links = await a.connect_to(b)

            async def assert_both_directions_work() -> None:
                for client, server, owner in ((a, b, second.peer), (b, a, first.peer)):
                    outgoing, incoming = await client.connect_to(server)
                    await outgoing.send(b"hello")
                    assert await incoming.receive() == b"hello"
                    into = bytearray(4)
                    await client.transport.fetch(server.address, "t", "me", memoryview(into), owner)
                    assert into == b"body"
                    await asyncio.gather(outgoing.close("met"), incoming.close("met"))

            await assert_both_directions_work()
            first.set_key_ring(new)  # only one peer has the new key
            await assert_both_directions_work()
            second.set_key_ring(new)
            await assert_both_directions_work()
            first.set_key_ring(new.without_former())
            await assert_both_directions_work()  # both connect with the new key
            second.set_key_ring(old)  # simulates a peer that never received the new key
            for client, server in ((a, b), (b, a)):
                with pytest.raises(Unreachable, match=naming("another network", "key")):
                    await client.transport.connect(server.address)
            assert {rejection.reason for rejection in a.rejections} == {"former key"}
            await existing_links[0].send(b"connections that stood are not touched at once")
            assert await existing_links[1].receive() == b"connections that stood are not touched at once"
            await asyncio.gather(*(end.close("done") for end in existing_links))

    run(scenario())


@pytest.mark.slow
@pytest.mark.fault(39)
def test_server_issues_no_ticket_that_could_outlive_key_rotation() -> None:
    async def scenario() -> None:
        a = tls_host(credentials(1))
        async with a.transport.serve(a.service()):
            ((tag, context),) = credentials(2).client_contexts()

            def receives_ticket() -> bool:
                with context.wrap_socket(
                    socket.create_connection(split_address(a.address)), server_hostname=tag
                ) as sock:
                    sock.sendall(b"GET /v1/status HTTP/1.1\r\nHost: p2pfl\r\n\r\n")
                    assert b" 200 " in sock.recv(1000)
                    return sock.session is not None and sock.session.has_ticket

            assert not await asyncio.to_thread(receives_ticket)

    run(scenario())


@pytest.mark.fault(34)
def test_certificate_with_non_ed25519_key_is_rejected_as_foreign() -> None:
    """A holder of the network key could sign any public key, but only Ed25519 keys have peer IDs."""
    key = ec.generate_private_key(ec.SECP256R1())
    template = create_peer_certificate(LOCAL_IDENTITY, NETWORK)
    signed = (
        x509.CertificateBuilder(template.issuer, template.subject, key.public_key(), 7)
        .not_valid_before(template.not_valid_before_utc)
        .not_valid_after(template.not_valid_after_utc)
        .sign(Ed25519PrivateKey.from_private_bytes(NETWORK.derive("authority")), None)
    )
    # fake connection
    assert authenticated_peer_id(FakeTlsConnection(signed.public_bytes(Encoding.DER))) == ""  # type: ignore[arg-type]
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + signed.public_bytes(Encoding.PEM)

    async def scenario() -> None:
        a = tls_host(credentials(1))
        async with a.transport.serve(a.service()):
            context = client_context(with_certificate=False)
            with tempfile.TemporaryDirectory() as folder:
                file = Path(folder) / "peer.pem"
                file.write_bytes(pem)
                context.load_cert_chain(file)
            reader, writer = await asyncio.open_connection(
                *split_address(a.address), ssl=context, server_hostname=NETWORK.tag
            )
            assert await reader.read() == b""
            assert await a.wait_for_rejections(1) == ["foreign certificate"]
            writer.close()

    run(scenario())


@pytest.mark.slow
def test_non_ascii_server_name_is_rejected_silently() -> None:
    """Runs in a subprocess, because CPython bypasses logging and writes this error directly to stderr."""
    program = """
import ssl
from p2pfl.trust.identity import Identity
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.trust.network_key import KeyRing, NetworkKey

server = TlsCredentials(Identity(bytes(32)), KeyRing(NetworkKey("home", bytes(32)))).server_context
plain = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
plain.check_hostname, plain.verify_mode = False, ssl.CERT_NONE
out = ssl.MemoryBIO()
try:
    plain.wrap_bio(ssl.MemoryBIO(), out, server_hostname="abcdefgh").do_handshake()
except ssl.SSLWantReadError:
    pass
incoming = ssl.MemoryBIO()
incoming.write(out.read().replace(b"abcdefgh", b"\\xff\\xfe\\x1b]0;\\x07x"))
try:
    server.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()
except ssl.SSLWantReadError:
    raise
except ssl.SSLError as error:
    print(error.reason)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (0, "CALLBACK_FAILED\n", "")
