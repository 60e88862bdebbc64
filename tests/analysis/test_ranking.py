"""Tests which group a comparison names as its leader, and what it says beside the ranking."""

from dataclasses import replace
from functools import cache

import msgspec
import numpy as np
import pytest
import torch

import p2pfl
from p2pfl import plots
from p2pfl.analysis import measures, overview, tables
from p2pfl.analysis.loading.find import find_runs
from p2pfl.analysis.report.sweep_overview import SweepOverview
from p2pfl.analysis.study import study
from p2pfl.cli.experiments import analyze
from p2pfl.cli.experiments.analyze_comparison import ComparisonTables
from p2pfl.errors import UsageError
from p2pfl.page.runs.sweep_view import SweepView
from p2pfl.printable import format_percent
from p2pfl.telemetry.run_folder.outcome import Outcome, Participant, SavedModel, Score
from tests.benchmarks.rankings import check_sweep
from tests.support.commands import run_command
from tests.support.messages import mentions, naming
from tests.support.synthetic_runs import synthetic_run

QUADRATIC = {"data": "quadratic:dim=3", "peers": 4, "steps": 1, "rounds": 6}


@cache
def template(rounds=1):
    return synthetic_run(rounds=rounds, peers=3)


def run_with(scores, local_loss=1.0, participants=(), rounds=1, **settings):
    """Return a simulation whose saved models have these scores, and which has no curve of test scores."""
    run = template(rounds)
    model = SavedModel("own", rounds, {name: Score(value) for name, value in scores.items()})
    outcome = Outcome("completed", rounds=rounds, model=model, participants=participants)
    return replace(
        run,
        recipe=msgspec.structs.replace(run.recipe, **settings),
        summary={"peers": 3, "engine": "matrix", "outcome": outcome.to_dict()},
        metrics=run.metrics.assign(test_loss=np.nan, test_accuracy=np.nan, train_loss=local_loss),
    )


def seeds(name, values, **settings):
    return [run_with({name: value}, seed=seed, **settings) for seed, value in enumerate(values)]


def compare(runs, **options):
    return SweepOverview(study(runs, color="auto", **options))


def test_objective_ranks_runs_without_test_data_and_local_loss_ranks_none():
    ring = run_with({"train_objective": 0.8}, local_loss=0.19, topology="ring")
    complete = run_with({"train_objective": 0.57}, local_loss=0.26, topology="complete")
    assert [lead.group.label for lead in compare([ring, complete]).leads] == ["complete"]
    unscored = compare([run_with({}, local_loss=lr, lr=lr) for lr in (0.1, 0.2)], best="lr")
    assert (unscored.leads, unscored.study.best, unscored.study.comparisons()) == ([], None, [])


@pytest.mark.slow
@pytest.mark.parametrize(("other", "reason"), [({"weighting": "examples"}, "weighting"), ({"samples": 9}, "samples")])
def test_different_objectives_have_no_leader(other, reason):
    result = compare([run_with({"train_objective": 0.5}), run_with({"train_objective": 0.6}, **other)])
    assert mentions(result.answer[-1], "no leader", reason)


def test_different_loss_functions_are_ranked_by_a_common_score():
    squared, huber = {"loss": 9.1, "mae": 2.4}, {"loss": 2.2, "mae": 2.6}
    result = study([run_with(squared, loss="mse"), run_with(huber, loss="huber")])
    assert (result.ranking_metric, [group.label for group in result.best_groups(())]) == ("mae", ["mse"])
    assert not study([run_with({"loss": 9.1}, loss="mse"), run_with({"loss": 2.2}, loss="huber")]).can_rank
    assert study([run_with(squared, model="tabm"), run_with(huber, model="tabm:log=1.5")]).ranking_metric == "mae"


