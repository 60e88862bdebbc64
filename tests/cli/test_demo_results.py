"""Tests for the printed results of a demo: which members gain, as a table and in words."""

import io
import re

import pytest
from rich.console import Console

from p2pfl.cli.demo.gains_table import print_gains
from p2pfl.cli.demo.results import print_results
from p2pfl.cli.demo.run import Demo
from p2pfl.demo.gains import measure_privacy_cost
from p2pfl.demo.scenarios import SCENARIOS
from p2pfl.errors import ModelError
from tests.support.messages import line_mentions, mentions

COMBINED_RESULTS = {"tested_on": 90, "together": {"accuracy": 0.8, "auc": 0.9}, "verdict": "gains"}
SUMMARY = {
    "peers": 2,
    "rounds": 5,
    "encrypted": True,
    "objective": "mean over peers",
    "wall_s": 9.0,
    "accuracy": {"mean": 0.8, "worst": 0.8},
    "alone": {"mean": 0.6, "worst": 0.5},
    "pooled": None,
    "loss": None,
    "bytes_sent": 1000,
    "control_bytes_sent": 1000,
    "folder": "runs/demo",
    "privacy": None,
}


def make_metrics(accuracy, cases=30, others=30):
    return {
        "accuracy": accuracy,
        "auc": 0.9,
        "sensitivity": 0.75,
        "specificity": None,
        "cases": cases,
        "others": others,
    }


def make_member(holder, alone, together, verdict, **counts):
    return {
        "name": holder.lower(),
        "holder": holder,
        "trained_on": 100,
        "tested_on": 60,
        "alone": make_metrics(alone, **counts),
        "together": make_metrics(together, **counts),
        "verdict": verdict,
        "everyone": COMBINED_RESULTS,
    }


def render_results(members, width=100, **overrides):
    console = Console(file=io.StringIO(), width=width)
    print_results(console, {**SUMMARY, "members": members, **overrides}, SCENARIOS["hospital"], [])
    return console.file.getvalue()


def test_each_member_has_row_and_verdict():
    output = render_results(
        [make_member("North", 0.7, 0.85, "gains"), make_member("South", 0.8, 0.8, "no clear difference")]
    )
    assert "60, 30 ill  70 % → 85 %  gains" in output
    assert "0.90 → 0.90" in output
    assert "75 % → 75 %        – → –" in output
    assert mentions(output, "North gains")
    assert re.search(r"South \w+ no clear difference", output)
    assert line_mentions(output, "90 patients", "all gain")


def test_members_are_labeled_by_scenario():
    output = render_results([make_member("North", 0.7, 0.85, "gains")])
    assert re.search(r"^test accuracy +mean +worst hospital$", output, re.MULTILINE)
    assert re.search(r"^each hospital alone +60.0 % +50.0 %$", output, re.MULTILINE)


def test_keyboard_results_include_word_count_baseline():
    writer = {**make_member("writer 1", 0.2, 0.26, "gains"), "counts": {"accuracy": 0.27}}
    console = Console(file=io.StringIO(), width=200)
    print_gains(console, [writer], SCENARIOS["keyboard"])
    output = console.file.getvalue()
    assert re.search(r"word counts\W+top-3 accuracy", output)
    assert re.search(r"27 %\W+20 % → 26 %", output)
    assert "For 0 of 1 writers" in output


def test_lack_of_gains_is_reported_in_one_sentence():
    members = [make_member(name, 0.7, 0.72, "no clear difference") for name in ("North", "South")]
    output = render_results(members)
    assert line_mentions(output, "None", "gains", "loses")
    assert output.count("no clear difference") == 0


@pytest.mark.slow
def test_imbalanced_member_has_little_to_gain():
    output = render_results([make_member("South", 0.9, 0.9, "no clear difference", cases=54, others=6)], width=200)
    assert line_mentions(output, "South", "little to gain", "60 patients", "54", "90.0 %")


def test_imbalance_note_is_omitted_if_member_gains():
    output = render_results([make_member("South", 0.85, 0.98, "gains", cases=54, others=6)])
    assert "All gain." in output or "South gains." in output
    assert "little to gain" not in output


def test_many_members_are_summarized_by_counts():
    members = [make_member(f"H{n}", 0.7, 0.9, "gains" if n else "loses") for n in range(20)]
    output = render_results(members)
    assert "19 of 20 gain, 1 lose, and 0 show no clear difference." in output
    assert "H7" not in output


def test_results_without_noise_suggest_private_run():
    assert "  p2pfl demo hospital --epsilon 4 --secure\n" in render_results([make_member("North", 0.7, 0.8, "gains")])


def test_results_with_noise_show_privacy_cost_and_audit():
    audit = {"without_noise": "a neighbor can reconstruct 3 rows", "with_noise": "no row could be reconstructed"}
    privacy_cost = {"epsilon": 3.99, "delta": 1e-5, "without_noise": {"accuracy": 0.83, "auc": 0.91}, "audit": audit}
    output = render_results([make_member("North", 0.7, 0.8, "gains")], privacy=privacy_cost)
    assert re.search(r"^without noise +83.0 %  0.910$", output, re.MULTILINE)
    assert re.search(r"^epsilon 3.99 \(delta 1e-05\) +80.0 %  0.900$", output, re.MULTILINE)
    assert line_mentions(output, "Without noise", audit["without_noise"])
    assert audit["with_noise"] in output


@pytest.mark.exhaustive
def test_patients_are_reconstructed_only_without_noise():
    pytest.importorskip("opacus")
    settings = {
        "model": "logistic",
        "topology": "complete",
        "rounds": 3,
        "epsilon": 4.0,
        "secure": True,
        "min_peers": 4,
    }
    privacy_cost = measure_privacy_cost(settings, 4, "heart:fold=1")
    assert 0.6 < privacy_cost["without_noise"]["accuracy"] < 0.95
    assert 0.6 < privacy_cost["without_noise"]["auc"] < 0.95
    assert mentions(privacy_cost["audit"]["without_noise"], "can reconstruct", "33 of 33")
    assert mentions(privacy_cost["audit"]["with_noise"], "no row")


@pytest.mark.parametrize(
    ("failure", "stopped", "facts"),
    [
        (KeyboardInterrupt(), True, ()),
        (ModelError("no memory"), False, ("not be measured", "no memory")),
    ],
)
def test_gains_are_kept_if_privacy_cost_measurement_fails(failure, stopped, facts):
    class FailingDemo(Demo):
        def _measure_members(self):
            return [{"name": "north"}]

        def _measure_privacy_cost(self, files):
            raise failure

    console = Console(file=io.StringIO(), width=100)
    demo = FailingDemo({}, ["north"], "heart", {}, None, console, False, (), None)
    assert demo._measure_gains_and_privacy(None) == ([{"name": "north"}], None, stopped)
    assert console.file.getvalue().count("\n") == (0 if stopped else 1)
    assert mentions(console.file.getvalue(), *facts)
