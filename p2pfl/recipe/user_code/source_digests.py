"""Hashes a function's source code to check that two machines run the same function.

The hash ignores comments, docstrings and formatting. Unlike a hash of the bytecode, it does not depend on the Python
version.
"""

import ast
import hashlib
import inspect
import linecache
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from p2pfl.specs import plugins

_ALL_NAMES = "*"  # matches every name in a module
MAX_STATEMENTS = 5000  # maximum number of user statements to hash
_SPELLING_FIELDS = ("ctx", "kind", "type_comment")  # the keys of stored sweeps include all other fields
_UNSHARED_FIELDS = (*_SPELLING_FIELDS, "is_lazy")  # every import has the last one in Python 3.15, but not in 3.14
_FUNCTION_NODES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_SCOPE_NODES = (*_FUNCTION_NODES, ast.ClassDef, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_NAMED_NODES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.ExceptHandler)
_MUTATING_METHODS = {
    "update",
    "setdefault",
    "append",
    "extend",
    "insert",
    "add",
    "pop",
    "remove",
    "discard",
    "clear",
    "sort",
}


def hash_function_source(function: Callable[..., Any]) -> str:
    """Return a 32-digit hex hash of a function's source and of the user-defined code that it depends on.

    Dependencies are followed within the function's file and the modules next to it. Returns "" if no source is
    available (as for a lambda), or if the function is from an installed package, whose version may differ between
    machines.
    """
    code = inspect.unwrap(function)
    name = getattr(code, "__qualname__", "").partition(".")[0]
    try:
        file = inspect.getsourcefile(code)
    except TypeError, OSError:
        return ""
    if not file or not name.isidentifier() or plugins.is_library_file(file):
        return ""
    try:
        statements = [canonical_form(each, _UNSHARED_FIELDS) for _, each in dependency_statements(file, name)]
    except RecursionError:  # for example, a sum with hundreds of terms
        return ""
    return hashlib.blake2b("\n".join(sorted(statements)).encode(), digest_size=16).hexdigest() if statements else ""


def dependency_statements(
    file: str, name: str, folders: Sequence[Path] = (), *, with_effects: bool = False
) -> Iterator[tuple[str, ast.stmt]]:
    """Yield each top-level statement that the definition of `name` in `file` depends on, with its file.

    Args:
        folders: Where to look for imported modules, besides the folder of the importing file.
        with_effects: Whether to also follow everything else that runs when the files are imported, such as a decorator
            that adds a model to a registry.
    """
    pending, seen = [(file, name)], {(file, name)}
    modules: dict[str, Sequence[tuple[set[str], ast.stmt]]] = {}
    yielded: set[tuple[str, int]] = set()
    while pending and len(yielded) < MAX_STATEMENTS:
        file, name = pending.pop()
        if file not in modules:
            modules[file] = _statements_with_names(file)
        for index, (bound, statement) in enumerate(modules[file]):
            is_used = name == _ALL_NAMES or {name, _ALL_NAMES} & bound or (with_effects and _has_effects(statement))
            if not is_used or (file, index) in yielded:
                continue
            yielded.add((file, index))
            yield file, statement
            dependencies = [(file, used_name) for used_name in sorted(_bound_and_read_names([statement])[1])]
            for node in ast.walk(statement):
                if isinstance(node, ast.Import | ast.ImportFrom):
                    dependencies += _resolve_import(Path(file), node, folders)
            pending += [dependency for dependency in dict.fromkeys(dependencies) if dependency not in seen]
            seen.update(dependencies)


def _has_effects(statement: ast.stmt) -> bool:
    """Return whether importing a module runs a statement, other than to define a function."""
    if isinstance(statement, ast.FunctionDef):
        return bool(statement.decorator_list)
    is_main_guard = isinstance(statement, ast.If) and ast.unparse(statement.test) == "__name__ == '__main__'"
    return not is_main_guard and not _is_bare_constant(statement)


def _parse_statements(file: str) -> Sequence[ast.stmt]:
    """Return the top-level statements of a source file or notebook cell, or nothing if it cannot be parsed."""
    linecache.checkcache(file)
    try:
        return ast.parse("".join(linecache.getlines(file))).body
    except SyntaxError, ValueError:
        return ()


def _statements_with_names(file: str) -> list[tuple[set[str], ast.stmt]]:
    """Return each top-level statement of a file, paired with the names that it binds or mutates.

    Calls on libraries, such as `sys.path.append(…)` or `np.insert(…)`, do not count as mutations of user code.
    """
    statements = _parse_statements(file)
    imports = [
        node
        for statement in statements
        for node in ast.walk(statement)
        if isinstance(node, ast.Import | ast.ImportFrom)
    ]
    libraries = _bound_and_read_names(node for node in imports if not _resolve_import(Path(file), node))[0]
    return [
        (_bound_and_read_names([statement])[0] | ({*_mutated_names(statement)} - libraries), statement)
        for statement in statements
    ]


