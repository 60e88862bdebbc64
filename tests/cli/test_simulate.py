"""Tests for the options, output and errors of `p2pfl simulate`, `p2pfl sweep` and `p2pfl recipe`."""

import json
import os
import re
import tomllib
from collections.abc import Callable
from pathlib import Path

import pandas as pd
import pytest

import p2pfl
from p2pfl.cli.experiments.simulate import describe_run, format_duration, format_round_metrics
from p2pfl.recipe.auto import AUTOMATIC_SETTINGS
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.results.progress import SimulationProgress
from tests.support.messages import line_mentions, mentions
from tests.support.platforms import NO_SUCH_FILE

Run = Callable[..., tuple[int, str, str]]

SMALL = ("--peers", "4", "--model", "logistic", "--samples", "20", "--test-samples", "50", "--workers", "1")
SUMMARY_KEYS = {
    "peers",
    "rounds",
    "topology",
    "algorithm",
    "seed",
    "wall_s",
    "accuracy",
    "alone",
    "pooled",
    "consensus_distance",
    "bytes_sent",
    "bytes_received",
    "failures",
}


@pytest.mark.parametrize(
    ("max_width", "expected"),
    [
        (None, "local training loss 0.319  accuracy 60.0 % (worst 44.9 %)  consensus distance 0.14  12 s left"),
        (75, "local training loss 0.319  accuracy 60.0 % (worst 44.9 %)  12 s left"),
        (45, "accuracy 60.0 % (worst 44.9 %)  12 s left"),
        (35, "accuracy 60.0 % (worst 44.9 %)"),
        (5, "accuracy 60.0 % (worst 44.9 %)"),
    ],
)
def test_round_metrics_drop_least_important_values_to_fit_width(max_width: int | None, expected: str) -> None:
    assert (
        format_round_metrics(SimulationProgress("", 2, 10, 0.6, 0.449, 0.319, 0.14, 3.0, 12.0), max_width) == expected
    )


def test_round_metrics_show_test_loss_if_there_is_no_accuracy() -> None:
    progress = SimulationProgress("", 2, 10, None, None, 1.59, 0.14, 3.0, 12.0, test_loss=2.614)
    assert (
        format_round_metrics(progress)
        == "local training loss 1.590  test loss 2.614  consensus distance 0.14  12 s left"
    )
    assert format_round_metrics(progress, 40) == "test loss 2.614  12 s left"


def test_quadratic_run_description_omits_model() -> None:
    assert describe_run(Recipe(data="quadratic:dim=3")).startswith("16 peers, ring: quadratic:dim=3, 15 rounds")


def test_run_description_names_partial_participation() -> None:
    assert "participation 0.017" in describe_run(Recipe(clients="femnist", algorithm="fedavg", participation=0.017))
    assert "participation 0.5" in describe_run(Recipe(model="auto", participation=0.5))
    assert "participation" not in describe_run(Recipe())


def test_run_description_pluralizes_counts() -> None:
    assert "1 round of 1 step," in describe_run(Recipe(rounds=1, steps=1))
    assert "2 rounds of 2 epochs," in describe_run(Recipe(rounds=2, epochs=2))


@pytest.mark.slow
def test_overlap_notice_explains_which_models_are_measured(run: Run) -> None:
    status, out, _ = run("simulate", *SMALL, "--rounds", "1", "--overlap")
    assert status == 0
    assert mentions(out.splitlines()[1], "overlap", "last round")


@pytest.mark.fast
def test_simulate_prints_settings_results_and_next_commands(run: Run) -> None:
    arguments = (
        "--rounds",
        "2",
        "--topology",
        "star",
        "--alpha",
        "0.5",
        "--references",
        "alone, pooled",
        "--seed",
        "3",
    )
    status, out, err = run("simulate", *SMALL, *arguments, "--out", "here")
    assert (status, err) == (0, "")
    assert line_mentions(
        out,
        "4 peers",
        "star",
        "logistic",
        "mnist10k",
        "alpha 0.5",
        "2 rounds",
        "1 epoch",
        "lr 0.1",
        "batch 32",
        "seed 3",
    )
    assert line_mentions(out, "matrix engine", "fastest")
    assert "together  round 2/2  local training loss " in out
    for title in (
        "each peer alone",
        "together",
        "average of all models",
        "all data in one place",
    ):
        assert title in out
    assert "p2pfl analyze here" in out
    recipe = p2pfl.load_run("here").recipe
    assert (recipe.peers, recipe.topology, recipe.alpha, recipe.seed, recipe.samples) == (4, "star", 0.5, 3, 20)


