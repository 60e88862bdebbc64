"""Defines the messages between a parent process and the child processes that run its peers."""

import struct
from typing import TypeAlias

import msgspec

from p2pfl.events import RunEvent, from_json, to_json
from p2pfl.telemetry.run_folder.endings import EndReason
from p2pfl.telemetry.run_folder.outcome import Outcome
from p2pfl.types import Setting

_INDEX_HEADER = struct.Struct(">H")  # index of the peer or baseline within the child process


class PeerSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one peer that runs in a child process."""

    name: str
    seat: str
    network: str
    data: str
    part: tuple[int, int]
    settings: dict[str, Setting]
    read_settings: dict[str, Setting] = {}  # how the data file is read, see `recipe.read_options`
    own_model: str | None = None
    metrics: str = ""  # custom metric functions, see `learning.training.custom_metrics`
    validation: float = 0.0  # fraction of the training samples to hold out
    keep: str = ""  # rounds whose models are also saved
    out: str | None = None
    interface: str = "127.0.0.1"
    port: int = 0
    mdns: bool = True
    peers: tuple[str, ...] = ()
    key: str | None = None  # network key as a token, or None for no encryption
    identity: str | None = None  # path of the identity file, or None for a temporary identity
    resume: bool = False  # whether to resume from the checkpoint in `out`
    hold: bool = False  # whether the peer opens the run, which the commands "start" and "end" then control
    namespace: str | None = None  # network namespace that simulates a separate host (Linux, as root)

    def __repr__(self) -> str:
        return f"PeerSpec(name={self.name!r}, network={self.network!r})"  # omits the secret key


class BaselineJob(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A baseline to train without a network, on one peer's data or, if `pooled` is set, on all peers' data.

    A local-only model is saved as `alone/NAME.safetensors` in the run folder, so that its predictions can be compared
    with those of the other models.
    """

    spec: PeerSpec
    pooled: bool = False


class LabelCounts(msgspec.Struct, frozen=True, tag=True):
    """The number of training samples per label of a peer in a child process."""

    counts: dict[str, int]


class ChildResult(msgspec.Struct, frozen=True, tag=True):
    """The final message of a peer or baseline: its test accuracy and test loss, or the error that ended it."""

    accuracy: float | None = None
    loss: float | None = None
    error: str = ""
    kind: str = ""  # class name of the error
    outcome: Outcome | None = None  # of a peer
    reason_code: EndReason = "other error"  # of the error


class PulseReply(msgspec.Struct, frozen=True, tag=True):
    """A child process's reply to the "pulse" command, which shows that its event loop is responsive.

    Attributes:
        tasks: The number of asyncio tasks in the event loop.
    """

    tasks: int


ChildMessage: TypeAlias = RunEvent | LabelCounts | ChildResult | PulseReply
_non_event_decoder: msgspec.json.Decoder[LabelCounts | ChildResult | PulseReply] = msgspec.json.Decoder(
    LabelCounts | ChildResult | PulseReply
)


def encode_child_message(index: int, message: ChildMessage) -> bytes:
    """Encode a message from a child process, prefixed with the index of the peer or baseline that it concerns."""
    return _INDEX_HEADER.pack(index) + (
        to_json(message) if isinstance(message, RunEvent) else msgspec.json.encode(message)
    )


def decode_child_message(data: bytes) -> tuple[int, ChildMessage]:
    """Decode the output of `encode_child_message` into the peer or baseline index and the message."""
    (index,), text = _INDEX_HEADER.unpack_from(data), data[_INDEX_HEADER.size :]
    return index, from_json(text) if text.startswith(b'{"event"') else _non_event_decoder.decode(text)
