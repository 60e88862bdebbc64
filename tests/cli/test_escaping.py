"""Tests that text from a user or peer cannot control the terminal or the shell, whichever command prints it."""

import ast
import io
import json
import logging
import shutil
import subprocess
import sys
import warnings
from collections.abc import Callable
from pathlib import Path

import pytest
import typer
from rich.text import Text

from p2pfl.cli import app
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import print_table
from p2pfl.data.tables.parsing.files import ignore_column_hint
from p2pfl.doctor.machine import report_exposed_paths
from p2pfl.printable import shell_quote
from p2pfl.storage.keys.network_keys import create_network, exposed, exposed_paths, key_path
from p2pfl.telemetry.streams import EscapingStream, escaping_streams
from tests.support import sources
from tests.support.platforms import needs_permission_bits
from tests.support.shell import native_quotes, split_command

Run = Callable[..., tuple[int, str, str]]

HOSTILE = "a\x1b[2J\x1b]0;title\x07\x1b[8m\x9b2J\rb\x08\u202e\u2066\x7f[/x][link=http://x]z"
CODES = ("\x1b[2J", "\x1b]", "\x07", "\x1b[8m", "\x9b", "\rb", "\x08", "\u202e", "\u2066", "\x7f")


def codes_in(output: str) -> list[str]:
    return [code for code in CODES if code in output]


def print_in_status(text: str) -> None:
    with printing.console(False).status(text) as status:
        status.update(f"{text} again")
        status._live.refresh()


def print_during_status(text: str) -> None:
    with printing.console(False).status("working"):
        print(text, file=sys.stderr)


def raise_error(text: str) -> None:
    raise ValueError(text)


def emit_warning(text: str) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.warn(text, stacklevel=1)


def emit_log(text: str) -> None:
    logging.StreamHandler().emit(logging.makeLogRecord({"msg": text}))


PRINTERS: dict[str, Callable[[str], object]] = {
    "print": print,
    "echo": typer.echo,
    "stderr": lambda text: sys.stderr.writelines([text]),
    "string": lambda text: printing.console(False).print(text),
    "text": lambda text: printing.console(True).print(Text(text, style="bold")),
    "table": lambda text: print_table(printing.console(False), [text], [[text]]),
    "status": print_in_status,
    "beside status": print_during_status,
    "exception": raise_error,
    "warning": emit_warning,
    "log": emit_log,
}


@pytest.mark.slow
@pytest.mark.parametrize("terminal", [False, True])
@pytest.mark.parametrize("printer", PRINTERS)
def test_output_is_escaped_for_every_printing_method(
    run: Run, monkeypatch: pytest.MonkeyPatch, printer: str, terminal: bool
) -> None:
    monkeypatch.setattr(app, "_build_command", lambda: lambda: PRINTERS[printer](HOSTILE))
    monkeypatch.setenv("TERM", "xterm")
    if terminal:
        monkeypatch.setenv("FORCE_COLOR", "1")
    _, out, err = run()
    assert codes_in(out + err) == []
    if terminal or printer != "status":
        assert "[/x][link=http://x]z" in out + err


def test_console_colors_are_not_escaped(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    text = Text.assemble("\x1b", ("bold", "bold"), " plain")
    monkeypatch.setattr(app, "_build_command", lambda: lambda: printing.console(False).print(text))
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert run()[1] == "\\u001b\x1b[1mbold\x1b[0m plain\n"


def test_json_keeps_original_values(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    data = {HOSTILE: [HOSTILE, "\\\x9b", "größe"]}
    monkeypatch.setattr(app, "_build_command", lambda: lambda: printing.print_json(data))
    out = run()[1]
    assert codes_in(out) == []
    assert json.loads(out) == data


def test_usage_error_is_escaped(run: Run) -> None:
    status, _, err = run("topology", "show", "ring", HOSTILE)
    assert (status, codes_in(err)) == (2, [])


@pytest.mark.parametrize("arguments", [(f"--{HOSTILE}",), (HOSTILE,), ("topology", "show", "ring", HOSTILE)])
def test_usage_error_keeps_its_colors(run: Run, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...]) -> None:
    monkeypatch.setattr("typer.rich_utils.FORCE_TERMINAL", True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    status, _, err = run(*arguments)
    assert (status, codes_in(err), "\x1b[31m" in err) == (2, [], True)


def test_debug_traceback_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    app._show_traceback(ValueError, ValueError(HOSTILE), None)
    err = capsys.readouterr().err
    assert "ValueError" in err
    assert codes_in(err) == []


def test_echo_is_escaped_on_ascii_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding="ascii", newline="\n"))
    with escaping_streams():
        typer.echo("\x1b]0;title\x07")
    assert written.getvalue() == b"\\u001b]0;title\\u0007\n"


def test_binary_buffer_is_kept_on_ascii_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding="ascii", newline="\n"))
    with escaping_streams():
        sys.stdout.buffer.write(b"\x1b\xff")
    assert written.getvalue() == b"\x1b\xff"