@pytest.mark.slow
def test_attack_run_reports_attacker_count_and_rule_tolerance(run: Run) -> None:
    attack_options = ("--topology", "complete", "--robust", "median", "--attack", "sign-flip", "--attackers", "3")
    status, out, _ = run("simulate", *SMALL, "--rounds", "1", *attack_options)
    assert status == 0
    assert line_mentions(out, "robust median", "sign-flip", "3 peers")
    assert line_mentions(out, "1 of 1", "Byzantine", "median", "3 of 3")


@pytest.mark.exhaustive
def test_custom_metrics_are_printed_after_run(run: Run) -> None:
    Path("mine.py").write_text(
        "def half(model):\n    return 0.5\n\n\ndef count(models):\n    return len(models)\n", encoding="utf-8"
    )
    arguments = (*SMALL, "--rounds", "1", "--metrics", "mine.py:half,mine.py:count")
    assert mentions(run("simulate", *arguments)[1], "half 0.5", "count 4")
    status, out, _ = run("sweep", *arguments, "--grid", "seed=0 1", "--at-once", "1")
    assert status == 0
    assert re.search(r"consensus distance +half +count$", out, re.MULTILINE)
    assert re.search(r" 0\.5000 +4\.000$", out, re.MULTILINE)


@pytest.mark.slow
def test_json_output_matches_summary_file(run: Run) -> None:
    status, out, err = run("simulate", *SMALL, "--rounds", "2", "--json", "--out", "here")
    summary = json.loads(out)
    assert status == 0
    assert set(summary) > SUMMARY_KEYS
    assert summary == json.loads(Path("here/summary.json").read_text(encoding="utf-8"))
    assert "round 1/2" not in err


def test_flags_override_recipe_file(run: Run) -> None:
    Path("recipe.toml").write_text('topology = "star"\nrounds = 9\nseed = 4\n')
    status, out, _ = run("simulate", "recipe.toml", *SMALL, "--rounds", "1", "--json")
    summary = json.loads(out)
    assert (status, summary["topology"], summary["rounds"], summary["seed"]) == (0, "star", 1, 4)
    assert summary["folder"].startswith(f"runs{os.sep}star-")


@pytest.mark.slow
def test_resume_uses_recipe_in_run_folder(run: Run) -> None:
    run("simulate", *SMALL, "--rounds", "2", "--out", "here", "--topology", "chain")
    status, out, _ = run("simulate", "--resume", "--out", "here", "--rounds", "3", "--json")
    assert (status, json.loads(out)["rounds"], json.loads(out)["topology"]) == (0, 3, "chain")
    assert sorted(p2pfl.load_run("here").metrics["round"].unique()) == [0, 1, 2]


@pytest.mark.slow
def test_regression_run_prints_test_loss_and_optimum(run: Run) -> None:
    status, out, _ = run("simulate", "--data", "quadratic:dim=3", "--peers", "4", "--rounds", "2", "--workers", "1")
    assert status == 0
    assert "test loss" in out
    assert "lowest possible loss" in out


def test_engines_flag_lists_all_engines(run: Run) -> None:
    status, out, _ = run("simulate", "--engines")
    assert (status, all(name in out for name in ("event", "matrix", "ray", "scalars", "1,000,000 peers"))) == (0, True)
    rows = json.loads(run("simulate", "--engines", "--json")[1])["engines"]
    assert [row["engine"] for row in rows] == ["event", "matrix", "ray", "scalars"]


def test_scalars_engine_averages_and_rejects_out(run: Run) -> None:
    scalars = ("simulate", "--engine", "scalars", "--topology", "hypercube", "--mixing", "finite-time", "--peers", "16")
    status, out, _ = run(*scalars, "--rounds", "4", "--json")
    assert (status, json.loads(out)["consensus_distance"] < 1e-20) == (0, True)
    status, _, err = run(*scalars, "--out", "here")
    assert (status, "Remove --out" in err) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (("--topology", "torus", "--peers", "7"), ("torus", "7 peers")),
        (("--topology", "rnig"), ("'ring'",)),
        (("--peers", "0"), ("peers", ">= 1", "0")),
        (("--epochs", "2", "--steps", "3"), ("--epochs", "--steps")),
        (("--references", "allone"), ("'allone'", "alone, pooled, fedavg")),
        (("--resume",), ("--resume", "--out")),
        (("--resume", "--out", "none"), ("none", "cannot resume")),
        (("none.toml",), ("none.toml", NO_SUCH_FILE, "p2pfl recipe new none.toml")),
        (("--split", "shard"), ("'shards'",)),
        (("--engine", "matrix", "--algorithm", "all-reduce"), ("matrix engine", "cannot")),
        (("--churn", "explode@3=1"), ("churn",)),
        (("--attackers", "2"), ("attackers", "attack = sign-flip")),
        (("--peers", "3", "--robust", "median"), ("4 peers", "complete", "robust mean")),
    ],
)
def test_invalid_simulate_arguments_print_one_line_error(
    run: Run, arguments: tuple[str, ...], facts: tuple[str, ...]
) -> None:
    status, out, err = run("simulate", *arguments)
    assert (status, out, err.count("\n")) == (2, "", 1)
    assert mentions(err, *facts)
    assert not Path("runs").exists()


