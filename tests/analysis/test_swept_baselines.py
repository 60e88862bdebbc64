"""Tests that every value of a real sweep has a row, a test and a curve, also if it is a baseline or has no result."""

import json

import pytest

import p2pfl
from p2pfl import plots
from p2pfl.analysis.plots.groups import legend_label
from p2pfl.cli.experiments import analyze
from p2pfl.page.runs.sweep_view import SweepView
from tests.support.messages import mentions

pytestmark = pytest.mark.exhaustive

BASE = {"data": "digits", "model": "logistic", "peers": 4, "rounds": 2, "steps": 2, "diagnostics": False}
SEEDS = {"seed": [0, 1]}
TOPOLOGIES = {"topology": ["ring", "star"]}


@pytest.mark.parametrize(
    ("grids", "options", "panels"),
    [
        ([{"algorithm": ["gossip", "fedavg"], "topology": "ring"}], {}, 1),
        ([{"algorithm": ["alone", "fedavg", "pooled"]}], {"color": "algorithm"}, 1),
        ([{"algorithm": ["gossip", "alone", "fedavg"], **TOPOLOGIES}], {}, 1),
        ([{"algorithm": ["gossip", "gradient-tracking", "fedavg"], **TOPOLOGIES}], {}, 2),
        ([TOPOLOGIES, {"algorithm": "fedavg"}], {"panel": "topology"}, 2),
        ([TOPOLOGIES, {"algorithm": "gradient-tracking"}, {"algorithm": "fedavg"}], {"color": "topology"}, 1),
        ([TOPOLOGIES, {"algorithm": "fedavg"}], {"best": "topology"}, 1),
    ],
)
def test_swept_fedavg_is_ranked_in_every_panel(tmp_path, grids, options, panels):
    frame = p2pfl.sweep(BASE, [grid | SEEDS for grid in grids], out=tmp_path, workers=1)
    expected = frame.loc[frame["algorithm"] == "fedavg", "accuracy_mean"]
    overview = plots.compare(tmp_path, **options)
    rows = overview.table[overview.table["display_name"] == "fedavg"]
    assert len(expected) == 2
    assert rows["mean"].tolist() == pytest.approx([expected.mean()] * panels, rel=1e-5)
    assert (rows["is_best"] | rows["pairs"].eq(2)).all()
    for panel in overview.plot().figure.axes[:panels]:
        ends = [line.get_ydata()[-1] for line in panel.lines if len(line.get_ydata())]
        assert pytest.approx(100 * expected.mean(), rel=1e-5) in ends


@pytest.fixture(scope="module")
def three_way_sweep(tmp_path_factory):
    out = tmp_path_factory.mktemp("sweep")
    grid = {"algorithm": ["gossip", "fedavg"], "compressor": ["none", "top-k:fraction=.5"], **TOPOLOGIES}
    p2pfl.sweep(BASE | {"rounds": 1}, grid, out=out, workers=1)
    return out


@pytest.mark.fast
def test_default_compares_algorithms_beside_a_third_setting(three_way_sweep):
    study = plots.compare(three_way_sweep).study
    panels = [[group.label for group in panel] for panel in study.cells.values()]
    assert study.within == ("compressor",)
    assert panels == [["fedavg", "gossip, ring", "gossip, star"]] * 2
    assert not any(study.block_baselines(within) for within in study.cells)


@pytest.mark.fast
def test_sentences_never_call_a_baseline_a_topology(three_way_sweep):
    overview = plots.compare(three_way_sweep, color="compressor")
    text = " ".join([*overview.answer, *map(overview.study.row_name, overview.study.groups)]).replace(" = ", "=")
    assert "algorithm=fedavg" in text
    assert "topology=fedavg" not in text


@pytest.mark.fast
def test_topologies_beside_a_baseline_are_labeled_with_their_algorithm(three_way_sweep):
    study = plots.compare(three_way_sweep, color="topology").study
    assert {legend_label(study, group) for group in study.groups} == {"fedavg", "gossip on ring", "gossip on star"}


@pytest.mark.fast
def test_methods_beside_a_baseline_begin_with_their_algorithm(tmp_path):
    grids = [{"topology": "ring"}, {"topology": "star", "lr": 0.5}, {"algorithm": "fedavg", "lr": 0.25}]
    p2pfl.sweep(BASE | {"rounds": 1, "lr": 0.1}, grids, out=tmp_path, workers=1)
    labels = {group.label for group in plots.compare(tmp_path).study.groups}
    assert labels == {"gossip, ring, lr=0.1", "gossip, star, lr=0.5", "fedavg, lr=0.25"}


def test_values_that_give_equal_recipes_have_their_own_rows(tmp_path):
    p2pfl.sweep(BASE, {"evaluate_every": [1, 2]}, out=tmp_path, workers=1)
    assert plots.compare(tmp_path).table["evaluate_every"].tolist() == ["1", "2"]


def test_missing_shard_is_named_beside_every_ranking(tmp_path, capsys):
    from scipy.stats import ttest_rel

    grid = {"seed": [0, 1, 2], "topology": ["ring", "star", "complete"]}
    for shard in ("1/3", "2/3"):
        frame = p2pfl.sweep(BASE | {"alpha": 0.1}, grid, out=tmp_path, shard=shard, workers=1)
    accuracies = frame.groupby("topology")["accuracy_mean"].agg(list)
    analyze.command([tmp_path], latex=True, json=True)
    result = json.loads(capsys.readouterr().out)
    (lead,) = result["leads"]
    assert lead["label"] == accuracies.map(sum).idxmax()
    assert lead["holm_p"] == pytest.approx(ttest_rel(*accuracies).pvalue, rel=1e-4)
    assert mentions(result["answer"][0], "6 of 9")
    assert [run["settings"]["topology"] for run in result["absent"]] == ["complete"] * 3
    assert [group["missing"] for group in result["groups"]] == [0, 0, 3]
    overview = plots.compare(tmp_path)
    files = ("report.html", "overview.tex", "comparison.tex", "tests.tex")
    texts = [(tmp_path / "plots" / name).read_text(encoding="utf-8") for name in files]
    texts += [result["answer"][1], overview.caption, overview.plot().caption, *SweepView(tmp_path).snapshot()["absent"]]
    assert sum("topology=complete" in text for text in texts) == 8
    assert "best" not in overview.formatted["p, Holm"].tolist()
