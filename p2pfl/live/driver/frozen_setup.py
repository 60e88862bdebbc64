"""Leaves a learner's frozen weights out of the shared model, and describes them to the protocol."""

import hashlib
from dataclasses import replace

import torch

from p2pfl.averaging.shares.frozen_weights import (
    complete_layout,
    frozen_buffers,
    frozen_buffers_digest,
    frozen_parameters_digest,
)
from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.learning.learner import (
    Learner,
    SupportsExcludingFrozen,
)
from p2pfl.learning.models.pretrained import hub_revision
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.protocol.frozen_weights import QUANTIZED, FrozenWeights, TensorHashes
from p2pfl.protocol.messages.rounds import MAX_HASHED_TENSORS, TENSOR_HASH_BYTES
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.vectors.layout import ModelLayout

_MIN_HASHED_VALUES = 1024  # the values of a small tensor could be guessed from its hash, and cost little to send


def exclude_frozen(learner: Learner, recipe: NetworkRecipe, include_frozen: bool, is_builtin: bool) -> FrozenWeights:
    """Exclude frozen parameters from the shared model where possible, and return a description of them.

    Frozen parameters stay included if other peers need them, they may be trained later, or the user chose the shared
    layers.

    Args:
        include_frozen: Whether other peers need the frozen parameters.
        is_builtin: Whether the learner was built by p2pfl rather than by a custom function.
    """
    if not isinstance(learner, SupportsExcludingFrozen):
        return FrozenWeights()
    if recipe.share:
        learner.leave_out_frozen(False)
        return FrozenWeights()
    may_change = not (is_builtin or learner.layout.frozen) or getattr(learner, "may_change_frozen", False)
    learner.leave_out_frozen()
    if not learner.layout.frozen:
        return FrozenWeights()
    trained_layout = select_shared_tensors(learner.layout, "", recipe.buffers).layout
    full_layout = complete_layout(trained_layout, learner.layout)
    if include_frozen:
        learner.leave_out_frozen(False)
    return FrozenWeights(
        full_layout.digest if may_change else trained_layout.digest, full_layout.digest, full_layout.framed_bytes
    )


def with_frozen_hashes(frozen: FrozenWeights, learner: Learner, shared_layout: ModelLayout) -> FrozenWeights:
    """Add the digest of the frozen parameters, and the hash of each large one."""
    tensors = learner.layout.frozen
    if not tensors:
        return replace(frozen, digest="")
    large = [name for name, tensor in tensors.items() if tensor.numel() >= _MIN_HASHED_VALUES]
    hashes = {name: _hash_tensor(name, tensors[name]) for name in large[:MAX_HASHED_TENSORS]}
    digest = frozen_parameters_digest(tensors)
    complete = complete_layout(shared_layout, learner.layout)
    return replace(frozen, digest=digest, tensors=TensorHashes(digest, complete, hashes))


def _hash_tensor(name: str, tensor: torch.Tensor) -> bytes:
    digest = hashlib.sha256(f"{name} {tensor.dtype}\n".encode())
    digest.update(tensor.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.digest()[:TENSOR_HASH_BYTES]


def with_frozen_buffers(frozen: FrozenWeights, learner: Learner, shared_layout: ModelLayout) -> FrozenWeights:
    """Add what identifies the unshared parts of the base model: its buffers, and its revision on the Hub."""
    if isinstance(learner, TorchLearner):
        buffers = frozen_buffers(learner.model, shared_layout, learner.layout)
        return replace(frozen, buffers=frozen_buffers_digest(buffers), revision=hub_revision(learner.model))
    quantized = getattr(learner, "quantized_digest", "")
    return replace(frozen, buffers=f"{QUANTIZED}:{quantized}") if quantized else frozen
