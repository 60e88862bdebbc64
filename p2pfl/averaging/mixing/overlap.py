"""Overlaps communication with training by adding the local training update to the averaged model afterward.

With x the models at the start of a round and T(x) the models after local training, the update is x ← mix(x) + T(x) − x.
"""

from collections.abc import Mapping

import torch

from p2pfl.averaging.mixing.kernel import block_slices
from p2pfl.vectors.layout import Vector


def add_training_update(
    mixed: torch.Tensor, start_model: torch.Tensor, trained: torch.Tensor, parameter_count: int
) -> None:
    """Add the local training update (`trained` minus `start_model`) to the averaged model, writing to `trained`.

    All tensors have shape [..., size], and only the first `parameter_count` elements are updated. Running statistics
    (for example of BatchNorm) are not additive, since a variance could become negative. They keep their locally trained
    values until the final exchange of the run averages them.
    """
    for block in block_slices(mixed[..., :parameter_count]):
        trained[..., block].sub_(start_model[..., block]).add_(mixed[..., block])


class OverlapState:
    """The state of a peer's local training that runs concurrently with the model exchange.

    Attributes:
        average: The latest averaged full model before the concurrent training update was added, or None if there was no
            such training.
        unshared_steps: Number of local steps added to that average. These steps are new in the next model share.
        needs_divergence_check: Whether the result of those steps has yet to be checked for divergence. The next
            averaging does the check.
    """

    def __init__(self) -> None:
        self._trained: tuple[Vector, int] | None = None
        self.average: Vector | None = None
        self.unshared_steps = 0
        self.needs_divergence_check = False

    def record_training(self, after: Vector, steps: int) -> None:
        """Store the full model and step count from the training that ran during the current model exchange."""
        self._trained = after, steps

    def pop_training(self) -> tuple[Vector, int] | None:
        """Remove and return the model and step count stored by `record_training`, after the model exchange."""
        trained = self._trained
        self._trained = None
        self.average = None
        self.needs_divergence_check = False
        self.unshared_steps = 0 if trained is None else trained[1]
        return trained

    def reset(self) -> None:
        """Discard the latest averaged model and its step count, because the peer continues from a different model."""
        self.average = None
        self.unshared_steps = 0
        self.needs_divergence_check = False

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the state of the overlapped training as named tensors, for checkpoints."""
        tensors: dict[str, torch.Tensor] = {}
        if self._trained is not None:
            after, steps = self._trained
            tensors |= {"local/meanwhile": after, "local/steps-meanwhile": torch.tensor(steps)}
        if self.average is not None:
            tensors["average"] = self.average
        if self.unshared_steps:
            tensors["steps-before"] = torch.tensor(self.unshared_steps)
        return tensors

    def load_state_dict(self, tensors: Mapping[str, torch.Tensor], model: Vector) -> None:
        """Restore the state of the overlapped training from a checkpoint, given the model saved with it."""
        if "local/meanwhile" in tensors:
            self._trained = tensors["local/meanwhile"], int(tensors["local/steps-meanwhile"])
        self.average, self.unshared_steps = tensors.get("average"), int(tensors.get("steps-before", 0))
        self.needs_divergence_check = self.average is not None and not torch.equal(self.average, model)