def _mutated_names(node: ast.AST) -> Iterator[str]:
    """Yield the names of variables that an AST node mutates in place, as in `rates.append(1)` or `x.mul_(2)`."""
    if isinstance(node, _FUNCTION_NODES):
        return
    if isinstance(node, ast.Attribute | ast.Subscript):
        method = getattr(node, "attr", "")
        in_place = method in _MUTATING_METHODS or (method.endswith("_") and not method.startswith("_"))
        if in_place or not isinstance(node.ctx, ast.Load):
            owner = node.value
            while isinstance(owner, ast.Attribute | ast.Subscript):
                owner = owner.value
            if isinstance(owner, ast.Name):
                yield owner.id
    for child in ast.iter_child_nodes(node):
        yield from _mutated_names(child)


def _bound_and_read_names(nodes: Iterable[ast.AST]) -> tuple[set[str], set[str]]:
    """Return the names that the AST nodes bind, and the names that they read."""
    bound: set[str] = set()
    read: set[str] = set()
    pending = [*nodes]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.Name):
            (read if isinstance(node.ctx, ast.Load) else bound).add(node.id)
        elif isinstance(node, ast.arg):
            bound.add(node.arg)
        elif isinstance(node, ast.alias):
            bound.add(node.asname or node.name.partition(".")[0])
        elif isinstance(node, _NAMED_NODES) and node.name:
            bound.add(node.name)
        if isinstance(node, _SCOPE_NODES):
            read |= _free_variables(node)
        else:
            pending += ast.iter_child_nodes(node)
    return bound, read


def _free_variables(scope: ast.AST) -> set[str]:
    """Return the names that a function, class or comprehension reads from its enclosing scope."""
    bound, read = _bound_and_read_names(ast.iter_child_nodes(scope))
    if isinstance(scope, ast.ClassDef):  # class variables are not visible inside methods
        return read
    global_names = {name for node in ast.walk(scope) if isinstance(node, ast.Global) for name in node.names}
    outer_expressions: list[ast.AST] = [*getattr(scope, "decorator_list", ())]  # evaluated in the enclosing scope
    if isinstance(scope, _FUNCTION_NODES):
        outer_expressions += [*scope.args.defaults, *filter(None, scope.args.kw_defaults)]
    return read - bound | global_names | _bound_and_read_names(outer_expressions)[1]


def _resolve_import(
    file: Path, node: ast.Import | ast.ImportFrom, folders: Sequence[Path] = ()
) -> list[tuple[str, str]]:
    """Resolve an import statement to (file, name) pairs in the user's code, ignoring installed packages."""
    if plugins.is_library_file(str(file)):
        return []
    if isinstance(node, ast.Import):
        targets = [(alias.name, _ALL_NAMES) for alias in node.names]
    else:
        module = node.module or ""
        targets = [(module, alias.name) for alias in node.names]
        targets += [(f"{module}.{alias.name}".strip("."), _ALL_NAMES) for alias in node.names]  # may be submodules
    resolved = []
    for module, name in targets:
        path = Path(*module.split(".")) if module else Path()
        further = () if path.parts[:1] == ("p2pfl",) else folders  # a checkout of p2pfl is not the user's code
        for folder in (*_search_folders(file, getattr(node, "level", 0)), *further):
            files = [folder / path / "__init__.py", *([(folder / path).with_suffix(".py")] if module else [])]
            resolved += [(str(candidate), name) for candidate in files if candidate.is_file()]
    return resolved


def _search_folders(file: Path, level: int) -> list[Path]:
    """Return the folders in which an import statement in `file` looks for user modules."""
    if level:
        return [file.parents[level - 1]] if level <= len(file.parents) else []
    top = file.parent
    while (top / "__init__.py").is_file() and top != top.parent:
        top = top.parent
    return [*dict.fromkeys((file.parent, top))]


def canonical_form(node: object, ignored_fields: Collection[str] = _SPELLING_FIELDS) -> str:
    """Serialize an AST node to a string that omits docstrings, empty fields and `ignored_fields`."""
    if isinstance(node, list | tuple):
        return "".join(canonical_form(child, ignored_fields) for child in node if not _is_bare_constant(child))
    if not isinstance(node, ast.AST):
        return f"{node!a};"  # the characters that `repr` escapes vary between versions
    fields = [(name, value) for name, value in ast.iter_fields(node) if name not in ignored_fields]
    filled = [(name, value) for name, value in fields if value is not None and value != []]
    parts = "".join(f"{name}={canonical_form(value, ignored_fields)}" for name, value in filled)
    return f"{type(node).__name__}({parts})"


def _is_bare_constant(node: object) -> bool:
    """Return whether a statement is a bare constant, such as a docstring, and so has no effect."""
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
