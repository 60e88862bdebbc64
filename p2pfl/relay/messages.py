"""Defines the signed items that members upload to a relay, which itself holds no secrets.

A group is identified by an Ed25519 key that any holder of the network key can derive. The public key is the group's
address. Each member uploads a *card* with its public keys and name. Cards are signed with the group key, and all other
items are signed with the identity key on the member's card. A signature covers the item's path and the hash of its
content. It is therefore invalid for any other path and can be verified before a large body is read.
"""

import base64
import binascii
import hashlib
import re
import secrets
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta

from p2pfl.errors import ProtocolError
from p2pfl.privacy.aggregation.homomorphic import MAX_MEMBERS, EncryptedSumSecret
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance, decode_provenance
from p2pfl.privacy.sealing import SealedMessage, x25519_public_key
from p2pfl.trust.identity import PUBLIC_KEY_BYTES, SIGNATURE_BYTES, Identity, is_valid_signature
from p2pfl.trust.network_key import NetworkKey

ADDRESS_PATTERN = re.compile(r"[a-z2-7]{52}")  # the base32-encoded public key of a group or member
MAX_ROUND = 1 << 40
_DOMAIN = b"p2pfl relay 1 "
_EXCHANGE_DOMAIN = b"p2pfl relay exchange 1 "
_AUTH_SCHEME = "P2pfl "
_HASH_BYTES = 32
_MAX_NAME_BYTES = 64

