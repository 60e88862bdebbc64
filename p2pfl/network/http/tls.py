"""Creates and verifies the TLS certificates that prove a peer's identity and its membership in the network.

All members derive the same certificate authority (CA) from the network key, and each member signs its own certificate
with that CA. A valid certificate therefore proves that its creator has the network key. The TLS handshake also proves
that the sender holds the private key for the peer ID, which `authenticated_peer_id` reads from the certificate.
Self-signed certificates pinned to peer IDs would be simpler, but Python's `ssl` module has no callback for accepting an
unknown certificate.

    client                                        server
    ClientHello, SNI = tag of a network key   →   selects that key's context, or rejects an unknown network
    verifies the certificate with the CA      ←   certificate
    certificate                               →   verifies the certificate with the same CA

Certificate dates are not checked, so TLS works with any clock, even on a board without a battery that boots in 1970.
Session resumption is disabled because a session could outlive a key rotation.
"""

import datetime
import hashlib
import os
import ssl
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import TypeAlias
from weakref import WeakSet

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from p2pfl.trust.identity import Identity, peer_id_from_spki
from p2pfl.trust.network_key import FORWARD_PURPOSE, KeyRing, NetworkKey
from p2pfl.types import PeerId

_NOT_BEFORE = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
_NOT_AFTER = datetime.datetime(2099, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)
_NO_CHECK_TIME = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python's ssl does not expose
_CA_NAME = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "p2pfl network")])

TlsConnection: TypeAlias = ssl.SSLSocket | ssl.SSLObject


