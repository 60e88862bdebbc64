"""Tests for the exit status and the printed summary of a peer's run."""

from io import StringIO
from typing import Any

import pytest
from rich.console import Console

from p2pfl.cli.peer.start_run import exit_status, print_summary
from p2pfl.events import RoundFinished
from p2pfl.learning.verdict.record import MAE, format_metric
from p2pfl.live.result import Result
from p2pfl.printable import format_percent
from p2pfl.recipe.saved_rounds import BestRound
from p2pfl.storage.models.model_files import RunTotals
from p2pfl.telemetry.run_folder.outcome import format_score
from p2pfl.types import Setting
from tests.support.messages import mentions

ROUNDS = (RoundFinished(peer="p" * 52, round=0, steps=1, neighbors=1, missing=1),)
SUMMARY: dict[str, Any] = {
    "converged": False,
    "stopped_by": None,
    "accuracy": {"mean": 0.5},
    "loss": 1.0,
    "metrics": {},
    "bytes_sent": 0,
    "bytes_received": 0,
    "rounds": 8,
    "rounds_trained": 8,
    "rounds_mixed": 8,
    "isolated": False,
    "resumed": False,
    "wall_s": 2.0,
    "encrypted": True,
    "attacks": "",
    "objective": "mean over peers",
    "failures": {},
    "model": None,
}


@pytest.mark.parametrize(
    ("history", "mixed", "settings", "expected"),
    [
        (ROUNDS, 0, {}, 3),
        (ROUNDS, 1, {}, 0),
        (ROUNDS, 0, {"min_peers": 1}, 0),
        ((), 0, {}, 0),  # stopped before the first round
    ],
)
def test_run_that_never_averaged_exits_with_status_3(
    history: tuple[RoundFinished, ...], mixed: int, settings: dict[str, Setting], expected: int
) -> None:
    assert exit_status(Result("ann", 1, history, settings=settings, mixed=mixed)) == expected


@pytest.mark.parametrize(
    ("rounds_mixed", "isolated", "facts"),
    [
        (8, False, ()),
        (3, True, ("ALONE", "last rounds")),
        (0, True, ("ALONE", "any round")),
    ],
)
def test_summary_reports_results_and_isolation(rounds_mixed: int, isolated: bool, facts: tuple[str, ...]) -> None:
    out = StringIO()
    summary = {**SUMMARY, "rounds_mixed": rounds_mixed, "isolated": isolated}
    print_summary(Console(file=out, width=200), summary, "")
    lines = out.getvalue().splitlines()
    assert mentions(lines[0], "8 rounds", "2.0 s", "50.0 %")
    assert not mentions(lines[0], "earlier starts")
    assert [mentions(line, *facts) for line in lines if line.startswith("ALONE")] == ([True] if isolated else [])


@pytest.mark.parametrize(("sent", "status", "period"), [(0, 3, "any round"), (9, 0, "last rounds")])
def test_undelivered_models_are_reported(sent: int, status: int, period: str) -> None:
    assert exit_status(Result("ann", 1, ROUNDS, mixed=1, tally=RunTotals(sent=sent), undelivered=True)) == status
    out = StringIO()
    print_summary(Console(file=out, width=200), {**SUMMARY, "undelivered": True, "bytes_sent": sent}, "")
    assert mentions(out.getvalue(), "NOT DELIVERED", period)


def test_resumed_summary_reports_total_time_and_rounds_trained() -> None:
    out = StringIO()
    print_summary(Console(file=out, width=80), {**SUMMARY, "rounds_trained": 5, "resumed": True}, "")
    result, *others = out.getvalue().splitlines()
    assert mentions(result, "8 rounds", "2.0 s", "earlier starts", "50.0 %")
    assert any(mentions(line, "took part", 5) for line in others)


def test_interrupted_run_names_the_round_of_its_model_and_one_test_accuracy() -> None:
    out, best = StringIO(), BestRound.of({"round": 2, "validation_loss": 0.25, "test_accuracy": 0.9}, is_final=True)
    print_summary(Console(file=out, width=200), {**SUMMARY, "stopped_by": "SIGINT", "best": best.summary}, "")
    assert mentions(out.getvalue(), "Stopped after 8 rounds", "from round 3")
    assert out.getvalue().count("%") == 1


def test_percentage_below_100_is_not_rounded_up_to_100() -> None:
    assert [format_percent(value, 0) for value in (0.994, 0.996, 0.9998, 1)] == ["99 %", "99.6 %", "99.98 %", "100 %"]


@pytest.mark.parametrize(
    ("value", "text"), [(37441.2, "37441"), (2089.4, "2089"), (0.50513, "0.5051"), (2e-7, "2e-07")]
)
def test_error_in_large_units_has_no_exponent(value, text):
    assert format_metric(MAE, value) == format_score("mae", value) == text
