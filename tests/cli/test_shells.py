"""Tests the syntax of commands for the shells of Windows. `tests/test_wine.py` also runs them in cmd.exe."""

import re
from pathlib import Path

import pytest
import typer

from p2pfl.cli.app import app
from p2pfl.cli.output.arguments import expand_paths
from p2pfl.printable import quote_for_cmd, quote_for_powershell, quote_for_windows


@pytest.mark.parametrize(
    ("text", "quoted"),
    [
        (r"C:\runs\a-1.csv", r"C:\runs\a-1.csv"),
        ("--part", "--part"),
        (r"C:\Jürgen Müller", r'"C:\Jürgen Müller"'),
        ("", '""'),
        ("@a", '"@a"'),
        ("a,b", '"a,b"'),
        ("it's 5% of R&D ($)", '"it\'s 5% of R&D ($)"'),
        ('5" & more', '"5"" & more"'),
    ],
)
def test_both_shells_get_the_same_quotes(text: str, quoted: str) -> None:
    assert quote_for_cmd(text) == quote_for_powershell(text) == quoted


@pytest.mark.parametrize(
    ("text", "cmd", "powershell"),
    [
        ("a%PATH%b", '"a"%"PATH"%"b"', '"a%PATH%b"'),
        ("$(echo x)`n", '"$(echo x)`n"', '"`$(echo x)``n"'),
        ("my run\\", r'"my run\\"', r'"my run\"'),
        ("a\nb", r'"a\u000ab"', '"a$([char]::ConvertFromUtf32(10))b"'),
    ],
)
def test_each_shell_gets_its_own_escapes(text: str, cmd: str, powershell: str) -> None:
    assert (quote_for_cmd(text), quote_for_powershell(text)) == (cmd, powershell)


@pytest.mark.parametrize(("text", "quoted"), [("$(calc)", '"`$(calc)"'), ("a”;calc", '"a`”;calc"'), ("a$b", '"a$b"')])
def test_powershell_that_cmd_has_started_runs_no_text(text: str, quoted: str) -> None:
    assert quote_for_windows(text, is_below_cmd=True) == quoted


def test_paths_are_expanded_and_text_is_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("body.py", "[1]a.png", "[1]b.png"):
        Path(name).touch()
    texts = ["--share", "body.*", "$$", "$PATH", "%PATH%", "~ age", "why?"]
    assert expand_paths(texts, {"--share"}) == texts
    assert expand_paths(["--json", "[1]*.png", "~"], {"--share"}) == [
        "--json",
        "[1]a.png",
        "[1]b.png",
        str(Path.home()),
    ]


def test_help_examples_need_no_posix_shell() -> None:
    commands = [typer.main.get_command(app)]
    while commands:
        command = commands.pop()
        commands += getattr(command, "commands", {}).values()
        for example in re.findall(r"(?m)^p2pfl .*", command.epilog or ""):
            assert not re.search(r"['&;#$(\\]", re.sub(r'"[^"]*"', "", example)), example
