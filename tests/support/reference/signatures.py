"""Reads definitions from the source code, whose text, unlike runtime objects, is the same in every environment."""

import ast
import inspect
import re
import sys
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any, TypeAlias

Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef
_MAX_LINE_LENGTH = 80  # longer signatures get one line per parameter


@cache
def _source_lines(module: str) -> list[str]:
    return Path(inspect.getfile(sys.modules[module])).read_text(encoding="utf-8").split("\n")


@cache
def syntax_tree(module: str) -> ast.Module:
    return ast.parse("\n".join(_source_lines(module)))


def definition_of(value: Any) -> Function | ast.ClassDef:
    """Return the definition of a module-level class or function. Of several overloads, the last is returned."""
    name, body = inspect.unwrap(value).__name__, reversed(syntax_tree(value.__module__).body)
    return next(node for node in body if isinstance(node, Function | ast.ClassDef) and node.name == name)


def assignments(body: Sequence[ast.stmt]) -> Iterator[tuple[str, ast.Assign | ast.AnnAssign]]:
    """Yield the name and statement of each assignment to a single name."""
    for node in body:
        if isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if isinstance(target, ast.Name):
                yield target.id, node


def decorator_names(node: Function | ast.ClassDef) -> set[str]:
    """Return the names of a definition's decorators, without their modules and arguments."""
    return {ast.unparse(decorator).partition("(")[0].rpartition(".")[2] for decorator in node.decorator_list}


def format_annotation(annotation: ast.expr) -> str:
    """Format an annotation without the quotes around forward references."""
    if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
        return format_annotation(ast.parse(annotation.value, mode="eval").body)
    text = ast.unparse(annotation)
    return text.replace("'", '"' if "Literal[" in text else "")


def format_expression(expression: ast.expr, module: str) -> str:
    """Format an expression, replacing the name of a simple constant in `module` with its value."""
    text = ast.unparse(expression)
    value = vars(sys.modules[module]).get(text, expression)
    if all(type(item) in (bool, int, float, str) for item in (value if type(value) is tuple else [value])):
        text = repr(value)
    return re.sub(r"'([^'\"]*)'", r'"\1"', text)


def format_parameter(name: str, annotation: ast.expr | None, default: str | None) -> str:
    text = f"{name}: {format_annotation(annotation)}" if annotation else name
    return text if default is None else f"{text} = {default}"


def function_parameters(node: Function, module: str) -> list[str]:
    """Format the parameters of a function or method, except `self` and `cls`."""

    def format_argument(argument: ast.arg, default: ast.expr | None = None, prefix: str = "") -> str:
        default_text = format_expression(default, module) if default else None
        return format_parameter(prefix + argument.arg, argument.annotation, default_text)

    arguments = node.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    parameters = list(map(format_argument, positional, defaults, strict=False))
    if arguments.posonlyargs:
        parameters.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg or arguments.kwonlyargs:
        parameters.append(format_argument(arguments.vararg, prefix="*") if arguments.vararg else "*")
    parameters += map(format_argument, arguments.kwonlyargs, arguments.kw_defaults, strict=False)
    if arguments.kwarg:
        parameters.append(format_argument(arguments.kwarg, prefix="**"))
    return [parameter for parameter in parameters if parameter not in ("self", "cls")]


def field_parameters(node: ast.ClassDef, module: str) -> list[str]:
    """Format the public fields of a dataclass, named tuple or struct as parameters."""
    return [
        format_parameter(name, statement.annotation, _field_default(statement.value, module))
        for name, statement in assignments(node.body)
        if isinstance(statement, ast.AnnAssign) and not name.startswith("_")
    ]


def field_comments(node: ast.ClassDef, module: str) -> dict[str, str]:
    """Return the comment after each public field that has one, by the field's name."""
    lines = _source_lines(module)
    return {
        name: comment
        for name, statement in assignments(node.body)
        if isinstance(statement, ast.AnnAssign) and not name.startswith("_")
        if (comment := lines[(statement.end_lineno or statement.lineno) - 1].partition("  # ")[2])
    }


def _field_default(value: ast.expr | None, module: str) -> str | None:
    if not (isinstance(value, ast.Call) and ast.unparse(value.func).endswith("field")):
        return format_expression(value, module) if value else None
    keywords = {keyword.arg: keyword.value for keyword in value.keywords}
    if "default_factory" in keywords:
        return {"dict": "{}", "list": "[]"}.get(ast.unparse(keywords["default_factory"]), "...")
    return _field_default(keywords.get("default"), module)


def format_call(prefix: str, parameters: Sequence[str], returns: ast.expr | None = None) -> str:
    """Format a signature on one line if it fits, and otherwise with one line per parameter."""
    suffix = f" -> {format_annotation(returns)}" if returns else ""
    line = f"{prefix}({', '.join(parameters)}){suffix}"
    if len(line) <= _MAX_LINE_LENGTH or not parameters:
        return line
    return "\n".join([f"{prefix}(", *(f"    {parameter}," for parameter in parameters), f"){suffix}"])
