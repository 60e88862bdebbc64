"""Defines the messages about members: their records, liveness, keys and privacy ledgers."""

from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.messages.fields import (
    GOSSIP_KEY_BYTES,
    MAX_EXTENSION_BYTES,
    MAX_GOSSIP_KEYS,
    MAX_LEDGER_DIGESTS,
    MAX_REFUSAL_CHARS,
    MAX_UNLINKED_PER_MEMBER,
    Addresses,
    Count,
    Digest,
    Id,
    Key,
    SeatText,
    ShortText,
    Signature,
)

MemberState: TypeAlias = Literal["lobby", "member", "observer", "dead", "left"]


class MemberRecord(msgspec.Struct, frozen=True):
    """The signed record that describes one peer and its membership state.

    Other members may update `state`, `since` and `until`, but only the peer itself can announce that it has left. All
    other fields are signed by the peer (see `records`).

    Attributes:
        peer: The peer's ID.
        seat: The label that determines the peer's position in the ordered member list of a run.
        name: The peer's display name, which need not be unique.
        addresses: The network addresses at which the peer accepts connections.
        incarnation: Version number of the record. The peer raises it when it restarts, changes a signed field or
            refutes a report of its death.
        state: "lobby" (waiting for a run), "member" (taking part), "observer" (connected, but with an incompatible
            model), "dead" (declared failed) or "left" (departed voluntarily).
        since: The first round in which the peer takes part, or None if it has not been assigned one.
        until: The first round in which the peer no longer takes part, or None if it has not departed.
        key: The peer's public signing key. The peer's ID is the hash of this key.
        signature: The peer's signature of the record, excluding `unlinked`.
        exchange: The X25519 public key of the peer's current process, from which other peers derive shared secrets for
            secure aggregation. See `privacy.aggregation.masks`.
        unlinked: The members that the peer could not connect to when it joined a run with secure aggregation. The
            topology omits these edges.
        unlinked_signature: The peer's signature of `unlinked`, or empty if that list is empty.
    """

    peer: Id
    seat: SeatText
    name: SeatText
    addresses: Addresses = ()
    incarnation: Count = 0
    state: MemberState = "lobby"
    since: Count | None = None
    until: Count | None = None
    key: Key = b""
    signature: Signature = b""
    exchange: Key = b""
    unlinked: Annotated[tuple[Id, ...], Meta(max_length=MAX_UNLINKED_PER_MEMBER)] = ()
    unlinked_signature: Signature = b""


GossipKeys: TypeAlias = Annotated[bytes, Meta(max_length=GOSSIP_KEY_BYTES * MAX_GOSSIP_KEYS)]
MemberRecords: TypeAlias = Annotated[tuple[MemberRecord, ...], Meta(max_length=MAX_MEMBERS)]


class Notice(msgspec.Struct, frozen=True, array_like=True):
    """A member's signed statement to the whole network, which other members relay. See `notices`.

    Attributes:
        peer: ID of the author.
        topic: What the notice is about, which determines the format of `body`.
        version: A number that orders the author's notices on one topic.
        body: The encoded content.
        signature: The author's signature of the network name, its key-agreement key and all other fields.
    """

    peer: Id
    topic: ShortText
    version: Annotated[int, Meta(ge=0, le=1 << 62)]
    body: Annotated[bytes, Meta(max_length=MAX_EXTENSION_BYTES)] = b""
    signature: Signature = b""


class AdmissionRecord(msgspec.Struct, frozen=True):
    """A member's signed statement that it admitted a peer to the network. See `admissions`.

    Attributes:
        peer: ID of the admitted peer.
        name: Name of the admitted peer at the time of admission.
        by: ID of the admitting member.
        by_name: Name of the admitting member.
        by_key: Public key of the admitting member. The member's ID is the hash of this key.
        at: Time of admission in seconds since the Unix epoch, according to the admitting member's clock.
        way: How the peer was admitted: "code" for an invitation code, or "machine" for another peer on the same
            machine. A "sibling" record admits nobody, and only states that both peers are on one machine.
        signature: The admitting member's signature of the network name and all other fields.
    """

    peer: Id
    name: SeatText
    by: Id
    by_name: SeatText
    by_key: Key
    at: Annotated[int, Meta(ge=0, le=1 << 33)]
    way: Annotated[str, Meta(max_length=16)]
    signature: Signature = b""


class MembershipUpdate(msgspec.Struct, frozen=True, tag=6, omit_defaults=True):
    """A message that distributes member records and notices to other peers. See `gossip`.

    Attributes:
        members: The records that changed, or all records if the member tables of the two peers differ.
        notices: New or requested notices.
        have: The concatenated keys of records and notices that the sender offers.
        want: The concatenated keys of records and notices that the sender requests.
    """

    members: MemberRecords
    notices: Annotated[tuple[Notice, ...], Meta(max_length=MAX_MEMBERS)] = ()
    have: GossipKeys = b""
    want: GossipKeys = b""


