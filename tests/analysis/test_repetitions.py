"""Tests for comparing live runs that repeat a seed."""

import numpy as np
import pytest
from scipy import stats

from p2pfl.analysis import tables
from p2pfl.analysis.report.sweep_overview import SweepOverview
from p2pfl.analysis.study import study
from tests.support.synthetic_runs import synthetic_run


def live_run(topology: str, seed: int, accuracy: float):
    run = synthetic_run(topology, peers=3, rounds=1, seed=seed, simulated=False)
    run.metrics["test_accuracy"] = accuracy
    run.summary["accuracy"] = {"mean": accuracy, "worst": accuracy}
    return run


@pytest.mark.slow
def test_repetitions_count_as_one_seed_in_means_and_tests():
    ring = [live_run("ring", 0, accuracy) for accuracy in (0.8, 0.85, 0.9)] + [live_run("ring", 1, 0.65)]
    star = [live_run("star", 0, 0.5), live_run("star", 0, 0.6), live_run("star", 1, 0.45)]
    compared = study(ring + star)
    (comparison,) = compared.comparisons()
    assert comparison.test.n == 2
    assert comparison.test.t_p == pytest.approx(stats.ttest_rel([0.85, 0.65], [0.55, 0.45]).pvalue)
    expected = [2, 4, 0.75, np.std([0.85, 0.65], ddof=1)]
    row = tables.comparison_table(compared).iloc[0]
    assert row[["seeds", "runs", "accuracy", "accuracy_std"]].tolist() == pytest.approx(expected)
    assert SweepOverview(compared).table.iloc[0][["seeds", "runs", "mean", "std"]].tolist() == pytest.approx(expected)
    assert compared.groups[0].mean["accuracy"].tolist() == pytest.approx([0.75])


@pytest.mark.slow
def test_repetitions_of_one_seed_have_a_spread_but_no_significance():
    runs = [live_run(name, 0, base + step) for name, base in (("ring", 0.8), ("star", 0.2)) for step in (0, 0.01, 0.02)]
    overview = SweepOverview(study(runs))
    assert overview.table["std"].tolist() == pytest.approx([0.01, 0.01])
    (lead,) = overview.leads
    assert (lead.p, lead.is_significant) == (None, False)
    assert "fewer than two seeds" in overview.answer[-1]
