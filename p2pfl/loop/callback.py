"""Holds what the callbacks for Lightning and Hugging Face have in common."""

from collections.abc import Mapping
from numbers import Real
from typing import Any

from torch import Tensor, nn

from p2pfl.errors import UsageError
from p2pfl.loop.logged_values import RESERVED_NAMES
from p2pfl.loop.peer import DEFAULT_EVERY, LoopPeer
from p2pfl.loop.weights import DISTRIBUTED_REASON

_LOSSES, _ACCURACIES = ("val_loss", "eval_loss"), ("val_acc", "val_accuracy", "eval_accuracy")


class TrainerPeer:
    """The base class of a callback that runs a peer from the start to the end of a trainer's loop.

    Attributes:
        peer: The peer of the current or latest training, or None before the first.
    """

    def __init__(self, *, every: int = DEFAULT_EVERY, **options: Any) -> None:
        """Average after every `every` optimizer steps. The other keywords are those of `p2pfl.gossip`."""
        self._every, self._options, self._step = every, options, 0
        self.peer: LoopPeer | None = None

    def _start(self, model: nn.Module, step: int, processes: int) -> None:
        if processes > 1:
            raise UsageError(f"the trainer is distributed over {processes} processes. {DISTRIBUTED_REASON}")
        self._leave("a new start")
        self._step, self.peer = step, LoopPeer(model, None, self._every, **self._options)
        self.peer.__enter__()

    def _advance(self, step: int) -> None:
        steps, self._step = step - self._step, step
        if self.peer is not None:
            self.peer.count_steps(steps)

    def _log(self, values: Mapping[str, Any]) -> None:
        """Log the trainer's numbers, with its usual names of validation scores as those of test scores."""
        for name, value in values.items():
            is_number = isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1)
            if self.peer is not None and name not in RESERVED_NAMES and is_number:
                is_accuracy = name in _ACCURACIES and value <= 1
                self.peer.log(**{"test_loss" if name in _LOSSES else "test_accuracy" if is_accuracy else name: value})

    def _finish(self) -> None:
        if self.peer is not None:
            self.peer.__exit__(None)

    def _leave(self, cause: str) -> None:
        if self.peer is not None:
            self.peer.leave(cause)
