"""Tests that the reference in docs/ is current and complete, and that the manual builds as a site."""

import importlib.util
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import pytest
from typer.main import get_command

import p2pfl
from p2pfl.cli.app import app
from p2pfl.events import RunEvent
from p2pfl.grid.node.requests import Frame
from p2pfl.protocol.messages import Message
from tests.support.reference import DOCS, PAGES, obsolete_pages, structs, wire_protocol

ROOT = DOCS.parent
WIRE_PROTOCOL = "implementers/wire_protocol.md"
UPDATE_HINT = "To update the reference, run: python -m tests.support.reference"


def read_reference(*patterns: str) -> str:
    """Return the combined text of the reference pages that match the patterns."""
    paths = [path for pattern in patterns for path in (DOCS / "reference").glob(pattern)]
    return "\n".join(path.read_text(encoding="utf-8") for path in paths)


def words_in_code_spans(text: str) -> set[str]:
    return {word for span in re.findall(r"`([^`\n]+)`", text) for word in re.findall(r"[\w-]+", span)}


def walk_commands(command: Any, path: str = "p2pfl") -> Iterator[tuple[str, Any]]:
    yield path, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from walk_commands(subcommand, f"{path} {name}")


@pytest.mark.slow
def test_generated_pages_are_current() -> None:
    stale = [
        name
        for name, render in PAGES.items()
        if not (DOCS / name).exists() or (DOCS / name).read_text(encoding="utf-8") != render()
    ]
    assert stale + obsolete_pages() == [], UPDATE_HINT


def test_every_exported_name_is_documented() -> None:
    reference = read_reference("python_api/*.md")
    headings = re.findall(r"^## (?:class )?`(\w+)`$", reference, re.M)
    coroutines = re.findall(r"`p2pfl\.(\w+_async)`", reference)  # under the heading of their blocking function
    assert set(p2pfl.__all__) - {*headings, *coroutines} == set(), (
        "Add these names to tests/support/reference/public_api.py."
    )


def test_every_command_is_documented_with_its_flags() -> None:
    sections = dict(
        re.findall(r"^#+ (p2pfl [^\n]+)\n(.*?)(?=^#+ p2pfl |\Z)", read_reference("commands/*"), re.M | re.S)
    )
    in_settings = words_in_code_spans(read_reference("settings.md"))
    sections["p2pfl"] = read_reference("commands.md")
    for path, command in walk_commands(get_command(app)):
        assert path in sections, f"{path} is missing. {UPDATE_HINT}"
        options = [param for param in command.params if param.param_type_name == "option"]
        in_section = words_in_code_spans(sections[path])
        assert {flag for option in options for flag in option.opts} - in_section == set(), f"{path}. {UPDATE_HINT}"
        negations = {flag for option in options for flag in option.secondary_opts}
        assert negations - in_section - in_settings == set(), f"{path}. {UPDATE_HINT}"


def test_every_setting_is_documented() -> None:
    headings = re.findall(r"^### `(\w+)`$", read_reference("settings.md"), re.M)
    assert sorted(headings) == sorted(p2pfl.Recipe.__struct_fields__), UPDATE_HINT


def test_every_event_is_documented() -> None:
    headings = re.findall(r"^### (\w+)$", read_reference("events.md"), re.M)
    assert set(headings) == {event.__name__ for event in get_args(RunEvent)}, UPDATE_HINT


@pytest.mark.parametrize("union", [Message, Frame], ids=["control messages", "grid frames"])
def test_every_wire_message_is_listed_with_its_tag(union: Any) -> None:
    text = (DOCS / WIRE_PROTOCOL).read_text(encoding="utf-8")
    rows = [f"| {struct.__struct_config__.tag} | [`{struct.__name__}`]" for struct in get_args(union)]
    assert rows
    assert [row for row in rows if row not in text] == [], UPDATE_HINT


def test_definitions_of_wire_messages_describe_every_field() -> None:
    """The manual links to these definitions instead of repeating them."""
    for struct in wire_protocol.wire_structs():
        descriptions = structs.parse_docstring(struct)[1]
        assert set(struct.__struct_fields__) <= set(descriptions), struct.__name__


def test_navigation_lists_every_page() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:\n")[2]
    pages = {path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.md")}
    assert pages - set(re.findall(r"\S+\.md$", navigation, re.M)) == set(), "Add these pages to nav in mkdocs.yml."


@pytest.mark.exhaustive
def test_site_builds_without_warnings(tmp_path: Path) -> None:
    if importlib.util.find_spec("mkdocs") is None and not os.environ.get("CI"):
        pytest.skip("needs the docs extra")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, result.stderr
    assert (tmp_path / "repository/examples/lan/peer.py/index.html").is_file()
    assert "reference/settings/#lr_schedule" in (tmp_path / "search/search_index.json").read_text(encoding="utf-8")
    assert not (tmp_path / "hooks.py").exists()
    guides = (tmp_path / "guides").rglob("*.html")
    assert [path.parent.name for path in guides if "```" in path.read_text(encoding="utf-8")] == []  # unparsed fences
