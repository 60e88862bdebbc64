"""Tests for sweeps over lists of grids, and for ranking their methods with and without test data."""

import pandas as pd
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl import plots
from p2pfl.analysis.settings.methods import find_bundle
from p2pfl.cli.experiments import analyze
from p2pfl.errors import UsageError
from p2pfl.page.runs.sweep_view import SweepView

pytestmark = pytest.mark.exhaustive

INPUTS = torch.randn(4, 80, 3, generator=torch.Generator().manual_seed(0))
METHODS = [
    {"algorithm": "gossip", "lr": 0.5, "seed": [0, 1]},
    {"algorithm": "choco:gamma=.1", "compressor": "top-k:fraction=.2", "lr": 0.1, "seed": [0, 1]},
    {"algorithm": "fedavg", "lr": 0.01, "seed": [0, 1]},
]


def linear():
    return nn.Linear(3, 2)


def decline(model, round):
    return 10.0**-round


def sweep(grid, out, **settings):
    clients = [(inputs, (inputs[:, 0] > 0).long()) for inputs in INPUTS]
    base = {"model": linear, "clients": clients, "rounds": 4, "steps": 2, "optimizer": "sgd:weight_decay=.01"}
    return p2pfl.sweep(base | settings, grid, out=out, workers=1)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("other", "pairs", "is_bundle"),
    [
        ("lr", "a1 a2 b1 b2", False),
        ("lr", "a1 a2 b1 b2 c1", False),
        ("lr", "a1 b2", True),
        ("lr", "a1 a2 b2 b3", True),
        ("lr", "a1 b1 c2 d2", True),
        ("participation", "a1 b2", True),
        ("participation", "a1 a2 b1 b2", False),
        ("alpha", "a1 b2", False),
        ("attack", "a1 b2", False),
    ],
)
def test_settings_form_a_method_unless_panels_compare_them(other, pairs, is_bundle):
    settings = [{"algorithm": algorithm, other: value} for algorithm, value in pairs.split()]
    assert bool(find_bundle(settings, "algorithm", [other])) == is_bundle


def test_list_of_grids_runs_each_combination_once(tmp_path):
    from sklearn.model_selection import ParameterGrid

    grids = [{"lr": [0.1, 0.2], "seed": [0]}, {"lr": [0.2], "seed": [0, 1]}]
    sweep(grids[0], tmp_path)
    frame = sweep(grids, tmp_path)
    expected = pd.DataFrame(list(ParameterGrid(grids))).drop_duplicates()
    assert frame[["lr", "seed"]].to_dict("records") == expected.to_dict("records")
    assert len(list(tmp_path.glob("*/summary.json"))) == 3
    with pytest.raises(UsageError, match="dict"):
        sweep(["lr"], tmp_path)


def test_sampled_fedavg_shares_a_panel_with_decentralized_methods(tmp_path):
    server = {"algorithm": "fedavg", "participation": 0.5, "weighting": "examples"}
    sweep([{"algorithm": "gossip"}, server, server | {"reset_optimizer": True}], tmp_path)
    (groups,) = plots.compare(tmp_path).study.blocks.values()
    assert {group.label for group in groups} == {
        "gossip",
        "fedavg, weighting=examples, participation=0.5",
        "fedavg, weighting=examples, participation=0.5, reset_optimizer=True",
    }


def test_methods_without_test_set_are_ranked_by_the_objective(tmp_path):
    from scipy.stats import ttest_rel

    frame = sweep(METHODS, tmp_path, metrics=decline)
    objectives = frame.groupby("lr")["train_objective"].agg(list)
    analyze.command([tmp_path], csv=True, latex=True)
    table = pd.read_csv(tmp_path / "plots/overview.csv").set_index("lr")
    assert table["is_best"].to_dict() == {0.5: True, 0.1: False, 0.01: False}
    tests = pd.read_csv(tmp_path / "plots/tests.csv").set_index("method")
    expected = 1.5 * ttest_rel(objectives[0.01], objectives[0.5]).pvalue
    assert tests.loc["fedavg, lr=0.01", "p, paired t"] == pytest.approx(expected, rel=1e-9)
    assert pd.read_csv(tmp_path / "plots/comparison.csv")["metric_decline"].tolist() == pytest.approx([1e-4] * 3)
    figures = {plot.name: plot.figure for plot in plots.plot_study(plots.compare(tmp_path).study)[""]}
    for name in ("objective", "suboptimality", "metric-decline"):
        panels = [(panel.get_xlabel(), panel.get_yscale(), len(panel.lines)) for panel in figures[name].axes]
        assert panels == [("rounds", "log", 3), ("sent per peer (MB)", "log", 3)]
    shown = sorted(run["loss"] for run in SweepView(tmp_path).snapshot()["runs"])
    assert shown == pytest.approx(sorted(frame["train_objective"]), rel=1e-4)


def test_local_training_loss_ranks_no_run(tmp_path):
    sweep({"lr": [0.001, 0.5]}, tmp_path, diagnostics=False)
    assert plots.compare(tmp_path, best="lr").table["is_best"].tolist() == [False, False]
    page = SweepView(tmp_path).snapshot()
    assert (page["metric"], bool(page["unranked"])) == ("train_loss", True)


def test_best_tuning_is_selected_on_the_tuned_models(tmp_path):
    test = INPUTS[0], (INPUTS[0, :, 0] > 0).long()
    frame = sweep({"tune": [0, 200]}, tmp_path, rounds=1, lr=0.05, validation=0.2, test=test)
    overview = plots.compare(tmp_path, best="tune")
    assert (overview.study.best.by, overview.table["tune"][0]) == ("validation_accuracy", 200)
    assert overview.table["mean"][0] == p2pfl.load_run(frame["folder"][1]).summary["tuned"]["mean"]


def test_clients_with_opposite_labels_are_also_ranked_on_their_own_data(tmp_path):
    clients = []
    for inputs, sign in zip(INPUTS, (1, 1, 1, -1), strict=True):
        labels = (sign * inputs[:, 0] > 0).long()
        clients.append({"train": (inputs[:60], labels[:60]), "test": (inputs[60:], labels[60:])})
    sweep({"tune": [0, 50]}, tmp_path, clients=clients, lr=0.5, validation=0.2)
    analyze.command([tmp_path], csv=True)
    own = pd.read_csv(tmp_path / "plots/overview-own.csv")
    assert own["is_best"].tolist() == [False, True]
    assert own["mean"][0] < 0.8 < 0.9 < own["mean"][1]
    selected = plots.compare(tmp_path, best="tune", on_own_data=True).study
    assert (selected.best.by, selected.groups[0].at) == ("own_validation_accuracy", 50)
    assert [run["own"] for run in SweepView(tmp_path).snapshot()["runs"]] == pytest.approx(own["mean"].tolist())