# Recipes


@pytest.mark.slow
def test_new_recipe_passes_check_and_is_described(run: Run) -> None:
    status, out, _ = run("recipe", "new", "made/recipe.toml")
    assert (status, "p2pfl simulate made/recipe.toml" in out) == (0, True)
    written = tomllib.loads(Path("made/recipe.toml").read_text(encoding="utf-8"))
    assert (written["model"], set(written)) == ("auto", set(Recipe.__struct_fields__) - {*AUTOMATIC_SETTINGS, "seed"})
    status, out, _ = run("recipe", "check", "made/recipe.toml")
    assert status == 0
    assert line_mentions(out, Path("made/recipe.toml"), "one run")
    assert "topology: 16 peers, 67 edges, degree 8 to 10" in out
    assert line_mentions(out, "402 to 438 training samples", "label skew 0.06", "2000")
    assert "engine: matrix" in out


@pytest.mark.slow
def test_new_sweep_file_is_checked_as_sweep(run: Run) -> None:
    run("recipe", "new", "sweep.toml", "--sweep")
    status, out, _ = run("recipe", "check", "sweep.toml", "--json")
    result = json.loads(out)
    assert (status, result["runs"], result["references"]) == (0, 24, ["alone", "pooled"])
    assert result["grid"]["seed"] == [0, 1, 2]
    assert "a sweep of 24 runs" in run("recipe", "check", "sweep.toml")[1]


def test_existing_recipe_is_overwritten_only_with_force(run: Run) -> None:
    run("recipe", "new", "recipe.toml")
    assert "--force to overwrite it" in run("recipe", "new", "recipe.toml")[2]
    assert run("recipe", "new", "recipe.toml", "--force")[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("alhpa = 0.1", ("recipe.toml, line 1", "'alhpa'", "'alpha'")),
        ("topology = 'torus'\npeers = 7", ("recipe.toml", "prime", "torus", "7 peers")),
        ("peers = [4, 7]\ntopology = 'torus'", ("recipe.toml: topology torus", "7 peers", "prime")),
        ("data = 'mnist10j'", ("recipe.toml", "'mnist10j'", "mnist10k")),
        ("model = 'mpl'", ("recipe.toml", "'mpl'", "mlp")),
        ("rounds = 0", ("recipe.toml", "rounds = 0")),
    ],
)
def test_recipe_check_reports_invalid_setting(run: Run, text: str, facts: tuple[str, ...]) -> None:
    Path("recipe.toml").write_text(text)
    status, out, err = run("recipe", "check", "recipe.toml")
    assert (status, out, err.count("\n")) == (2, "", 1)
    assert mentions(err, *facts)


# Sweeps


@pytest.mark.exhaustive
def test_sweep_file_prints_table_and_writes_results(run: Run) -> None:
    Path("grid.toml").write_text('topology = ["ring", "complete"]\nseed = [0, 1]\nrounds = 2\n', encoding="utf-8")
    status, out, _ = run("sweep", "grid.toml", *SMALL, "--at-once", "1")
    assert status == 0
    assert "4/4 runs" in out
    assert "ring" in out
    assert "±" in out
    assert re.search(r"^complete .* 0$", out, re.MULTILINE)  # an exact average leaves only rounding error
    assert "Results: runs/grid/results.csv" in out
    assert len(pd.read_csv("runs/grid/results.csv")) == 4
    assert "4/4 runs (4 finished earlier)" in run("sweep", "grid.toml", *SMALL, "--at-once", "1")[1]


@pytest.mark.slow
def test_grid_and_setting_flags_override_sweep_file(run: Run) -> None:
    Path("grid.toml").write_text("seed = [0, 1]\nrounds = 1\n")
    grid = ("--grid", "topology=ring star", "--grid", "batched=true", "--seed", "5")
    status, out, _ = run("sweep", "grid.toml", *SMALL, *grid, "--at-once", "1", "--json", "--out", "here")
    result = json.loads(out)
    assert (status, result["runs"], result["failed"], result["results"]) == (0, 2, 0, str(Path("here/results.csv")))
    assert [row["topology"] for row in result["rows"]] == ["ring", "star"]
    assert {json.loads(path.read_text(encoding="utf-8"))["seed"] for path in Path("here").glob("*/summary.json")} == {5}