PublicKey = Annotated[bytes, Meta(min_length=PUBLIC_KEY_BYTES, max_length=PUBLIC_KEY_BYTES)]
Signature = Annotated[bytes, Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


class SignedItem(msgspec.Struct, frozen=True, array_like=True):
    """The body of an upload to the relay, with its signature and the signer's public key."""

    signer: PublicKey
    signature: Signature
    body: bytes


class MemberCard(msgspec.Struct, frozen=True, array_like=True):
    """A member's public keys and encrypted name, uploaded to the relay once for all rounds."""

    peer: PublicKey  # the member's Ed25519 identity key
    exchange: PublicKey  # the X25519 key used to encrypt secrets for the member
    proof: Signature  # signature of `exchange` by the identity key
    name: Annotated[bytes, Meta(max_length=128)]  # encrypted so that only members can read it


class RoundOpening(msgspec.Struct, frozen=True, array_like=True):
    """The record that opens a relay round: the member list and the round's secret, encrypted for each member."""

    members: Annotated[tuple[PublicKey, ...], Meta(min_length=1, max_length=MAX_MEMBERS)]  # in sorted order
    letter: SealedMessage


class RoundSecret(msgspec.Struct, frozen=True, array_like=True):
    """The secret and model layout of a relay round, which only the round's members can decrypt."""

    secret: EncryptedSumSecret
    layout: str  # hash of the model layout
    tensors: tuple[str, ...]  # tensor names and shapes, used in error messages


class RoundStatus(msgspec.Struct, frozen=True, array_like=True):
    """A relay's report on a round: the opening record, if any, and the members whose models are in the sum."""

    opening: SignedItem | None
    added: tuple[PublicKey, ...]


@dataclass(frozen=True)
class RelayGroup:
    """A group of members that average through a relay, with keys derived from the network key.

    Args:
        network: The network key, which all members hold.
        name: The name that distinguishes multiple groups in the same network.
    """

    network: NetworkKey
    name: str = ""

    @cached_property
    def identity(self) -> Identity:
        """The group's signing key, which authenticates the public key records (cards) of its members."""
        return Identity(self.network.derive(f"relay group {self.name}"))

    @property
    def address(self) -> str:
        return address_from_key(self.identity.public)

    def create_card(self, identity: Identity, name: str) -> MemberCard:
        exchange = x25519_public_key(derive_exchange_key(identity))
        plaintext = name.encode()[:_MAX_NAME_BYTES]
        nonce = hashlib.sha256(identity.public + plaintext).digest()[:12]  # different names never share a nonce
        encrypted_name = nonce + self._name_cipher.encrypt(nonce, plaintext, identity.public)
        return MemberCard(identity.public, exchange, identity.sign(_EXCHANGE_DOMAIN + exchange), encrypted_name)

    def decrypt_name(self, card: MemberCard) -> str:
        """Decrypt the name in a member's key record, or return a prefix of the member's address on failure."""
        try:
            return self._name_cipher.decrypt(card.name[:12], card.name[12:], card.peer).decode()
        except InvalidTag, ValueError:
            return address_from_key(card.peer)[:8]

    def verify_card(self, item: SignedItem) -> MemberCard:
        """Decode a member's public key record, or raise `ProtocolError` if its signatures are invalid."""
        card = decode(item.body, MemberCard)
        path = card_path(self.address, card.peer)
        if item.signer != self.identity.public or not has_valid_signature(path, item):
            raise ProtocolError("not of the group")
        if not is_valid_signature(card.peer, _EXCHANGE_DOMAIN + card.exchange, card.proof):
            raise ProtocolError("another's key")
        return card

    def encrypt_provenance(self, provenance: Provenance, opening_hash: bytes) -> bytes:
        nonce = secrets.token_bytes(12)
        return nonce + self._provenance_cipher.encrypt(nonce, msgspec.msgpack.encode(provenance), opening_hash)

    def decrypt_provenance(self, data: bytes, opening_hash: bytes) -> Provenance:
        """Decrypt the provenance of a member's model. It is unknown if it is missing or belongs to another round."""
        try:
            return decode_provenance(self._provenance_cipher.decrypt(data[:12], data[12:], opening_hash))
        except InvalidTag, ValueError:
            return UNKNOWN_ORIGIN

    @cached_property
    def _provenance_cipher(self) -> ChaCha20Poly1305:
        return ChaCha20Poly1305(self.network.derive("relay provenance"))

    @cached_property
    def _name_cipher(self) -> ChaCha20Poly1305:
        return ChaCha20Poly1305(self.network.derive("relay names"))


def derive_exchange_key(identity: Identity) -> bytes:
    """Derive a member's X25519 private key from its identity key."""
    return HKDF(SHA256(), 32, salt=None, info=b"p2pfl relay exchange").derive(identity.secret)


def address_from_key(public_key: bytes) -> str:
    """Encode a public key in lowercase base32 for use in a URL or file path."""
    return base64.b32encode(public_key).decode().rstrip("=").lower()


def key_from_address(address: str) -> bytes:
    """Decode a base32 address into a public key, or raise `ProtocolError` if the address is malformed."""
    if not ADDRESS_PATTERN.fullmatch(address):
        raise ProtocolError("no address")
    return base64.b32decode(address.upper() + "====")


def card_path(group: str, peer: bytes) -> str:
    return f"{group}/members/{address_from_key(peer)}"


def opening_path(group: str, round_number: int) -> str:
    return f"{group}/rounds/{round_number}/opening"


def share_path(group: str, round_number: int, peer: bytes) -> str:
    """Return the URL path to which a member uploads its encrypted model for a round."""
    return f"{group}/rounds/{round_number}/shares/{address_from_key(peer)}"


def provenance_path(group: str, round_number: int, peer: bytes) -> str:
    return f"{group}/rounds/{round_number}/provenance/{address_from_key(peer)}"


def sign_item(path: str, body: bytes, signer: Identity) -> SignedItem:
    """Sign the body of an upload together with its URL path."""
    return SignedItem(signer.public, signer.sign(_signature_input(path, hashlib.sha256(body).digest())), body)


def has_valid_signature(path: str, item: SignedItem) -> bool:
    return is_valid_signature(item.signer, _signature_input(path, hashlib.sha256(item.body).digest()), item.signature)


def authorization_header(item: SignedItem) -> str:
    """Return the HTTP Authorization header for an upload, containing the signer, signature and body hash."""
    return _AUTH_SCHEME + base64.b64encode(item.signer + item.signature + hashlib.sha256(item.body).digest()).decode()


@dataclass(frozen=True)
class SignedHeader:
    """The signer, signature and body hash from the Authorization header of an upload."""

    signer: bytes
    signature: bytes
    digest: bytes

    def matches(self, body: bytes) -> bool:
        """Return whether the SHA-256 hash of `body` matches the signed hash."""
        return hashlib.sha256(body).digest() == self.digest


def verify_header(path: str, header: str) -> SignedHeader:
    """Parse an upload's Authorization header, and raise `ProtocolError` unless it is validly signed for `path`."""
    try:
        data = (
            base64.b64decode(header.removeprefix(_AUTH_SCHEME), validate=True)
            if header.startswith(_AUTH_SCHEME)
            else b""
        )
    except binascii.Error, ValueError:
        data = b""
    if len(data) != PUBLIC_KEY_BYTES + SIGNATURE_BYTES + _HASH_BYTES:
        raise ProtocolError("not signed")
    parsed = SignedHeader(data[:PUBLIC_KEY_BYTES], data[PUBLIC_KEY_BYTES:-_HASH_BYTES], data[-_HASH_BYTES:])
    if not is_valid_signature(parsed.signer, _signature_input(path, parsed.digest), parsed.signature):
        raise ProtocolError("bad signature")
    return parsed


def _signature_input(path: str, digest: bytes) -> bytes:
    return _DOMAIN + path.encode() + b" " + digest


def decode[T](data: bytes, kind: type[T]) -> T:
    """Decode MessagePack data as type `kind`, or raise `ProtocolError` if the data is malformed."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise ProtocolError("malformed", str(error)) from error
