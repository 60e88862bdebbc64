"""Tests for the text and escaped HTML representations of results, runs, datasets and recipes."""

import re
from pathlib import Path

import pytest
import torch

import p2pfl
from p2pfl.data.sources.load import to_data
from p2pfl.learning.learner import Evaluation
from p2pfl.live.result import Result, Results
from p2pfl.printable import html_table
from tests.support.messages import mentions

TAG = "<script>alert(1)</script>"


def cells(html: str) -> list[list[str]]:
    """Return the raw HTML content of a table's cells, row by row."""
    rows = re.findall(r"<tr>(.*?)</tr>", html)
    return [re.findall(r"<t[hd][^>]*>(.*?)</t[hd]>", row) for row in rows]


def test_html_table_escapes_all_text() -> None:
    html = html_table(TAG, [TAG, "n"], [[TAG, "\x1b[31m1"]])
    escaped = "&lt;script&gt;alert(1)&lt;/script&gt;"
    assert cells(html) == [[escaped, "n"], [escaped, "[31m1"]]
    assert html.count(escaped) == 3
    assert "<script" not in html


def test_results_is_dict_with_one_html_row_per_peer() -> None:
    ann = Result("ann", 3, tuned=Evaluation(0.25, 0.875, {}), model=torch.nn.Linear(2, 2))
    bob = Result(TAG, 2, tuned=Evaluation(0.5, None, {"mae": 1.5}), failures={"late": 2}, error="it <broke>")
    results = Results({"ann": ann, TAG: bob})
    assert isinstance(results, dict)
    assert results == {"ann": ann, TAG: bob}
    assert cells(results._repr_html_()) == [
        ["peer", "rounds", "accuracy", "test loss", "mae", "models lost", "note"],
        ["ann", "3", "87.5 %", "0.25", "", "", ""],
        ["&lt;script&gt;alert(1)&lt;/script&gt;", "2", "", "0.5", "1.5", "2", "it &lt;broke&gt;"],
    ]
    assert repr(ann) == "Result(peer ann, rounds 3, accuracy 87.5 %, test loss 0.25)"
    assert cells(ann._repr_html_())[1] == ["ann", "3", "87.5 %", "0.25"]


def test_data_shows_class_counts_per_owner() -> None:
    data = p2pfl.load_data("heart")
    rows = cells(data._repr_html_())
    assert rows[0] == ["", "samples", "no", "yes"]
    assert rows[1] == ["training set", "725", "316", "409"]
    assert [row[0] for row in rows[2:6]] == ["– Cleveland", "– Hungary", "– Switzerland", "– VA Long Beach"]
    assert mentions(repr(data), "Data(heart", "725 training samples", "195 test samples", "no, yes", "4 data owners")


def test_text_data_is_described_in_words(tmp_path: Path) -> None:
    (tmp_path / "ann.txt").write_text("the sun is warm. the rain is cold.\n" * 40, encoding="utf-8")
    (tmp_path / "bob.txt").write_text("the dog runs. the cat sleeps.\n" * 40, encoding="utf-8")
    data = p2pfl.load_data(tmp_path)
    assert re.search(r" test samples, [\d,]+ words, 2 data owners\)$", repr(data))
    assert re.search(r"each input has \d+ words<", data._repr_html_())
    assert [row[0] for row in cells(data._repr_html_())] == [
        "",
        "training set",
        "– ann",
        "– bob",
        "test set",
        *["– ann", "– bob"],
    ]


def test_regression_data_has_no_class_columns() -> None:
    data = to_data((torch.ones(8, 3), torch.ones(8)), (torch.ones(2, 3), torch.ones(2)))
    assert cells(data._repr_html_()) == [["", "samples"], ["training set", "8"], ["test set", "2"]]


def test_recipe_repr_shows_non_default_settings() -> None:
    recipe = p2pfl.Recipe(topology="torus", secure=True)
    assert repr(recipe) == "Recipe(topology='torus', secure=True)"
    settings = {row[0]: row[1] for row in cells(recipe._repr_html_())}
    assert settings["topology"] == "torus"
    assert settings["secure"] == "True"
    assert settings["rounds"] == "15"
    assert "epsilon" not in settings


@pytest.mark.slow
def test_run_html_is_same_in_memory_and_from_folder(tmp_path: Path) -> None:
    run = p2pfl.simulate(
        data="digits", model="logistic", peers=2, rounds=1, steps=1, references=["pooled"], out=tmp_path / "R&D"
    )
    rows = cells(run._repr_html_())
    assert rows[0] == ["test accuracy", "mean", "worst peer"]
    assert [row[0] for row in rows[1:]] == ["together", "average of all models", "all data in one place"]
    assert "R&amp;D" in run._repr_html_()
    assert p2pfl.load_run(tmp_path / "R&D")._repr_html_() == run._repr_html_()
    assert repr(run).startswith("SimulatedRun(2 peers, ring, digits, 1 round, test accuracy ")
    (tmp_path / "R&D" / "summary.json").unlink()
    assert "was killed" in p2pfl.load_run(tmp_path / "R&D")._repr_html_()


@pytest.mark.parametrize("loss", [0.25, {"mean": 0.25, "worst": 0.5}])  # live peer, simulation
def test_comparison_uses_loss_if_accuracy_is_missing(loss: object) -> None:
    from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
    from p2pfl.telemetry.run_folder.summary import comparison_rows

    summary = {"rounds": 1, "accuracy": None, "loss": loss, "alone": None, "optimum": 0.125}
    metric, rows = comparison_rows(summary, read_outcome(summary, {}))
    assert metric == "test loss"
    assert rows == [
        ("together", "0.25", "0.5" if isinstance(loss, dict) else ""),
        ("lowest possible loss", "0.125", ""),
    ]
