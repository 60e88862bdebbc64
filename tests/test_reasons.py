"""Tests that every reason code used in the package is listed in `p2pfl.reasons`, and vice versa."""

import ast
from collections.abc import Iterator
from pathlib import PurePath

import pytest

from p2pfl import reasons
from p2pfl.reasons import EXPLANATIONS, explain_reason
from tests.support import sources

# The position of the reason among each constructor's arguments.
REASON_POSITIONS = {
    "ProtocolError": 0,
    "FetchError": 0,
    "RejectionNotice": 0,
    "JobFailed": 0,
    "Denied": 0,
    "Rejected": 1,
}
CLASSES_WITH_REASON = {"ShareRejected", "Refusal", "OfferDeclined"} | set(REASON_POSITIONS)
# A function takes a reason code if it has a `reason` parameter and one of these stems in its name.
REJECTION_STEMS = ("refus", "reject", "declin")
# Functions that return a reason code.
REASON_FUNCTIONS = {
    "mismatch_reason",
    "_offer_rejection_reason",
    "rejection_reason",
    "_rejection_reason",
    "offer_rejection_reason",
    "_share_rejection_reason",
}
BENCHMARKS = {"bench", "bench/harness", "bench/live"}
UNREPORTED = {"duplicate"}  # sent in replies, but not an error, so it is never reported or counted


def string_literals(node: ast.expr) -> Iterator[str]:
    """Yield the string literals that an expression can evaluate to."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    elif isinstance(node, ast.IfExp):
        yield from (*string_literals(node.body), *string_literals(node.orelse))
    elif isinstance(node, ast.BoolOp):
        yield from (text for value in node.values for text in string_literals(value))


def reason_positions(trees: list[ast.Module]) -> dict[str, int]:
    """Return the position of the `reason` argument of each function that rejects something."""
    positions = {}
    for tree in trees:
        for node in sources.nodes(tree):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                names = [argument.arg for argument in node.args.args if argument.arg not in ("self", "cls")]
                if "reason" in names and any(stem in node.name for stem in REJECTION_STEMS):
                    positions[node.name] = names.index("reason")
    return positions


def used_reasons(trees: list[ast.Module]) -> set[str]:
    """Return all reason codes that appear as literals in the syntax trees."""
    positions = REASON_POSITIONS | reason_positions(trees)
    codes: set[str] = set()
    for tree in trees:
        for node in sources.nodes(tree):
            if isinstance(node, ast.Call):
                name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
                if name in positions and len(node.args) > positions[name]:
                    codes.update(string_literals(node.args[positions[name]]))
                if name in CLASSES_WITH_REASON or name in positions:
                    codes.update(
                        text
                        for keyword in node.keywords
                        if keyword.arg == "reason"
                        for text in string_literals(keyword.value)
                    )
            elif isinstance(node, ast.FunctionDef) and node.name in REASON_FUNCTIONS:
                for inner in ast.walk(node):
                    if isinstance(inner, ast.Return) and inner.value is not None:
                        codes.update(string_literals(inner.value))
    return codes - {""} - UNREPORTED


def network_modules() -> dict[str, ast.Module]:
    """Return the modules to scan. The benchmarks are excluded, because their raw servers never reject real peers."""
    return {
        path: tree
        for path, tree in sources.modules().items()
        if PurePath(path).name != "reasons.py" and PurePath(path).parent.as_posix() not in BENCHMARKS
    }


@pytest.mark.slow
def test_scanned_classes_and_functions_exist() -> None:
    """Otherwise, renaming one of them would silently remove its reasons from the scan."""
    defined = {
        node.name
        for tree in network_modules().values()
        for node in sources.nodes(tree)
        if isinstance(node, ast.ClassDef | ast.FunctionDef)
    }
    assert (CLASSES_WITH_REASON | REASON_FUNCTIONS) - defined == set()


@pytest.mark.slow
def test_every_used_reason_is_listed() -> None:
    codes = used_reasons(list(network_modules().values()))
    assert len(codes) > 20
    assert codes - set(EXPLANATIONS) == set()


@pytest.mark.slow
def test_every_listed_reason_is_used() -> None:
    literals = {
        node.value
        for name, tree in network_modules().items()
        for node in sources.nodes(tree)
        if not name.startswith("simulation/") and isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
    assert set(EXPLANATIONS) - literals == set()


def test_no_reason_is_listed_twice() -> None:
    lists = (reasons.CONNECTION, reasons.HELLO, reasons.MESSAGE, reasons.SHARE, reasons.ANNOUNCEMENT, reasons.RELAY)
    lists += (reasons.CALL, reasons.GRAPH, reasons.TRAINING, reasons.STORE)
    assert sum(map(len, lists)) == len(EXPLANATIONS)


@pytest.mark.parametrize("reason", EXPLANATIONS)
def test_reason_is_short_and_has_one_line_explanation(reason: str) -> None:
    assert 3 <= len(reason) <= 32
    assert reason == reason.strip()
    assert EXPLANATIONS[reason].endswith(".")
    assert "\n" not in EXPLANATIONS[reason]


def test_unknown_reason_is_its_own_explanation() -> None:
    assert explain_reason("late").startswith("The neighbor's model arrived after")
    assert explain_reason("too purple") == "too purple"


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ('raise ProtocolError("bad mood", "detail")', {"bad mood"}),
        ('raise FetchError(reason="bad mood")', {"bad mood"}),
        ('x(Rejected("body", "bad mood"))', {"bad mood"}),
        ('Emit(ShareRejected(peer=p, reason="a" if c else "b"))', {"a", "b"}),
        ('def refuse(self, peer, reason): ...\nself.refuse(p, "bad mood")', {"bad mood"}),
        ('def mismatch_reason(o):\n    return "" if o else "bad mood"', {"bad mood"}),
        ('raise ValueError("not one")', set()),
    ],
)
def test_scanner_finds_reasons_in_every_form(source: str, found: set[str]) -> None:
    assert used_reasons([ast.parse(source)]) == found