class Goodbye(msgspec.Struct, frozen=True, tag=11, omit_defaults=True):
    """A message that announces that the sender is leaving the network voluntarily.

    Attributes:
        me: The sender's final member record. Its state is "left", and its `until` field is the first round without the
            sender.
        refusal: Why the sender's data does not fit that of the others, to follow its name, or empty. It contains no
            statistics, and no names other than those in the members' schemas.
    """

    me: MemberRecord
    refusal: Annotated[str, Meta(max_length=MAX_REFUSAL_CHARS)] = ""


class Ping(msgspec.Struct, frozen=True, tag=13):
    """A liveness check, which the receiver answers immediately with an `Ack`.

    Attributes:
        number: Sequence number that the reply repeats.
        table: Digest of the sender's member table. It is empty if the ping is sent on behalf of another peer.
    """

    number: Count
    table: Annotated[bytes, Meta(max_length=16)] = b""


class Ack(msgspec.Struct, frozen=True, tag=14):
    """The reply to a `Ping`, or the forwarded reply from the target of an indirect `Probe`.

    Attributes:
        number: Sequence number of the ping or probe that is being answered.
        incarnation: Incarnation number of the peer that answered the ping.
        table: Digest of the sender's member table, or empty in a forwarded reply. A receiver whose table differs sends
            all of its records.
    """

    number: Count
    incarnation: Count = 0
    table: Annotated[bytes, Meta(max_length=16)] = b""


class Probe(msgspec.Struct, frozen=True, tag=15):
    """A request to ping a peer that the sender cannot reach, and to forward the reply as an `Ack`.

    Attributes:
        number: Sequence number to use in the forwarded reply.
        peer: ID of the peer to ping.
    """

    number: Count
    peer: Id


class Suspicion(msgspec.Struct, frozen=True, tag=16, omit_defaults=True):
    """A message reporting that the sender suspects a peer has failed, and will declare it dead unless it responds.

    Attributes:
        peer: ID of the suspected peer.
        incarnation: The suspected incarnation. The peer refutes the suspicion by announcing a higher number.
        witness: In a large network, the ID of the member that suspects the peer. See `verdicts`.
        signature: The witness's signature of the suspicion.
        is_hearsay: Whether the message only reports that some member holds a dead record of the peer.
    """

    peer: Id
    incarnation: Count
    witness: Annotated[str, Meta(max_length=64)] = ""
    signature: Signature = b""
    is_hearsay: bool = False


class KeyChange(msgspec.Struct, frozen=True, tag=17):
    """A signed message that distributes a new network key and the list of banned peers.

    It is only sent over connections on which both peers are authenticated.

    Attributes:
        epoch: Version number of the network key, which increases with each change.
        key: The new secret network key.
        by: ID of the member that signed the change.
        by_key: Public key of that member. The member's ID is the hash of this key.
        banned: IDs of all peers that are banned from the network.
        signature: The member's signature of the network name and all other fields.
    """

    epoch: Count
    key: Key
    by: Id
    by_key: Key
    banned: Annotated[tuple[Id, ...], Meta(max_length=256)] = ()
    signature: Signature = b""

    def __repr__(self) -> str:
        return f"KeyChange(epoch={self.epoch}, by={self.by!r}, banned={self.banned!r})"


class LedgerUpdate(msgspec.Struct, frozen=True, tag=20):
    """A message with the latest entries of the sender's privacy ledger, sent before an offer. See `ledgers`.

    The ledger is a hash chain with one entry for each differentially private release.

    Attributes:
        count: Total number of entries in the ledger.
        base: The head of the hash chain before the first entry in `digests`.
        digests: Hashes of the latest entries, oldest first.
        signature: The sender's signature of `count` and of the head after the last entry.
    """

    count: Count
    base: Digest
    digests: Annotated[tuple[Digest, ...], Meta(max_length=MAX_LEDGER_DIGESTS)]
    signature: Signature


class SignedLedgerHead(msgspec.Struct, frozen=True, tag=21):
    """A privacy ledger head that a peer signed earlier, sent back to that peer as proof of a rollback.

    It is sent when the peer's current ledger does not extend this head.

    Attributes:
        count: Number of ledger entries up to this head.
        head: The head of the hash chain after these entries.
        signature: The ledger owner's original signature of `count` and `head`.
    """

    count: Count
    head: Digest
    signature: Signature
