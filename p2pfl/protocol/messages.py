"""Defines the control messages that peers exchange, and their MessagePack encoding.

These rules keep the protocol compatible and safe to decode:

- Each message type has a numeric tag that is never reused.
- Fields are only ever appended, and new fields have a default.
- Every string, list and number has a limit, and an encoded message is at most `MAX_MESSAGE_BYTES` long.

Decoding a message that violates a limit raises `ProtocolError`. Control messages never contain models. An `ModelOffer`
identifies a payload that the receiver downloads separately.
"""

from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.errors import ProtocolError

PROTOCOL_VERSIONS = (4, 4)  # lowest and highest supported protocol version
MAX_MESSAGE_BYTES = 1 << 18
MAX_EXTENSION_BYTES = 1 << 17  # maximum size of an `Extension` body
MAX_MEMBERS = 4096
MAX_LEGACY_MEMBERS = 512  # the limit of releases without gossip
MAX_MESH_MEMBERS = 12  # in a network of up to this many members, every pair is linked
ID_PREFIX_CHARS = 12  # 60 bits of a peer ID
GOSSIP_KEY_BYTES = 8
MAX_GOSSIP_KEYS = 4 * MAX_MEMBERS  # per message
MAX_UNLINKED_PER_MEMBER = 64  # maximum number of unreachable members that one newcomer can declare
MAX_REFUSAL_CHARS = 2048
MAX_UNLINKED_PAIRS = 512  # maximum number of member pairs whose edge a run omits
MAX_ROUND = 1 << 40
MAX_SECONDS = 1e9
# Maximum ledger entries per message, 32 bytes each. More entries let a peer verify after a longer absence.
MAX_LEDGER_DIGESTS = 2048

ShortText: TypeAlias = Annotated[str, Meta(max_length=128)]
Text: TypeAlias = Annotated[str, Meta(max_length=512)]
Id: TypeAlias = Annotated[str, Meta(min_length=8, max_length=64, pattern=r"^[a-z0-9]+$")]
SeatText: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64)]
Count: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_ROUND)]
Milliseconds: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 62)]  # since the Unix epoch
Size: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 44)]
SettingValue: TypeAlias = Annotated[str, Meta(max_length=1 << 14)] | int | float | bool
Settings: TypeAlias = Annotated[dict[Annotated[str, Meta(max_length=64)], SettingValue], Meta(max_length=64)]
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=MAX_SECONDS)]
Addresses: TypeAlias = Annotated[tuple[ShortText, ...], Meta(max_length=16)]
CodeDigests: TypeAlias = Annotated[dict[Annotated[str, Meta(max_length=64)], ShortText], Meta(max_length=16)]

Digest: TypeAlias = Annotated[bytes, Meta(max_length=32)]
Key: TypeAlias = Annotated[bytes, Meta(max_length=32)]
Ciphertext: TypeAlias = Annotated[bytes, Meta(max_length=64)]
Signature: TypeAlias = Annotated[bytes, Meta(max_length=64)]

BytesByPeer: TypeAlias = Annotated[tuple[tuple[Id, Ciphertext], ...], Meta(max_length=MAX_MEMBERS)]

EncodedSchema: TypeAlias = Annotated[bytes, Meta(max_length=1 << 16)]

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
            machine.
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


class RunDescriptor(msgspec.Struct, frozen=True):
    """The description of a run that has started, as sent to its members and to peers that join later.

    Attributes:
        settings: The training settings of the run, including defaults.
        fingerprint: Hash that identifies the run's recipe.
        layout: Digest of the layout (names, shapes and dtype) of the shared tensors.
        tensors: Descriptions of the first 64 shared tensors, used to explain a layout mismatch.
        start: The round with which the run started. It is greater than 0 if the run resumed from checkpoints.
        anew: Whether the run resumed from checkpoints with different members, or from different rounds. Algorithm state
            that is only valid for a fixed set of members is then reset. See `Algorithm.balanced`.
        init: Digest of the initial model.
        meaning: The encoded schema (columns, classes and scales) that the members agreed on.
        joined: Whether the agreed schema differs from the local schema of at least one member. See
            `starting.schema_agreement`.
        places: Seats in the order of their nodes in the topology, if members were rearranged because some cannot
            connect. Members that are not listed follow in seat order.
        unlinked: Pairs of seats whose edge is omitted because they cannot connect. Only used with secure aggregation,
            where a sum needs all of its senders.
        frozen: Digest of the frozen parameters if they are omitted from exchanged models, otherwise empty.
        code: Digests of the custom functions that the settings refer to, by setting name.
        init_from: ID of the member whose `--init` weights the run starts from, or empty.
        init_private: Whether the run starts from weights that all initial members have but none may send. A peer can
            then only join if it has them too.
        opener: ID of the member that held and started the run, and may end it, or empty.
        buffers: Digest of the buffers of frozen layers, which all members must have. Empty for earlier releases.
        revision: The hub's `repository@commit` of the pretrained weights, or empty. It is reported, but not compared.
    """

    settings: Settings
    fingerprint: ShortText
    layout: ShortText
    tensors: Annotated[tuple[Text, ...], Meta(max_length=64)]
    start: Count
    anew: bool = False
    init: ShortText = ""
    meaning: EncodedSchema = b""
    joined: bool = False
    places: Annotated[tuple[SeatText, ...], Meta(max_length=MAX_MEMBERS)] = ()
    unlinked: Annotated[tuple[tuple[SeatText, SeatText], ...], Meta(max_length=MAX_UNLINKED_PAIRS)] = ()
    frozen: ShortText = ""
    code: CodeDigests = {}
    init_from: ShortText = ""
    init_private: bool = False
    opener: ShortText = ""
    buffers: ShortText = ""
    revision: Text = ""


