"""Finds the model that a Python file defines, without running the file, so that `--model model.py` needs no name."""

import ast
from pathlib import Path

from p2pfl.errors import ModelError
from p2pfl.printable import format_names
from p2pfl.runtime.input_paths import input_path
from p2pfl.text_files import decode

_Definition = ast.ClassDef | ast.FunctionDef
_MODULE_BASES = ("Module", "Sequential")  # by suffix, which includes LightningModule
_MODEL_SOURCES = ("nn.", "torch.nn.", "models.", "torchvision.models.", "timm.create_model", "AutoModel")


def name_only_model(spec: str) -> str:
    """Return `FILE.py:NAME` if `spec` is only a file. Any other model name is returned unchanged.

    Raises:
        ModelError: The file does not define exactly one model.
    """
    if not spec.lower().endswith(".py"):
        return spec
    names = find_models(input_path(spec))
    if len(names) == 1:
        return f"{spec}:{names[0]}"
    found = f"defines several models ({format_names(names)})" if names else "does not clearly define one model"
    raise ModelError(f"{spec} {found}. Name the function or class to use, as in {spec}:{[*names, 'NAME'][0]}.")


def find_models(file: Path) -> list[str]:
    """Return the names of the models in a Python file, without running it.

    A model is a module class or a function that returns a module, unless it is only a part of another model.
    """
    try:
        tree = ast.parse(decode(file.read_bytes()).text, str(file))
    except OSError as error:
        raise ModelError(f"cannot read {file}: {error.strerror}") from error
    except (SyntaxError, ValueError) as error:
        raise ModelError(f"{file} is not valid Python: {error}") from error

    models: dict[str, _Definition] = {}
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and _is_module_class(node, models):
            models[node.name] = node
    for node in tree.body:
        if isinstance(node, ast.FunctionDef) and _returns_model(node, models):
            models[node.name] = node

    # A function that does more than construct a class may train it, so it does not replace that class.
    wrappers = (node for node in models.values() if isinstance(node, ast.ClassDef) or _only_returns(node))
    parts = {name for node in wrappers for name in _used_names(node)}
    names = [name for name in models if name not in parts]

    # The only candidate may be a part of a model that was not recognized.
    others = (node for node in tree.body if isinstance(node, _Definition) and node.name not in models)
    builders = (node for node in others if isinstance(node, ast.ClassDef) or _results(node))
    is_part = len(names) == 1 and any(names[0] in _used_names(node) for node in builders)
    return [] if is_part else names


def _used_names(definition: _Definition) -> set[str]:
    return {node.id for node in ast.walk(definition) if isinstance(node, ast.Name)} - {definition.name}


def _results(function: ast.FunctionDef) -> list[ast.expr]:
    """Return the expressions of a function's `return` statements."""
    return [node.value for node in ast.walk(function) if isinstance(node, ast.Return) and node.value is not None]


def _is_module_class(definition: ast.ClassDef, models: dict[str, _Definition]) -> bool:
    return any(base.endswith(_MODULE_BASES) or base in models for base in map(ast.unparse, definition.bases))


def _returns_model(function: ast.FunctionDef, models: dict[str, _Definition]) -> bool:
    """Return whether a function is annotated to return a module, or returns one that it constructs."""

    def is_model(value: ast.expr | None) -> bool:
        called = ast.unparse(value.func) if isinstance(value, ast.Call) else ""
        return called in models or (called.startswith(_MODEL_SOURCES) and ".functional." not in called)

    assignments = [node for node in ast.walk(function) if isinstance(node, ast.Assign) and is_model(node.value)]
    variables = {ast.unparse(node.targets[0]) for node in assignments}
    is_annotated = function.returns is not None and ast.unparse(function.returns).endswith(_MODULE_BASES)
    return is_annotated or any(is_model(value) or ast.unparse(value) in variables for value in _results(function))


def _only_returns(function: ast.FunctionDef) -> bool:
    """Return whether a function consists of one `return` statement, apart from a docstring."""
    statements = function.body[1:] if ast.get_docstring(function) else function.body
    return len(statements) == 1