@pytest.mark.slow
def test_best_loss_function_is_not_selected_by_its_own_values():
    squared = run_with({"loss": 9.1, "validation_loss": 9.0, "mae": 2.4}, loss="mse")
    huber = run_with({"loss": 2.2, "validation_loss": 2.1, "mae": 2.6}, loss="huber")
    assert study([squared, huber], best="loss").groups[0].at == "mse"


def decaying_sgd(parameters, lr):
    return torch.optim.SGD(parameters, lr=lr, weight_decay=0.5)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("optimizer", "metric"),
    [(decaying_sgd, "test_loss"), ("sgd:weight_decay=.5", "test_loss"), ("adamw:weight_decay=.5", "excess_loss")],
)
def test_weight_decay_changes_the_objective_only_if_it_is_a_penalty(optimizer, metric, tmp_path):
    p2pfl.sweep(QUADRATIC, {"optimizer": ["sgd", optimizer]}, out=tmp_path, workers=1)
    assert plots.compare(tmp_path).study.ranking_metric == SweepView(tmp_path).snapshot()["metric"] == metric
    assert plots.compare(tmp_path, metric="train_objective").study.can_rank == (metric == "excess_loss")


@pytest.mark.slow
def test_group_whose_run_has_overflowed_does_not_lead_with_its_other_runs():
    runs = seeds("train_objective", (0.5, 0.6), lr=0.1)
    runs += [*seeds("train_objective", [0.4], lr=3.0), run_with({}, lr=3.0, seed=1)]
    result = compare(runs)
    assert (result.leads[0].group.label, compare(runs, best="lr").study.groups[0].at) == ("0.1", 0.1)
    assert mentions(result.notes, "a/b")


@pytest.mark.slow
def test_custom_metric_that_ends_as_nan_has_no_final_value():
    run = run_with({"accuracy": 0.5}, rounds=2)
    run = replace(run, metrics=run.metrics.assign(drift=np.where(run.metrics["round"] == 0, 1.0, np.nan)))
    assert "drift" not in measures.final_values(run, measures.curves(run))


@pytest.mark.slow
@pytest.mark.parametrize("metric", ["mae", "consensus_distance_settled"])
def test_metric_without_a_curve_is_plotted_at_the_last_round(metric):
    result = compare([run_with({"mae": lr}, lr=lr, rounds=2) for lr in (0.1, 0.2)], metric=metric)
    points = [line.get_xydata().tolist() for line in result.plot().figure.axes[0].lines if len(line.get_xdata())]
    assert points == [[[2, mean]] for mean in result.table["mean"]]


@pytest.mark.exhaustive
def test_gradient_norm_of_a_quadratic_is_the_same_on_every_graph(tmp_path):
    p2pfl.sweep(QUADRATIC | {"rounds": 100}, {"topology": ["ring", "star", "complete"]}, out=tmp_path, workers=1)
    assert len(plots.compare(tmp_path, metric="gradient_norm").leads[0].ties) == 2


@pytest.mark.exhaustive
def test_runs_with_only_the_local_loss_have_no_best_row():
    result = compare([run_with({}, local_loss=lr + seed, lr=lr, seed=seed) for lr in (0.1, 0.2) for seed in (0, 1)])
    assert mentions(result.answer[-1], "no leader", "local training loss")
    assert list(result.formatted) == ["lr", "seeds", "local training loss"]
    assert not result.table["is_best"].any()


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("dtype", "is_tie"), [("float32", True), ("float64", False)])
def test_rounding_is_a_tie_without_a_p_value(dtype, is_tie):
    runs = seeds("loss", (9.1, 9.5, 8.7), topology="ring", dtype=dtype)
    runs += seeds("loss", (9.1000010, 9.5000011, 8.7000012), topology="star", dtype=dtype)
    (lead,) = compare(runs).leads
    assert (bool(lead.ties), lead.p is None, lead.is_significant) == (is_tie, is_tie, not is_tie)