class Hello(msgspec.Struct, frozen=True, tag=1):
    """The handshake message, which both peers send first on every new connection.

    Attributes:
        versions: The lowest and highest protocol version that the sender supports.
        network: Name of the sender's network.
        instance: Random ID of the sender's process. It distinguishes a duplicated identity from a second connection of
            the same process.
        me: The sender's member record.
        max_body: The maximum payload size that the sender announces, in bytes. Receivers currently ignore it.
        asked: The training settings that the sender's user requested.
        round: The sender's current round.
        running: The run that the sender has started or adopted, or None if there is none yet.
        members: The sender's member records. In a large network, only its record of the receiver.
        waited_s: Seconds since the sender started. If two peers claim the same seat, the one that started later leaves.
        started_ms: Time at which the sender's process joined, in milliseconds since the Unix epoch by its own clock.
            Release 0.1.0 does not send it, so it is 0 for such peers.
        keeps_identity: Whether the sender must keep its identity, because its user chose it or it is resuming a run. If
            two processes have the same identity, the one without this flag switches to a new identity.
        digest: Digest of the sender's member records and notices. It is empty for releases without gossip.
        member_count: The number of members on the sender's side of a possible partition if its network is large,
            otherwise 0.
    """

    versions: tuple[Count, Count]
    network: ShortText
    instance: ShortText
    me: MemberRecord
    max_body: Size
    asked: Settings
    round: Count = 0
    running: RunDescriptor | None = None
    members: MemberRecords = ()
    waited_s: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    started_ms: Milliseconds = 0
    keeps_identity: bool = False
    digest: Digest = b""
    member_count: Count = 0


class RejectionNotice(msgspec.Struct, frozen=True, tag=2):
    """A message that explains why the sender closes the connection or rejects a join request.

    Attributes:
        reason: A reason code from `p2pfl.reasons`.
        detail: A human-readable explanation of the specific case, or empty.
    """

    reason: ShortText
    detail: Text = ""


class ModelReady(msgspec.Struct, frozen=True, tag=3):
    """A message from a peer in the lobby, announcing that it has built its model and is ready to start the run.

    Attributes:
        fingerprint: Hash that identifies the recipe for which the model was built.
        layout: Digest of the layout (names, shapes and dtype) of the shared tensors.
        tensors: Descriptions of the first 64 shared tensors, used to explain a layout mismatch.
        data: Fingerprint of the sender's training data, used to warn if two peers train on the same data. It is empty
            if the sender does not disclose it, for example with differential privacy.
        round: The round with which the sender can start. It is greater than 0 if the sender resumes from a checkpoint.
        meaning: The encoded schema of the sender's data. It is empty for peers with release 0.1.0.
        common: Digest of the schema for which the model was built, or empty if the sender does not negotiate a schema.
        sum: Digest of the secure sum in which the sender takes part to compute common column scales. See
            `starting.scale_sum`.
        share: The sender's masked contribution to that sum, or empty if it does not contribute.
        trained: Layout digest of the trainable parameters, or empty if the model has no frozen parameters.
        complete: Layout digest of all parameters, or empty if the model has no frozen parameters.
        code: Digests of the custom functions that the settings refer to, by setting name.
        init: Digest of the sender's `--init` weights, or empty if it has none or may not send them.
        init_proof: Hash of the sender's `--init` weights and its ID, or empty. Only a peer with the same weights can
            verify it.
        frozen: Digest of the frozen parameters that belong to `init` or to the sender's checkpoint, or empty.
        sums_in_groups: Whether the sender's release divides a secure sum of many members into groups.
        buffers: Digest of the buffers of frozen layers that belong to `init` or to the sender's checkpoint, or empty.
    """

    fingerprint: ShortText
    layout: ShortText
    tensors: Annotated[tuple[Text, ...], Meta(max_length=64)]
    data: ShortText
    round: Count = 0
    meaning: EncodedSchema = b""
    common: Digest = b""
    sum: Digest = b""
    share: EncodedSchema = b""
    trained: ShortText = ""
    complete: ShortText = ""
    code: CodeDigests = {}
    init: ShortText = ""
    init_proof: Digest = b""
    frozen: ShortText = ""
    sums_in_groups: bool = False
    buffers: ShortText = ""


