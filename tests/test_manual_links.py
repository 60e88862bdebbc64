"""Checks that the pages, sections, commands and flags that the README and the manual mention exist."""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from p2pfl.cli.app import app
from p2pfl.cli.output.help import HELP_ALL_FLAG

ROOT = Path(__file__).resolve().parents[1]
INDEXES = [ROOT / folder / "README.md" for folder in (".", "examples", "p2pfl")]
PAGES = [*INDEXES, *sorted((ROOT / "docs").rglob("*.md"))]
BENCHMARK_PAGES = sorted((ROOT / "tests/benchmarks").glob("*.md"))
PIP_FLAGS = {"--index-url", "--find-links", "--upgrade", "--force-reinstall", "--no-deps"}


def commands(command: Any, words: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], set[str]]]:
    """Yield a command and all its subcommands, each with its flags."""
    flags = {flag for param in command.params for flag in (*param.opts, *param.secondary_opts)}
    yield words, flags | {"--help", HELP_ALL_FLAG}
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from commands(subcommand, (*words, name))


FLAGS = dict(commands(get_command(app)))


@cache
def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings."""
    headings = re.findall(r"^#+ (.*)", page.read_text(encoding="utf-8"), flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", [*PAGES, *BENCHMARK_PAGES], ids=lambda page: str(page.relative_to(ROOT)))
def test_link_targets_exist(page: Path) -> None:
    for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text(encoding="utf-8")):
        name, _, section = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        assert target.exists(), link
        assert not section or section in anchors(target), link


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands_and_flags_exist(page: Path) -> None:
    all_flags = set().union(*FLAGS.values(), PIP_FLAGS)
    for code in re.findall(
        r"`([^`\n]+)`", re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.M | re.S)
    ):
        words = tuple(re.findall(r"(?<!\S)(?:--)?[\w-]+(?=\s|=|$)", code))
        flags = {word for word in words if re.fullmatch("--[A-Za-z][a-zA-Z-]+", word)}
        if words[:1] != ("p2pfl",):
            assert flags <= all_flags, code
            continue
        command = next(words[1:end] for end in range(len(words), 0, -1) if words[1:end] in FLAGS)
        assert command or flags or words == ("p2pfl",), code
        assert flags <= FLAGS[command] | PIP_FLAGS, code


def test_index_links_to_every_page() -> None:
    linked = set(re.findall(r"\]\(((?:\w+/)?\w+\.md)\)", (ROOT / "docs/README.md").read_text(encoding="utf-8")))
    pages = [*(ROOT / "docs").glob("*.md"), *(ROOT / "docs").glob("*/*.md")]
    assert linked == {page.relative_to(ROOT / "docs").as_posix() for page in pages} - {"README.md"}
