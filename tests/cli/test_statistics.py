"""Tests for the output of `p2pfl statistics`, and for the checks that it makes before contacting other peers."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from rich.console import Console

from p2pfl.budget.ledger import Ledger, Limit, name_of, set_limit
from p2pfl.cli import app
from p2pfl.cli.peer.statistics import _command_for_other_peers, _print_statistics, parse_bins
from p2pfl.fits.queries.secure_statistics import Statistics
from p2pfl.privacy.release_chain import Release
from tests.support.messages import line_mentions, mentions
from tests.support.shell import native_quotes


@pytest.fixture
def table(tmp_path: Path) -> str:
    path = tmp_path / "patients.csv"
    path.write_text("name,age,weight\n" + "".join(f"p{row},{row},{'' if row == 3 else 70}\n" for row in range(12)))
    return str(path)


def run_rejected(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    monkeypatch.setattr(sys, "argv", ["p2pfl", "statistics", *arguments])
    with pytest.raises(SystemExit) as exit_info:
        app.main()
    assert exit_info.value.code == 2
    return capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["--column", "agee"], ("'agee'", "patients.csv", "name, age, weight", "'age'")),
        (["--column", "weight"], ("'weight'", "1 cell is empty", "--missing drop")),
        (["--column", "age"], ("no network key",)),
        ([], ("--column", "--fit")),
        (["--fit", "linear"], ("--formula",)),
        (["--fit", "linear", "--formula", "age ~ 1", "--column", "age"], ("no other columns",)),
        (["--fit", "linear", "--formula", "agee ~ 1"], ("'agee'", "'age'")),
        (["--fit", "linear", "--formula", "weight ~ age"], ("1 cell is empty", "--missing drop")),
        (["--fit", "Linear", "--formula", "AGE ~ name"], ("no network key",)),
        (["--fit", "linear", "--formula", "age ~ 1", "--save", "table.doc"], ("table.doc", ".csv")),
        (["--fit", "kaplan-meier", "--formula", "Surv(age, weight) ~ 1", "--times", "0:9"], ("FROM:TO:COUNT",)),
        (["--column", "AGE", "--missing-code", "age=5"], ("'AGE'", "1 cell is empty")),
        (["--column", "years", "--rename", "age=years"], ("no network key",)),
    ],
)
def test_invalid_query_error_states_problem_and_fix(
    table: str,
    arguments: list[str],
    facts: tuple[str, ...],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert mentions(run_rejected(monkeypatch, capsys, "--data", table, "--min-peers", "3", *arguments), *facts)


@pytest.mark.slow
def test_outlying_value_is_refused_until_it_is_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (path := tmp_path / "ages.csv").write_text("age\n" + "".join(f"{age}\n" for age in (*range(30, 60), 99, 99, 99)))
    query = ("--data", str(path), "--min-peers", "3", "--column", "age")
    refusal = run_rejected(monkeypatch, capsys, *query)
    for flags in ("--missing-code age=99 --missing drop", "--missing-code age=off"):
        assert mentions(refusal, flags)
        assert mentions(run_rejected(monkeypatch, capsys, *query, *flags.split()), "no network key")


def spend_budget(data: str) -> None:
    """Record the privacy cost of one round of `p2pfl start --data DATA --epsilon 4`."""
    cost = {"noise": 1.0, "rate": 0.1, "steps": 10, "unit": "sample", "delta": 1e-5}
    Ledger().append(Release(data=data, peer="p", run="run", round=0, **cost))


@pytest.mark.parametrize("budget", [lambda data: set_limit(data, Limit(4.0)), spend_budget], ids=["limit", "spent"])
@pytest.mark.parametrize("location", [lambda table: table, lambda table: table.parent], ids=["file", "folder"])
def test_exact_totals_are_rejected_for_data_with_privacy_budget(
    table: str,
    budget: Callable[[str], None],
    location: Callable[[Path], Path],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    data = name_of(str(location(Path(table))))
    budget(data)
    error = run_rejected(monkeypatch, capsys, "--data", table, "--min-peers", "3", "--column", "age")
    assert f"{data} has a privacy budget" in error


@pytest.mark.slow
@pytest.mark.parametrize("budget", [lambda data: set_limit(data, Limit(4.0)), spend_budget], ids=["limit", "spent"])
def test_exact_totals_are_rejected_for_copy_of_budgeted_data(
    table: str, budget: Callable[[str], None], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    budget(table)
    copy = shutil.copy(table, Path(table).with_name("copy.csv"))
    error = run_rejected(monkeypatch, capsys, "--data", str(copy), "--min-peers", "3", "--column", "age")
    assert mentions(error, copy, "contains the same rows", table, "privacy budget", "no noise")


def write_survey(path: Path, counts: dict[str, int]) -> Path:
    """Write a survey table in which every possible row occurs several times."""
    path.write_text("satisfied,sex,age\n" + "".join(f"{row}\n" * count for row, count in counts.items()))
    return path


@pytest.mark.slow
def test_privacy_separate_allows_similar_data_but_not_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    old = write_survey(tmp_path / "2025.csv", {"1,f,30": 40, "0,f,30": 22, "1,m,40": 35, "0,m,40": 31})
    new = write_survey(tmp_path / "2026.csv", {"1,f,30": 37, "0,f,30": 29, "1,m,40": 44, "0,m,40": 18})
    copy = shutil.copy(old, tmp_path / "copy.csv")
    set_limit(str(old), Limit(4.0))
    query = ("--min-peers", "3", "--column", "age")
    error = run_rejected(monkeypatch, capsys, "--data", str(new), *query)
    assert mentions(error, new, "may contain the same rows", old)
    assert mentions(error, f"p2pfl privacy separate {new} {old}")
    for data, expected_status in ((new, 0), (copy, 2)):
        monkeypatch.setattr(sys, "argv", ["p2pfl", "privacy", "separate", str(data), str(old)])
        with pytest.raises(SystemExit) as exit_info:
            app.main()
        assert (exit_info.value.code or 0) == expected_status
    assert line_mentions(capsys.readouterr().out, new, "privacy budget", "separate")
    assert mentions(run_rejected(monkeypatch, capsys, "--data", str(new), *query), "no network key")
    assert mentions(run_rejected(monkeypatch, capsys, "--data", str(copy), *query), copy, "contains the same rows", old)


def test_bins_apply_to_all_columns_or_to_named_column() -> None:
    assert parse_bins(["a=0:1:2", "-5:5:10"], ["a", "b"]) == {"a": (0, 1, 2), "b": (-5, 5, 10)}


def test_command_for_other_peers_repeats_query() -> None:
    command = _command_for_other_peers({"--column": ["body weight"], "--bins": ["0:9:3"], "--fit": [None]}, 4)
    assert command == native_quotes(
        "p2pfl statistics --data ITS-OWN.csv --column 'body weight' --bins 0:9:3 --min-peers 4"
    )


def test_output_shows_unrounded_sum_and_bars(capsys: pytest.CaptureFixture[str]) -> None:
    statistics = Statistics(60, 12345678.5, 2.0, 4.0, 2.0, (50, 10), (0.0, 5.0, 10.0), ("a", "b", "c"))
    _print_statistics(Console(width=80), {"age": statistics})
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split() == ["age", "60", "12345678.5", "2", "4", "2"]
    assert lines[4:] == [f"    below 5  50  {'█' * 40}", f"5 and above  10  {'█' * 8}"]