@pytest.mark.exhaustive
def test_sweep_worst_reports_worst_case_settings(run: Run) -> None:
    grid = ("--grid", "topology=ring star", "--grid", "lr=1e-9 .1", "--grid", "seed=0 1", "--worst", "topology")
    arguments = (*SMALL, *grid, "--rounds", "3", "--at-once", "1", "--out", "here")
    result = json.loads(run("sweep", *arguments, "--json")[1])
    rows = pd.DataFrame(result["rows"])
    assert {entry["topology"] for entry in result["worst"]} == {"ring", "star"}
    for entry in result["worst"]:
        means = rows[rows["topology"] == entry["topology"]].groupby("lr")["accuracy_mean"].mean()
        assert entry["where"] == {"lr": means.idxmin()}
        assert (entry["worst"], entry["accuracy"]) == pytest.approx((means.min(), means.mean()))
    out = run("sweep", *arguments)[1]
    assert "worst-case settings" in out
    assert "lr 1e-09" in out


@pytest.mark.slow
def test_sweep_with_failed_run_reports_it_and_exits_with_status_1(run: Run) -> None:
    arguments = ("--rounds", "1", "--topology", "torus", "--grid", "peers=4 7", "--at-once", "1")
    status, out, _ = run("sweep", *SMALL[2:], *arguments)
    assert status == 1
    assert line_mentions(out, "in a torus", "7 peers")
    assert line_mentions(out, "1 of 2", "failed", "error")
    assert "p2pfl analyze" in out
    out = run("sweep", *SMALL[2:], *arguments[:4], "--grid", "peers=7", "--out", "none")[1]
    assert "1 of 1 runs failed" in out
    assert "p2pfl analyze" not in out  # there is nothing to analyze


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        ((), ("sweep file", "--grid")),
        (("--grid", "alpha"), ("--grid 'alpha'", "cannot parse")),
        (("--grid", "alpha=x"), ("--grid alpha=x", "numbers")),
        (("--grid", "alpha=1,10"), ("spaces", '"alpha=1 10"')),
        (("--grid", "alpha=.1", "10"), ("file 10", "quotes", '--grid "alpha=.1 10"')),
        (("--grid", "seed=.5"), ("--grid seed=.5", "integers")),
        (("--grid", "alhpa=1"), ("alhpa", "'alpha'")),
        (("none.toml",), ("none.toml", "cannot read")),
        (("--grid", "alpha=.1 1", "--worst", "lr"), ("--worst lr", "--grid")),
    ],
)
def test_invalid_sweep_arguments_print_one_line_error(
    run: Run, arguments: tuple[str, ...], facts: tuple[str, ...]
) -> None:
    status, _, err = run("sweep", *arguments)
    assert (status, err.count("\n")) == (2, 1)
    assert mentions(err, *facts)


def test_format_duration_uses_readable_units() -> None:
    assert [format_duration(s) for s in (4.4, 65, 3500, 7260)] == ["4 s", "1 min", "58 min", "2 h 01 min"]


@pytest.mark.slow
def test_table_options_are_applied_and_columns_are_summarized(run: Run) -> None:
    lines = [f"{i};{i % 7},5;{'' if i == 3 else 'ab'[i % 2]};{i % 2}" for i in range(60)]
    Path("rows.csv").write_text("id;size;kind;ill\n" + "\n".join(lines))
    table_options = (
        "--data",
        "rows.csv",
        "--target",
        "ill",
        "--missing",
        "drop",
        "--ignore",
        "id",
        "--test-samples",
        "0",
    )
    status, out, err = run("simulate", *SMALL, "--rounds", "1", *table_options, "--ignore", "kind", "--out", "run")
    assert (status, err) == (0, "")
    assert line_mentions(out, "target", "ill", "classes 0, 1")
    assert "numeric: size\n" in out
    assert line_mentions(out, "commas", "decimal", "size")
    recipe = tomllib.loads(Path("run/recipe.toml").read_text(encoding="utf-8"))
    assert (recipe["missing"], recipe["ignore"]) == ("drop", "id,kind")
    status, out, err = run("sweep", *SMALL, "--rounds", "1", *table_options, "--grid", "seed=0", "--at-once", "1")
    assert (status, err) == (0, "")
    assert out.count("ill: classes 0, 1") == 1
    assert "categorical  kind (2)\n" in out
