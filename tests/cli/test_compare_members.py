"""Tests for measuring which members gain from training together: test metrics and a significance test."""

import io

import pytest
import torch
from rich.console import Console

from p2pfl.cli.demo.gains_table import print_gains
from p2pfl.data.examples import NO_CLASS, Data, Examples
from p2pfl.demo.members import compare_members, figures, paired_verdict
from p2pfl.demo.scenarios import SCENARIOS


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("gained", "lost", "expected"),
    [
        (0, 0, "no clear difference"),
        (5, 0, "no clear difference"),
        (6, 0, "gains"),
        (0, 6, "loses"),
        (8, 2, "no clear difference"),
        (10, 2, "gains"),
        (2600, 2400, "gains"),
        (2550, 2450, "no clear difference"),
    ],
)
def test_verdict_requires_statistical_significance(gained, lost, expected):
    together = torch.tensor([True] * gained + [False] * lost + [True] * 100)
    assert paired_verdict(together, torch.cat([~together[:-100], together[-100:]])) == expected


def test_binary_metrics_include_auc_sensitivity_and_specificity():
    outputs = torch.tensor([[0.0, 1.0], [1.0, 0.0], [0.0, 2.0], [3.0, 0.0]])
    assert figures(outputs, torch.tensor([1, 0, 0, 1])) == {
        "accuracy": 0.5,
        "cases": 2,
        "others": 2,
        "auc": 0.25,
        "sensitivity": 0.5,
        "specificity": 0.5,
    }


def test_multiclass_metrics_contain_only_accuracy():
    assert figures(torch.eye(3), torch.tensor([0, 1, 1])) == {"accuracy": pytest.approx(2 / 3)}


def test_unlabeled_sequence_positions_are_ignored():
    outputs = torch.tensor([[[1.0, 0.0, 1.0], [0.0, 1.0, 0.0], [0.0, 0.0, 0.0]]])  # 1 sequence, 3 classes, 3 positions
    assert figures(outputs, torch.tensor([[0, 0, NO_CLASS]])) == {"accuracy": 0.5}


def test_members_are_compared_on_local_and_combined_test_data():
    held_by = torch.tensor([0] * 8 + [1] * 8)
    targets = torch.tensor([0] * 8 + [1] * 8)
    part = Examples(torch.zeros(16, 1), targets, held_by=held_by)
    data = Data("some", part, part, "classification", (1,), 2, ("no", "yes"), {}, holders=("North", "South"))

    def always(label):
        return lambda examples: torch.nn.functional.one_hot(torch.full((len(examples),), label), 2).float()

    def perfect(name):
        return lambda examples: torch.nn.functional.one_hot(examples.targets, 2).float()

    north, south = compare_members(data, {"north": "North", "south": "South"}, perfect, lambda name: always(0))
    assert (north["holder"], north["trained_on"], north["tested_on"]) == ("North", 8, 8)
    assert (north["alone"]["accuracy"], north["verdict"]) == (1.0, "no clear difference")
    assert (south["alone"]["accuracy"], south["together"]["accuracy"], south["verdict"]) == (0.0, 1.0, "gains")
    assert (north["everyone"]["tested_on"], north["everyone"]["verdict"]) == (16, "gains")


def test_verdict_is_omitted_without_baseline():
    part = Examples(torch.zeros(2, 1), torch.tensor([0, 1]), held_by=torch.tensor([0, 0]))
    data = Data("some", part, part, "classification", (1,), 2, ("no", "yes"), {}, holders=("North",))
    (north,) = compare_members(data, {"n": "North"}, lambda name: lambda examples: torch.eye(2), lambda name: None)
    assert "verdict" not in north
    assert "alone" not in north
    assert north["together"]["accuracy"] == 1.0


def test_personalized_model_is_reported_beside_the_common_model():
    part = Examples(torch.zeros(8, 1), torch.ones(8).long(), held_by=torch.zeros(8).long())
    data = Data("some", part, part, "classification", (1,), 2, ("no", "yes"), {}, holders=("North",))
    wrong, right = (lambda name, row=row: lambda examples: row.expand(8, 2) for row in torch.eye(2))
    (north,) = compare_members(data, {"n": "North"}, wrong, wrong, right)
    assert (north["together"]["accuracy"], north["verdict"]) == (0, "no clear difference")
    assert (north["personalized"]["accuracy"], north["personalized_verdict"]) == (1, "gains")
    console = Console(file=io.StringIO(), width=120)
    print_gains(console, [north], SCENARIOS["hospital"])
    common, personalized = console.file.getvalue().split("→ personalized model")
    assert ("0 % → 100 %" in common, "0 % → 100 %" in personalized) == (False, True)
