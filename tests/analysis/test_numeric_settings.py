"""Tests for parsing numeric setting values and plotting results against them."""

import math

import numpy as np
import pytest

from p2pfl.analysis.plots import setting_sweeps
from p2pfl.analysis.plots.style import line_styles
from p2pfl.analysis.settings.numeric_settings import NumericSetting, parse_numeric_setting
from p2pfl.analysis.statistics import MeanStd
from p2pfl.analysis.study import study
from tests.support.synthetic_runs import synthetic_run


def test_numbers_are_parsed_from_values_or_varying_option():
    assert parse_numeric_setting("lr", [0.1, "0.3"]).by_value == {"0.1": 0.1, "0.3": 0.3}
    options = parse_numeric_setting("compressor", ["top-k:ratio=.1,momentum=1", "top-k:ratio=.01,momentum=1"])
    assert (options.name, list(options.by_value.values())) == ("ratio of top-k", [0.1, 0.01])


@pytest.mark.parametrize("values", [["ring", "star"], [0.1, 0.1], [True, False], ["top-k:ratio=.1", "quantize:bits=8"]])
def test_non_numeric_or_constant_values_return_none(values):
    assert parse_numeric_setting("anything", values) is None


def test_zero_means_infinity_only_for_unlimited_settings():
    assert parse_numeric_setting("alpha", [0, 0.1]).by_value["0"] == math.inf
    assert parse_numeric_setting("prox", [0, 0.1]).by_value["0"] == 0


@pytest.mark.parametrize(
    ("values", "is_log_spaced"),
    [([4, 8, 16, 32], True), ([1, 2, 3, 4], False), ([0, 1, 10], False), ([0.02, 0.1, 0.3], True)],
)
def test_log_spaced_values_are_detected(values, is_log_spaced):
    assert parse_numeric_setting("peers", values).is_log_spaced is is_log_spaced


@pytest.mark.exhaustive
def test_sweep_plots_each_numeric_setting_with_one_line_per_group():
    runs = [
        synthetic_run(t, rounds=3, peers=n, seed=s, lr=lr)
        for t in ("ring", "complete")
        for n in (4, 8, 16)
        for s in (0, 1)
        for lr in (0.1, 0.2)
    ]
    (plot,) = setting_sweeps.plot_numeric_settings(study(runs))  # two values of lr are too few for a curve
    assert plot.name == "over-peers"
    accuracy, distance = plot.figure.axes
    assert (accuracy.get_xlabel(), accuracy.get_xscale(), distance.get_yscale()) == ("peers", "log", "log")
    (legend,) = plot.figure.legends
    assert {text.get_text() for text in legend.get_texts()} == {
        f"{topology}, lr = {lr}" for topology in ("ring", "complete") for lr in (0.1, 0.2)
    }
    plot.figure.canvas.draw()
    assert [label.get_text() for label in accuracy.get_xticklabels()] == ["4", "8", "16"]
    finals = [run.metrics["test_accuracy"].iloc[-8:].mean() for run in runs if _has_settings(run, "ring", 8, 0.1)]
    line = next(container for container in accuracy.containers if container.get_label() == "ring, lr = 0.1")
    assert line.lines[0].get_ydata()[1] == pytest.approx(100 * np.mean(finals))


def _has_settings(run, topology, peers, lr):
    return (run.recipe.topology, run.recipe.peers, run.recipe.lr) == (topology, peers, lr)


@pytest.mark.slow
def test_groups_are_sorted_by_compared_number():
    result = study([synthetic_run(rounds=2, peers=n) for n in (16, 4, 9)])
    assert [group.label for group in result.groups] == ["4", "9", "16"]
    best = max(result.groups, key=lambda group: next(iter(group.ended_with("accuracy").values())))
    assert {test.against for test in result.comparisons()} == {best.label}


@pytest.mark.slow
def test_distance_within_rounding_error_is_not_plotted():
    rates = NumericSetting("lr", {"0.1": 0.1, "0.2": 0.2, "0.3": 0.3})
    final_accuracies = {name: {lr: MeanStd(0.5, None, 1) for lr in (0.1, 0.2, 0.3)} for name in ("ring", "complete")}
    distances = {"ring": {0.1: MeanStd(0.4, None, 1)}, "complete": {0.1: MeanStd(3e-14, None, 1)}}
    _, distance = setting_sweeps.plot_metric_vs_setting(
        rates, final_accuracies, "accuracy", distances, line_styles(final_accuracies)
    ).axes
    assert [container.get_label() for container in distance.containers] == ["ring"]
