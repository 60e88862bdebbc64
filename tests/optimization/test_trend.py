"""Tests the state of learning curves, on closed forms whose future is known."""

import numpy as np
import pytest
from scipy.signal import lfilter

from p2pfl.optimization.trend import LearningCurves, beats_constant, find_state, finite_curve

ROUNDS = np.arange(1, 41)
FALLING = 1 / ROUNDS


def state_of(loss, training_loss=FALLING, accuracy=None, beats_trivial=True):
    rounds = ROUNDS[: len(loss)]
    curves = LearningCurves(
        None if accuracy is None else finite_curve("accuracy", rounds, accuracy, is_accuracy=True),
        finite_curve("loss", rounds, loss),
        finite_curve("training loss", rounds, training_loss[: len(loss)]),
        beats_trivial,
    )
    return find_state(curves)


@pytest.mark.parametrize(
    ("loss", "state"),
    [
        (0.3 + np.exp(-ROUNDS / 3), "converged"),
        (np.exp(-ROUNDS / 2), "converged"),  # the loss approaches 0
        (0.3 + ROUNDS**-0.5, "still improving"),
        (2.3 - 0.002 * ROUNDS, "still improving"),  # slowly, but far from any minimum
        (0.3 - 0.00007 * ROUNDS, "converged"),  # 80 more rounds would gain 2 %
        ((0.3 + ROUNDS**-0.5)[:3], "still improving"),
        (0.3 + np.exp(-ROUNDS / 3) + 0.005 * ROUNDS, "overfitting"),
        (np.array([0.5, 0.4]), "too short to tell"),
        (np.full(4, 0.5), "too short to tell"),
        (0.5 + 0.2 * (-1.0) ** ROUNDS, "too short to tell"),
    ],
)
def test_state_follows_from_the_test_loss(loss, state):
    assert state_of(loss)[0] == state


@pytest.mark.parametrize("scale", [1e-6, 1.0, 1e6])
def test_run_converges_where_its_loss_comes_within_five_percent_of_the_limit(scale):
    state, curve = state_of(scale * (0.3 + np.exp(-ROUNDS / 3)))
    assert (state, curve.settled_round) == ("converged", np.ceil(-3 * np.log(0.05 * 0.3)))


def test_rising_accuracy_counts_although_the_loss_is_flat():
    state, curve = state_of(np.full(40, 0.5), accuracy=0.9 - 0.5 * ROUNDS**-0.5)
    assert (state, curve.name) == ("still improving", "accuracy")


def test_rising_test_loss_is_divergence_only_if_the_training_loss_rises_too():
    growing = 0.5 * 1.2**ROUNDS
    assert state_of(growing)[0] == "overfitting"
    assert state_of(growing, training_loss=growing)[0] == "diverged"
    assert state_of(0.5 + 0.01 * ROUNDS, training_loss=np.full(40, 0.5))[0] == "diverged"


@pytest.mark.parametrize(
    ("beats_trivial", "state"), [(True, "converged"), (False, "not learning"), (None, "not learning")]
)
def test_flat_curves_have_converged_only_if_the_model_is_known_to_have_learned(beats_trivial, state):
    flat = np.full(40, 0.69)
    assert state_of(flat, flat, beats_trivial=beats_trivial)[0] == state


def test_training_loss_decides_if_only_the_last_round_was_evaluated():
    state, curve = state_of(np.append(np.full(39, np.nan), 0.4))
    assert (state, curve.name) == ("still improving", "training loss")


def test_noise_on_a_plateau_is_rarely_called_progress_or_overfitting():
    noise = np.random.default_rng(0).normal(0, 0.004, (100, 40))
    states = [state_of(0.3 + np.exp(-ROUNDS / 3) + each)[0] for each in noise]
    assert states.count("converged") >= 90


def test_correlated_noise_on_a_plateau_is_rarely_called_a_trend():
    shocks = np.random.default_rng(0).normal(0, 0.04, (60, 300))
    losses = 1 + 5 * 0.8 ** np.arange(300) + lfilter([1], [1, -0.85], shocks)  # each value keeps 85 % of the last noise
    states = [find_state(LearningCurves(loss=finite_curve("loss", range(300), loss)))[0] for loss in losses]
    assert states.count("converged") >= 48
    assert states.count("converged") + states.count("too short to tell") >= 57


def test_model_that_predicts_a_rare_class_beats_a_constant_by_its_loss_alone():
    assert beats_constant(0.95, 0.12, 0.95, 0.2) is True
    assert beats_constant(0.95, 0.2, 0.95, 0.2) is False
    assert beats_constant(0.95, 0.12, 0.95, None) is None
    assert beats_constant(0.11, 2.3, 0.1, None) is False
    assert beats_constant(None, 0.2, None, None) is None


def test_loss_that_rises_to_its_level_has_not_settled_at_once():
    loss = finite_curve("loss", range(1, 61), 1 - 0.5 * 0.8 ** np.arange(60))
    assert loss.settled_round == 12  # the first value within 5 % of 1
