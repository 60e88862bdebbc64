"""Adapts the peer of a user's loop to a trainer, which knows its processes and its length in advance."""

from math import ceil
from typing import Any

from torch import distributed, nn

from p2pfl.errors import UsageError
from p2pfl.loop.epochs.agreement import EpochAgreement
from p2pfl.loop.epochs.guards import PRIVACY_REASON, is_private
from p2pfl.loop.epochs.loader import count_batches
from p2pfl.loop.peer import LoopPeer


class CallbackPeer(LoopPeer):
    """The peer of one training. It is started with `join` instead of a block."""

    def __init__(self, model: nn.Module, every: int, processes: int, **options: Any) -> None:
        if processes > 1 and not distributed.is_initialized():
            raise UsageError(f"the trainer has {processes} processes, but no process group. Use its DDP strategy.")
        self._processes = processes
        self._agreement: EpochAgreement | None = None
        self._repeats = False
        super().__init__(model, None, every, **options)

    def _find_process_group(self) -> Any:
        return distributed.group.WORLD if self._processes > 1 else None  # the trainer may wrap the model later

    def join(self) -> None:
        """Join a run, and wait for its weights. Unlike a block, it may overlap a peer that is still leaving."""
        self._join()

    def choose_length(self, loader: Any, accumulation: int, epochs: float, resumed_steps: int = 0) -> int | None:
        """Return the batches in an epoch over a training loader, or None to keep the loader as it is.

        Args:
            accumulation: The batches in one optimizer step.
            epochs: The trainer's number of epochs.
            resumed_steps: The steps per epoch of a checkpoint whose position depends on them, or 0.
        """
        own_steps = ceil(count_batches(loader) / accumulation)
        if not own_steps or is_private(self._model, self.optimizers.known, loader):
            return None
        if self._agreement is None:
            if not self._roster.own.may_prepare:
                return None
            with self._leaving_on_error():
                self._agreement = self._epochs.prepare_trainer(own_steps, epochs)
        steps = resumed_steps or self._agreement.scale(own_steps)
        if steps <= own_steps:
            return None
        if not self._repeats:
            self._repeats = True
            self.tell(
                f"this site repeats its data to keep up with the others: an epoch has {steps} steps, not {own_steps}."
            )
        return steps * accumulation

    def start_training(self, examples: int) -> None:
        """Stop other loops from waiting for this one's epoch, and check the optimizers that the trainer has created."""
        self._roster.examples = examples
        self._roster.publish(may_prepare=False)
        self._roster.wake_peer()
        with self._leaving_on_error():
            if self._repeats and is_private(self._model, self.optimizers.known):
                raise UsageError(f"{PRIVACY_REASON} Pass repeat=False to GossipCallback.")
