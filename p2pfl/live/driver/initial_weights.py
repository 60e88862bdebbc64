"""Reads a peer's `--init` file, and loads its weights into the learner once the run has selected them."""

from collections.abc import Callable, Mapping
from pathlib import Path

import torch

from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.averaging.shares.frozen_weights import frozen_buffers_digest, frozen_parameters_digest, replace_frozen
from p2pfl.learning.learner import Learner
from p2pfl.printable import format_names
from p2pfl.protocol.initial_weights import InitialWeights
from p2pfl.storage.models.model_files import constant_buffers
from p2pfl.storage.models.weight_files import read_weights
from p2pfl.vectors.layout import Vector, vector_digest


def read_initial_weights(
    path: Path,
    learner: Learner,
    averaging: PeerAverager,
    frozen_buffers: Mapping[str, torch.Tensor],
    warn: Callable[[str], None],
    *,
    may_send: bool,
) -> InitialWeights:
    """Read and check a weights file without changing the learner, or raise `ModelError` if it does not fit."""
    layout, shared = learner.layout, averaging.shared
    weights = read_weights(path, layout)
    buffers_digest = frozen_buffers_digest(
        {name: weights.get(name, own).to(own.dtype) for name, own in frozen_buffers.items()}
    )
    initial = torch.cat([weights.pop(name).reshape(-1) for name, _ in layout.tensors])

    def load(is_used: bool) -> Vector:
        vector = initial
        if is_used:
            replace_frozen(layout, weights)
            buffers = {name: buffer for name, buffer in constant_buffers(layout).items() if name in weights}
            if changed := [name for name, buffer in buffers.items() if not torch.equal(buffer.cpu(), weights[name])]:
                warn(
                    f"{path} changes buffers that are not sent to other peers: {format_names(changed, 3)}. Give every "
                    "peer this file, or use --buffers mix to send floating-point buffers."
                )
            for name in changed:
                buffers[name].copy_(weights[name])
        else:
            vector = torch.empty_like(initial)
            learner.parameters(vector)
            shared.copy_private(initial, vector)
        learner.load(vector)
        averaging.store_private_tensors(vector)
        return vector

    frozen_digest = frozen_parameters_digest({name: weights[name] for name in layout.frozen})
    return InitialWeights(vector_digest(shared.extract(initial)), frozen_digest, may_send, load, buffers_digest)