@pytest.mark.slow
def test_headline_names_the_runner_up_and_the_group_that_prevents_significance():
    runs = seeds("accuracy", (0.80, 0.84, 0.81), topology="complete")
    runs += seeds("accuracy", (0.70, 0.735, 0.71), topology="star")
    runs += seeds("accuracy", (0.20, 0.90, 0.50), topology="ring")
    assert mentions(compare(runs).answer[-1], "complete leads", "star at 71.5 %", "ring at 53.3 %", "not significant")


@pytest.mark.exhaustive
def test_headline_names_the_leader_of_every_panel():
    runs = [
        run_with({"accuracy": 0.9 if (topology == "star") == (alpha == 6) else 0.5}, topology=topology, alpha=alpha)
        for topology in ("ring", "star")
        for alpha in range(1, 7)
    ]
    assert mentions(compare(runs).answer[-1], "ring leads", "alpha = 5", "star leads with alpha = 6")


@pytest.mark.slow
def test_custom_metric_ranks_and_selects_in_the_requested_direction():
    runs = [
        run_with({"accuracy": 1 - lr, "drift": drift / lr}, topology=topology, lr=lr)
        for topology, drift in (("ring", 2.0), ("star", 1.0))
        for lr in (0.1, 0.5)
    ]
    for metric, expected in (("drift:min", ("star", 0.5)), ("drift:max", ("ring", 0.1))):
        result = compare(runs, best="lr", metric=metric)
        assert (result.leads[0].group.label, result.leads[0].group.at) == expected
    shown = tables.format_comparison(tables.comparison_table(result.study), [], tables.main_columns(result.study))
    assert shown["drift"].tolist() == ["20.00", "10.00"]
    with pytest.raises(UsageError, match=naming("drift:min", "drift:max")):
        study(runs, metric="drift")
    with pytest.raises(UsageError, match=naming("drif", "'drift'")):
        study(runs, metric="drif:min")


@pytest.mark.slow
def test_ranking_repeats_the_warnings_of_its_runs():
    slow = Participant("bob", steps=3, planned_steps=100, shortfall="slow")
    improving = synthetic_run("ring", rounds=12, peers=3)
    assert p2pfl.diagnose(improving).state == "still improving"
    other = run_with({"accuracy": 0.1}, participants=(slow,), rounds=12, topology="star")
    result = compare([improving, other])
    for text in (" ".join(result.answer), result.caption):
        assert mentions(
            text, "Still improving (1 run): topology=ring", "bob", "3 of its 100 steps (1 run): topology=star"
        )


@pytest.mark.exhaustive
def test_ranking_warns_of_a_plateau_before_a_scheduled_step():
    settings = {"data": "quadratic", "peers": 4, "steps": 1, "batch_size": 100, "lr": 0.5, "topology": "complete"}
    run = p2pfl.simulate(settings, rounds=20, lr_schedule="steps:every=25", workers=1)
    assert p2pfl.diagnose(run).limit.cause == "rounds"
    assert mentions(compare([run]).warnings, "Too few rounds")


@pytest.mark.slow
def test_columns_of_earlier_releases_keep_their_positions():
    columns = [*tables.comparison_table(study([run_with({"accuracy": 0.5})]))]
    assert columns[columns.index("test_loss") :][:3] == ["test_loss", "test_loss_std", "train_loss"]


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "is_paired"), [("lr", True), ("alpha", False)])
def test_only_equal_partitions_are_called_paired(setting, is_paired):
    runs = seeds("accuracy", (0.5, 0.6), **{setting: 0.1}) + seeds("accuracy", (0.7, 0.9), **{setting: 0.5})
    assert ("paired by seed" in compare(runs).caption) == is_paired


@pytest.mark.slow
def test_one_seed_shows_differences_instead_of_tests():
    result = compare(seeds("accuracy", [0.5], topology="ring") + seeds("accuracy", [0.75], topology="star"))
    assert result.formatted["difference"].tolist() == ["-25.0", "best"]
    assert "test," not in result.notes
    assert ComparisonTables.from_study(result.study, None).tests.empty


