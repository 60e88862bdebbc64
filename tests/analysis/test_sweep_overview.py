"""Tests for the overview of a sweep: its grouping, tests, seed counts, names, figure and LaTeX table."""

import math
from dataclasses import replace
from functools import cache
from itertools import combinations

import msgspec
import pytest

from p2pfl import plots
from p2pfl.analysis import tables
from p2pfl.analysis.plots import style
from p2pfl.analysis.report.sweep_overview import SweepOverview
from p2pfl.analysis.statistics import holm
from p2pfl.analysis.study import study
from p2pfl.errors import UsageError
from tests.support.messages import mentions, naming
from tests.support.synthetic_runs import synthetic_run

pytestmark = pytest.mark.exhaustive

ACCURACIES = {
    ("ring", "gossip"): (0.50, 0.53, 0.51),
    ("ring", "d2"): (0.60, 0.64, 0.63),
    ("ring", "relay"): (0.58, 0.57, 0.62),
    ("star", "gossip"): (0.80, 0.84, 0.81),
    ("star", "d2"): (0.70, 0.71, 0.74),
    ("star", "relay"): (0.75, 0.83, 0.78),
}


@cache
def template():
    return synthetic_run(rounds=2, peers=4)


def seeds(accuracies, **settings):
    """Return one run per accuracy, with the seeds 0, 1 and so on."""
    return [
        replace(
            template(),
            recipe=msgspec.structs.replace(template().recipe, seed=seed, **settings),
            metrics=template().metrics.assign(test_accuracy=accuracy),
            summary={**template().summary, "accuracy": {"mean": accuracy, "worst": accuracy}},
        )
        for seed, accuracy in enumerate(accuracies)
    ]


def grid(**settings):
    return [run for (t, a), values in ACCURACIES.items() for run in seeds(values, topology=t, algorithm=a, **settings)]


def overview_of(runs, failed=(), target=None, **options):
    return SweepOverview(study(runs, failed, **{"color": "auto"} | options), target)


def test_algorithms_are_tested_against_best_with_all_pairs_as_family():
    from scipy.stats import ttest_rel

    pairs = [(a, b) for a, b in combinations(ACCURACIES, 2) if a[0] == b[0]]
    corrected = holm([ttest_rel(ACCURACIES[a], ACCURACIES[b]).pvalue for a, b in pairs])
    expected = dict(zip(map(frozenset, pairs), corrected, strict=True))
    overview = overview_of(grid())
    tested = overview.table.dropna(subset="against")
    assert tested["against"].tolist() == ["d2", "d2", "gossip", "gossip"]
    for row in tested.itertuples():
        pair = frozenset({(row.topology, row.algorithm), (row.topology, row.against)})
        assert row.holm_p == pytest.approx(expected[pair], rel=1e-9)
    assert mentions(overview.caption, "paired by seed", "best algorithm", "Holm", "6 tests")
    assert r"\textbf{62.3 $\pm$ 2.1}" in overview.to_latex()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "facts"),
    [
        ({"color": "algoritm"}, ("--color", "no such setting", "'algorithm'")),
        ({"panel": "lr"}, ("--panel", "lr", "does not vary")),
        ({"color": "seed"}, ("seed", "averaged")),
        ({"color": "topology", "panel": "topology"}, ("--panel", "already", "algorithm")),
        ({"best": "algorithm", "panel": "topology"}, ("no setting to compare",)),
    ],
)
def test_unavailable_settings_are_rejected(options, facts):
    with pytest.raises(UsageError, match=naming(*facts)):
        study(grid(), **options)


@pytest.mark.parametrize(
    ("third", "rival", "is_significant"),
    [((0.50, 0.53, 0.51), "d2", True), ((0.20, 0.90, 0.50), "relay", False), ((0.5,), "relay", False)],
)
def test_lead_is_significant_only_over_all_others(third, rival, is_significant):
    runs = seeds((0.80, 0.84, 0.81), algorithm="gossip") + seeds((0.70, 0.72, 0.72), algorithm="d2")
    (lead,) = overview_of(runs + seeds(third, algorithm="relay")).leads
    assert (lead.group.label, lead.rival.label, lead.is_significant) == ("gossip", rival, is_significant)


def test_third_setting_adds_rows_of_panels():
    overview = overview_of(grid(alpha=0.1) + grid(alpha=1.0), color="topology", panel="algorithm")
    panels = overview.plot().figure.axes
    assert [panel.get_title() for panel in panels[2:4]] == ["alpha = 0.1, relay", "alpha = 1, d2"]
    assert panels[0].get_gridspec().get_geometry() == (2, 3)


