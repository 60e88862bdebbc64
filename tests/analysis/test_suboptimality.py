"""Tests for plots of the excess training loss f(x̄) − f* and the gradient norm of the averaged model."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from p2pfl.analysis import overview, tables
from p2pfl.analysis.measures import curves
from p2pfl.analysis.plots import suboptimality
from p2pfl.analysis.report import figures
from tests.support.synthetic_runs import synthetic_run


@pytest.fixture
def run():
    excess_losses, gradient_norms = [1, 1e-10, 1e-20, 1e-30, 0], [1, np.nan, np.nan, np.nan, 2]
    rounds = pd.DataFrame({"round": range(5), "suboptimality": excess_losses, "gradient_norm": gradient_norms})
    return replace(synthetic_run(rounds=5, data="quadratic:dim=5"), rounds=rounds)


@pytest.mark.slow
def test_metric_measured_in_too_few_rounds_is_not_plotted(run):
    names = [plot.name for plot in suboptimality.plot_suboptimality({"ring": curves(run)}, suffix="-lr-0.1")]
    assert names == ["suboptimality-lr-0.1"]


@pytest.mark.slow
def test_excess_loss_axis_is_logarithmic_and_omits_zero(run):
    (plot,) = suboptimality.plot_suboptimality({"ring": curves(run)})
    (panel,) = plot.figure.axes
    assert panel.get_yscale() == "log"
    assert panel.get_ylabel().replace("\n", " ") == "excess loss of the averaged model f(x̄) − f*"
    assert panel.lines[0].get_ydata().tolist() == [1, 1e-10, 1e-20, 1e-30]


@pytest.mark.exhaustive
def test_run_summary_reports_final_excess_loss(run):
    run.rounds.loc[4, "suboptimality"] = 3.1e-24
    rows = overview.format_summary(overview.summarize_run(run, curves(run))).set_index("")["measured"]
    assert rows["f(x̄) − f* of the averaged model"] == "3.10e-24"
    assert "suboptimality" in [plot.name for plot in figures.plot_run(run, curves(run))]


@pytest.mark.slow
def test_run_from_earlier_release_has_neither_metric(run):
    run = replace(run, rounds=run.rounds[["round"]])
    assert curves(run)["suboptimality"].isna().all()
    assert overview.summarize_run(run, curves(run))["gradient_norm"] is None


def test_excess_loss_formula_is_converted_to_latex():
    assert tables.escape("f(x̄) − f*") == r"$f(\bar{x}) - f^*$"


@pytest.mark.slow
def test_traffic_is_also_shown_in_bits():
    curve = pd.DataFrame({"bytes": [1e6, 2e6, 3e6], "suboptimality": [3.0, 2.0, 1.0], "gradient_norm": 0.0})
    (plot,) = suboptimality.plot_suboptimality({"ring": curve}, costs=["bytes"])
    plot.figure.draw_without_rendering()
    (panel,) = plot.figure.axes
    assert panel.child_axes[0].get_xlim()[1] == 8e6 * panel.get_xlim()[1]
