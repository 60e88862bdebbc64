"""Generates the table in `tests/README.md` that lists each fault, its tests, and their test environments.

Run `python tests/support/fault_table.py` to regenerate the table. `test_fault_table.py` checks that it is up to date.
The test files are parsed, not imported.
"""

import ast
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
README = TESTS / "README.md"
BEGIN, END = "<!-- faults: written by tests/support/fault_table.py -->", "<!-- end of faults -->"

# Each fault, with the environments in which it must be tested: hosts in network [N]amespaces, real sockets on
# [L]oopback, in [P]rocess with a virtual clock, or [F]uzzing and property tests. An empty string allows any
# environment.
FAULTS: dict[int, tuple[str, str]] = {
    1: ("a peer is killed with SIGKILL", "N"),
    2: ("a link goes down without a connection reset", "N"),
    3: ("the link comes back up 30 s later", "N"),
    4: ("a non-transitive partition: A cannot reach B, but both can reach C", "N"),
    5: ("the network splits into two halves for 30 s, then reconnects", "N"),
    6: ("multicast is blocked", "N"),
    7: ("a peer starts with the network down, or without a default route", "N"),
    8: ("a peer's IP address changes while it runs", "N"),
    9: ("a host has two network interfaces, and one is unreachable", "N"),
    10: ("a host has only IPv6, or only IPv4", ""),
    11: ("two processes use the same identity", "L"),
    12: ("an outsider advertises another peer's name", ""),
    13: ("100 advertised peers never respond", "L"),
    14: ("10,000 services are advertised in 10 s", ""),
    15: ("the clock jumps forward or backward by a day", "P"),
    16: ("a peer receives SIGSTOP, then SIGCONT 20 s later", ""),
    17: ("both CPU cores are busy", "L"),
    18: ("old membership messages are replayed, reordered or duplicated", "F"),
    19: ("a peer receives SIGTERM during an upload", "L"),
    20: ("in a network of 16 peers, one joins or leaves every second for 60 s", ""),
    21: ("a client connects but sends nothing", "L"),
    22: ("an HTTP header is never completed, or a body stalls", ""),
    23: ("the connection drops at each offset of the header, or inside the payload", "L"),
    24: ("Content-Length is missing, too large, too small, negative, or combined with chunked encoding", "L"),
    25: ("an HTTP body is compressed", ""),
    26: ("a control message exceeds the size limit, or is text instead of binary", "L"),
    27: ("one address opens 1,000 connections", ""),
    28: ("a receiver reads at 50 kB/s", "L"),
    29: ("a 50 MB model is sent over a 10 Mbit/s link", "N"),
    30: ("20 % of packets are lost", "N"),
    31: ("the port is already in use", "L"),
    32: ("the disk is full or read-only", ""),
    33: ("the process is limited to 64 file descriptors", ""),
    34: ("a connection uses no TLS, TLS 1.2, another network's key, or a wrong peer id", "L"),
    35: ("a body signed by A is sent by B, or has one bit flipped", ""),
    36: ("a model is replayed from an earlier round, another receiver, or an earlier process", "L"),
    37: ("a Byzantine peer claims that a live peer is dead", ""),
    38: ("an address record points to a third party", ""),
    39: ("the network key is rotated", "L"),
    40: ("every decoder receives random and mutated bytes", "F"),
    41: ("a model contains NaN, infinities, 1e38, only zeros, or flipped signs", "L"),
    42: ("a tensor is missing, extra, renamed, reshaped, or has another dtype", "L"),
    43: ("safetensors data is truncated or has a false header", "F"),
    44: ("a peer uses another protocol version", "L"),
    45: ("one peer is ten times slower than the others", ""),
    46: ("one peer is 50 rounds behind", ""),
    47: ("a process is killed with SIGKILL while writing a checkpoint, 100 times", "L"),
    48: ("soak test: eight peers with seeded random faults", "LN"),
    49: ("two ring neighbors freeze at the same time", ""),
    50: ("an honest member's weights diverge", ""),
    51: ("hosts have only link-local IPv6, or an address changes during model downloads", "N"),
    52: ("two subnets are joined by a host that does not route packets", ""),
    53: ("a peer receives SIGHUP, or the reader of its output exits", "L"),
    54: ("a machine is cloned together with its disk", "L"),
    55: ("the clock is set to 1970", "L"),
    56: ("a peer is killed with SIGKILL after many rounds of recording metrics", "L"),
    57: ("the disk is full when the model is saved", ""),
    58: ("a peer of another release connects", "L"),
}
TOOLS = {"N": "hosts", "L": "loopback", "P": "in process", "F": "properties"}


@dataclass(frozen=True, order=True)
class FaultCase:
    """A test that is marked with `pytest.mark.fault` as covering one fault."""

    fault: int
    module: str  # name of the test file
    test: str
    tool: str  # test environment, a key of `TOOLS`
    skips: tuple[str, ...] = ()  # source of the skip and xfail calls that could disable the test in CI


def find_fault_tests(folder: Path = TESTS) -> list[FaultCase]:
    """Return all tests under a folder that are marked with `pytest.mark.fault`, sorted by fault number."""
    return sorted(
        case
        for path in folder.rglob("test_*.py")
        for case in parse_fault_tests(path.name, path.read_text(encoding="utf-8"))
    )


