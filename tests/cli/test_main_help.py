"""Tests for the command list of `p2pfl --help`."""

import re
from collections.abc import Callable

import pytest
from typer.main import get_command

from p2pfl.cli import app
from p2pfl.cli.commands import TOPICS

OutputLines = Callable[..., list[str]]


@pytest.fixture
def output_lines(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> OutputLines:
    """Return a function that runs `p2pfl` in a terminal of the given width and returns its output lines."""

    def output_lines(*arguments: str, width: int = 80) -> list[str]:
        monkeypatch.setenv("COLUMNS", str(width))
        monkeypatch.setattr("sys.argv", ["p2pfl", *arguments])
        with pytest.raises(SystemExit) as exit_info:
            app.main()
        assert exit_info.value.code == 0
        return capsys.readouterr().out.splitlines()

    return output_lines


def listed_commands(lines: list[str]) -> list[str]:
    return [match[1] for line in lines if (match := re.match(r"│ (\w+) ", line))]


def test_most_used_commands_are_on_first_screen(output_lines: OutputLines) -> None:
    first = listed_commands(output_lines("--help")[:24])
    assert first[:3] == ["demo", "start", "network"]


def test_main_help_fits_64_lines_with_one_line_per_command(output_lines: OutputLines) -> None:
    lines = output_lines("--help")
    assert len(lines) <= 64
    assert max(map(len, lines)) <= 80
    assert len(listed_commands(lines)) == sum(map(len, TOPICS.values()))


def test_narrow_terminal_wraps_summaries_within_their_column(output_lines: OutputLines) -> None:
    lines = output_lines("--help", width=60)[1:]
    assert max(map(len, lines)) <= 60
    index = lines.index("│ demo        Watch five peers train together on this      │")
    assert lines[index + 1].startswith("│             machine. ")


def test_every_command_is_listed(output_lines: OutputLines) -> None:
    commands = getattr(get_command(app.app), "commands")  # noqa: B009
    assert sorted(commands) == sorted(listed_commands(output_lines("--help")))


def test_main_help_mentions_own_loops_and_regressions(output_lines: OutputLines) -> None:
    text = "\n".join(output_lines("--help"))
    assert "p2pfl.gossip" in text
    assert "regressions" in text