def test_failed_and_missed_seeds_are_counted():
    lucky = seeds((0.9, 0.9, 0.9), algorithm="d2")
    runs = [lucky[0], *seeds((0.5, 0.6, 0.8), algorithm="gossip")]
    overview = overview_of(runs, [*lucky[1:], *seeds((0, 0, 0), algorithm="relay")], target=0.7)
    assert overview.formatted.to_numpy().tolist() == [
        ["d2", "1/3", "90.0", "–", "∞ (1/3)"],
        ["gossip", "3", "63.3 ± 15.3", "best finished", "∞ (1/3)"],
        ["relay", "0/3", "–", "–", "∞ (0/3)"],
    ]
    legend = [text.get_text() for text in overview.plot().figure.legends[0].get_texts()]
    assert legend[:3] == ["d2 (1 seed, 2 failed)", "gossip (3 seeds)", "relay (0 seeds, 3 failed)"]
    details = tables.format_comparison(tables.comparison_table(overview.study, 0.7), ["algorithm"], ["to_rounds"])
    assert details["rounds to target"].tolist() == ["1.0", "1.0 (1 of 3)", "–"]


@pytest.mark.parametrize(("other", "pairs"), [((0.25,), 1), ((0.25, 0.5), 2)])
def test_one_pair_or_equal_differences_give_no_p_value(other, pairs):
    overview = overview_of(seeds(other, algorithm="d2") + seeds((0.5, 0.75, 0.75), algorithm="gossip"))
    assert overview.table["pairs"][0] == pairs
    assert math.isnan(overview.table["holm_p"][0])
    assert mentions(overview.caption, "no test")


@pytest.mark.parametrize("width", [85, 180])
def test_each_panel_shows_its_best_learning_rates(width):
    faster = seeds((0.9, 0.9, 0.9), topology="star", algorithm="d2", lr=0.3)
    with style.width(width):
        figure = overview_of(grid(lr=0.1) + faster, best="lr").plot().figure
    figure.draw_without_rendering()
    legends = [panel.get_legend() for panel in figure.axes]
    assert [legend.get_texts()[0].get_text() for legend in legends] == [f"d2 (lr = {x}, 3 seeds)" for x in (0.1, 0.3)]
    for box in (legend.get_window_extent() for legend in legends):
        assert figure.bbox.contains(*box.min)
        assert figure.bbox.contains(*box.max)
        assert not any(box.overlaps(panel.bbox.padded(-1)) for panel in figure.axes)


def test_custom_algorithm_does_not_take_name_of_another():
    runs = seeds((0.5,), algorithm="gossip") + seeds((0.6,), algorithm="mine.py:lazy")
    runs[1].summary["algorithm_name"] = "gossip"
    assert overview_of(runs).formatted["algorithm"].tolist() == ["gossip", "lazy"]


def test_real_sweep_shows_custom_names_and_runs_that_never_started(tmp_path):
    import p2pfl

    def custom(name, update):
        return p2pfl.Algorithm(name, begin=lambda model: {}, send=lambda local, memory: (local.after,), update=update)

    def exit_program(local, own, mixed, memory):
        if mixed[0].shape[-1] >= 200:  # not on the small tensors with which algorithms are checked beforehand
            raise SystemExit(3)
        return mixed[0], memory

    mine = custom("My SGD", lambda local, own, mixed, memory: (mixed[0], memory))
    axes = {"algorithm": [custom("quits", exit_program), "d2", mine], "topology": ["complete", "exponential"]}
    p2pfl.sweep({"data": "quadratic:dim=200", "peers": 8, "rounds": 2, "steps": 1}, axes, out=tmp_path, workers=1)
    table = plots.compare(tmp_path).table
    assert table["display_name"].tolist() == ["d2", "My SGD", "quits"] * 2
    assert table["failed"].tolist() == [0, 0, 1, 1, 0, 1]


def test_caption_counts_included_runs_that_ended_early():
    """A run that is passed as a folder of its own is included even if it diverged."""
    runs = grid()
    assert "ended early" not in overview_of(runs).caption
    runs[0].summary.update(error="the training loss became inf", stopped=True)
    runs[4].summary.update(stopped=True)
    assert mentions(overview_of(runs).caption, "2 runs", "ended early", "last measured")
