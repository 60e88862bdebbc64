"""Tests for analyzing live runs without the folders of all peers, with and without shared scores."""

import json
from pathlib import Path

import pandas as pd
import pytest
from typer.testing import CliRunner

from p2pfl.analysis import measures
from p2pfl.analysis.diagnosis import diagnose
from p2pfl.analysis.loading.find import find_runs
from p2pfl.analysis.missing_records import describe_missing_records, list_missing_records
from p2pfl.analysis.report import figures
from p2pfl.cli.app import app
from p2pfl.events import RunEvent, ScoreShared, Started, to_json
from p2pfl.telemetry.run_folder.outcome import Score
from tests.support.live_folders import ROUNDS, write_live_run
from tests.support.messages import mentions


def score(member: str, together: float, **fields) -> ScoreShared:
    defaults = {"round": ROUNDS, "metric": "accuracy", "is_final": True}
    return ScoreShared(peer="carol", other=member, together=together, **defaults | fields)


def carols_folder(folder: Path, *events: RunEvent, **settings) -> Path:
    """Return carol's folder with further events. The final accuracies of alice, bob and carol are 0.6, 0.7 and 0.8."""
    carol = write_live_run(folder, **settings)[2]
    with (carol / "events.jsonl").open("ab") as file:
        file.writelines(to_json(event) + b"\n" for event in events)
    return carol


def test_one_folder_with_shared_scores_has_the_result_of_all_folders(tmp_path):
    carol = carols_folder(tmp_path, score("alice", 0.6, alone=0.1), score("bob", 0.7, alone=0.2), score("carol", 0.8))
    (run,), (whole,) = find_runs([carol]), find_runs([tmp_path])
    assert run.outcome.scores["accuracy"] == whole.outcome.scores["accuracy"] == Score(pytest.approx(0.7), 0.6)
    assert run.outcome.baselines["alone"]["accuracy"] == Score(pytest.approx(0.2), 0.1)
    assert measures.final_accuracy(run).to_dict() == {"alice": 0.6, "bob": 0.7, "carol": 0.8}
    assert mentions(str(diagnose(run)), "70.0 %", "worst peer 60.0 %")
    assert mentions(describe_missing_records([run]), "alice and bob", "accuracy", "traffic")
    assert describe_missing_records([whole]) == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("events", "listed"),
    [
        ([score("bob", 0.1, is_final=False)], "alice, bob"),
        ([score("bob", 7.0)], "alice, bob"),
        ([score("stranger", 0.1)], "alice, bob"),
        ([score("bob", 0.1), Started(peer="carol", settings={}, round=ROUNDS, members=("carol",))], "alice, bob"),
        ([score("bob", 0.1, metric="AUC")], "alice, bob (shared its final AUC)"),
    ],
    ids=["provisional", "out of range", "no member", "before a resume", "another metric"],
)
def test_other_scores_do_not_change_the_accuracy(tmp_path, events, listed):
    (run,) = find_runs([carols_folder(tmp_path, *events)])
    assert run.outcome.mean("accuracy") == 0.8
    assert list_missing_records([run]) == listed


@pytest.mark.slow
def test_figures_draw_shared_scores_and_name_the_missing_records(tmp_path):
    provisional = [score("bob", 0.3, round=2, is_final=False), score("bob", 0.9, round=10**12, is_final=False)]
    (run,) = find_runs([carols_folder(tmp_path, *provisional, score("bob", 0.7))])
    plots = figures.plot_run(run, measures.curves(run))
    (bob,) = [line for line in plots[0].figure.axes[0].get_lines() if "bob" in line.get_label()]
    assert bob.get_xydata().ravel().tolist() == pytest.approx([2, 30, 6, 70])
    for plot in plots:
        assert mentions(plot.caption, "alice", "bob")
        assert mentions(plot.figure.get_suptitle(), "alice", "bob")


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [(0,), pytest.param((0, 1), marks=pytest.mark.exhaustive)])
def test_every_output_names_the_missing_records(tmp_path, seeds):
    rates = (0.1, 0.2) if len(seeds) > 1 else (0.1,)
    folders = [carols_folder(tmp_path / f"{lr}-{seed}", lr=lr, seed=seed) for lr in rates for seed in seeds]
    out = tmp_path / "out"
    options = ["--csv", "--latex", "--json", "--out", out, "--html", out / "report.html"]
    result = CliRunner().invoke(app, ["analyze", *map(str, [*folders, *options])], catch_exceptions=False)
    answer = json.loads(result.stdout)
    assert [record["peer"] for record in answer["missing_records"]] == ["alice", "bob"] * len(folders)
    assert mentions(result.stderr, "alice and bob")
    for path in map(Path, [*answer["tables"], answer["report"]]):
        if path.suffix == ".csv":
            assert set(pd.read_csv(path)["missing_records"]) == {"alice, bob"}
        else:
            assert mentions(path.read_text(encoding="utf-8"), "alice and bob")
    captions = json.loads((out / ".figures.json").read_bytes())["captions"]
    assert all("alice and bob" in caption for caption in captions.values())


def test_note_names_the_runs_that_lack_records(tmp_path):
    runs = find_runs([*write_live_run(tmp_path / "whole"), *write_live_run(tmp_path / "partial", seed=1)[:2]])
    note = describe_missing_records(runs)
    assert mentions(note, "carol", "partial")
    assert str(tmp_path / "whole") not in note
