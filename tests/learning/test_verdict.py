"""Tests for the verdict: the paired test, the decision rule for rare classes, and the scores of several models."""

import msgspec
import pytest
import torch
from rich.console import Console
from torch import nn

from p2pfl.data.examples import NO_CLASS, Data, Examples
from p2pfl.errors import ModelError
from p2pfl.extensions.verdict.command import print_verdict
from p2pfl.learning.decision import compute_decision_weights, decide, describe_decision
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.learning.verdict.difference import paired_difference
from p2pfl.learning.verdict.scoreboard import Scoreboard
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.saved_rounds import BestRound
from p2pfl.storage.models.model_metadata import ModelMetadata
from tests.support.messages import mentions

ROWS = torch.arange(200)


@pytest.mark.parametrize(("rows", "outcome"), [(0, "too few rows"), (20, "too few rows"), (200, "no clear difference")])
def test_equal_results_only_show_equality_with_enough_rows(rows, outcome):
    assert paired_difference(torch.zeros(rows).double(), ROWS[:rows], 0 * ROWS[:rows]).outcome == outcome


@pytest.mark.parametrize(
    ("gained", "lost", "outcome"),
    [(3, 0, "no clear difference"), (5, 0, "too few rows"), (6, 0, "better"), (16, 7, "too few rows")],
)
def test_outcome_follows_from_both_bounds(gained, lost, outcome):
    changes = (gained > ROWS).double() - (200 - lost <= ROWS).double()
    assert paired_difference(changes, ROWS, 0 * ROWS).outcome == outcome


def test_any_error_is_worse_than_a_perfect_baseline():
    assert paired_difference(torch.ones(200).double(), ROWS, 0 * ROWS, error=0.0).outcome == "worse"


def classes(*counts: int) -> Data:
    targets = torch.arange(len(counts)).repeat_interleave(torch.tensor(counts))
    part = Examples(torch.zeros(len(targets), 1), targets)
    return Data("some", part, part, "classification", (1,), len(counts), tuple("abc"[: len(counts)]), {})


@pytest.mark.parametrize(
    ("counts", "settings", "expected"),
    [
        ((980, 20), {"stop_after": 5}, (1.0, 25.0)),
        ((901, 99), {"stop_after": 5}, (1.0, 1.08)),
        ((600, 280, 20), {"stop_after": 5}, (1.0, 1.0, 3.0)),
        ((800, 200), {"stop_after": 5}, msgspec.UNSET),
        ((980, 20), {}, msgspec.UNSET),
        ((980, 20), {"stop_after": 5, "epsilon": 1.0}, msgspec.UNSET),
    ],
    ids=["two classes", "barely rare", "three classes", "not rare", "fixed rounds", "private"],
)
def test_only_rare_classes_get_decision_weights(counts, settings, expected):
    assert compute_decision_weights(counts, "abc"[: len(counts)], NetworkRecipe(**settings)) == expected


def test_class_that_is_negative_by_name_gets_no_weight():
    recipe = NetworkRecipe(stop_after=5)
    for labels, expected in ((("ill", "well"), msgspec.UNSET), (("well", "ill"), (1.0, 12.5))):
        assert compute_decision_weights((960, 40), labels, recipe) == expected


def test_decision_weights_lower_the_threshold():
    probabilities = torch.tensor([[0.81, 0.19], [0.79, 0.21]])
    assert decide(probabilities, (1.0, 4.0)).tolist() == [0, 1]
    assert decide(probabilities, msgspec.UNSET).tolist() == [0, 0]
    assert mentions(describe_decision(("no", "yes"), (1.0, 4.0)), "yes", "20.0 %")
    with pytest.raises(ModelError):
        decide(probabilities, (1.0,))


def test_rare_class_makes_the_loss_choose_the_best_round():
    early, late = (
        BestRound.of({"round": round, "validation_accuracy": accuracy, "validation_loss": loss})
        for round, accuracy, loss in ((0, 0.98, 0.4), (1, 0.97, 0.1))
    )
    assert (late.beats(early), late.beats(early, by_loss=True)) == (False, True)


class Fixed(nn.Module):
    """A model that looks up the outputs of a sample by its number."""

    def __init__(self, outputs):
        super().__init__()
        self.outputs = nn.Parameter(outputs.float())

    def forward(self, inputs):
        return self.outputs[inputs[:, 0].long()]


