"""Tests the verdicts of `p2pfl start` and of the demos by their error rates over simulated test sets."""

import numpy as np
import pytest
import torch
from scipy.special import ndtr

from p2pfl.data.examples import Data, Examples
from p2pfl.data.source_rows import SourceRows
from p2pfl.demo.members import compare_members
from p2pfl.learning.inference.binary_metrics import placements
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.learning.verdict.difference import paired_difference
from p2pfl.learning.verdict.scoreboard import Scoreboard
from p2pfl.storage.models.model_metadata import ModelMetadata
from tests.support.claims import assert_coverage, assert_valid_test, repeated


def draw_groups(rng, count, size):
    sizes = np.ceil(rng.lognormal(1, 1.2, count)).astype(int) if size == "unequal" else size
    return np.repeat(np.arange(count), sizes)


def difference(changes, groups, strata=None, **options):
    arrays = changes, groups, 0 * groups if strata is None else strata
    return paired_difference(*map(torch.as_tensor, arrays), **options)


def accuracy(rng, count, size, gained, lost, correlation=1):
    groups = draw_groups(rng, count, size)
    draws = ndtr(rng.normal(0, correlation**0.5, count)[groups] + rng.normal(0, (1 - correlation) ** 0.5, len(groups)))
    return difference(1.0 * (draws < gained) - (draws > 1 - lost), groups), gained - lost


def error(rng, count, size, sigma, ratio):
    """The second model has log-normal errors. Those of the first are a fraction of them, or steady and as large."""
    groups = draw_groups(rng, count, size)
    steady, skewed = (rng.lognormal(-(each**2) / 2, each, count)[groups] for each in (0.3, sigma))
    return difference((steady if ratio == 1 else ratio * skewed) - skewed, groups, error=skewed.mean()), ratio - 1


def auc(rng, cases, size, *separations):
    groups = draw_groups(rng, cases + 100, size)
    targets = torch.tensor(groups < cases).long()
    scores = (each * (torch.tensor(rng.normal(size=cases + 100)[groups]) + each * targets) for each in separations)
    first, second = (placements(torch.stack([0 * each, each], 1), targets) for each in scores)
    return difference(first - second, groups, targets, is_auc=True), np.subtract(*ndtr(np.array(separations) / 2**0.5))


def balanced_accuracy(rng, cases, size, gained):
    groups = draw_groups(rng, cases + 100, size)
    changes = 1.0 * (rng.random(cases + 100)[groups] < gained) * (groups < cases)
    return difference(changes, groups, np.where(groups < cases, 2, groups % 2)), gained / 3


CONDITIONS = {
    "equal accuracy": (accuracy, 200, 1, 0.2, 0.2),
    "equal accuracy, 15 rows": (accuracy, 15, 1, 0.3, 0.3),
    "equal accuracy, unequal groups": (accuracy, 30, "unequal", 0.3, 0.3),
    "gain in two rows": (accuracy, 100, 1, 0.021, 0),
    "gain in four rows": (accuracy, 200, 1, 0.0205, 0),
    "gain in few groups": (accuracy, 20, 10, 0.1, 0),
    "gain, loosely related groups": (accuracy, 30, "unequal", 0.2, 0.02, 0.4),
    "equal error, 10 rows": (error, 10, 1, 1, 1),
    "equal error, 30 rows": (error, 30, 1, 1, 1),
    "equal error, very skewed": (error, 60, 1, 1.5, 1),
    "equal error, unequal groups": (error, 30, "unequal", 1, 1),
    "lower error, very skewed": (error, 60, 1, 1.5, 0.7),
    "equal AUC": (auc, 10, 1, 1, 1),
    "AUC against a constant, unequal groups": (auc, 10, "unequal", 2, 0),
    "rare third class, unequal groups": (balanced_accuracy, 10, "unequal", 0.8),
}


def assert_valid(results):
    assert_coverage([found.low <= truth <= found.high for found, truth in results])
    if not results[0][1]:
        assert_valid_test([found.outcome not in ("better", "worse") for found, _ in results])


@pytest.mark.slow
@repeated(60)
@pytest.mark.parametrize("condition", CONDITIONS)
def test_interval_covers_the_true_difference(condition, studies):
    rng, (draw, *arguments) = np.random.default_rng(0), CONDITIONS[condition]
    assert_valid([draw(rng, *arguments) for _ in range(studies)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("draw", "arguments", "power"),
    [(accuracy, (200, 1, 0.15, 0.05), 0.8), (accuracy, (20, 10, 0.15, 0.05, 0.1), 0.5), (error, (30, 1, 1, 0.7), 0.9)],
)
def test_true_gains_are_found(draw, arguments, power):
    rng = np.random.default_rng(0)
    assert np.mean([draw(rng, *arguments)[0].outcome == "better" for _ in range(150)]) >= power


@repeated(30)
def test_verdict_on_equal_models_counts_patients_and_not_visits(studies):
    rng, groups, results = np.random.default_rng(0), np.arange(200) // 8, []
    rows, targets = SourceRows(None, None, np.arange(200), groups), torch.tensor(groups % 3)
    visits, model = Examples(torch.eye(25)[groups], targets), torch.nn.Linear(25, 3, bias=False)
    visits.rows = rows
    learner = TorchLearner(model, visits, visits)
    for _ in range(studies):
        board = Scoreboard(visits, visits, ModelMetadata())
        for name in ("together", "alone"):
            learner.load(torch.tensor(rng.normal(size=75)).float())
            assert board.add(name, learner)
        results.append((board.verdict().versus_alone, 0))
    assert_valid(results)


@pytest.mark.slow
@repeated(60)
@pytest.mark.parametrize("words", [1, 5])
def test_demo_rarely_finds_a_clear_difference_between_equal_models(words, studies):
    """All words of a message are right or wrong together. Its first word has an empty context."""
    rng, zeros = np.random.default_rng(0), torch.zeros(200).long()
    test = Examples((torch.arange(200.0) % words)[:, None], zeros, held_by=zeros)
    data = Data("chats", test, test, "classification", (1,), 3, tuple("abc"), {"kind": "next word"}, holders=("ann",))

    def model(name):
        return lambda _: torch.tensor(rng.normal(size=(200 // words, 3))).repeat_interleave(words, 0)

    verdicts = [compare_members(data, {"ann": "ann"}, model, model)[0]["verdict"] for _ in range(studies)]
    assert_valid_test([verdict == "no clear difference" for verdict in verdicts])
