"""Decides whether frozen (non-trainable) parameters are included in the models that peers exchange.

Frozen parameters are omitted if all members train the same parameters. Their digest is then compared once, and a peer
with different values receives the tensors that differ with its first model. They are included if a member trains
different parameters, or may unfreeze them later.

Quantized weights and the buffers of frozen layers are never sent, so a peer with other values cannot take part.
"""

import builtins
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from p2pfl.printable import printable
from p2pfl.protocol.messages import ModelReady, RunDescriptor
from p2pfl.protocol.messages.rounds import TENSOR_HASH_BYTES
from p2pfl.vectors.layout import ModelLayout

QUANTIZED = "quantized"  # replaces the names in `FrozenWeights.buffers`, because they depend on the quantization method


@dataclass(frozen=True)
class TensorHashes:
    """The hashes of a model's large frozen tensors, by name.

    Attributes:
        digest: That of all frozen values when they were hashed. A run may replace them later.
        complete: The layout with all frozen parameters.
    """

    digest: str
    complete: ModelLayout
    hashes: Mapping[str, bytes]


@dataclass(frozen=True)
class FrozenWeights:
    """The digests and size that describe a model's frozen parameters and buffers. Fields are empty without them."""

    trained: str = ""  # layout digest of the parameters that may be trained in the run
    complete: str = ""  # layout digest of all parameters
    bytes: int = 0  # serialized size of the model, including its frozen parameters
    digest: str = ""  # digest of the frozen values; empty if they are sent with every model
    buffers: str = ""  # digest of the buffers of frozen layers, as "names:values"
    revision: str = ""  # the hub's `repository@commit` from which the weights were loaded, if it is known
    tensors: TensorHashes | None = field(default=None, compare=False)

    @property
    def _hashes(self) -> Mapping[str, builtins.bytes]:
        return self.tensors.hashes if self.tensors and self.tensors.digest == self.digest else {}

    def encode_hashes(self) -> builtins.bytes:
        """Return the hashes for a `SnapshotRequest`."""
        return b"".join(self._hashes.values())

    def find_equal(self, encoded: builtins.bytes) -> frozenset[str]:
        """Return the names of the frozen tensors that a peer with the given hashes need not receive."""
        known = {encoded[start : start + TENSOR_HASH_BYTES] for start in range(0, len(encoded), TENSOR_HASH_BYTES)}
        return frozenset(name for name, value in self._hashes.items() if value in known)

    def bytes_without(self, omitted: frozenset[str]) -> int:
        """Return the serialized size of the model without a result of `find_equal`."""
        if self.tensors is None or not omitted:
            return self.bytes
        return self.tensors.complete.select(self.tensors.complete.dtypes.keys() - omitted).framed_bytes

    def must_be_sent(self, ready_messages: Iterable[ModelReady]) -> bool:
        """Return whether frozen parameters must be sent with every model in a run with the given peers.

        Args:
            ready_messages: The `ModelReady` messages of the other peers.
        """
        if not self.complete:
            return False
        layouts = {(other.complete or other.layout, other.trained or other.layout) for other in ready_messages}
        return self.trained == self.complete or any(
            complete == self.complete and trained != self.trained for complete, trained in layouts
        )

    def matches_run(self, running: RunDescriptor) -> bool:
        """Return whether this model and the run agree on whether frozen parameters are sent with every model."""
        return not self.complete or bool(self.digest) == bool(running.frozen)

    def buffers_error(self, running: RunDescriptor) -> str:
        """Return an error message if the run's weights would be combined with buffers that do not belong to them."""
        if running.buffers.startswith(QUANTIZED) and self.buffers != running.buffers:
            return (
                "this peer's frozen integer or quantized weights differ from the network's, and such weights are never "
                "sent. Quantize the base model once, save it, and load that copy on every peer."
            )
        if running.buffers:  # peers that freeze different layers have digests that cannot be compared
            has_same_names = self.buffers.partition(":")[0] == running.buffers.partition(":")[0]
            differs = has_same_names and self.buffers != running.buffers
        else:  # the starter has frozen no layer with buffers, but other frozen parameters reveal another revision
            differs = bool(self.buffers and self.revision) and not running.init_from and self.digest != running.frozen
        if not differs:
            return ""
        local, remote = (f" ({printable(text)})" if text else "" for text in (self.revision, running.revision))
        fix = ("Start every peer with the same --init") if running.init_from else "Load the same revision on every peer"
        return (
            f"this peer's pretrained weights{local} differ from the network's{remote}, and the buffers of frozen "
            f"layers, such as BatchNorm statistics, are not sent. {fix}, or "
            "start all peers with --buffers mix."
        )


NO_FROZEN_WEIGHTS = FrozenWeights()
FROZEN_MISMATCH_WARNING = (  # warning for a peer whose frozen parameters differ from those of the run
    "this peer's frozen parameters differ from the network's and will be replaced by the network's values. Load the "
    "same pretrained model as the other peers, in the same dtype. To keep the local values instead, set 'share' to a "
    "pattern for the trained tensors, such as 'head.*'."
)
