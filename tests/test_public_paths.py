"""Examples, guides, the notebook and the project templates import p2pfl by its public paths only."""

import ast
import importlib
import inspect
import json
import re
from collections.abc import Iterator
from functools import reduce
from pathlib import Path
from types import ModuleType

import pytest

import p2pfl
from p2pfl.cli.experiments import project_templates
from tests.support.reference.public_api import MODULES, TOPICS

ROOT = Path(__file__).resolve().parents[1]


def programs() -> Iterator[tuple[str, str]]:
    """Yield the file name and the source of each program that users read."""
    for path in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*")):
        if path.suffix == ".py":
            yield path.name, path.read_text(encoding="utf-8")
        elif path.suffix == ".md":
            # A block with a title in p2pfl/ shows a file of the package.
            blocks = re.findall(
                r"^```python(?! title=.p2pfl/)[^\n]*\n(.*?)^```", path.read_text(encoding="utf-8"), re.M | re.S
            )
            yield from ((path.name, block) for block in blocks)
        elif path.suffix == ".ipynb":
            cells = json.loads(path.read_text(encoding="utf-8"))["cells"]
            yield from ((path.name, "".join(cell["source"])) for cell in cells if cell["cell_type"] == "code")
    for name, template in vars(project_templates).items():
        if name.isupper() and isinstance(template, str):  # has fileholders, so only its imports are parsed
            yield name, "\n".join(re.findall(r"^(?:from \S+ )?import .*", template, re.M))


def used_paths(source: str) -> Iterator[str]:
    """Yield each dotted path below p2pfl that a program imports or spells out."""
    for node in ast.walk(ast.parse(source)):
        paths = []
        if isinstance(node, ast.Import):
            paths = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            paths = [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Attribute):
            paths = [ast.unparse(node)]
        yield from (path for path in paths if re.fullmatch(r"p2pfl(\.\w+)+", path))


def is_public(path: str) -> bool:
    """Whether a path leads through a public name, or through what a public module exports."""
    first, *rest = path.split(".")[1:]
    if first in p2pfl._CALLBACK_MODULES:  # their libraries may not be installed
        return rest in ([], ["GossipCallback"])
    if first in p2pfl._MODULES:
        return not rest or rest[0] in getattr(p2pfl, first).__all__
    return first in p2pfl.__all__


def resolve(path: str) -> object:
    """Return the object at a path below `p2pfl`."""
    return reduce(getattr, path.split("."), p2pfl)


def p2pfl_names(source: str) -> Iterator[str]:
    """Yield the paths below `p2pfl` of what a program imports, and of the module attributes that it uses."""
    nodes = list(ast.walk(ast.parse(source)))
    paths = {"p2pfl": "p2pfl"}
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            paths |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
    for node in nodes:
        if not isinstance(node, ast.Name | ast.Attribute) or not re.fullmatch(r"[\w.]+", ast.unparse(node)):
            continue
        first, *rest = ast.unparse(node).split(".")
        package, *names = [*paths.get(first, "").split("."), *rest]
        if package != "p2pfl" or not names or names[0] not in (*p2pfl.__all__, *MODULES):
            continue
        if len(names) == 1 or inspect.ismodule(resolve(".".join(names[:-1]))):
            yield ".".join(names)


@pytest.mark.slow
def test_programs_use_only_public_paths() -> None:
    used = {(file, path) for file, source in programs() for path in used_paths(source)}
    assert ("compare.py", "p2pfl.plots") in used
    assert sorted((file, path) for file, path in used if not is_public(path)) == []


@pytest.mark.slow
def test_functions_that_examples_and_guides_use_are_documented() -> None:
    documented = {id(resolve(path)) for topic in (TOPICS | MODULES).values() for path in topic.names.split()}
    used = set()
    for _, source in programs():
        used |= set(p2pfl_names(source))
    assert {"analysis.rates.fit_rate", "plots.save", "simulate"} <= used
    values = {path: resolve(path) for path in used if not inspect.ismodule(resolve(path))}
    undocumented = {path for path, value in values.items() if id(value) not in documented}
    assert undocumented == set(), "Add these names to tests/support/reference/public_api.py."


@pytest.mark.parametrize(
    "source", ["import p2pfl.live", "from p2pfl.analysis.plots import style", "p2pfl.graphs.named.build('ring')"]
)
def test_internal_path_is_detected(source: str) -> None:
    assert {is_public(path) for path in used_paths(source)} == {False}


@pytest.mark.parametrize("name", p2pfl._MODULES)
def test_public_module_defines_all_exports(name: str) -> None:
    module = importlib.import_module(f"p2pfl.{name}")
    assert p2pfl.__getattr__(name) is module
    assert [export for export in module.__all__ if not hasattr(module, export)] == []


def test_submodule_is_not_shadowed_by_function_of_same_name() -> None:
    assert isinstance(p2pfl.analysis.__getattr__("study"), ModuleType)
    assert isinstance(p2pfl.audit.__getattr__("audit"), ModuleType)
