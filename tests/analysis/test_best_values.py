"""Tests for selecting each group's best value of a setting, and for counting failed runs."""

from dataclasses import replace

import pytest

from p2pfl.analysis import tables
from p2pfl.analysis.best_values import describe_boundary_value
from p2pfl.analysis.group import RunGroup
from p2pfl.analysis.loading.find import search_run_folders
from p2pfl.analysis.plots import setting_sweeps
from p2pfl.analysis.report import compose
from p2pfl.analysis.study import study
from p2pfl.errors import UsageError
from tests.support.messages import mentions, naming
from tests.support.synthetic_runs import synthetic_run, write_run_files

RATES = (0.05, 0.3, 1.9)


@pytest.fixture(scope="module")
def runs():
    """Return runs on the ring and complete topologies whose accuracy is highest at lr = 0.3."""
    all_runs = []
    for topology in ("ring", "complete"):
        for lr in RATES:
            for seed in (0, 1):
                run = synthetic_run(topology, rounds=3, peers=4, seed=seed, lr=lr)
                accuracy = {0.05: 0.5, 0.3: 0.8, 1.9: 0.6}[lr] + 0.01 * seed
                run.metrics["test_accuracy"] = accuracy
                run.summary["accuracy"] = {"mean": accuracy, "worst": accuracy}
                all_runs.append(run)
    return all_runs


@pytest.mark.slow
def test_each_group_uses_its_best_learning_rate(runs):
    result = study(runs, best="lr")
    assert (result.compared, result.within, result.labels) == ("topology", (), ["topology", "lr"])
    assert [(group.at, len(group.runs)) for group in result.groups] == [(0.3, 2), (0.3, 2)]
    assert tables.comparison_table(result)["lr"].tolist() == [0.3, 0.3]
    assert result.best.by == "accuracy"
    assert result.best.at_edge == ()
    assert "validation=0.1" in result.best.notes[0]
    # the plot still shows every value tried
    assert [plot.name for plot in setting_sweeps.plot_numeric_settings(result)] == ["over-lr"]


@pytest.mark.slow
def test_best_value_at_grid_boundary_warns(runs):
    result = study([run for run in runs if run.recipe.lr < 1], best="lr")
    assert len(result.best.at_edge) == 2
    for topology in ("ring", "complete"):
        assert any(mentions(text, "0.3", "largest", topology) for text in result.best.at_edge)
    assert mentions(result.best.notes[1], "outside", "values tried")


@pytest.mark.exhaustive
def test_boundary_warning_names_all_group_settings(runs):
    best_group = study([run for run in runs if run.recipe.lr < 1], best="lr").groups[0]
    group = replace(best_group, label="ring", within=("d2", 16))
    assert mentions(describe_boundary_value("lr", group, [0.05, 0.3]), "0.3", "largest", "ring, d2, 16")


@pytest.mark.parametrize(
    ("setting", "at", "tried", "facts"),
    [
        (
            "compressor",
            "top-k:ratio=.1",
            ["top-k:ratio=.1", "top-k:ratio=.01"],
            ("top-k:ratio=.1", "largest", "ring"),
        ),
        ("step_s", "0.1", ["0.1", "0.2"], ("0.1", "smallest", "ring")),
        ("peers", 16, [4, 16], ("16", "largest", "ring")),
        ("alpha", 0.0, [0.0, 0.1, 1.0], ()),  # 0 means an even split, so no larger alpha exists
        ("momentum", 0.0, [0.0, 0.9], ()),
    ],
)
def test_grid_boundary_is_detected_for_any_numeric_setting(setting, at, tried, facts):
    edge = describe_boundary_value(setting, RunGroup("ring", (), {}, at=at), tried)
    assert mentions(edge, *facts)
    assert bool(edge) == bool(facts)


@pytest.mark.exhaustive
def test_failed_larger_value_suppresses_boundary_warning(runs):
    completed, failed = [run for run in runs if run.recipe.lr < 1], [run for run in runs if run.recipe.lr > 1]
    assert study(completed, failed, best="lr").best.at_edge == ()


