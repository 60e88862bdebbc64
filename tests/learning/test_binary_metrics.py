"""Tests for AUC, sensitivity and specificity."""

import pytest
import torch

from p2pfl.learning.decision import positive_class
from p2pfl.learning.inference.binary_metrics import calibration, compute_binary_metrics, wilson_interval


def _outputs(scores):
    return torch.tensor([[0.0, score] for score in scores])


def test_metrics_match_hand_computed_values():
    metrics = compute_binary_metrics(_outputs([2, 1, -1, 1, -3]), torch.tensor([1, 1, 1, 0, 0]))
    assert (metrics.cases, metrics.others) == (3, 2)
    assert metrics.sensitivity == pytest.approx(2 / 3)
    assert metrics.specificity == pytest.approx(1 / 2)
    assert metrics.auc == pytest.approx(4.5 / 6)  # pairs: 2>1, 2>-3, 1=1 counts half, 1>-3, -1<1, -1>-3


@pytest.mark.parametrize(
    ("labels", "case"),
    [
        (("no", "yes"), "yes"),
        (("0", "1"), "1"),
        (("ja", "nein"), "ja"),
        (("ill", "not ill"), "ill"),
        (("case", "control"), "case"),
        (("benign", "malignant"), "malignant"),
        (("normal", "notable"), "notable"),
        (("cancer", "no_cancer"), "cancer"),
        (("cancer", "cancer-free"), "cancer"),
        (("non-smoker", "smoker"), "smoker"),
        (("diabetic", "nondiabetic"), "diabetic"),
        (("Spam", "notSpam"), "Spam"),
        (("melanoma", "nevus"), "melanoma"),
        (("healthy", "not healthy"), "not healthy"),
        (("abnormal", "normal"), "abnormal"),
        (("-1", "1"), "1"),
        (("NEGATIVE", "POSITIVE"), "POSITIVE"),
    ],
)
def test_positive_class_is_chosen_by_label_name(labels, case):
    assert positive_class(labels) == (labels.index(case), "name")


def test_names_decide_in_either_order():
    pairs = (
        "1/2,stage 1/stage 4,stage-2/stage-10,N0/N1,0.0/1.0,B/M,HER2-/HER2+,uninfected/pneumonia,well/sick,"
        "survived/died,survivor/nonsurvivor,ham/spam,legit/fraud,loyal/churn,paid/default,healthy/unhealthy,good/bad"
    )
    for pair in pairs.split(","):
        labels = pair.split("/")
        assert (positive_class(labels), positive_class(labels[::-1])) == ((1, "name"), (0, "name")), pair


def test_first_class_can_be_positive():
    outputs, targets = _outputs([-2, -1, 1, -1, 3]), torch.tensor([0, 0, 0, 1, 1])
    metrics = compute_binary_metrics(outputs, targets, positive_class=0)
    assert (metrics.cases, metrics.others) == (3, 2)
    assert (metrics.sensitivity, metrics.specificity, metrics.auc) == (
        pytest.approx(2 / 3),
        0.5,
        pytest.approx(4.5 / 6),
    )


def test_only_sensitivity_is_defined_without_negatives():
    metrics = compute_binary_metrics(_outputs([2, -1]), torch.tensor([1, 1]))
    assert (metrics.auc, metrics.sensitivity, metrics.specificity) == (None, 0.5, None)


@pytest.mark.slow
def test_auc_matches_scikit_learn():
    from sklearn.metrics import roc_auc_score

    generator = torch.Generator().manual_seed(3)
    scores = torch.randint(0, 20, (300,), generator=generator).double()
    targets = torch.randint(0, 2, (300,), generator=generator)
    expected = roc_auc_score(targets.numpy(), scores.numpy())
    assert compute_binary_metrics(_outputs(scores.tolist()), targets).auc == pytest.approx(expected)


def test_wilson_interval_matches_reference_values():
    assert wilson_interval(5, 10) == pytest.approx((0.2366, 0.7634), abs=1e-4)
    assert wilson_interval(0, 10) == pytest.approx((0, 1 - 0.025**0.1), abs=1e-4)
    assert wilson_interval(0, 0) is None


@pytest.mark.parametrize("labels", [("cat", "dog"), ("M", "F"), ("type 1", "gestational")])
def test_second_class_is_positive_unless_names_decide(labels):
    assert positive_class(labels) == (1, "order")


def test_calibration_is_brier_score_and_ratio_of_observed_to_expected_cases():
    outputs = torch.tensor([[0.25, 0.75]] * 4).log()
    assert calibration(outputs, torch.tensor([1, 1, 1, 0]), 1) == pytest.approx((3 / 16, 1))
    assert calibration(outputs, torch.tensor([1, 0, 0, 0]), 0) == pytest.approx((7 / 16, 3))
    assert calibration(_outputs([-1000]), torch.tensor([1]), 1) == (1, None)
