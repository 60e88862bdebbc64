"""Defines the message in which a peer reports its validation loss. The release gate logs these messages."""

from typing import Annotated

import msgspec

from p2pfl.errors import ProtocolError
from p2pfl.protocol.messages import Count

VALIDATION_LOSS = "validation loss"  # the kind of the `Extension` message
# The topics of the notices. Rounds use them in turn, so that a report stays available for a few rounds.
LOSS_TOPICS = tuple(f"{VALIDATION_LOSS} {slot}" for slot in range(4))
LOSS_BYTES = 16


class LossReport(msgspec.Struct, frozen=True):
    """The body of a `VALIDATION_LOSS` message.

    Attributes:
        round: The round whose model was evaluated.
        loss: The loss summed over the sender's validation samples, in fixed point. Empty if it is not available.
        sum: The digest of the secure sum for which the loss is masked, or empty if it is not masked.
        senders: The number of losses in that sum.
    """

    round: Count
    loss: Annotated[bytes, msgspec.Meta(max_length=LOSS_BYTES)] = b""
    sum: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    senders: Count = 0


def decode_report(body: bytes) -> LossReport:
    """Decode the body of a `VALIDATION_LOSS` message, or raise `ProtocolError` if it is malformed."""
    try:
        return msgspec.msgpack.decode(body, type=LossReport)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError("malformed message", str(error)[:200]) from error
