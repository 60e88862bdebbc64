"""Repeats some of a fast path's rounds with the reference step of `TorchLearner`, and compares the results.

A check works on copies, so it never changes the bits of a run.
"""

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import count

import torch

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.errors import FastPathMismatch, TrainingError, suppress_warnings
from p2pfl.learning.devices import is_gpu
from p2pfl.learning.modules import copy_module, preserve_rng_state
from p2pfl.learning.step_correction import split_step_correction
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import participants
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.gpu.loss_scales import LossScales
from p2pfl.simulation.training.gpu.replica import seeded_dropout
from p2pfl.simulation.training.trial import TOLERANCE
from p2pfl.vectors.layout import ModelLayout
from p2pfl.vectors.row_views import Vectors
from p2pfl.vectors.state import State

_INTERVAL_GROWTH = 8  # one round is checked in each of the intervals [8, 64), [64, 512), …
_PEERS_PER_CHECK = 64
_PERTURBATION = {torch.float32: 1e-5, torch.float64: 1e-13}  # relative to a weight, and well above its rounding error
_SMALL_WEIGHT = 0.01  # so that weights of 0 are perturbed too
_PERTURBED_PAIRS = 3
_MARGIN = 10  # the factor by which a difference may exceed an estimate of the rounding error


def checked_peers(problem: Problem, round: int) -> list[int]:
    """Return the peers whose training is checked in a round. They depend only on the recipe."""
    recipe = problem.recipe
    interval_start = _INTERVAL_GROWTH
    while interval_start * _INTERVAL_GROWTH <= round:
        interval_start *= _INTERVAL_GROWTH
    if round not in (0, _checked_round(recipe.seed, interval_start), recipe.rounds - 1):
        return []
    peers = [peer for peer, takes_part in enumerate(participants(recipe, problem.peers, round)) if takes_part]
    generator = random.Random(derive_seed(recipe.seed, "checked peers", round))
    return generator.sample(peers, math.ceil(len(peers) / _PEERS_PER_CHECK))


def _checked_round(seed: int, interval_start: int) -> int:
    length = interval_start * (_INTERVAL_GROWTH - 1)
    return interval_start + derive_seed(seed, "checked round", interval_start) % length


@dataclass(frozen=True)
class _RoundInputs:
    """Everything that determines one peer's training in one round."""

    round: int
    peer: int
    steps: int
    vector: torch.Tensor  # on the CPU
    learner_state: dict[str, torch.Tensor]
    correction: StepCorrection | None
    loss_scale: dict[str, float]


