"""Tests for assigning tests to tiers, and for the lock that keeps workers in different phases from overlapping."""

import re
from pathlib import Path

import pytest

from tests.support.platforms import needs_flock
from tests.support.scheduling import Phase, PhaseLock
from tests.support.tiers import COLLECTED_TIERS, evenly_spaced, get_tier

TESTS = Path(__file__).parent


def test_every_promise_names_a_fast_test(pytestconfig):
    """The tier is known only for collected tests. Plain `pytest` collects all of them."""
    section = (TESTS / "README.md").read_text(encoding="utf-8").partition("\n## Promises\n")[2].partition("\n## ")[0]
    rows = [line for line in section.splitlines() if line.startswith("| ")][1:]
    assert rows
    collected = pytestconfig.stash[COLLECTED_TIERS]
    for row in rows:
        tests = re.findall(r"`([\w/]+\.py)::(\w+)`", row)
        assert tests, f"this promise names no test: {row}"
        for file, name in tests:
            assert f"def {name}(" in (TESTS / file).read_text(encoding="utf-8"), f"{file} has no {name}"
            assert "fast" in collected.get((TESTS / file, name), {"fast"}), f"{name} is not in the fast tier"


@pytest.mark.exhaustive
@pytest.mark.parametrize("tier", [pytest.param("fast", marks=pytest.mark.fast), "exhaustive"])
def test_case_marker_overrides_function_marker(request, tier):
    assert get_tier(request.node) == tier


@pytest.mark.slow
@pytest.mark.parametrize("tier", [pytest.param("fast", marks=pytest.mark.fast), "system"])
def test_slow_test_belongs_to_system_tier_by_default(request, tier):
    assert get_tier(request.node) == tier


@pytest.mark.parametrize(
    ("total", "count", "expected"), [(9, 1, {0}), (9, 2, {0, 8}), (9, 3, {0, 4, 8}), (2, 5, {0, 1})]
)
def test_sampled_cases_are_evenly_spaced(total, count, expected):
    assert evenly_spaced(total, count) == expected


@needs_flock
@pytest.mark.parametrize("first", Phase)
@pytest.mark.parametrize("second", Phase)
def test_only_workers_in_same_phase_run_concurrently(tmp_path, first, second):
    lock, other_lock = PhaseLock(tmp_path), PhaseLock(tmp_path)
    assert lock.try_enter(first)
    assert other_lock.try_enter(second) == (first is second is not Phase.ALONE)
    lock.leave()
    assert other_lock.try_enter(second)
    other_lock.leave()
