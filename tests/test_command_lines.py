"""Tests that every command in a message is built in one place, and names a command and flags that exist."""

import ast
import re
from pathlib import Path

import pytest

from p2pfl.cli.commands import RootGroup
from p2pfl.command_lines import command_line, setting_arguments
from tests.support.shell import split_command

PACKAGE = Path(__file__).parents[1] / "p2pfl"
COMMANDS = RootGroup().commands
VALUE = "\0"  # stands for a replacement field of an f-string
HANDMADE = re.compile(rf"(?:^|run:? +|: +)p2pfl (?:{'|'.join(COMMANDS)})(?: [a-z]+)?(?: (?:--[a-z-]+|[A-Z]+))* {VALUE}")


@pytest.fixture(scope="module")
def nodes():
    sources = {path: path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py")}
    relevant = {path: text for path, text in sources.items() if re.search(r"command_line\(|p2pfl [a-z].*\{", text)}
    return [(path, node) for path, text in relevant.items() for node in ast.walk(ast.parse(text))]


@pytest.mark.parametrize("value", ["plain", "two words", "it's", "a;b", "*.csv"])
def test_shell_reads_each_argument_unchanged(value):
    assert split_command(command_line("network create", value, 3)) == ["p2pfl", "network", "create", value, "3"]


def test_settings_become_flags():
    settings = {"min_peers": 3, "secure": True, "overlap": False, "ignore": ["a", "b"]}
    assert " ".join(setting_arguments(settings)) == "--min-peers 3 --secure --no-overlap --ignore a --ignore b"


@pytest.mark.slow
def test_no_message_inserts_a_value_into_a_command_itself(nodes):
    texts = [
        (path.name, "".join(part.value if isinstance(part, ast.Constant) else VALUE for part in node.values))
        for path, node in nodes
        if isinstance(node, ast.JoinedStr)
    ]
    assert [(name, text) for name, text in texts if HANDMADE.search(text)] == []
    joined = re.compile(r"""shell_join\(\s*\[\s*["']p2pfl["']""")
    assert [path.name for path in PACKAGE.rglob("*.py") if joined.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.slow
def test_suggested_commands_and_their_flags_exist(nodes):
    calls = [
        (path, node.args)
        for path, node in nodes
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "command_line"
    ]
    assert len(calls) > 50
    for path, (name, *arguments) in calls:
        if not isinstance(name, ast.Constant):
            continue
        group, _, member = name.value.partition(" ")
        command = COMMANDS[group].commands[member] if member else COMMANDS[group]
        known = {flag for option in command.params for flag in (*option.opts, *option.secondary_opts)}
        words = {str(argument.value) for argument in arguments if isinstance(argument, ast.Constant)}
        assert {word for word in words if word.startswith("--")} <= known, (path, name.value)
