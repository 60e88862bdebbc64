"""Tests for the local-only baseline and the verdict at the end of `p2pfl start`."""

import io
import json
from types import SimpleNamespace

import msgspec
import pytest
from rich.console import Console

from p2pfl.extensions.verdict.command import add_baseline, print_verdict, wants_baseline
from p2pfl.extensions.verdict.comparison import Comparison
from p2pfl.learning.verdict.record import Difference, Verdict
from tests.support.messages import mentions

GAIN = Difference(0.1, 0.05, 0.15, "better")


def verdict(**accuracies: float) -> Verdict:
    return Verdict(
        sentence="A conclusion.",
        metric="accuracy",
        scores={name: {"accuracy": value} for name, value in accuracies.items()},
        versus_alone=GAIN if "alone" in accuracies else None,
        versus_trivial=GAIN,
        rows=200,
        groups=200,
    )


@pytest.mark.parametrize(
    ("alone", "rounds", "expected"), [("auto", 29, True), ("auto", 31, False), ("yes", 31, True), ("no", 1, False)]
)
def test_baseline_is_trained_by_default_only_if_quick(alone, rounds, expected):
    result = SimpleNamespace(round=rounds, history=[SimpleNamespace(train_s=0.9, mix_s=0.1)], verdict=None)
    assert wants_baseline(alone, result) is expected


def test_baseline_updates_summary_file(tmp_path):
    compared = verdict(together=0.9, alone=0.8, trivial=0.5)
    comparison = SimpleNamespace(add_alone=lambda *_: None, verdict=lambda: compared)
    add_baseline(Console(file=io.StringIO()), comparison, {"peer": "ann", "rounds": 3}, tmp_path)
    saved = json.loads((tmp_path / "summary.json").read_text(encoding="utf-8"))
    assert (saved["alone"]["mean"], saved["verdict"]["command"]) == (0.8, "")


def test_interrupted_baseline_leaves_verdict_with_command(tmp_path):
    def interrupt(*_):
        raise KeyboardInterrupt

    entry = msgspec.to_builtins(verdict(together=0.9, trivial=0.5)) | {"command": "p2pfl start --alone only"}
    summary, console = {"alone": None, "verdict": entry}, Console(file=io.StringIO())
    add_baseline(console, SimpleNamespace(add_alone=interrupt), summary, tmp_path)
    print_verdict(console, summary["verdict"])
    assert summary["alone"] is None
    assert mentions(console.file.getvalue(), "skipped", "90.0 %", "--alone only")


def test_only_the_findings_of_a_verdict_are_printed():
    entry = {**msgspec.to_builtins(verdict(together=0.9, trivial=0.5)), "notes": ["A definition.", "A finding."]}
    console = Console(file=io.StringIO())
    print_verdict(console, {**entry, "findings": ["A finding."]})
    assert "A conclusion. A finding." in console.file.getvalue()
    assert "definition" not in console.file.getvalue()


def test_unexpected_errors_are_only_reported(tmp_path):
    console, warnings = Console(file=io.StringIO()), []
    add_baseline(console, SimpleNamespace(add_alone=lambda *_: 1 / 0), {}, tmp_path)
    comparison = Comparison(None, {}, 1, True, warnings.append)
    comparison._board = SimpleNamespace(verdict=lambda: 1 / 0)
    assert comparison.verdict() is None
    assert all(mentions(text, "zero") for text in (console.file.getvalue(), warnings[0]))
