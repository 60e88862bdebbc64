"""Detects a final model whose loss is finite, but so high that training must have diverged."""

import math
from collections.abc import Iterable

from p2pfl.data.examples import Examples
from p2pfl.errors import TrainingDiverged
from p2pfl.learning.learner import Evaluation
from p2pfl.learning.training.neighbor_loss import LOCAL_LOSS_SAMPLES
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.vectors.layout import Vector

# Relative to an untrained model, whose loss counts as at least 1. A useful classifier can have a high loss if it is
# overconfident.
_MAX_GROWTH, _MAX_CLASSIFIER_GROWTH = 10.0, 100.0
# Only a table's target is standardized. Otherwise, a sound model of all sites can be far off at one with small targets.
_MAX_UNSCALED_GROWTH = 1000.0


def may_have_exploded(losses: Iterable[float | None]) -> bool:
    """Return whether the known losses of a model, if there are any, are too high to skip `check_final_model`."""
    known = [loss for loss in losses if loss is not None]
    return not known or not all(loss <= _MAX_GROWTH for loss in known)


def has_exploded(trained: Evaluation, untrained: Evaluation, first_loss: float = 0.0, *, is_table: bool) -> bool:
    """Return whether a loss is far above that of an untrained model on the same samples, and above `first_loss`."""
    if untrained.loss is None:
        return False
    growth = _MAX_GROWTH if is_table else _MAX_UNSCALED_GROWTH
    if trained.accuracy is not None:
        growth = _MAX_CLASSIFIER_GROWTH
    return trained.loss is None or trained.loss > growth * max(abs(untrained.loss), first_loss, 1.0)


def check_final_model(learner: TorchLearner, model: Vector, untrained: Vector, lr: float, *, is_table: bool) -> None:
    """Raise `TrainingDiverged` if a model's loss has exploded on both the learner's training and test samples.

    Either set alone could have a high loss for another reason, such as an outlier or a site with other data. A model
    that cannot be evaluated passes. The learner holds `model` afterward.
    """

    def evaluate(vector: Vector, samples: Examples) -> Evaluation | None:
        learner.load(vector)
        try:
            return learner.evaluate_on(samples, metrics={})
        except Exception:  # the user's module or loss may work only in training mode, or reject these weights
            return None

    stride = max(1, learner.examples // LOCAL_LOSS_SAMPLES)
    problem = ""
    for samples in (learner.test_examples, None if learner.only_mixes else learner.local_samples(stride)):
        if samples is None:
            continue
        before, after = evaluate(untrained, samples), evaluate(model, samples)
        if before is None or after is None:
            return
        if not has_exploded(after, before, learner.first_loss or 0.0, is_table=is_table):
            return
        problem = f"a loss of {after.loss or math.inf:.3g}, against {before.loss:.3g} without training"
    if problem:
        raise TrainingDiverged(
            f"training diverged: the final model has {problem}, so it was not saved. Lower --lr, which was {lr:g}, or "
            "check the data for extreme values."
        )