@pytest.mark.exhaustive
def test_value_with_failed_runs_is_not_selected_as_best(runs):
    failed_run = next(run for run in runs if run.recipe.lr == 0.3 and run.recipe.topology == "ring")
    result = study([run for run in runs if run is not failed_run], [failed_run], best="lr")
    assert {group.label: group.at for group in result.groups} == {"complete": 0.3, "ring": 1.9}


@pytest.mark.exhaustive
def test_best_value_is_selected_on_validation_set_if_present(runs):
    for run in runs:
        run.summary["metrics"] = {"validation_accuracy": 1 - run.recipe.lr / 2}
    result = study(runs, best="lr")
    for run in runs:
        del run.summary["metrics"]
    assert {group.at for group in result.groups} == {0.05}
    assert mentions(result.best.notes[0], "best lr", "mean validation accuracy")


@pytest.mark.slow
def test_constant_setting_has_no_best_value(runs):
    with pytest.raises(UsageError, match=naming("peers", "does not vary", "topology or lr")):
        study(runs, best="peers")


@pytest.mark.slow
def test_unreadable_results_file_does_not_prevent_analysis(runs, tmp_path):
    write_run_files(runs[0], tmp_path / "0")
    (tmp_path / "results.csv").write_text("folder\n" + "x" * 200_000)
    messages = []
    assert len(search_run_folders([tmp_path], messages.append).runs) == 1
    assert mentions(messages[0], "results.csv", "not counted")


@pytest.mark.exhaustive
def test_comparison_table_counts_failed_runs(runs, tmp_path):
    for number, run in enumerate(runs):
        write_run_files(run, tmp_path / str(number))
    for number in (0, 2, 3):  # one ring run at lr = 0.05, and both at lr = 0.3
        summary = tmp_path / str(number) / "summary.json"
        summary.write_text(
            summary.read_text(encoding="utf-8").replace("{", '{"stopped": true, "error": "loss is nan",', 1),
            encoding="utf-8",
        )
    messages = []
    search_result = search_run_folders([tmp_path], messages.append)
    assert (len(search_result.runs), len(search_result.failed)) == (9, 3)
    result = study(search_result.runs, search_result.failed)
    table = tables.comparison_table(result).set_index(["topology", "lr"])
    assert table.loc[("ring", 0.05), ["seeds", "failed"]].tolist() == [1, 1]
    assert table.loc[("ring", 0.3), ["seeds", "failed"]].tolist() == [0, 2]
    assert table.loc[("complete", 0.3), ["seeds", "failed"]].tolist() == [2, 0]
    assert mentions(*result.describe_absent(), "Failed", "3 runs", "topology=ring lr=0.3")


@pytest.mark.exhaustive
def test_notes_state_what_standard_deviation_covers(runs):
    (note,) = compose.study_notes(study(runs))
    assert mentions(note, "standard deviation", "seeds only", "same test set")
    folds = [synthetic_run(rounds=2, peers=4, seed=s, fold=f"{part}/3") for part in (1, 2, 3) for s in (0, 1)]
    assert tables.comparison_table(study(folds))[["seeds", "folds"]].values.tolist() == [[2, 3]]
    notes = compose.study_notes(study(folds))
    assert len(notes) == 1
    assert mentions(notes[0], "standard deviation", "seeds", "3 cross-validation folds")


@pytest.mark.exhaustive
def test_quadratic_runs_are_selected_and_ranked_by_excess_loss():
    """After 100 rounds, their test losses are equal to the last digit and cannot rank them."""
    import p2pfl

    exact = {"data": "quadratic:condition=5,noise=0", "peers": 4, "steps": 1, "dtype": "float64", "rounds": 100}
    quadratic_runs = [p2pfl.simulate(exact, topology="complete", lr=lr, evaluate_every=100) for lr in (0.8, 1.0, 1.3)]
    result = study(quadratic_runs, best="lr")
    assert (result.best.by, result.groups[0].at) == ("excess_loss", 1.3)
    (message,) = result.best.at_edge
    assert mentions(message, "1.3", "largest", "complete")
    assert {comparison.against for comparison in study(quadratic_runs).comparisons()} == {"1.3"}
