"""Defines a peer's identity, an Ed25519 key pair. The peer ID is a hash of the public key, so it cannot be forged."""

import base64
import hashlib
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from p2pfl.types import PeerId

SECRET_BYTES = 32
PUBLIC_KEY_BYTES = 32
SIGNATURE_BYTES = 64


@dataclass(frozen=True)
class Identity:
    """The Ed25519 key pair of a peer.

    Args:
        secret: The 32-byte private key. It is never printed, logged or sent.
    """

    secret: bytes = field(repr=False)

    def __post_init__(self) -> None:
        if len(self.secret) != SECRET_BYTES:
            raise ValueError(f"a private key must be {SECRET_BYTES} bytes long, but got {len(self.secret)}")

    @cached_property
    def private_key(self) -> Ed25519PrivateKey:
        """The private key as a `cryptography` key object."""
        return Ed25519PrivateKey.from_private_bytes(self.secret)

    @cached_property
    def public(self) -> bytes:
        """The raw 32-byte Ed25519 public key."""
        return self.private_key.public_key().public_bytes_raw()

    @cached_property
    def peer(self) -> PeerId:
        return peer_id(self.public)

    def sign(self, message: bytes) -> bytes:
        """Sign a message with the peer's private key, and return the 64-byte signature."""
        return self.private_key.sign(message)


@lru_cache(maxsize=4096)
def peer_id(public: bytes) -> PeerId:
    """Return the peer ID for a public key: the SHA-256 hash of its SubjectPublicKeyInfo, as 52 base32 characters.

    Raises:
        ValueError: The bytes are not a valid public key.
    """
    info = Ed25519PublicKey.from_public_bytes(public).public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return peer_id_from_spki(info)


def peer_id_from_spki(subject_public_key_info: bytes) -> PeerId:
    """Return the peer ID for a certificate's public key, given as DER-encoded SubjectPublicKeyInfo."""
    return base64.b32encode(hashlib.sha256(subject_public_key_info).digest()).decode().rstrip("=").lower()


def is_valid_signature(public: bytes, message: bytes, signature: bytes) -> bool:
    """Return whether an Ed25519 signature is valid for the given message and public key."""
    try:
        _public_key(public).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True


@lru_cache(maxsize=1024)
def _public_key(public: bytes) -> Ed25519PublicKey:
    return Ed25519PublicKey.from_public_bytes(public)
