"""The package map and the architecture page agree with the source tree."""

import re

import pytest

from tests.support.sources import PACKAGE

MAP = PACKAGE / "README.md"


def test_map_lists_every_top_level_package() -> None:
    listed = re.findall(r"^(\w+)/ ", MAP.read_text(encoding="utf-8"), re.MULTILINE)
    assert sorted(listed) == sorted(path.parent.name for path in PACKAGE.glob("*/__init__.py"))


def test_diagram_has_the_layers_of_the_map() -> None:
    tree = MAP.read_text(encoding="utf-8").split("```")[1]
    layers = [set(re.findall(r"^(\w+)/ ", group, re.MULTILINE)) for group in tree.split("\n\n")]
    packages = set().union(*layers)
    page = (PACKAGE.parent / "docs/implementers/architecture.md").read_text(encoding="utf-8")
    diagram = page.partition("flowchart TB")[2].partition("```")[0]
    boxes = [packages.intersection(names.split(", ")) for names in re.findall(r': (.+)"\]', diagram)]
    assert [box for box in boxes if box] == layers


@pytest.mark.parametrize(
    ("page", "known_path"),
    [
        ("p2pfl/README.md", "network/http/websockets.py"),
        ("docs/implementers/architecture.md", "network/http/websockets.py"),
        ("docs/implementers/extensions.md", "live/extension.py"),
    ],
)
def test_mentioned_paths_exist(page: str, known_path: str) -> None:
    paths = re.findall(r"`([\w/]+(?:/|\.py))`", (PACKAGE.parent / page).read_text(encoding="utf-8"))
    assert known_path in paths
    assert [path for path in paths if not (PACKAGE / path).exists() and not (PACKAGE.parent / path).exists()] == []
