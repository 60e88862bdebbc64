"""Tests that the fault table in README.md is correct and complete, and that none of its tests can be skipped."""

import os

import pytest

from tests.support import fault_table
from tests.support.fault_table import (
    FAULTS,
    README,
    FaultCase,
    find_fault_tests,
    format_table,
    parse_fault_tests,
    replace_table,
)
from tests.support.namespaces import namespace_blocker


@pytest.fixture(scope="module")
def fault_cases() -> list[FaultCase]:
    return find_fault_tests()


@pytest.mark.slow
@pytest.mark.parametrize("number", FAULTS)
def test_every_fault_is_tested_in_required_environment(number: int, fault_cases: list[FaultCase]) -> None:
    tools = {case.tool for case in fault_cases if case.fault == number}
    assert tools, f"no test is marked with @pytest.mark.fault({number}): {FAULTS[number][0]}"
    for needed in FAULTS[number][1]:
        # Tests in network namespaces also use real sockets, so they satisfy "L".
        assert tools & ({"L", "N"} if needed == "L" else {needed}), (
            f"fault {number} needs a test in environment {needed}"
        )


@pytest.mark.slow
def test_every_fault_mark_refers_to_listed_fault(fault_cases: list[FaultCase]) -> None:
    assert [case for case in fault_cases if case.fault not in FAULTS] == []
    assert list(FAULTS) == list(range(1, 59))


@pytest.mark.slow
def test_readme_table_is_up_to_date(fault_cases: list[FaultCase]) -> None:
    text = README.read_text(encoding="utf-8")
    assert text == replace_table(text, format_table(fault_cases)), "run: python tests/support/fault_table.py"


@pytest.mark.slow
def test_fault_tests_have_no_skip_or_xfail(fault_cases: list[FaultCase]) -> None:
    assert [case for case in fault_cases if case.skips] == []


def test_namespaces_are_available_in_ci() -> None:
    """Outside CI, multi-host tests are skipped if network namespaces are unavailable."""
    assert namespace_blocker() is None or not os.environ.get("CI")


def test_marks_are_found_on_modules_classes_functions_and_params() -> None:
    source = """
import pytest
from tests.support.live import Live
pytestmark = [pytest.mark.namespaces, pytest.mark.skipif(namespace_blocker() is not None, reason="")]

@pytest.mark.fault(2, 3)
def test_one(): ...

@pytest.mark.parametrize("x", [pytest.param(1, marks=pytest.mark.fault(4))])
def test_two(x): ...

class TestThree:
    @pytest.mark.fault(5)
    @pytest.mark.xfail(reason="later")
    async def test_four(self): pytest.skip("no")

TestMachine = Machine.TestCase
TestMachine.pytestmark = pytest.mark.fault(18)
def helper(): ...
def test_unmarked(): ...
"""
    cases = list(parse_fault_tests("test_x.py", source))
    assert [(case.fault, case.test, case.tool) for case in cases] == [
        (2, "test_one", "N"),
        (3, "test_one", "N"),
        (4, "test_two", "N"),
        (5, "TestThree::test_four", "N"),
        (18, "TestMachine", "N"),
    ]
    assert [case.skips for case in cases[:4]] == [
        (),
        (),
        (),
        ("pytest.mark.xfail(reason='later')", "pytest.skip('no')"),
    ]


@pytest.mark.parametrize(
    ("source", "tool"),
    [
        ("import asyncio\n@pytest.mark.fault(1)\ndef test_a(): ...", "L"),
        ("from live import Live\n@pytest.mark.fault(1)\ndef test_a(): ...", "L"),
        ("import asyncio\nfrom virtual import Net\n@pytest.mark.fault(1)\ndef test_a(): ...", "P"),
        ("import live\n@pytest.mark.fault(1)\n@given(st.binary())\ndef test_a(data): ...", "F"),
        ("@pytest.mark.fault(1)\n@pytest.mark.namespaces\ndef test_a(data): ...", "N"),
    ],
)
def test_environment_is_inferred_from_imports_and_marks(source: str, tool: str) -> None:
    cases = list(parse_fault_tests("test_x.py", source))
    assert cases == [FaultCase(1, "test_x.py", "test_a", tool)]


def test_replace_table_changes_only_text_between_markers() -> None:
    text = f"before\n{fault_table.BEGIN}\n\nold\n\n{fault_table.END}\nafter\n"
    once = replace_table(text, "new")
    assert once == f"before\n{fault_table.BEGIN}\n\nnew\n\n{fault_table.END}\nafter\n"
    assert replace_table(once, "new") == once
