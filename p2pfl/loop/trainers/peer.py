"""Adapts the peer of a user's loop to a trainer, which knows its processes and its length in advance."""

from dataclasses import dataclass
from fractions import Fraction
from math import ceil
from typing import Any

from torch import distributed, nn
from torch.optim.lr_scheduler import OneCycleLR

from p2pfl.errors import UsageError
from p2pfl.loop.epochs.agreement import EpochAgreement, shorten_default_every
from p2pfl.loop.epochs.guards import PRIVACY_REASON, is_private
from p2pfl.loop.epochs.loader import count_batches, count_examples
from p2pfl.loop.peer import DEFAULT_EVERY, LoopPeer


@dataclass(frozen=True)
class _Repetition:
    own_steps: int  # in one pass over the data
    steps: int  # in an epoch
    epochs: float


class CallbackPeer(LoopPeer):
    """The peer of one training. It is started with `join` instead of a block."""

    _ended_mean_error = (
        "the run has ended. Call mean() only during the training. To use it in the last validation, call it once "
        "before, for example as callback.peer.mean(0) at the start of the training."
    )

    def __init__(self, model: nn.Module, every: int | None, processes: int, **options: Any) -> None:
        if processes > 1 and not distributed.is_initialized():
            raise UsageError(f"the trainer has {processes} processes, but no process group. Use its DDP strategy.")
        self._processes = processes
        self._agreement: EpochAgreement | None = None
        self._repetition: _Repetition | None = None
        self._has_default_every = every is None
        super().__init__(model, None, DEFAULT_EVERY if every is None else every, **options)

    def _find_process_group(self) -> Any:
        return distributed.group.WORLD if self._processes > 1 else None  # the trainer may wrap the model later

    def join(self, loader: Any, tokenizer: object, *, may_repeat: bool) -> None:
        """Join a run, and wait for its weights. Unlike a block, it may overlap a peer that is still leaving."""
        self._describe_data(loader, tokenizer, may_disclose=may_repeat)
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
                self._epochs.start_weighting(loader)
                self._agreement = self._epochs.prepare_trainer(own_steps, epochs, self._has_default_every)
        # A trainer may combine several loaders, and a later one must not extend the epoch that the first has set.
        steps = resumed_steps or min(self._agreement.scale(own_steps), self._agreement.length)
        if steps <= own_steps:
            return None
        if self._repetition is None:
            self._repetition = _Repetition(own_steps, steps, epochs)
            self.tell(
                f"this site repeats its data to keep up with the others, so an epoch has {steps} steps instead of "
                f"{own_steps}. If you add noise for privacy, pass repeat=False."
            )
        return steps * accumulation

    def adapt_scheduler(self, scheduler: object) -> None:
        """Stretch a `OneCycleLR` that was built from the loader's own length, because it would fail at its end."""
        repetition = self._repetition
        if repetition is None or not isinstance(scheduler, OneCycleLR):
            return
        is_stepped_per_epoch = scheduler.total_steps <= repetition.epochs + 1
        if is_stepped_per_epoch or scheduler.total_steps >= repetition.steps * repetition.epochs:
            return
        factor = Fraction(repetition.steps, repetition.own_steps)
        for phase in scheduler._schedule_phases:
            phase["end_step"] = float((phase["end_step"] + 1) * factor - 1)
        scheduler.total_steps = ceil(scheduler.total_steps * factor)

    def count_classes(self, batch: Any) -> None:
        """Record the targets of the trainer's next batch for the site's weight."""
        self._member.count_classes(batch)

    def plan(self, steps: int) -> None:
        """Expect this many more steps. Without an agreed epoch, a short training counts as one epoch."""
        if self._has_default_every and self._agreement is None and not self.averages:
            self.pace.set_every(Fraction(shorten_default_every(self.pace.due, steps)))
        self.pace.plan(steps)

    def start_training(self, loader: Any, accumulation: int, *, may_repeat: bool) -> None:
        """Stop other loops from waiting for this one's epoch, and check what the trainer has done since `join`."""
        # With max_steps, a small site repeats its data in further epochs.
        self._epochs.start_weighting(loader, may_adapt=may_repeat and count_examples(loader) > 0)
        if may_repeat and self._agreement is None:
            self._roster.publish(pass_steps=ceil(count_batches(loader) / accumulation))
        self._roster.publish(may_prepare=False)
        self._roster.wake_peer()
        with self._leaving_on_error():
            if self._repetition is not None and is_private(self._model, self.optimizers.known):
                raise UsageError(f"{PRIVACY_REASON} Pass repeat=False to GossipCallback.")
        start = self._roster.latest_average
        has_trained = self.averages > 0 or self.pace.steps > 0
        if start is not None and not has_trained and self._learner.weights.differs_from(start):
            self.warn(
                "a hook has changed the weights after the run started, so the sites start from the average of their "
                "weights. To start from one site's weights, set them before the training."
            )
            self.average()
