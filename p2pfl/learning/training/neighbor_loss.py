"""Computes the loss of neighbors' models on a peer's local samples, for robust aggregation rules that need it."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from p2pfl.errors import RecipeError
from p2pfl.vectors.layout import Vector

if TYPE_CHECKING:
    from p2pfl.learning.learner import Learner

LOCAL_LOSS_SAMPLES = 64  # the first this many samples are used, repeated if the dataset is smaller


@runtime_checkable
class SupportsLocalLoss(Protocol):
    """A learner that can compute its model's loss on local samples, as required by robust rules such as UBAR."""

    def own_loss(self) -> float:
        """Return the loss of the current model on a fixed subset of the local training samples."""
        ...


def make_neighbor_loss(learner: "Learner") -> Callable[[Vector], float] | None:
    """Return a function that computes the loss of any model vector on the learner's local samples.

    The function overwrites the learner's model with the vector and does not restore it. The result is None if the
    learner cannot compute this loss.
    """
    if not isinstance(learner, SupportsLocalLoss):
        return None
    loss_learner = learner

    def loss(vector: Vector) -> float:
        learner.load(vector)
        return loss_learner.own_loss()

    return loss


def check_supports_local_loss(learner: "Learner", rule: str) -> None:
    """Raise `RecipeError` if the learner cannot compute the local loss that a robust aggregation rule needs."""
    if not isinstance(learner, SupportsLocalLoss):
        raise RecipeError(
            f"the robust rule {rule} evaluates models on this peer's local samples, which its "
            f"{type(learner).__name__} does not support. Add an `own_loss` method like that of TorchLearner, or use "
            "another rule such as nnm+trimmed-mean."
        )
    if getattr(learner, "only_mixes", False):
        raise RecipeError(
            f"the robust rule {rule} evaluates models on this peer's local samples, but the peer has no training "
            "data. Provide data, or use another rule such as nnm+trimmed-mean."
        )