class Start(msgspec.Struct, frozen=True, tag=4, omit_defaults=True):
    """A message that announces the start of a run and lists its members.

    The peer with the lowest seat sends it first. Members repeat it to peers that are still in the lobby.

    Attributes:
        running: The description of the run.
        members: Member records, including those of the peers that start the run.
        initial: In a large network, the first characters of each initial member's ID, instead of `members`.
    """

    running: RunDescriptor
    members: MemberRecords
    initial: Annotated[str, Meta(max_length=ID_PREFIX_CHARS * MAX_MEMBERS)] = ""


class Join(msgspec.Struct, frozen=True, tag=5):
    """A request in which a new peer asks a member of a run in progress to assign it a first round.

    Attributes:
        layout: Digest of the tensor layout of the sender's model, which must match that of the run.
        data: Fingerprint of the sender's training data, as in `ModelReady`.
        round: The earliest acceptable round, which is the round that the sender has already reached.
        common: Digest of the schema for which the sender's model was built. It is empty for peers with release 0.1.0.
        has_init: Whether the sender has the model with which the run started. See `RunDescriptor.init_private`.
    """

    layout: ShortText
    data: ShortText
    round: Count = 0
    common: Digest = b""
    has_init: bool = False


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


class ProgressUpdate(msgspec.Struct, frozen=True, tag=7):
    """A message that reports the sender's training progress.

    Peers use it to choose the round for a membership change, and to detect that their neighbors have finished.

    Attributes:
        round: The sender's current round.
        finished: Whether the sender has completed the last round of the run.
    """

    round: Count
    finished: bool = False


class ModelOffer(msgspec.Struct, frozen=True, tag=8):
    """A signed message that announces a model payload, which the receiver can then download from the sender.

    Attributes:
        kind: "share" for the model share of a round, or "snapshot" for the model with which a joining peer starts.
        round: The round that the payload belongs to.
        token: The identifier with which the receiver requests the payload.
        bytes: Size of the payload in bytes.
        layout: Digest of the payload's tensor layout.
        recipe: Fingerprint of the run's recipe, followed by the digest of the schema if the members merged their
            schemas.
        view: Digest of the sender's member list for the round. The receiver declines the share if its own list differs.
            It is empty for snapshots and pairwise exchanges.
        degree: Number of neighbors that the sender receives from. It is informational, since the mixing weights follow
            from the member list.
        steps: Number of local training steps in this share, or 0 if the sender hides its dataset size.
        train_s: Seconds that the sender needs for all local steps of a round, even if it ran fewer. It is ignored if
            `steps` is 0.
        payload: SHA-256 hash of the serialized payload. It is empty for a masked share.
        receiver: ID of the peer that the offer is addressed to.
        incarnation: The sender's incarnation number.
        sequence: Counter of the offers that the sender's process has sent to this receiver, used to detect replays.
        signature: The sender's signature of the network name, its ID and all other fields. See `offer_signing`.
        masked: Digest of the secure sum that the share belongs to, or empty for an unmasked model. See
            `privacy.aggregation.masks.SecureSumSpec`.
        dealt: Secret shares of the sender's mask seed, one encrypted for each sender in the sum, in seat order. They
            allow the sum to be recovered if a sender drops out.
        follows: If the payload is a difference, the round of the sender's previous share plus one. The difference is
            added to that share, and 0 refers to the run's initial model. None if the payload is not a difference.
        examples: Number of training samples of the sender, if models are weighted by sample count. It cannot be
            verified.
        echo: With RelaySGD, whether this share includes the receiver's share from the previous round.
        usual_s: The median `train_s` of the sender and its neighbors, which determines how long the sender waits. It is
            0 if the sender knows too few of these times.
    """

    kind: Literal["share", "snapshot"]
    round: Count
    token: ShortText
    bytes: Size
    layout: ShortText
    recipe: ShortText
    view: ShortText = ""
    degree: Count = 0
    steps: Count = 0
    train_s: Seconds = 0.0
    payload: Digest = b""
    receiver: Annotated[str, Meta(max_length=64)] = ""
    incarnation: Count = 0
    sequence: Count = 0
    signature: Signature = b""
    masked: Digest = b""
    dealt: Annotated[tuple[Ciphertext, ...], Meta(max_length=MAX_MEMBERS)] = ()
    follows: Count | None = None
    examples: Count = 0
    echo: bool = False
    usual_s: Seconds = 0.0