class FastPathVerifier:
    """A verifier that checks the peers of `checked_peers`, and on the CPU a peer whose loss is not finite."""

    def __init__(
        self,
        problem: Problem,
        device: torch.device,
        learner_states: LearnerStateTable | None,
        loss_scales: LossScales | None = None,
    ) -> None:
        self._problem = problem
        self._loss_scales = loss_scales
        self._device = device
        self._state_arrays = {} if learner_states is None else learner_states.arrays
        self._round = -1
        self._checked_peers: set[int] = set()  # of `_round`

    def run(
        self,
        train: Callable[[], list[float]],
        round: int,
        peers: Sequence[int],
        rows: Vectors,
        correction: StepCorrection | None,
        steps: Sequence[int] | None = None,
    ) -> list[float]:
        """Call `train`, which trains `rows` in place with the other arguments, and return its losses.

        Raises:
            FastPathMismatch: The reference step gives another result.
        """
        if round != self._round:
            self._round = round
            self._checked_peers = set(checked_peers(self._problem, round))
        if is_gpu(self._device) and self._checked_peers.isdisjoint(peers):
            return train()
        # Any loss may turn out not to be finite, so the inputs of every round are copied.
        vectors = rows.clone() if isinstance(rows, torch.Tensor) else torch.stack(list(rows))
        states = {name: array[list(peers)] for name, array in self._state_arrays.items()}
        initial_correction = _copy_correction(correction)
        scales = {} if self._loss_scales is None else {peer: self._loss_scales.scaler_state(peer) for peer in peers}
        losses = train()
        if not self._checked_peers and math.isfinite(sum(losses)):
            return losses
        scheduled = [k for k, peer in enumerate(peers) if peer in self._checked_peers]
        diverged = [k for k, loss in enumerate(losses) if not math.isfinite(loss) and vectors[k].isfinite().all()]
        for k in sorted({*scheduled, *diverged[:1]}):
            inputs = _RoundInputs(
                round,
                peers[k],
                self._problem.steps(peers[k]) if steps is None else steps[k],
                vectors[k].cpu(),
                {name: values[k] for name, values in states.items()},
                split_step_correction(initial_correction, len(peers))[k],
                scales.get(peers[k], {}),
            )
            with preserve_rng_state(self._device, seed=0), suppress_warnings(), torch.set_grad_enabled(True):
                difference = self._difference(inputs, _as_result(rows[k], losses[k]))
            if difference:
                raise FastPathMismatch(
                    f"in round {round + 1}, batched training of peer {self._problem.names[peers[k]]} differed from "
                    f"plain PyTorch in {difference}"
                )
        return losses

    @cached_property
    def _reference(self) -> Problem:
        return replace(self._problem, build=partial(copy_module, self._problem.build()), test=None)

    @cached_property
    def _layout(self) -> ModelLayout:
        return self._problem.recipe.model_layout(self._reference.build())

    def _difference(self, inputs: _RoundInputs, actual: torch.Tensor) -> str:
        """Return the part of a result that differs from the reference by more than rounding, or an empty string."""
        expected = self._train_reference(inputs)
        if not actual.isfinite().all() or not expected.isfinite().all():
            have_both_diverged = not actual.isfinite().all() and not expected.isfinite().all()
            return "" if have_both_diverged else "whether the loss and the weights are finite"
        dtype = inputs.vector.dtype
        rounding = _MARGIN * torch.finfo(dtype).eps * expected[:-1].norm()
        allowed = TOLERANCE[dtype] * self._norms(expected - _as_result(inputs.vector, 0.0)) + rounding
        excess = self._norms(actual - expected) - allowed
        if not (excess > 0).any():
            return ""
        is_wrong = self._exceeds_sensitivity(inputs, expected, excess)
        if not is_wrong.any() and self._device.type == "cpu":  # GPU kernels need not be deterministic
            # Hidden randomness or state looks like sensitivity, but also shows without a perturbation.
            is_wrong = self._norms(self._train_reference(inputs) - expected) > allowed
        names = [*(repr(name) for name, _ in self._layout.tensors), "the loss"]
        return names[int(is_wrong.nonzero()[0])] if is_wrong.any() else ""

    def _exceeds_sensitivity(self, inputs: _RoundInputs, expected: torch.Tensor, errors: torch.Tensor) -> torch.Tensor:
        """Return which errors are much larger than the effect of slightly different initial weights on the reference.

        Training can magnify rounding errors without limit: Adam normalizes a gradient that is only noise, and a ReLU
        near 0 switches. Each perturbation is used with both signs, so that one of them crosses such a threshold too.
        """
        vector = inputs.vector
        generator = torch.Generator().manual_seed(0)
        scale = _PERTURBATION[vector.dtype] * (vector.abs() + _SMALL_WEIGHT)
        is_wrong = errors > 0
        for _ in range(_PERTURBED_PAIRS):
            noise = scale * torch.randn(vector.shape, generator=generator, dtype=vector.dtype)
            for perturbed in (vector + noise, vector - noise):
                result = self._train_reference(replace(inputs, vector=perturbed))
                is_wrong &= errors > _MARGIN * self._norms(result - expected)
                if not is_wrong.any():
                    return is_wrong
        return is_wrong

    def _train_reference(self, inputs: _RoundInputs) -> torch.Tensor:
        learner = self._reference.make_learner(inputs.peer, inputs.vector.dtype, self._device)
        if inputs.learner_state:
            state = learner.state()
            learner.restore(State({**state.tensors, **inputs.learner_state}, state.facts))
        if inputs.loss_scale:
            learner.set_loss_scale(inputs.loss_scale)
        learner.load(inputs.vector)
        learner.steer(_copy_correction(inputs.correction))
        step_numbers = count(1)
        try:
            with seeded_dropout(learner.model):
                loss = learner.train(inputs.round, None, lambda: next(step_numbers) >= inputs.steps).loss
        except TrainingError:
            loss = None
        vector = torch.empty_like(inputs.vector)
        learner.parameters(vector)
        return _as_result(vector, math.nan if loss is None else loss)

    def _norms(self, result: torch.Tensor) -> torch.Tensor:
        """Return the norm of each of the model's tensors in a result, followed by that of the loss."""
        return torch.stack([part.norm() for part in (*self._layout.views(result[:-1]).values(), result[-1:])])


def _as_result(vector: torch.Tensor, loss: float) -> torch.Tensor:
    """Return the weights followed by the loss, as one float64 tensor [size + 1] on the CPU."""
    return torch.cat([vector.cpu().double(), torch.tensor([loss], dtype=torch.float64)])


def _copy_correction(correction: StepCorrection | None) -> StepCorrection | None:
    if correction is None or correction.velocity is None:
        return correction
    return replace(correction, velocity=correction.velocity.clone())
