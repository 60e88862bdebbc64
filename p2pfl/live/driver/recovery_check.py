"""Reports a model that is still not finite after averaging, because the other peers reject every such model."""

from collections.abc import Callable

from p2pfl.errors import TrainingDiverged, TrainingError
from p2pfl.vectors.layout import ModelLayout, Vector


def check_infinite_start(algorithm: str, layout: ModelLayout, start_model: Vector, share: Vector) -> None:
    """Raise `TrainingError` if an algorithm has turned an infinite start value into NaN, which it would never undo."""
    shared_tensors = layout.views(share[: layout.size])
    for name, start in layout.views(start_model).items():
        if (start.isinf() & shared_tensors[name].isnan()).any():
            raise TrainingError(
                f"the tensor {name!r} starts with infinite values, so the algorithm {algorithm} cannot compute its "
                "change. Use finite initial values, or the algorithm gossip."
            )


class RecoveryCheck:
    """A check that fails at once for a parameter. A buffer gets a warning, since training may still overwrite it."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.rounds = 0  # the length of the run, or 0 if it is unknown
        self._warn = warn
        self._buffer_problem = ""

    def check_average(self, round: int, layout: ModelLayout, model: Vector) -> None:
        """Check the result of a round in which this peer's share was not finite."""
        tensors = layout.views(model)
        name = next((name for name, tensor in tensors.items() if not tensor.isfinite().all()), None)
        parameter_names = list(tensors)[: len(tensors) - layout.buffers]
        if name is None:
            self.record_recovery()
        elif name in parameter_names:
            raise TrainingDiverged(
                f"the parameter {name!r} contains NaN or infinite values, and this peer cannot recover. Check the "
                "initial weights, the learning rate and this peer's data."
            )
        elif not self._buffer_problem:
            self._buffer_problem = (
                f"the buffer {name!r} contains NaN or infinite values, so the other peers reject this peer's model. "
                "If these values are intended, register the buffer with persistent=False."
            )
            self._warn(self._buffer_problem)
        if round + 1 == self.rounds:
            self.check_end()

    def record_recovery(self) -> None:
        """Record that the model is finite."""
        self._buffer_problem = ""

    def check_end(self) -> None:
        """Raise `TrainingError` if training ends with a model that the other peers still reject."""
        if self._buffer_problem:
            raise TrainingDiverged(self._buffer_problem)
