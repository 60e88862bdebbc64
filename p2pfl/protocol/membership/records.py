"""Signs and verifies member records, so that only a peer itself can change its identifying fields.

The signature covers the network name and the peer's ID, seat, name, addresses, incarnation and keys. If the peer has
left, it also covers that fact and the round of departure. Other members may set the state to lobby, member or dead and
assign the first round, but only for an incarnation that the peer has signed. A Byzantine peer therefore cannot raise
another peer's incarnation, change its addresses or seat, or make it leave.
"""

import hashlib
from collections import OrderedDict

import msgspec

from p2pfl.errors import ProtocolError
from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.messages import MemberRecord
from p2pfl.trust.identity import Identity, is_valid_signature, peer_id
from p2pfl.types import PeerId

MAX_CACHED_SIGNATURES = MAX_MEMBERS  # verified signatures are cached, so that a repeated record is not verified again
VERIFICATIONS_PER_S = 200.0  # sustained rate of signature verifications per sender; each takes 70 microseconds
VERIFICATION_BURST = 2 * MAX_MEMBERS  # burst size, enough for merging two networks of maximum size
_MAX_TRACKED_SENDERS = 1024
_DOMAIN = "p2pfl member 2"
_LINKS_DOMAIN = "p2pfl member's missing links"


def sign_record(record: MemberRecord, network: str, identity: Identity) -> MemberRecord:
    record = msgspec.structs.replace(record, key=identity.public, signature=b"")
    unlinked_signature = identity.sign(_unlinked_signed_bytes(record, network)) if record.unlinked else b""
    return msgspec.structs.replace(
        record, signature=identity.sign(_signed_bytes(record, network)), unlinked_signature=unlinked_signature
    )


class RecordVerifier:
    """A verifier of member record signatures for one network, with a cache of successful verifications."""

    def __init__(self, network: str) -> None:
        self._network = network
        self._cache: OrderedDict[bytes, None] = OrderedDict()

    def verify(self, record: MemberRecord) -> None:
        """Verify that a member record is consistent and signed by the peer that it describes.

        Raises:
            ProtocolError: The reason is `bad signature` if a signature is invalid. It is `foreign record` if the key
                belongs to another peer, or if the record has an end round although the peer is still active.
        """
        if record.until is not None and record.state not in ("dead", "left"):
            raise ProtocolError(
                "foreign record", f"the record of {record.name} has an end round, but that peer is still active"
            )
        self._verify_signature(record, _signed_bytes(record, self._network), record.signature)
        if record.unlinked:
            self._verify_signature(record, _unlinked_signed_bytes(record, self._network), record.unlinked_signature)

    def _verify_signature(self, record: MemberRecord, data: bytes, signature: bytes) -> None:
        """Raise `ProtocolError` unless `signature` is a valid signature of `data` by the record's peer."""
        if (key := _cache_key(data, signature)) in self._cache:
            self._cache.move_to_end(key)
            return
        try:
            owner = peer_id(record.key)
        except ValueError as error:
            raise ProtocolError("bad signature", f"the record of {record.name} has no valid public key") from error
        if owner != record.peer:
            raise ProtocolError(
                "foreign record", f"the record of {record.name} contains the public key of another peer, {owner}"
            )
        if not is_valid_signature(record.key, data, signature):
            raise ProtocolError("bad signature", f"the member record of {record.name} is not signed by that peer")
        self._cache[key] = None
        if len(self._cache) > MAX_CACHED_SIGNATURES:
            self._cache.popitem(last=False)

    def is_cached(self, record: MemberRecord) -> bool:
        """Return whether a record's signatures are in the cache, so that verifying the record is free."""
        is_unlinked_cached = (
            not record.unlinked
            or _cache_key(_unlinked_signed_bytes(record, self._network), record.unlinked_signature) in self._cache
        )
        return is_unlinked_cached and _cache_key(_signed_bytes(record, self._network), record.signature) in self._cache


class VerificationBudget:
    """A per-sender token bucket that limits the number of signature verifications.

    The limit is needed because verifying a valid signature costs more than resending it.
    """

    def __init__(self) -> None:
        self._buckets: OrderedDict[PeerId, tuple[float, float]] = OrderedDict()  # remaining tokens and last update time

    def try_consume(self, sender: PeerId, now: float) -> bool:
        """Consume one signature verification from a sender's budget, and return False if none is left.

        The budget refills over time.
        """
        tokens, updated_at = self._buckets.pop(sender, (float(VERIFICATION_BURST), now))
        tokens = min(float(VERIFICATION_BURST), tokens + (now - updated_at) * VERIFICATIONS_PER_S)
        has_token = tokens >= 1
        if has_token:
            tokens -= 1
        self._buckets[sender] = (tokens, now)
        if len(self._buckets) > _MAX_TRACKED_SENDERS:
            self._buckets.popitem(last=False)
        return has_token


def _cache_key(data: bytes, signature: bytes) -> bytes:
    return hashlib.blake2b(data, key=signature, digest_size=32).digest()


def _signed_bytes(record: MemberRecord, network: str) -> bytes:
    """Return the bytes that a member record's signature covers."""
    left = record.state == "left"
    return msgspec.msgpack.encode(
        (
            _DOMAIN,
            network,
            record.peer,
            record.seat,
            record.name,
            record.addresses,
            record.incarnation,
            record.key,
            record.exchange,
            left,
            record.until if left else None,
        )
    )


def _unlinked_signed_bytes(record: MemberRecord, network: str) -> bytes:
    """Return the bytes that the signature of a record's `unlinked` field covers."""
    return msgspec.msgpack.encode((_LINKS_DOMAIN, network, record.peer, record.incarnation, record.unlinked))
