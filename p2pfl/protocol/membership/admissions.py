"""Signs, verifies and disseminates the records of which member admitted which peer to the network.

An admission is a statement signed by the member that admitted a new peer. Every member stores the admissions that it
has received, so a peer that joins later can get them from any member. Admissions do not grant access. Any holder
of the network key can admit a peer without a record, or claim to have admitted an existing member. The same records
link the peers of one machine, so that a ban can include all of them.

A new connection carries a digest of each end's admissions. If the digests differ, each end sends a summary with one
hash per bucket, and receives the admissions of the buckets that differ.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property
from hashlib import blake2b
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfl.errors import ProtocolError
from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.membership.links import LinkTable
from p2pfl.protocol.membership.records import VerificationBudget
from p2pfl.protocol.messages import AdmissionRecord, Extension
from p2pfl.protocol.participant import Effect, LinkId, Send
from p2pfl.trust.identity import Identity, is_valid_signature, peer_id
from p2pfl.types import PeerId

# `Extension` kinds: a request with a digest, a batch, and a summary.
ADMISSION_KINDS = ("admissions wanted", "admissions", "admissions summary")
_REQUEST_KIND, _BATCH_KIND, _SUMMARY_KIND = ADMISSION_KINDS
MAX_ADMISSIONS = 8192  # maximum number stored; a higher limit lets a malicious member fill more disk space
# Maximum per admitting member. A higher limit allows larger groups but leaves less room for other members.
MAX_ADMISSIONS_PER_MEMBER = 4096
MAX_CLAIMS_PER_PEER = 4  # maximum number of members that may claim to have admitted the same peer
MAX_ADMISSIONS_PER_MESSAGE = 128  # maximum batch size; this many admissions of maximum length fit in one message
SIBLING = "sibling"  # the `way` of a record that only states that two peers are on one machine
_DOMAIN = "p2pfl admission 1"

_decoder = msgspec.msgpack.Decoder(Annotated[tuple[AdmissionRecord, ...], Meta(max_length=MAX_ADMISSIONS_PER_MESSAGE)])


def sign_admission(admission: AdmissionRecord, network: str, identity: Identity) -> AdmissionRecord:
    """Return a copy of the admission, signed by the admitting member (`by`)."""
    return msgspec.structs.replace(admission, signature=identity.sign(_signed_bytes(admission, network)))


def verify_admission(admission: AdmissionRecord, network: str) -> None:
    """Raise `ProtocolError` unless the admitting member has signed the admission for this network."""
    try:
        signer = peer_id(admission.by_key)
    except ValueError as error:
        raise ProtocolError("bad signature", "the admission has no valid public key") from error
    if signer != admission.by or not is_valid_signature(
        admission.by_key, _signed_bytes(admission, network), admission.signature
    ):
        raise ProtocolError("bad signature", f"the admission is not signed by {admission.by}")


def merge_admissions(
    known: Sequence[AdmissionRecord], incoming: Iterable[AdmissionRecord], is_known_peer: Callable[[PeerId], bool]
) -> tuple[AdmissionRecord, ...]:
    """Merge new admissions into the known admissions, skipping those that exceed the storage limits.

    Args:
        known: Admissions that are already stored.
        incoming: Admissions to add.
        is_known_peer: Returns whether a peer is in the member table. When storage is full, an admission of such a peer
            replaces the oldest admission of an unknown peer. An attacker therefore cannot displace real admissions with
            invented ones.
    """
    merged = {(admission.peer, admission.by): admission for admission in known}
    count_by_member = Counter(by for _, by in merged)
    claims = Counter(admission.peer for admission in merged.values() if admission.way != SIBLING)
    evictable: Iterator[tuple[PeerId, PeerId]] | None = None
    for admission in incoming:
        key = (admission.peer, admission.by)
        is_claim = admission.way != SIBLING
        if (
            key in merged
            or count_by_member[admission.by] >= MAX_ADMISSIONS_PER_MEMBER
            or (is_claim and claims[admission.peer] >= MAX_CLAIMS_PER_PEER)
        ):
            continue
        if len(merged) >= MAX_ADMISSIONS:
            evictable = (
                iter([pair for pair in merged if not is_known_peer(pair[0])]) if evictable is None else evictable
            )
            evicted = next(evictable, None) if is_known_peer(admission.peer) else None
            if evicted is None:
                continue
            if merged.pop(evicted).way != SIBLING:
                claims[evicted[0]] -= 1
            count_by_member[evicted[1]] -= 1
        merged[key] = admission
        count_by_member[admission.by] += 1
        if is_claim:
            claims[admission.peer] += 1
    return tuple(merged.values())


def find_machine_peers(
    admissions: Iterable[AdmissionRecord], peer: PeerId, excluded: Collection[PeerId] = ()
) -> set[PeerId]:
    """Return a peer and all peers that are linked to it as being on one machine, directly or through each other.

    A link needs a signed record from both of its ends, so that nobody can draw another member into its own ban.

    Args:
        excluded: Peers that are neither returned nor followed.
    """
    statements = {(record.by, record.peer) for record in admissions if record.way in ("machine", SIBLING)}
    links: dict[PeerId, list[PeerId]] = defaultdict(list)
    for signer, other in statements:
        if (other, signer) in statements and other not in excluded:
            links[signer].append(other)
    found, pending = {peer}, [peer]
    while pending:
        new = [other for other in links[pending.pop()] if other not in found]
        found.update(new)
        pending += new
    return found


class _Hashes:
    """The order-independent hashes of a set of admissions, which are computed once for all connections."""

    def __init__(self, admissions: Iterable[AdmissionRecord]) -> None:
        self.signatures = frozenset(admission.signature for admission in admissions)

    @cached_property
    def digest(self) -> bytes:
        return blake2b(b"".join(sorted(self.signatures)), digest_size=16).digest()

    @cached_property
    def summary(self) -> bytes:
        """An 8-byte hash for each of 256 buckets. The first byte of a signature selects its bucket."""
        buckets = [blake2b(digest_size=8) for _ in range(256)]
        for signature in sorted(self.signatures):
            buckets[int.from_bytes(signature[:1])].update(signature)
        return b"".join(bucket.digest() for bucket in buckets)

    def differs(self, summary: bytes, admission: AdmissionRecord) -> bool:
        """Return whether another peer's summary has a different hash for the bucket of an admission."""
        start = 8 * int.from_bytes(admission.signature[:1])
        return summary[start : start + 8] != self.summary[start : start + 8]


