"""Tests matching names that differ only in letter case, spacing or Unicode form."""

import pytest

from p2pfl.specs.matching import find_name


@pytest.mark.parametrize(
    ("text", "categories", "expected"),
    [
        ("YES", ("no", "yes"), "yes"),
        ("Yes", ("Yes", "yes"), "Yes"),
        ("YES", ("Yes", "yes"), None),  # ambiguous
        (" Ko\u0308ln", ("KÖLN", "Bonn"), "KÖLN"),
        ("maybe", ("no", "yes"), None),
        ("", ("no", "yes"), None),
    ],
)
def test_category_match_ignores_case_unless_ambiguous(text, categories, expected):
    assert find_name(text, categories) == expected