@pytest.mark.slow
def test_asynchronous_and_synchronous_methods_share_a_panel():
    runs = seeds("accuracy", [0.5], algorithm="pairwise") + seeds("accuracy", [0.6], wait_for_all=True)
    assert compare(runs).table["is_best"].tolist() == [True, False]


@pytest.mark.slow
def test_baseline_is_never_averaged_over_different_settings():
    alone = [run_with({"accuracy": lr}, algorithm="alone", lr=lr) for lr in (0.1, 0.5)]
    ring = [run_with({"accuracy": 1 - lr}, topology="ring", lr=lr) for lr in (0.1, 0.5)]
    star = [run_with({"accuracy": lr}, topology="star", lr=lr) for lr in (0.1, 0.5)]
    assert study([ring[0], star[0], *alone]).block_baselines(()) == {"alone": 0.1}
    selected = study([*ring, *star, *alone], best="lr")
    assert [selected.group_baselines(group) for group in selected.groups] == [{"alone": 0.1}, {"alone": 0.5}]
    assert selected.block_baselines(()) == {}


def test_percentage_does_not_depend_on_the_order_of_a_sum():
    assert (
        format_percent(np.nextafter(0.8485, 0)) == format_percent(0.8485) == format_percent(float(np.float32(0.8485)))
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [7, 6, 15], ids=["quadratic", "equal-models", "no-test-set"])
def test_leader_agrees_with_an_evaluation_of_the_saved_models(number, tmp_path):
    counts = check_sweep(number, tmp_path)
    assert counts["clear and named"] + counts["tie"] == counts["panels"] == 1
    assert not any(name.isupper() for name in counts)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("decay", "metric"), [(0, "excess_loss"), (0.5, "test_loss")])
def test_quadratic_of_an_earlier_release_has_an_excess_loss_only_without_weight_decay(decay, metric, tmp_path):
    run = p2pfl.simulate(QUADRATIC, topology="ring", optimizer=f"sgd:weight_decay={decay}", out=tmp_path)
    expected = run.outcome.mean("train_objective") - run.summary["lowest"]
    summary = {key: value for key, value in run.summary.items() if key != "outcome"}
    (tmp_path / "summary.json").write_bytes(msgspec.json.encode(summary))
    result = study(find_runs([tmp_path]))
    assert result.ranking_metric == metric
    assert result.groups[0].final_observations("excess_loss") == pytest.approx([] if decay else [expected], rel=1e-4)


@pytest.mark.exhaustive
def test_sweep_analysis_and_page_show_the_same_values(tmp_path, monkeypatch, capsys):
    settings = [f"--{name}={value}" for name, value in (QUADRATIC | {"rounds": 20}).items()]
    settings += ["--grid=topology=ring,complete", "--at-once=1", f"--out={tmp_path}"]
    _, printed, _ = run_command(monkeypatch, capsys, "sweep", *settings)
    (ring,) = find_runs(list(tmp_path.glob("ring-*")))
    curve = measures.curves(ring)
    facts = overview.summarize_run(ring, curve)
    assert facts["excess_loss"] == pytest.approx(ring.outcome.mean("loss") - ring.summary["lowest"], rel=1e-4)
    analyze.command([tmp_path])
    compared = capsys.readouterr().out
    for key in ("consensus_distance", "excess_loss"):
        assert facts[key] == pytest.approx(curve[key].iloc[-1], rel=1e-5)
        assert mentions(printed, overview.format_fact(facts, key))
        assert mentions(compared, overview.format_fact(facts, key))
    page = SweepView(tmp_path).snapshot()
    assert (page["metric"], page["runs"][1]["loss"]) == ("excess_loss", facts["excess_loss"])
    assert page["runs"][1]["curve"][-1][1] == pytest.approx(facts["excess_loss"], rel=1e-3)
    assert sorted(page["warnings"].split()) == sorted(plots.compare(tmp_path).warnings.split())