def judge(targets, metadata=None, **outputs):
    examples = Examples(torch.arange(len(targets)).float()[:, None], targets)
    board = Scoreboard(examples, examples, metadata or ModelMetadata())
    for name, values in outputs.items():
        assert board.add(name, TorchLearner(Fixed(values), examples, examples))
    return board.verdict()


def test_classes_are_compared_by_accuracy():
    targets = ROWS % 4
    alone = torch.where(ROWS < 40, (targets + 1) % 4, targets)
    verdict = judge(targets, together=torch.eye(4)[targets], alone=torch.eye(4)[alone])
    assert verdict.scores == {"together": {"accuracy": 1}, "alone": {"accuracy": 0.8}, "trivial": {"accuracy": 0.25}}
    assert verdict.versus_alone.outcome == "better"
    assert mentions(verdict.sentence, "100.0 %", "80.0 %", "200", "+20.0")


def test_rare_class_is_compared_by_auc_and_majority_accuracy_is_named():
    targets = (ROWS >= 10).long()
    outputs = torch.stack([0 * targets, 1 + targets], 1)  # ranks perfectly, but never predicts cancer
    verdict = judge(targets, ModelMetadata(labels=("cancer", "no_cancer")), together=outputs)
    scores = verdict.scores["together"]
    assert (verdict.metric, verdict.positive_class, verdict.versus_alone) == ("AUC", "cancer", None)
    assert (scores["AUC"], scores["sensitivity"], scores["accuracy"]) == (1, 0, 0.95)
    assert mentions(verdict.notes[-1], "majority")
    weighted = judge(targets, ModelMetadata(labels=("cancer", "no_cancer"), decision_weights=(4, 1)), together=outputs)
    assert (weighted.scores["together"]["sensitivity"], weighted.scores["trivial"]["sensitivity"]) == (1, 0)


def test_rare_class_among_three_is_compared_by_balanced_accuracy():
    targets = torch.where(ROWS < 6, 2, ROWS % 2)
    verdict = judge(targets, together=torch.eye(3)[targets], alone=torch.eye(3)[ROWS % 2])
    assert verdict.scores["alone"] == {"balanced accuracy": pytest.approx(2 / 3), "accuracy": 0.97}
    assert verdict.versus_alone.value == pytest.approx(1 / 3)


def test_regression_is_compared_by_error_in_the_unit_of_the_target():
    targets = (ROWS[:, None] % 2) * 4.0
    verdict = judge(targets, ModelMetadata(preparation={"target_std": 10}), together=targets + 1, alone=targets + 0.5)
    assert [scores["mean absolute error"] for scores in verdict.scores.values()] == [10, 5, 20]
    assert (verdict.versus_alone.outcome, verdict.versus_trivial.outcome) == ("worse", "better")


def test_positions_of_one_sequence_are_one_unit():
    targets = torch.tensor([[0, 1, 2, 1, NO_CLASS]] * 4)
    verdict = judge(targets, together=torch.eye(3)[targets.clamp(min=0)].transpose(1, 2))
    assert (verdict.scores["trivial"]["accuracy"], verdict.versus_trivial.outcome) == (0.5, "too few rows")


def test_next_words_are_compared_by_top_three():
    targets = 2 + ROWS % 10
    verdict = judge(targets, ModelMetadata(preparation={"kind": "next word"}), together=torch.eye(12)[targets])
    assert verdict.scores == {"together": {"top-3 accuracy": 1}, "trivial": {"top-3 accuracy": 0.3}}


@pytest.mark.parametrize(("settings", "has_advice"), [({"rounds": 5}, True), ({"stop_after": 5}, False)])
def test_two_cases_give_no_auc_but_next_steps(settings, has_advice, capsys):
    targets = (ROWS < 2).long()
    verdict = judge(targets, together=torch.stack([2 - targets, 0 * targets], 1))
    assert (verdict.scores["together"]["AUC"], verdict.versus_trivial.outcome) == (None, "too few rows")
    assert mentions(verdict.sentence, "balanced accuracy", "p2pfl evaluate")
    print_verdict(Console(), msgspec.to_builtins(verdict), settings)
    assert ("--rounds auto or --class-weight balanced" in capsys.readouterr().out) == has_advice