@pytest.mark.parametrize("text", ["50%\r", "\r50%", "\r   \r", "\x1b[A\x1b[A", "\b\b", "\r\x1b[K50%", "\rdone\n"])
def test_progress_line_is_kept(text: str) -> None:
    written = io.StringIO()
    EscapingStream(written).write(text)
    assert written.getvalue() == text


@pytest.mark.parametrize("text", ["\x1b[A\n", "\x1b[2K\rname\n", "a\rb", "a\x1b[A", "a\b", "a\nb\x1b[K"])
def test_cursor_codes_in_other_text_are_escaped(text: str) -> None:
    written = io.StringIO()
    EscapingStream(written).write(text)
    assert written.getvalue().replace("\n", "").isprintable()


def test_table_columns_stay_aligned(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(printing.console(False), ["name", "n"], [["\x1bx", "1"], ["y", "2"]])
    assert capsys.readouterr().out.splitlines() == ["name     n", "\\u001bx  1", "y        2"]


BYPASSES = {  # calls that can bypass escaping, and the modules allowed to use them
    "Console": set(),
    "unescaped_stream": {"cli/output/help.py", "cli/output/terminal.py"},
    "Status": set(),
    "Text.from_markup": set(),
    "Text.from_ansi": set(),
    "os.write": {"cli/output/shutdown.py"},
}


def find_bypasses(path: str, tree: ast.Module) -> list[str]:
    violations = []
    for node in sources.nodes(tree):
        if isinstance(node, ast.Attribute) and node.attr in ("__stdout__", "__stderr__", "buffer"):
            if ast.unparse(node).startswith(("sys.__", "sys.stdout", "sys.stderr")):
                violations.append(ast.unparse(node))
        elif isinstance(node, ast.Call) and path.startswith("cli/"):
            name = ast.unparse(node.func)
            formats = name == "TextColumn" and "{" in ast.unparse(node) and "markup=False" not in ast.unparse(node)
            has_no_console = name in ("Live", "Progress") and "console=" not in ast.unparse(node)
            if path not in BYPASSES.get(name, {path}) or formats or has_no_console:
                violations.append(name)
    return violations


@pytest.mark.slow
def test_no_module_bypasses_escaping() -> None:
    assert {
        path: violations for path, tree in sources.modules().items() if (violations := find_bypasses(path, tree))
    } == {}


@pytest.mark.parametrize(
    "source",
    ["Console()", "sys.stdout.buffer.write(x)", "sys.__stderr__", "TextColumn('{task.description}')", "Live()"],
)
def test_bypass_is_detected(source: str) -> None:
    assert find_bypasses("cli/new.py", ast.parse(source))


@pytest.mark.skipif(sys.platform == "win32" or not shutil.which("bash"), reason="needs bash")
def test_quoted_words_round_trip_through_shell() -> None:
    words = ["plain/a.csv", "my run", "it's", "$(echo x);*", "größe", "a\\b'\n1", HOSTILE, "\udc9b"]
    line = " ".join(map(shell_quote, words))
    assert line.isprintable()
    assert line.startswith("plain/a.csv ")
    printed = subprocess.run(["bash", "-c", f"printf '%s\\0' {line}"], capture_output=True, check=True).stdout
    assert printed.decode(errors="surrogateescape").split("\0")[:-1] == words


@pytest.mark.skipif(sys.platform == "win32", reason="cmd.exe has no escapes for characters")
def test_commands_keep_names_with_unusual_spaces() -> None:
    assert "--ignore $'a\\x09b'" in ignore_column_hint("a\tb")
    assert "--ignore $'a\\xc2\\xa0b'" in ignore_column_hint("a\xa0b")


@needs_permission_bits
def test_chmod_commands_keep_tab_in_path(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "a\tb"))
    create_network("lab")
    key_path("lab").chmod(0o644)
    [warning], [finding] = exposed("lab"), report_exposed_paths(*exposed_paths("lab"))
    assert finding.mend == f"chmod 600 {shell_quote(key_path('lab'))}"
    assert warning.endswith(finding.mend)


@pytest.mark.slow
def test_simulate_escapes_names_and_quotes_its_folder(run: Run) -> None:
    rows = [f"{index},{('=1+1', chr(27) + '[2Jlow')[index % 2]}" for index in range(60)]
    Path("given.csv").write_text("\n".join(["\x1b]0;title\x07age,risk", *rows]))
    flags = split_command("--data given.csv --target risk --model logistic --peers 2 --rounds 1")
    status, out, err = run("simulate", *flags, "--out", "my run; x")
    assert (status, codes_in(out + err)) == (0, [])
    assert ["p2pfl", "analyze", "my run; x"] in [split_command(line) for line in out.splitlines() if "analyze" in line]


@pytest.mark.parametrize(
    ("arguments", "command"),
    [
        (("network", "create", "a;b"), "p2pfl start --network 'a;b'"),
        (("policy", "new", "my rules.toml"), "p2pfl policy explain 'my rules.toml'"),
        (("recipe", "check", "my recipe.toml"), "p2pfl recipe new 'my recipe.toml'"),
    ],
)
def test_suggested_command_is_quoted(run: Run, arguments: tuple[str, ...], command: str) -> None:
    _, out, err = run(*arguments)
    assert native_quotes(command) in out + err
