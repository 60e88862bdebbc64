"""Personalizes a peer's model by fine-tuning it on local data after the last round, without sending the result."""

from collections.abc import Callable
from contextlib import suppress
from itertools import count

import torch

from p2pfl.data.examples import Examples
from p2pfl.errors import TrainingError
from p2pfl.learning.learner import HasOptimizerState, Learner, Training
from p2pfl.learning.step_correction import SupportsStepCorrection
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.vectors.layout import Vector

# The further steps of each candidate, and its level in a paired t-test. Noise passes one of the last three in 5 %.
_CANDIDATES = ((0, 0.5), (10, 0.05 / 3), (20, 0.05 / 3), (70, 0.05 / 3))
_MIN_GAIN = 0.005  # a smaller relative gain in validation loss is not worth a second model
_MAX_BIAS_SAMPLES = 1000  # enough to estimate a bias
_GROUPS = 32  # the number of groups of samples on which two models are compared


def fine_tune(learner: Learner, round: int, steps: int) -> None:
    """Fine-tune the learner's model for `steps` local steps, using the batches of the rounds that follow the run.

    The result is neither shared nor trained further, so this only needs to run once at the end. A partial batch at the
    end of an epoch is skipped, because no averaging follows that would reduce the influence of its few samples.

    Args:
        learner: The learner with the peer's model and data.
        round: The number of the first round after the run.

    Source: Yu, Bagdasaryan and Shmatikov, "Salvaging federated learning by local adaptation", 2020 (fine-tuning).
    """
    if isinstance(learner, SupportsStepCorrection):
        learner.steer(None)
    if isinstance(learner, HasOptimizerState):
        learner.forget_steps()  # the optimizer state belongs to the training of the shared model
    while steps > 0:
        step_counter, remaining_steps = count(1), steps

        def should_stop() -> bool:
            return next(step_counter) >= remaining_steps  # noqa: B023  # only called in this iteration

        if isinstance(learner, TorchLearner):
            result = _train_without_proximal_term(learner, round, should_stop)
        else:
            result = learner.train(round, None, should_stop)
        if not result.steps:
            return  # the peer has no training data
        steps -= result.steps
        round += 1


def _train_without_proximal_term(learner: TorchLearner, round: int, should_stop: Callable[[], bool]) -> Training:
    term = learner.proximal_term
    learner.proximal_term = None
    try:
        return learner.train(round, None, should_stop, even=True)
    finally:
        learner.proximal_term = term


def personalize(learner: TorchLearner, common: Vector, round: int) -> Vector | None:
    """Return a version of the model after `round` rounds that fits the local samples better, or None if there is none.

    The first candidate only shifts the outputs, so any fall of the validation loss confirms it. The others fine-tune
    all parameters, so their validation loss must be significantly lower. The learner ends with the common model.
    """
    from scipy.special import stdtr  # imported here, because SciPy would add 15 MB to every idle peer

    train, validation = learner.training_examples, learner.validation_examples
    if train is None or validation is None:
        return None
    learner.load(common)
    best, best_losses = None, _group_losses(learner, validation)
    with suppress(Exception):  # the model may have no bias, and a custom one may fail in evaluation mode
        learner.fit_output_bias(train.subset(torch.arange(0, len(train), 1 + len(train) // _MAX_BIAS_SAMPLES)))
    with suppress(TrainingError):  # a candidate that diverges is discarded
        for stage, (steps, significance) in enumerate(_CANDIDATES):
            fine_tune(learner, round // 2 + stage, steps)  # after the last round, a schedule may have a rate of 0
            gains = best_losses - (losses := _group_losses(learner, validation))
            t_value = float(gains.mean() / gains.std()) * len(gains) ** 0.5 if len(gains) > 1 else 0.0
            if gains.mean() > _MIN_GAIN * best_losses.mean().abs() and stdtr(len(gains) - 1, -t_value) < significance:
                best, best_losses = torch.empty_like(common), losses
                learner.parameters(best)
    learner.load(common)
    return best


def _group_losses(learner: TorchLearner, examples: Examples) -> torch.Tensor:
    """Return the model's mean loss on each of up to `_GROUPS` interleaved groups of samples, or NaN if not finite."""
    groups = (torch.arange(start, len(examples), _GROUPS) for start in range(min(_GROUPS, len(examples))))
    losses = (learner.validate(examples.subset(group)).loss for group in groups)
    return torch.tensor([torch.nan if loss is None else loss for loss in losses])
