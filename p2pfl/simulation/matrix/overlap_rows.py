"""Stores the state that lets all peers train while their models are in transit. See `averaging.mixing.overlap`.

Each peer sends the model from the start of its round, and adds its training update to the mixed model afterward.
"""

from collections.abc import Callable, Sequence

import torch

from p2pfl.averaging.mixing.divergence import parameter_element_count
from p2pfl.averaging.mixing.overlap import add_training_update
from p2pfl.averaging.shares.shared_tensors import SharedTensors
from p2pfl.simulation.matrix.rows import MetricArrays
from p2pfl.simulation.setup.engine_interface import StateTensors

_AVERAGE_KEY, _STEPS_KEY = "average", "steps-before"  # the keys used by `Averaging.state_dict`


class OverlapRows:
    """The state of all peers for overlapping training with communication.

    It holds each peer's last mixed model without its training update, and the number of steps that are new in its next
    share.
    """

    def __init__(
        self,
        models: torch.Tensor,
        shared: SharedTensors,
        steps: torch.Tensor,
        metrics: MetricArrays,
        zeros: Callable[[Sequence[int]], torch.Tensor],
    ) -> None:
        """Allocate the array of mixed models.

        Args:
            models: Full initial models [peers, size].
            shared: The tensors that peers share.
            steps: Local steps per round [peers, 1].
            metrics: Per-peer metric arrays by name. This object writes the steps_before and share_steps entries.
        """
        self._averages = zeros(models.shape).copy_(models)  # full models, including private tensors
        self._models = models
        self._shared = shared
        self._steps = steps[:, 0].cpu().double()
        self._parameter_count = parameter_element_count(shared.layout)
        self._unshared_steps = torch.from_numpy(metrics["steps_before"])
        self._share_steps = torch.from_numpy(metrics["share_steps"])

    def fallback_models(self, peers: slice | int) -> torch.Tensor:
        """Return the full models to which peers revert if their training diverges."""
        return self._averages[peers]

    def record_share_steps(self, begin: int, end: int) -> None:
        """Record how many local steps are new in the model shares of peers `begin` to `end`."""
        self._share_steps[begin:end] = self._unshared_steps[begin:end]

    def add_training_updates(
        self, mixed: torch.Tensor, untrained: torch.Tensor, trained: torch.Tensor, begin: int
    ) -> None:
        """Add the local training updates of a block of peers to their mixed models.

        Args:
            mixed: Mixed shared tensors [k, share size], which are stored until the next mixing.
            untrained: Shared tensors before the local steps.
            trained: Shared tensors after the local steps. Overwritten with the result.
            begin: Index of the first peer in the block.
        """
        rows = slice(begin, begin + len(mixed))
        self._averages[rows] = self._models[rows]  # private tensors keep their values from before training
        self._shared.copy_into(mixed, self._averages[rows])
        add_training_update(mixed, untrained, trained, self._parameter_count)
        self._unshared_steps[rows] = self._steps[rows]

    def discard_training(self, peer: int) -> None:
        """Record that a peer's next model contains no local training update."""
        self._averages[peer] = self._models[peer]

    def finish(self, begin: int, end: int) -> None:
        """Clear the pending step counts of peers `begin` to `end` after the run's final model exchange."""
        self._unshared_steps[begin:end] = 0

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the overlap state for a checkpoint, or an empty dict if no peer has unshared training steps."""
        if not self._unshared_steps.any():
            return {}
        return {_AVERAGE_KEY: self._averages.cpu().clone(), _STEPS_KEY: self._unshared_steps.long()}

    def restore(self, memory: StateTensors) -> StateTensors:
        """Restore the overlap state from a checkpoint, and return the remaining checkpoint entries."""
        if _AVERAGE_KEY in memory:
            self._averages.copy_(memory[_AVERAGE_KEY])
            self._unshared_steps.copy_(memory[_STEPS_KEY])
        return {name: rows for name, rows in memory.items() if name not in (_AVERAGE_KEY, _STEPS_KEY)}


def nonfinite_rows(models: torch.Tensor) -> list[int]:
    """Return the indices of the rows of `models` [k, size] that contain NaN or infinite values."""
    norms = torch.linalg.vector_norm(models, dim=1)
    if norms.isfinite().all():  # a norm can overflow even if all elements are finite
        return []
    indices: list[int] = (~models.isfinite().all(dim=1)).nonzero().flatten().tolist()
    return indices
