"""Tests for custom metrics in reports, where each metric gets one plot."""

import pytest

import p2pfl
from p2pfl.analysis import measures, overview
from p2pfl.analysis.measures import custom_metric_curves
from p2pfl.analysis.plots.custom_metrics import plot_custom_metrics
from p2pfl.analysis.settings.display_labels import for_display

SMALL = {"peers": 3, "rounds": 2, "steps": 1, "data": "digits", "model": "logistic", "validation": 0.1}


def progress(model, round) -> float:
    return round


def network_metrics(models, round) -> dict[str, float]:
    return {"count": len(models), "twice": 2 * round}


@pytest.mark.slow
def test_custom_curves_include_peer_means_and_network_metrics() -> None:
    run = p2pfl.simulate(**SMALL, metrics=[progress, network_metrics])
    assert custom_metric_curves(run).to_dict("list") == {"progress": [1, 2], "count": [3, 3], "twice": [2, 4]}


@pytest.mark.exhaustive
def test_each_custom_metric_has_plot_with_one_line_per_run() -> None:
    runs = {
        "a": p2pfl.simulate(**SMALL, metrics=[progress, network_metrics]),
        "b": p2pfl.simulate(**SMALL, metrics=progress),
    }
    curves = {label: measures.curves(run) for label, run in runs.items()}
    plots = {
        plot.name: plot.figure for plot in plot_custom_metrics({label: [run] for label, run in runs.items()}, curves)
    }
    assert {name: len(figure.axes[0].lines) for name, figure in plots.items()} == {
        "metric-progress": 2,
        "metric-count": 1,
        "metric-twice": 1,
    }
    plain = p2pfl.simulate(**SMALL)
    assert plot_custom_metrics({"a": [plain]}, {"a": measures.curves(plain)}) == []


@pytest.mark.slow
def test_run_summary_has_final_custom_metric_values() -> None:
    run = p2pfl.simulate(**SMALL, metrics=[progress, network_metrics])
    summary = overview.summarize_run(run, measures.curves(run))
    assert summary["metrics"] == {"progress": 2, "count": 3, "twice": 4}
    rows = overview.format_summary(summary).set_index("")["measured"]
    assert rows["progress, your metric"] == "2"
    assert "progress (custom metric)" in set(for_display(overview.format_summary(summary))[""])
