"""Defines the messages of training rounds: progress, model offers and their answers, and unmasking."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.messages.fields import BytesByPeer, Ciphertext, Count, Digest, Seconds, ShortText, Signature, Size

TENSOR_HASH_BYTES = 8
MAX_HASHED_TENSORS = 4096
EQUAL_WEIGHT = 1  # as a loop's weight in `ModelOffer.examples`, it makes all members of the average count alike


class ProgressUpdate(msgspec.Struct, frozen=True, tag=7):
    """A message that reports the sender's training progress.

    Peers use it to choose the round for a membership change, and to detect that their neighbors have finished.

    Attributes:
        round: The sender's current round.
        finished: Whether the sender has completed the last round of the run.
        delayed: Whether the sender has waited unusually long for other peers in this round, so that its next models
            will be late.
    """

    round: Count
    finished: bool = False
    delayed: bool = False


class SliceHeader(msgspec.Struct, frozen=True):
    """The description of a payload that is one slice of a model: the sender's part of it, or its average.

    Attributes:
        owners: Digest of the IDs of the members that average one slice each, in seat order.
        count: The number of owners, and of slices.
        index: The position of the slice, and of its owner.
        contributors: For an average, the positions of the owners whose parts it contains. Empty for a part.
        norm: For a part, the norm of the sender's whole model.
        parameter_norm: For a part, the norm of the sender's whole model without its buffers.
        distance: For an average, the mean squared distance from the receiver's part to the other parts, or None.
    """

    owners: Digest
    count: Annotated[int, Meta(ge=1, le=MAX_MEMBERS)]
    index: Count
    contributors: Annotated[tuple[Count, ...], Meta(max_length=MAX_MEMBERS)] = ()
    norm: float = 0.0
    parameter_norm: float = 0.0
    distance: float | None = None

    @property
    def is_average(self) -> bool:
        return bool(self.contributors)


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
        steps: Number of local training steps in this share, or 0 if the sender hides its dataset size. For a
            snapshot, the number of rounds by which its weights are older than `round`.
        train_s: Seconds that the sender needs for all local steps of a round, even if it ran fewer. It is ignored if
            `steps` is 0.
        payload: SHA-256 hash of the serialized payload. It is empty for a masked share. It may be empty for another
            share that is sent over TLS.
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
        examples: Number of training samples of the sender, if models are weighted by sample count, or else the
            weight of a prepared loop. It cannot be verified.
        echo: With RelaySGD, whether this share includes the receiver's share from the previous round.
        usual_s: The median `train_s` of the sender and its neighbors, which determines how long the sender waits. It is
            0 if the sender knows too few of these times.
        slice: The slice that the payload holds, or None for a whole model. It is only set for receivers whose hello
            has `slices`, and only signed if it is set.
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
    slice: SliceHeader | None = None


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
        tensor_hashes: The concatenated hashes of the sender's large frozen tensors. The snapshot omits equal ones.
    """

    round: Count
    frozen: ShortText = ""
    tensor_hashes: Annotated[bytes, Meta(max_length=TENSOR_HASH_BYTES * MAX_HASHED_TENSORS)] = b""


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
        return f"{type(self).__name__}()"


class ShareWithheld(msgspec.Struct, frozen=True, tag=22):
    """A notice that the sender is not allowed to send its model share to the receiver, which need not wait for it.

    Attributes:
        round: The round whose share is withheld.
    """

    round: Count


class ShareCounted(msgspec.Struct, frozen=True, tag=23):
    """An acknowledgment that the sender has included the receiver's model share in its average.

    It is only sent for algorithms that need to know whether a share was used. It also follows the `OfferDeclined`
    for a diverged push-sum share, whose weight the sender has kept.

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