def parse_fault_tests(module: str, source: str) -> Iterator[FaultCase]:
    """Yield one entry for each test and fault number that is marked in a module's source code."""
    if "mark.fault" not in source:
        return
    tree = ast.parse(source)
    module_marks = [
        node.value for node in tree.body if isinstance(node, ast.Assign) and _target_names(node) == ["pytestmark"]
    ]
    imported = {name for node in ast.walk(tree) for name in _imported_modules(node)}
    for test, node, marks in _tests_with_marks(tree, module_marks):
        numbers = [number for mark in marks for number in _fault_numbers(mark)]
        tool = "F" if module.startswith("test_fuzz") else _infer_environment(marks, imported, node)
        for number in dict.fromkeys(numbers):
            yield FaultCase(number, module, test, tool, tuple(dict.fromkeys(_skip_calls([*marks, node]))))


def format_table(cases: Sequence[FaultCase]) -> str:
    """Format the faults and their tests as a Markdown table."""
    lines = ["| fault | what happens | tests | tool |", "|---|---|---|---|"]
    for number, (text, _) in FAULTS.items():
        covering = [case for case in cases if case.fault == number]
        tests = "<br>".join(f"`{case.module}::{case.test}`" for case in covering)
        tools = ", ".join(f"{TOOLS[tool]} [{tool}]" for tool in TOOLS if tool in {case.tool for case in covering})
        lines.append(f"| {number} | {text} | {tests} | {tools} |")
    return "\n".join(lines)


def replace_table(text: str, rows: str) -> str:
    """Return the README text with the fault table between its markers replaced by `rows`."""
    before, _, rest = text.partition(BEGIN)
    return f"{before}{BEGIN}\n\n{rows}\n\n{END}{rest.partition(END)[2]}"


# Skip conditions that never apply in CI, which runs on Linux as root and can create network namespaces.
_ALLOWED_SKIPS = (
    "pytest.mark.skipif(namespace_blocker() is not None",
    "pytest.mark.skipif(sys.platform != 'linux'",
    "pytest.mark.skipif(sys.platform == 'win32'",
)
_Test = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def _tests_with_marks(tree: ast.Module, module_marks: list[ast.expr]) -> Iterator[tuple[str, ast.AST, list[ast.expr]]]:
    """Yield each test's name, syntax node and marks, including the marks of its class and module."""
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
            yield node.name, node, [*module_marks, *node.decorator_list]
        elif isinstance(node, ast.ClassDef):
            class_marks = [*module_marks, *node.decorator_list]
            tests = [child for child in node.body if isinstance(child, _Test) and child.name.startswith("test_")]
            body_marks = [
                child.value
                for child in node.body
                if isinstance(child, ast.Assign) and _target_names(child) == ["pytestmark"]
            ]
            for test in tests:
                yield f"{node.name}::{test.name}", test, [*class_marks, *body_marks, *test.decorator_list]
        elif isinstance(node, ast.Assign) and isinstance(node.value, ast.Attribute) and node.value.attr == "TestCase":
            marks = [
                child.value
                for child in tree.body
                if isinstance(child, ast.Assign) and _assigns_marks(child, _target_names(node)[0])
            ]
            applied_marks = [
                child.value
                for child in tree.body
                if isinstance(child, ast.Expr) and _applies_mark(child, _target_names(node)[0])
            ]
            yield _target_names(node)[0], node, [*module_marks, *marks, *applied_marks]


def _target_names(node: ast.Assign) -> list[str]:
    return [ast.unparse(target) for target in node.targets]


def _assigns_marks(node: ast.Assign, test: str) -> bool:
    """Return whether a statement has the form `TestThing.pytestmark = …` for the given test."""
    return _target_names(node) == [f"{test}.pytestmark"]


def _applies_mark(node: ast.Expr, test: str) -> bool:
    """Return whether a statement has the form `pytest.mark.fault(18)(TestThing)` for the given test."""
    return isinstance(node.value, ast.Call) and [ast.unparse(child) for child in node.value.args] == [test]


def _fault_numbers(mark: ast.AST) -> Iterator[int]:
    for node in ast.walk(mark):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.fault":
            yield from (
                child.value for child in node.args if isinstance(child, ast.Constant) and isinstance(child.value, int)
            )


def _imported_modules(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Import) or (isinstance(node, ast.ImportFrom) and node.module == "tests.support"):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom) and node.module is not None:
        yield node.module.removeprefix("tests.support.")


def _infer_environment(marks: Sequence[ast.AST], imported: set[str], test: ast.AST) -> str:
    text = " ".join(ast.unparse(mark) for mark in marks)
    if "mark.namespaces" in text:
        return "N"
    if re.search(r"\b(given|rule|settings|examples?)\(", text) or isinstance(test, ast.Assign):
        return "F"
    socket_modules = {
        "live",
        "socket",
        "subprocess",
        "discovery_process",
        "aiohttp",
        "asyncio",
        "p2pfl.network.http.transport",
    }
    return "P" if "virtual" in imported or not socket_modules & imported else "L"


def _skip_calls(nodes: Sequence[ast.AST]) -> Iterator[str]:
    for node in nodes:
        for child in ast.walk(node):
            if isinstance(child, ast.Call):
                text = ast.unparse(child)
                is_skip = re.match(r"pytest\.(mark\.)?(skip|skipif|xfail|importorskip)\(", text)
                if is_skip and not text.startswith(_ALLOWED_SKIPS):
                    yield text


if __name__ == "__main__":
    README.write_text(
        replace_table(README.read_text(encoding="utf-8"), format_table(find_fault_tests())), encoding="utf-8"
    )
