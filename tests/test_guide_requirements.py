"""Checks that a user can follow every guide without the extras that exist for developers."""

import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
PAGES = [ROOT / "docs/tutorial.md", *sorted((ROOT / "docs/guides").glob("*.md"))]
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
USER_EXTRAS = EXTRAS.keys() - {"test", "test-all", "dev", "docs"}
DEVELOPER_IMPORT = re.compile(r"^\s*(?:from|import) (byzfl|hypothesis|psutil|pytest|statsmodels|tests)\b", re.MULTILINE)
NEEDS_SCIKIT_LEARN = re.compile(r"""--data digits\b|(?:data"?\s*[=:] ?|load_data\(|else )"digits"|\bsklearn\b""")


def read_with_examples(page: Path) -> str:
    """Return the text of a page, followed by the example programs and recipes that it mentions."""
    text = page.read_text(encoding="utf-8")
    examples = sorted(set(re.findall(r"examples/[\w/]+\.(?:py|toml)", text)))
    return "\n".join([text, *((ROOT / example).read_text(encoding="utf-8") for example in examples)])


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_guide_needs_only_user_extras(page: Path) -> None:
    text, code = page.read_text(encoding="utf-8"), read_with_examples(page)
    installed = {extra for names in re.findall(r"(?:\.|p2pfl)\[([\w,-]+)\]", text) for extra in names.split(",")}
    assert installed | set(re.findall(r"`([\w-]+)`\s+extra\b", text)) <= USER_EXTRAS
    assert DEVELOPER_IMPORT.findall(code) == []
    assert "digits" in installed or not NEEDS_SCIKIT_LEARN.search(code), "Name the digits extra, or use mnist10k."


def test_digits_extra_installs_only_scikit_learn() -> None:
    assert [requirement.partition(">=")[0] for requirement in EXTRAS["digits"]] == ["scikit-learn"]
