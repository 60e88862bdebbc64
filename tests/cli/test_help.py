"""Tests for the short `--help` and the full `--help-all` of each command."""

import re
from collections.abc import Callable

import pytest
from typer.testing import CliRunner

from p2pfl.cli.app import app
from p2pfl.recipe.settings import SETTINGS

pytestmark = pytest.mark.slow

COMMANDS_WITH_MANY_OPTIONS = ("start", "demo", "simulate", "sweep", "propose")

OutputOf = Callable[..., str]


@pytest.fixture
def output_of(monkeypatch: pytest.MonkeyPatch) -> OutputOf:
    """Return a function that runs `p2pfl` in a terminal of the given width and returns its stdout."""

    def output_of(*arguments: str, columns: int = 80) -> str:
        monkeypatch.setenv("COLUMNS", str(columns))
        result = CliRunner().invoke(app, arguments, prog_name="p2pfl")
        assert (result.exit_code, result.stderr) == (0, "")
        return result.stdout

    return output_of


def flags(help: str) -> set[str]:
    """Return the long flags that a help text lists, without the leading "--"."""
    return {name.replace("[no-]", "") for name in re.findall(r"^│ (?:[* ]  )?--(\S+)", help, re.MULTILINE)}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("command", COMMANDS_WITH_MANY_OPTIONS)
def test_short_help_is_short_and_counts_hidden_options(output_of: OutputOf, command: str) -> None:
    short, full = output_of(command, "--help"), output_of(command, "--help-all")
    options, _, examples = short.partition("Examples:")
    assert len(options.splitlines()) <= 80
    assert max(map(len, options.splitlines())) <= 80
    assert f"p2pfl {command} " in examples
    assert flags(short) < flags(full)
    hidden = len(flags(full)) - len(flags(short))
    assert f"p2pfl {command} --help-all to see {hidden} more options." in options
    assert "more options" not in full


def test_simulate_full_help_describes_every_setting(output_of: OutputOf) -> None:
    full = output_of("simulate", "--help-all", columns=400)
    assert flags(full) >= {name.replace("_", "-") for name in SETTINGS}
    assert [entry.name for entry in SETTINGS.values() if entry.about.text.removesuffix(".") not in full] == []


def test_short_help_shows_first_sentence_and_default(output_of: OutputOf) -> None:
    first = r"Passes over the local data per round\."
    assert re.search(rf"{first} +\[default: 1\]", output_of("start", "--help", columns=200))
    full = rf"{first} With more epochs, the peers' models drift further apart\. +\[default: 1\]"
    assert re.search(full, output_of("start", "--help-all", columns=200))


def test_hidden_flag_is_offered_by_shell_completion(output_of: OutputOf, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "healing" not in flags(output_of("start", "--help"))
    monkeypatch.setenv("_TYPER_COMPLETE_ARGS", "p2pfl start --heal")
    monkeypatch.setenv("_P2PFL_COMPLETE", "complete_zsh")
    assert "--healing" in output_of()


def test_long_example_stays_on_one_line(output_of: OutputOf) -> None:
    example = " p2pfl start --network lab --data rows.csv --target price --peer 192.168.1.20:7470\n"
    assert example in output_of("start", "--help")


def test_flags_are_whole_in_80_columns_and_switches_show_no_value(output_of: OutputOf) -> None:
    full = output_of("start", "--help-all")
    assert {"overlap", "ATTACK-THE-NETWORK"} <= flags(full)
    assert [flag for flag in flags(full) if "…" in flag] == []
    assert "<bool>" not in full
    assert "sgd:momentum=.9,nesterov=true," in full  # the longest word of any description


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("command", "usage"),
    [
        ("evaluate", "p2pfl evaluate [OPTIONS] {MODEL} [DATA]"),
        ("predict", "p2pfl predict [OPTIONS] {MODEL} {INPUT}..."),
        ("sweep", "p2pfl sweep [OPTIONS] [SWEEP]"),
        ("simulate", "p2pfl simulate [OPTIONS] [RECIPE]"),
        ("demo", "p2pfl demo [OPTIONS] [SCENARIO|PROJECT/]"),
    ],
)
def test_usage_line_is_identical_in_help_and_errors(output_of: OutputOf, command: str, usage: str) -> None:
    assert f"Usage: {usage} " in output_of(command, "--help")
    assert f"Usage: {usage}\n" in CliRunner().invoke(app, [command, "--nope"], prog_name="p2pfl").stderr