class OfferDeclined(msgspec.Struct, frozen=True, tag=9):
    """A reply to a model offer, stating that the offered payload will not be downloaded.

    Attributes:
        token: The token of the declined offer.
        reason: A reason code from `p2pfl.reasons`.
    """

    token: ShortText
    reason: ShortText


class SnapshotRequest(msgspec.Struct, frozen=True, tag=10):
    """A joining peer's request for the model with which a round starts.

    The receiver replies with a `ModelOffer` as soon as that model is available.

    Attributes:
        round: The round that the sender was granted as its first round.
        frozen: Digest of the sender's frozen parameters. If it differs from the network's digest, the snapshot also
            contains the frozen parameters.
    """

    round: Count
    frozen: ShortText = ""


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


class Extension(msgspec.Struct, frozen=True, tag=12):
    """A generic message with an opaque body, used by higher protocol layers.

    Attributes:
        kind: Name of the message type. Receivers ignore unknown kinds.
        body: The encoded content, whose format depends on the kind.
    """

    kind: ShortText
    body: Annotated[bytes, Meta(max_length=MAX_EXTENSION_BYTES)]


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
        return f"KeyChange(epoch={self.epoch}, by={self.by!r}, banned={self.banned!r})"  # omit the secret key


class UnmaskRequest(msgspec.Struct, frozen=True, tag=18):
    """A request from the receiver of a secure sum to a sender, for the values needed to remove the masks.

    Attributes:
        sum: Digest that identifies the secure sum.
        there: The senders whose masked models have arrived. Each ID is paired with the secret share that this sender
            encrypted for the peer that is being asked.
    """

    sum: Digest
    there: BytesByPeer


class UnmaskResponse(msgspec.Struct, frozen=True, tag=19):
    """The reply to `UnmaskRequest`, with one sender's encrypted values for removing the masks from a secure sum.

    The receiver can only decrypt the replies if it named the same set of senders in every request. See
    `privacy.aggregation.recovery_responses`.

    Attributes:
        sum: Digest that identifies the secure sum.
        answer: The encrypted mask seeds and secret shares that the sender reveals.
        pads: For each other sender, its ID and a one-time pad that is needed to decrypt its reply.
    """

    sum: Digest
    answer: Annotated[bytes, Meta(max_length=128 * MAX_MEMBERS)]
    pads: BytesByPeer

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"  # omit the unmasking secrets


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


class ShareWithheld(msgspec.Struct, frozen=True, tag=22):
    """A notice that the sender is not allowed to send its model share to the receiver, which need not wait for it.

    Attributes:
        round: The round whose share is withheld.
    """

    round: Count


class ShareCounted(msgspec.Struct, frozen=True, tag=23):
    """An acknowledgment that the sender has included the receiver's model share in its average.

    It is only sent for algorithms that need to know whether a share was used.

    Attributes:
        round: The round of the share that was included.
    """

    round: Count


class ExchangeAck(msgspec.Struct, frozen=True, tag=24):
    """An acknowledgment in a pairwise model exchange, stating that the sender has received the other peer's model.

    When the proposer of the exchange sends it, both peers have both models and the exchange is committed. See
    `pair_exchange`.

    Attributes:
        exchange: Name of the exchange, chosen by its proposer.
    """

    exchange: ShortText


Message: TypeAlias = (
    Hello
    | RejectionNotice
    | ModelReady
    | Start
    | Join
    | MembershipUpdate
    | ProgressUpdate
    | ModelOffer
    | OfferDeclined
    | SnapshotRequest
    | Goodbye
    | Extension
    | Ping
    | Ack
    | Probe
    | Suspicion
    | KeyChange
    | UnmaskRequest
    | UnmaskResponse
    | LedgerUpdate
    | SignedLedgerHead
    | ShareWithheld
    | ShareCounted
    | ExchangeAck
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Serialize a control message to MessagePack bytes.

    Raises:
        ValueError: The encoded message is longer than `MAX_MESSAGE_BYTES`, so receivers would reject it.
    """
    data = _encoder.encode(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ValueError(
            f"the encoded {type(message).__name__} message has {len(data)} bytes, which exceeds the limit of "
            f"{MAX_MESSAGE_BYTES} bytes"
        )
    return data


def decode(data: bytes) -> Message:
    """Deserialize and validate a control message from MessagePack bytes.

    Raises:
        ProtocolError: The data is not exactly one well-formed message, or it exceeds a size limit.
    """
    if len(data) > MAX_MESSAGE_BYTES:
        raise ProtocolError(
            "message too long", f"the message has {len(data)} bytes, but the limit is {MAX_MESSAGE_BYTES}"
        )
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError("malformed message", str(error)[:200]) from error