class TlsCredentials:
    """The TLS contexts of a peer, built from its identity and the keys of its network."""

    def __init__(
        self,
        identity: Identity,
        ring: KeyRing,
        allowed_peers: frozenset[PeerId] | None = None,
        for_other_mode: "Callable[[], TlsCredentials | None]" = lambda: None,
        root_ring: KeyRing | None = None,
    ) -> None:
        """Create the server and client TLS contexts for each key of the network.

        Args:
            ring: Network keys and banned peers.
            allowed_peers: IDs of the only peers that may connect. By default, any peer with a valid key may connect.
            for_other_mode: Function that creates the peer's credentials for a second network with the same members (see
                `KeyRing.beside`).
            root_ring: The keys from which `ring` is derived, if it belongs to such a second network.
        """
        _suppress_sni_tracebacks()
        self._allowed_peers = allowed_peers
        self.for_other_mode = for_other_mode
        self._identity = identity
        self._server_contexts: dict[str, ssl.SSLContext] = {}  # by key tag
        self._client_contexts: dict[str, ssl.SSLContext] = {}  # by key tag, newest key first
        self._retired_key_clients: WeakSet[TlsConnection] = (
            WeakSet()
        )  # connections whose client requested a retired key
        self._initial_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        _harden(
            self._initial_context
        )  # accepts no client itself, since `_select_context` switches to the context of the client's key
        self._initial_context.sni_callback = self._select_context
        self._forwarding: TlsCredentials | None = None
        self.set_key_ring(ring, root_ring)

    @property
    def peer(self) -> PeerId:
        return self._identity.peer

    @property
    def ring(self) -> KeyRing:
        """The current network keys and banned peers."""
        return self._ring

    def set_key_ring(self, ring: KeyRing, root_ring: KeyRing | None = None) -> None:
        """Switch to another key ring for new connections, without affecting open connections."""
        servers, clients = {}, {}
        for key in ring.keys:
            servers[key.tag] = self._server_contexts.get(key.tag) or self._create_context(key, ssl.PROTOCOL_TLS_SERVER)
            clients[key.tag] = self._client_contexts.get(key.tag) or self._create_context(key, ssl.PROTOCOL_TLS_CLIENT)
        self._ring = ring
        self._server_contexts = servers
        self._client_contexts = clients
        root_ring = root_ring or ring
        self._forwarding_ring = replace(root_ring.beside(FORWARD_PURPOSE), banned=root_ring.banned)
        if self._forwarding is not None:
            self._forwarding.set_key_ring(self._forwarding_ring)

    @property
    def forwarding(self) -> "TlsCredentials":
        """The credentials for forwarder links. All modes of a network derive the same key for them."""
        if self._forwarding is None:
            self._forwarding = self.with_ring(self._forwarding_ring)
        return self._forwarding

    def with_ring(self, ring: KeyRing) -> "TlsCredentials":
        """Return credentials for the same identity and other keys."""
        return TlsCredentials(self._identity, ring)

    def with_small_handshake(self) -> "TlsCredentials":
        """Return credentials for diagnosis whose ClientHello fits in a small packet.

        OpenSSL 3.5 and later offer a post-quantum key exchange, which makes that message about 1,500 bytes long.
        """
        credentials = TlsCredentials(self._identity, self._ring, self._allowed_peers)
        for _, context in credentials.client_contexts():
            context.set_ecdh_curve("X25519")
        return credentials

    def is_forwarding_key(self, context: ssl.SSLContext | None) -> bool:
        """Return whether a connection, given its local TLS context, uses an accepted key of `forwarding`."""
        return self._forwarding is not None and self._forwarding.is_key_accepted(context)

    @property
    def server_context(self) -> ssl.SSLContext:
        """The TLS context for incoming connections, which stays the same object when the key ring changes."""
        return self._initial_context

    def client_contexts(self) -> tuple[tuple[str, ssl.SSLContext], ...]:
        """Return the server name (SNI) and client TLS context for each accepted network key, newest first."""
        return tuple(self._client_contexts.items())

    def is_banned(self, peer: PeerId) -> bool:
        """Return whether a peer is banned or missing from the allowlist, and is thus rejected even with a valid key."""
        return peer in self._ring.banned or (self._allowed_peers is not None and peer not in self._allowed_peers)

    def is_key_accepted(self, context: ssl.SSLContext | None) -> bool:
        """Return whether the network key of a connection is still accepted, given its local TLS context."""
        contexts = (*self._server_contexts.values(), *self._client_contexts.values())
        return context in contexts or self.is_forwarding_key(context)

    def requested_retired_key(self, tls: TlsConnection | None) -> bool:
        """Return whether the client of a rejected TLS handshake requested a retired key of this network."""
        return tls is not None and tls in self._retired_key_clients

    def _select_context(self, tls: TlsConnection, tag: str | None, _: ssl.SSLContext) -> int | None:
        """Select the TLS context of the network key that the client names by SNI, or return a TLS alert."""
        context = self._server_contexts.get(tag or "")
        if context is None and any(key.tag == tag for key in self._forwarding_ring.keys):
            context = self.forwarding._server_contexts[tag or ""]
        if context is None:  # retired keys get the same alert, since anyone on the LAN can read and send tags
            if tag in self._ring.retired:
                self._retired_key_clients.add(tls)
            return ssl.AlertDescription.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        tls.context = context
        return None

    def _create_context(self, key: NetworkKey, protocol: int) -> ssl.SSLContext:
        """Create a TLS context with the local peer's certificate and the certificate authority of one network key."""
        context = ssl.SSLContext(protocol)
        _harden(context)
        context.load_verify_locations(cadata=create_ca_certificate(key).public_bytes(Encoding.DER))
        with _temporary_pem_file(self._identity, create_peer_certificate(self._identity, key)) as (path, password):
            context.load_cert_chain(path, password=password)
        return context


