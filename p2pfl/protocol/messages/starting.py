"""Defines the messages with which peers connect, start a run, and join a run in progress."""

from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.messages.fields import (
    ID_PREFIX_CHARS,
    MAX_UNLINKED_PAIRS,
    CodeDigests,
    Count,
    Digest,
    EncodedSchema,
    Milliseconds,
    SeatText,
    Settings,
    ShortText,
    Size,
    Text,
)
from p2pfl.protocol.messages.membership import MemberRecord, MemberRecords

MAX_LISTED_RUNS = 32
MAX_EXPERIMENTS = 64
RunIds: TypeAlias = Annotated[tuple[ShortText, ...], Meta(max_length=MAX_LISTED_RUNS)]
RunPhase: TypeAlias = Literal[
    "waiting", "resuming", "serving", "training", "alone", "stalled", "ending", "ended", "unknown"
]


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
        init_drawn: Whether the run starts from newly drawn weights instead of those of a module.
        init_kept: Digest of that module's tensors that were not drawn again, or empty. They may not be sent, so a peer
            can join only if it has them.
        init_private: Whether the run starts from weights that all initial members have but none may send. A peer can
            then only join if it has them too.
        opener: ID of the member that held and started the run, and may end it, or empty.
        buffers: Digest of the buffers of frozen layers, which all members must have.
        revision: The hub's `repository@commit` of the pretrained weights, or empty. It is reported, but not compared.
        size: The number of initial members.
        agreement: The encoded initial voters if the run ends with a common model, or empty.
        id: The run's ID.
        predecessor: The ID of the run that this one continues with more rounds, or empty.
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
    init_drawn: bool = False
    init_kept: ShortText = ""
    opener: ShortText = ""
    buffers: ShortText = ""
    revision: Text = ""
    size: Count = 0
    agreement: EncodedSchema = b""
    id: ShortText = ""
    predecessor: ShortText = ""


class Experiment(msgspec.Struct, frozen=True, array_like=True):
    """What tells the loops without a run name apart.

    Attributes:
        script: A digest of the script's file name.
        optimizer: A digest of the optimizer's type, or empty if the loop has passed no optimizer.
    """

    script: ShortText
    optimizer: ShortText = ""

    def count_differences(self, other: "Experiment") -> int:
        differences = int(self.script != other.script)
        if self.optimizer and other.optimizer and self.optimizer != other.optimizer:
            differences += 1
        return differences


class RunStanding(msgspec.Struct, frozen=True, omit_defaults=True):
    """A peer's statement of which run it belongs to, and of how that run is doing. See `run_separation`.

    Attributes:
        phase: Before a run, "waiting" (for a new run), "resuming" (from a checkpoint) or "serving" (the result of a
            finished run). In a run, "training", "alone" (training without other members), "stalled" (without a
            majority, or just woken), "ending", "ended" (the result is agreed) or "unknown" (the run has no ID).
        id: The ID of the run that the sender is in or resumes, or empty.
        predecessor: The ID of the finished run that the sender continues or serves, or empty.
        merged: The IDs of the runs that have become part of the sender's run.
        ended: The IDs of runs that the sender knows to have ended: its latest ones, and those of its contacts.
        recipe: A digest of what two runs must have in common to merge. Empty unless the sender is in a run.
        size: The number of initial members. Of two runs that merge, the larger one keeps its ID.
        settings: The requested settings, or those of the run. Empty in the phases in which they are not compared.
        is_bound: Whether the sender resumes a run with a common model, and so takes part in no other run. While it
            serves, whether its user has asked for no further rounds.
        invited: The first characters of the IDs of those that may join a resuming or stalled run without a checkpoint.
        invites_all: Whether any peer may do so.
        avoided: The IDs of the runs in which the sender's script has already completed a loop.
        experiments: That of a sender that is a loop without a run name. In a run, also those of all other members.
    """

    phase: RunPhase
    id: ShortText = ""
    predecessor: ShortText = ""
    merged: RunIds = ()
    ended: RunIds = ()
    recipe: ShortText = ""
    size: Count = 0
    settings: Settings = {}
    is_bound: bool = False
    invited: Annotated[str, Meta(max_length=ID_PREFIX_CHARS * MAX_MEMBERS)] = ""
    invites_all: bool = False
    avoided: RunIds = ()
    experiments: Annotated[tuple[Experiment, ...], Meta(max_length=MAX_EXPERIMENTS)] = ()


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
            It is 0 for a grid node.
        keeps_identity: Whether the sender must keep its identity, because its user chose it or it is resuming a run. If
            two processes have the same identity, the one without this flag switches to a new identity.
        digest: Digest of the sender's member records and notices. It is empty for a peer without gossip.
        member_count: The number of members on the sender's side of a possible partition if its network is large,
            otherwise 0.
        standing: The run that the sender belongs to, or None for a peer that never trains.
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
    standing: RunStanding | None = None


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
        meaning: The encoded schema of the sender's data.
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
        kept_proof: The same for the tensors of the sender's module that it can neither send nor draw again, or empty.
        frozen: Digest of the frozen parameters that belong to `init` or to the sender's checkpoint, or empty.
        buffers: Digest of the buffers of frozen layers that belong to `init` or to the sender's checkpoint, or empty.
        votes: Whether the sender has the extension that votes on a common model.
        common_model: The value of that setting if the sender's user chose it.
        awaits: The number of members that must be present before the sender's resumed run starts, or 0. It applies
            if the stored run has no agreed state.
        run: The ID of the run that the sender resumes, or empty.
        predecessor: The ID of the finished run that the sender's run continues, or empty.
        has_ended: Whether the sender has recorded the end of `run`.
        is_serving: Whether the sender only serves the result of `predecessor`, so that its settings are no request.
        stated: The names of the settings that the user has stated, if the sender has the others from a checkpoint.
        agreement: The latest agreed state of `run` that the sender knows, or empty if it has no common model.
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
    kept_proof: Digest = b""
    frozen: ShortText = ""
    buffers: ShortText = ""
    votes: bool = False
    common_model: bool | None = None
    awaits: Count = 0
    run: ShortText = ""
    predecessor: ShortText = ""
    has_ended: bool = False
    is_serving: bool = False
    stated: Annotated[tuple[ShortText, ...], Meta(max_length=64)] | None = None
    agreement: EncodedSchema = b""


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
        common: Digest of the schema for which the sender's model was built.
        has_init: Whether the sender has the model with which the run started. See `RunDescriptor.init_private`.
    """

    layout: ShortText
    data: ShortText
    round: Count = 0
    common: Digest = b""
    has_init: bool = False