class AdmissionSync:
    """The component that stores a peer's admission records and synchronizes them with other members."""

    def __init__(
        self,
        network: str,
        links: LinkTable,
        contacts: PeerMessenger,
        is_known_peer: Callable[[PeerId], bool],
        known: Iterable[AdmissionRecord] | None,
    ) -> None:
        """Initialize the store with the admissions saved in earlier runs.

        Args:
            is_known_peer: Returns whether a peer is in the member table. See `merge_admissions`.
            known: Saved admissions, or None if this peer does not exchange admissions.
        """
        self._network = network
        self._links = links
        self._contacts = contacts
        self._is_known_peer = is_known_peer
        self._budget = VerificationBudget()  # separate, so that many admissions cannot delay the member records
        self._is_enabled = known is not None
        self._received_kinds: dict[LinkId, set[str]] = {}
        self.known: tuple[AdmissionRecord, ...] = tuple(known or ())  # replaced on update, never mutated
        self._hashes = _Hashes(self.known)

    def request_admissions(self, link: LinkId) -> list[Effect]:
        """Send a digest of the stored admissions on a new connection, so the remote peer replies if its set differs."""
        if not self._is_enabled or not self._links.authenticated_peer(link):
            return []
        return [Send(link, Extension(_REQUEST_KIND, self._hashes.digest))]

    def add_local(self, admissions: Sequence[AdmissionRecord]) -> list[Effect]:
        """Add the admissions stored on this machine, and disseminate the new ones to other members."""
        new = self._add(admissions)
        return [effect for message in _batch_messages(new) for effect in self._contacts.disseminate(message)]

    def handle_message(self, link: LinkId, message: Extension, now: float) -> list[Effect]:
        """Answer another peer's request for admissions, or merge and forward the admissions that it sent."""
        sender = self._links.remote_peer(link)
        if not self._is_enabled or sender is None or not self._links.authenticated_peer(link):
            return []
        if message.kind != _BATCH_KIND:
            return [Send(link, reply) for reply in self._answer(link, message)]
        try:
            new = self._decode_and_verify(message.body, sender, now)
        except ProtocolError as error:
            return self._contacts.reject(link, error)
        return [
            effect
            for batch in _batch_messages(self._add(new))
            for effect in self._contacts.disseminate(batch, exclude=sender)
        ]

    def _answer(self, link: LinkId, message: Extension) -> Iterable[Extension]:
        """Return the replies to a digest or a summary.

        Each kind is answered once per connection, because a reply can be a thousand times larger than the request.
        """
        if link not in self._received_kinds:
            self._received_kinds = {
                old: kinds for old, kinds in self._received_kinds.items() if self._links.is_open(old)
            }
        received = self._received_kinds.setdefault(link, set())
        is_repeated = message.kind in received
        received.add(message.kind)
        if is_repeated or message.body == self._hashes.digest:
            return ()
        if message.kind == _SUMMARY_KIND:
            return _batch_messages([entry for entry in self.known if self._hashes.differs(message.body, entry)])
        return (Extension(_SUMMARY_KIND, self._hashes.summary),)

    def _decode_and_verify(self, body: bytes, sender: PeerId, now: float) -> list[AdmissionRecord]:
        """Decode a batch of admissions, and return those that are new and within the storage and rate limits.

        Raises:
            ProtocolError: The batch is malformed, or a signature is invalid.
        """
        try:
            received = _decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise ProtocolError("malformed message", str(error)[:200]) from error
        new = [admission for admission in self._merge(received)[1] if self._budget.try_consume(sender, now)]
        for admission in new:
            verify_admission(admission, self._network)
        return new

    def _add(self, admissions: Sequence[AdmissionRecord]) -> list[AdmissionRecord]:
        """Store admissions, and return those that were not known before."""
        merged, new = self._merge(admissions)
        if new:
            self.known, self._hashes = merged, _Hashes(merged)
        return new

    def _merge(self, incoming: Sequence[AdmissionRecord]) -> tuple[tuple[AdmissionRecord, ...], list[AdmissionRecord]]:
        """Return the result of merging admissions into the stored ones, and the admissions that it adds."""
        unknown = [admission for admission in incoming if admission.signature not in self._hashes.signatures]
        if not unknown:  # gossip delivers most admissions several times, and a merge visits every stored one
            return self.known, []
        merged = merge_admissions(self.known, unknown, self._is_known_peer)
        return merged, [admission for admission in merged if admission.signature not in self._hashes.signatures]


def _batch_messages(admissions: Sequence[AdmissionRecord]) -> Iterator[Extension]:
    for start in range(0, len(admissions), MAX_ADMISSIONS_PER_MESSAGE):
        yield Extension(_BATCH_KIND, msgspec.msgpack.encode(admissions[start : start + MAX_ADMISSIONS_PER_MESSAGE]))


def _signed_bytes(admission: AdmissionRecord, network: str) -> bytes:
    """Return the bytes that an admission's signature covers."""
    return msgspec.msgpack.encode((_DOMAIN, network, *msgspec.structs.astuple(admission)[:-1]))