def _suppress_sni_tracebacks() -> None:
    """Suppress the traceback that CPython prints when a TLS client sends a non-ASCII server name (SNI).

    CPython decodes the name before calling `sni_callback`. If decoding fails, CPython correctly rejects the handshake,
    but also prints a traceback to stderr each time. `ConnectionAcceptor` counts such a handshake like any other
    rejected one.
    """
    previous_hook = sys.unraisablehook
    if getattr(previous_hook, "silences_names", False):
        return

    def hook(unraisable: "sys.UnraisableHookArgs") -> None:
        # Python 3.14 describes the name in the message, instead of passing it as the object.
        is_server_name = isinstance(unraisable.object, bytes) or "ssl servername" in (unraisable.err_msg or "")
        if not (is_server_name and isinstance(unraisable.exc_value, UnicodeDecodeError)):
            previous_hook(unraisable)

    hook.silences_names = True  # type: ignore[attr-defined]  # marks the hook as already installed
    sys.unraisablehook = hook


def _harden(context: ssl.SSLContext) -> None:
    context.check_hostname = False  # peers are identified by their IDs (see `authenticated_peer_id`)
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= _NO_CHECK_TIME
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.options |= ssl.OP_NO_TICKET
    if context.protocol is ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # otherwise a session with a retired key could be resumed


def create_ca_certificate(key: NetworkKey) -> x509.Certificate:
    """Derive the CA certificate of a network from its key, so that all members get an identical certificate."""
    signer = _ca_private_key(key)
    public = signer.public_key()
    return (
        x509.CertificateBuilder(_CA_NAME, _CA_NAME, public, 1, _NOT_BEFORE, _NOT_AFTER)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .sign(signer, None)
    )


def create_peer_certificate(identity: Identity, key: NetworkKey) -> x509.Certificate:
    """Create a peer's certificate for a network, which contains the peer ID but no peer name or addresses."""
    signer = _ca_private_key(key)
    public = identity.private_key.public_key()
    serial = int.from_bytes(hashlib.sha256(identity.public).digest()[:16], "big") | 1
    extended_usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.peer)])
    return (
        x509.CertificateBuilder(_CA_NAME, subject, public, serial, _NOT_BEFORE, _NOT_AFTER)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(extended_usage, critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(identity.peer)]), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
        .sign(signer, None)
    )


def authenticated_peer_id(tls: TlsConnection | None) -> PeerId:
    """Return the peer ID in the verified certificate of a TLS connection's remote end, or "" if there is none.

    Only a certificate with an Ed25519 key corresponds to a peer ID.
    """
    certificate = tls.getpeercert(binary_form=True) if tls is not None else None
    return _peer_id_from_certificate(certificate) if certificate else ""


@lru_cache(maxsize=1024)
def _peer_id_from_certificate(certificate: bytes) -> PeerId:
    try:
        public = x509.load_der_x509_certificate(certificate).public_key()
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:  # ssl accepts more than cryptography does
        return ""
    if not isinstance(public, Ed25519PublicKey):
        return ""
    return peer_id_from_spki(public.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


def _ca_private_key(key: NetworkKey) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(key.derive("authority"))


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


@contextmanager
def _temporary_pem_file(identity: Identity, certificate: x509.Certificate) -> Iterator[tuple[str, bytes | None]]:
    """Write the private key and certificate to a temporary PEM file, and yield its path and password.

    The `ssl` module can only load them from a file. The file is kept in memory if the system supports that. Otherwise,
    it is a private file that is deleted when the context exits. Its key is then encrypted with a password that is never
    stored, so any data left on disk is useless.
    """

    def pem(password: bytes | None) -> bytes:
        encryption = BestAvailableEncryption(password) if password else NoEncryption()
        key_pem = identity.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption)
        return key_pem + certificate.public_bytes(Encoding.PEM)

    if hasattr(os, "memfd_create") and Path("/proc/self/fd").exists():
        descriptor = os.memfd_create("p2pfl", os.MFD_CLOEXEC)
        with os.fdopen(descriptor, "wb") as file:
            file.write(pem(None))
            file.flush()
            yield f"/proc/self/fd/{descriptor}", None
        return
    with tempfile.TemporaryDirectory(prefix="p2pfl-") as folder:  # created with mode 0700
        password = os.urandom(32).hex().encode()
        path = Path(folder) / "leaf.pem"
        path.touch(0o600)
        path.write_bytes(pem(password))
        yield str(path), password
