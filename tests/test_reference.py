"""Tests that the reference in docs/ is current and complete, and that the manual builds as a site."""

import importlib.util
import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, get_args

import pytest
from typer.main import get_command

import p2pfl
from p2pfl.cli.app import app
from p2pfl.events import RunEvent
from p2pfl.grid.node.requests import Frame
from p2pfl.protocol.messages import Message
from tests.support.reference import DOCS, PAGES, obsolete_pages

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


def public_names(module: ModuleType) -> Iterator[str]:
    """Yield the public names of a module, of its public submodules, and of the members of their classes."""
    defined = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
    for name in getattr(module, "__all__", [name for name in defined if not name.startswith("_")]):
        yield name
        value = getattr(module, name)
        if inspect.ismodule(value):
            yield from public_names(value)
        elif inspect.isclass(value):
            members = {key for base in value.__mro__ if base.__module__.startswith("p2pfl.") for key in vars(base)}
            yield from (key for key in members if not key.startswith("_"))


@pytest.mark.slow
def test_generated_pages_are_current() -> None:
    stale = [
        name
        for name, render in PAGES.items()
        if not (DOCS / name).exists() or (DOCS / name).read_text(encoding="utf-8") != render()
    ]
    assert stale + obsolete_pages() == [], UPDATE_HINT


def test_every_public_name_is_documented() -> None:
    modules = [p2pfl, *(getattr(p2pfl, name) for name in p2pfl._MODULES)]
    names = {name for module in modules for name in public_names(module)}
    assert {"Peer", "run_sync", "StepCorrection", "plot_curves", "fit_rate"} <= names
    text = read_reference("python_api/*.md", "settings.md")  # the attributes of `Recipe` are the settings
    assert names - words_in_code_spans(text) == set(), UPDATE_HINT


def test_every_command_is_documented_with_its_flags() -> None:
    index = read_reference("commands.md")
    sections = dict(
        re.findall(r"^#+ (p2pfl [^\n]+)\n(.*?)(?=^#+ p2pfl |\Z)", read_reference("commands/*"), re.M | re.S)
    )
    sections["p2pfl"] = index
    renamed = dict(re.findall(r"^\| `(p2pfl \w+)` \| \[`(p2pfl [\w ]+)`\]", index, re.M))
    for path, command in walk_commands(get_command(app)):
        assert renamed.get(path, path) in sections, f"{path} is missing. {UPDATE_HINT}"
        options = [param for param in command.params if param.param_type_name == "option"]
        in_section = words_in_code_spans(sections[renamed.get(path, path)])
        assert {flag for option in options for flag in option.opts} - in_section == set(), f"{path}. {UPDATE_HINT}"
        for flag in (flag for option in options for flag in (*option.opts, *option.secondary_opts)):
            assert f"`{flag}`" in index, f"{flag} is not in the index of flags. {UPDATE_HINT}"


def test_every_setting_is_documented() -> None:
    headings = re.findall(r"^### `(\w+)`$", read_reference("settings.md"), re.M)
    assert sorted(headings) == sorted(p2pfl.Recipe.__struct_fields__), UPDATE_HINT


@pytest.mark.parametrize(
    ("page", "union"),
    [("reference/events.md", RunEvent), (WIRE_PROTOCOL, Message), (WIRE_PROTOCOL, Frame)],
    ids=["events", "control messages", "grid frames"],
)
def test_every_event_and_wire_message_is_documented(page: str, union: Any) -> None:
    names = {struct.__name__ for struct in get_args(union)}
    assert names
    text = (DOCS / page).read_text(encoding="utf-8")
    assert names - set(re.findall(r"^### (\w+)$", text, re.M)) == set(), UPDATE_HINT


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
