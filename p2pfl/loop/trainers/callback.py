"""Holds what the callbacks for Lightning and Hugging Face have in common."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from math import inf
from numbers import Real
from typing import Any

from torch import Tensor, nn

from p2pfl.loop.logged_values import RESERVED_NAMES
from p2pfl.loop.peer import LoopPeer
from p2pfl.loop.trainers.patience import PatienceGuard
from p2pfl.loop.trainers.peer import CallbackPeer
from p2pfl.specs.arguments import FLAG

_LOSSES = ("val_loss", "eval_loss")
_ACCURACIES = ("val_acc", "val_accuracy", "eval_accuracy")


class TrainerPeer:
    """The base class of a callback that runs a peer from the start to the end of a trainer's loop.

    Attributes:
        peer: The peer of the current or latest training, or None before the first.
    """

    _patience: PatienceGuard  # set at the start of a training

    def __init__(self, *, every: int | None = None, repeat: bool = True, **options: Any) -> None:
        """Average after every `every` optimizer steps. The other keywords are those of `p2pfl.gossip`.

        By default, `every` is a fifth of an epoch, but at least 10 and at most 50.
        A site with fewer steps in an epoch than another repeats its data. Pass `repeat=False` if each row must be
        used only once in an epoch, as with differential privacy of your own.
        """
        FLAG.check(repeat=repeat)
        self._may_repeat = repeat
        self._every = every
        self._options = options
        self._step = 0
        self._loader: object = None  # of the training data, if known
        self._tokenizer: object = None  # likewise
        self._wrappers = ExitStack()  # closing it restores the trainer's methods
        self._loading_wrappers = ExitStack()  # likewise, for those that load the training data
        self._is_training = False
        self._is_scoring_or_saving = False
        self.peer: CallbackPeer | None = None

    def _start(self, model: nn.Module, processes: int, optimizers: Sequence[Any]) -> CallbackPeer:
        """Join a run. The trainer needs the agreed length of an epoch before it builds its schedule."""
        self._leave("a new start")
        self.peer = CallbackPeer(model, self._every, processes, **self._options)
        for optimizer in optimizers:
            self.peer.optimizers.add(optimizer)
        self.peer.join(self._loader, self._tokenizer, may_repeat=self._may_repeat)
        return self.peer

    def _follow_training(
        self, peer: CallbackPeer, optimizers: Sequence[Any], step: int, total_steps: float, accumulation: int
    ) -> None:
        """Count from the trainer's current step. `total_steps` is infinite or not positive if it is unknown."""
        self._detach()
        self._step = step
        self._patience = PatienceGuard(peer, self._wrappers)
        for optimizer in optimizers:
            peer.optimizers.add(optimizer)
        if step < total_steps < inf:
            peer.plan(int(total_steps) - step)
        peer.start_training(self._loader, accumulation, may_repeat=self._may_repeat)
        self._is_training = True

    def _count_classes(self, batch: Any) -> None:
        if self.peer is not None:
            self.peer.count_classes(batch)

    def _advance(self, step: int) -> None:
        steps = step - self._step
        self._step = step
        if self.peer is not None:
            self.peer.count_steps(steps)

    @property
    def _is_open(self) -> bool:
        return self.peer is not None and self.peer.is_open

    def _has_final_weights(self) -> bool:
        """Return whether it is certain that neither the trainer nor a hook will change the weights again."""
        raise NotImplementedError

    @contextmanager
    def _shared_weights(self) -> Iterator[None]:
        """Put the weights to score or save into the model. After the last step, those are the common model's."""
        if self._is_scoring_or_saving:
            yield
            return
        if self.peer is not None and self.peer.is_open and self._has_final_weights():
            self._share_last_steps(self.peer)
        self._is_scoring_or_saving = True
        try:
            with ExitStack() as stack:
                if self.peer is not None and self.peer.is_open:
                    self._swap_weights(self.peer, stack)
                yield
        finally:
            self._is_scoring_or_saving = False

    def _share_last_steps(self, peer: LoopPeer) -> None:
        """End the run, or only average if the last validation may need the run for a mean."""
        if not peer.means:
            self._finish()
        elif peer.pace.steps:
            peer.average()

    def _swap_weights(self, peer: LoopPeer, stack: ExitStack) -> None:
        stack.enter_context(peer.shared_weights())

    def _validate(self, validate: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        with self._shared_weights():
            self._patience.record_validation(self._step)
            return validate(*arguments, **keywords)

    def _log(self, values: Mapping[str, Any]) -> None:
        if self.peer is None or not self._is_training:
            return
        numbers = _select_numbers(values)
        if self.peer.is_open:
            self.peer.log(**numbers)
        else:  # the final validation follows the run's end
            self.peer.add_final_scores({name: float(value) for name, value in numbers.items()})

    def _finish(self) -> None:
        if self.peer is not None:
            self.peer.__exit__(None)

    def _check_result(self, cause: str) -> None:
        if self.peer is not None:
            self.peer.check_result(cause)

    def _warn_of_best_checkpoint(self, path: str, advice: str) -> None:
        if self.peer is not None and self.peer.result is not None and self.peer.result.common_model.get("agreed"):
            self.peer.warn(f"the best checkpoint, {path}, was saved before the common model was agreed. {advice}")

    def _leave(self, cause: str) -> None:
        self._detach()
        if self.peer is not None:
            self.peer.leave(cause)

    def _detach(self) -> None:
        self._is_training = False
        self._wrappers.close()


def overrides(instance: object, base: type, *hooks: str) -> bool:
    """Return whether an object implements any of the named hooks of its base class."""
    return any(getattr(getattr(instance, hook), "__func__", None) is not getattr(base, hook) for hook in hooks)


def _select_numbers(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a trainer's numbers, with its usual names of validation scores as those of test scores."""
    numbers = {}
    for name, value in values.items():
        is_number = isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1)
        if name in RESERVED_NAMES or not is_number:
            continue
        if name in _LOSSES:
            numbers["test_loss"] = value
        elif name in _ACCURACIES and value <= 1:
            numbers["test_accuracy"] = value
        else:
            numbers[name] = value
    return numbers
