"""Runs every snippet of the README and the manual as printed. `support/snippets.py` explains how."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.support.namespaces import namespace_blocker
from tests.support.snippets import (
    INSTALL_PREFIX,
    ROOT,
    SnippetRunner,
    is_runnable,
    open_runner,
    read_blocks,
    shell_commands,
)

# These guides build on each other, so they run in this order on the same machines.
GRID_GUIDES = ("grid", "grid_owners", "statistics")
# Approximate durations of the slowest pages, which start first so that none of them is left for the end.
DURATIONS_S = {"README.md": 100, "docs/guides/grid.md": 100, "docs/guides/fits.md": 60, "docs/guides/sweeps.md": 45}
# These guides take long, and mostly repeat what the tests of their commands cover.
EXHAUSTIVE_GUIDES = (
    "algorithms",
    "analyze",
    "audit",
    "auto",
    "byzantine",
    "clients",
    "compare_topologies",
    "custom_algorithm",
    "custom_model",
    "data_files",
    "demos",
    "differential_privacy",
    "fits",
    "grid",
    "images",
    "in_process",
    "keys",
    "lan",
    "lan_sweep",
    "project",
    "remote_tensors",
    "secure_aggregation",
    "slow_links",
    "sweeps",
    "text",
    "tracking",
    "use_model",
    "web_page",
)


@pytest.fixture
def runner(tmp_path: Path) -> Iterator[SnippetRunner]:
    with open_runner(tmp_path) as runner:
        yield runner


def _page_sequences() -> list[Sequence[str]]:
    pages = [path.relative_to(ROOT).as_posix() for path in sorted((ROOT / "docs").rglob("*.md"))]
    grid = [f"docs/guides/{page}.md" for page in GRID_GUIDES]
    first_hour = ["README.md", "docs/tutorial.md"]  # a new user follows both in one folder
    standalone = ["examples/README.md", *(page for page in pages if page not in (*grid, *first_hour))]
    return [first_hour, *((page,) for page in standalone if any(map(is_runnable, read_blocks(page)))), grid]


def _marks(page: str) -> list[pytest.MarkDecorator]:
    is_exhaustive = page in {f"docs/guides/{name}.md" for name in EXHAUSTIVE_GUIDES}
    tier = [pytest.mark.exhaustive] if is_exhaustive else []
    return [*tier, pytest.mark.computes, pytest.mark.waits(DURATIONS_S.get(page, 10))]


def test_readme_starts_with_demo_and_test_commands() -> None:
    demo, tests, windows = read_blocks("README.md")[:3]
    assert (demo.text, shell_commands(demo)) == (f"{INSTALL_PREFIX}p2pfl demo", ["p2pfl demo"])
    assert tests.text == "python3 -m venv .venv && .venv/bin/pip install '.[test]' && .venv/bin/pytest"
    posix = f"{demo.text}\n{tests.text}"
    assert windows.text == posix.replace("python3", "python").replace("/bin/", "\\Scripts\\").replace("'", '"')


@pytest.mark.namespaces
@pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker()))
@pytest.mark.parametrize(
    "pages", [pytest.param(pages, id=pages[0], marks=_marks(pages[0])) for pages in _page_sequences()]
)
def test_snippets_run_as_printed(pages: Sequence[str], runner: SnippetRunner) -> None:
    runner.run_blocks([block for page in pages for block in read_blocks(page)])
