"""Hashes the user's code and Python objects, with everything of the user's that they refer to."""

import ast
import dis
import hashlib
import importlib
import importlib.util
import sys
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from itertools import pairwise
from pathlib import Path, PurePath
from types import CodeType, EllipsisType, FunctionType, MappingProxyType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from p2pfl.budget.module_origin import ORIGIN_ATTRIBUTE
from p2pfl.recipe.user_code.source_digests import MAX_STATEMENTS, canonical_form, dependency_statements
from p2pfl.simulation.identity.files import MAX_READ_BYTES, FileHasher, hash_parts
from p2pfl.specs.plugins import is_library_file

_DYNAMIC_CODE = {"import_module", "__import__", "exec", "spec_from_file_location", "run_path"}
_GENERATED_NAMES = {"_abc_impl", "__annotate__", "__annotate_func__"}  # Python 3.14 compiles annotations to functions
_UNREAD_CONTENT = False  # stands for the values of a tensor; stored hashes depend on its text
_PICKLE_PROTOCOL = 4
_ENVIRONMENT = {"environ", "getenv"}


class Unidentifiable(Exception):
    """The error raised if the content of an input cannot be determined. The message is a clause that says why."""


def hash_source(file: str, name: str, files: FileHasher) -> str:
    """Return a hash of the code that `name` in `file` depends on, including the user's modules that it imports.

    Comments, formatting, unused functions and the code under `if __name__ == "__main__"` do not count. The folders of
    the modules are added to those in which `files` looks up relative names.

    Raises:
        Unidentifiable: The code is unreadable or too long, or can load other code.
    """
    user_folders = [Path(entry or ".") for entry in sys.path if not is_library_file(f"{Path(entry).absolute()}/")]
    statements = list(dependency_statements(file, name, user_folders, with_effects=True))
    if not 0 < len(statements) < MAX_STATEMENTS:
        raise Unidentifiable(f"its source code cannot be read, or has {MAX_STATEMENTS:,} top-level statements or more")
    modules: dict[Path, dict[tuple[int, int], str]] = defaultdict(dict)  # the statements' hashes by their position
    for source, statement in statements:
        files.add_folder_of(source)
        position = (statement.lineno, statement.col_offset)
        modules[Path(source).resolve()][position] = _hash_statement(statement, files)
    module_hashes = []
    for by_position in modules.values():
        in_source_order = [by_position[position] for position in sorted(by_position)]
        module_hashes.append(hash_parts(in_source_order))
    return hash_parts(sorted(module_hashes))  # the modules' paths do not count


def _hash_statement(statement: ast.stmt, files: FileHasher) -> str:
    """Return the hash of a statement's code, and of the environment variables that it may read."""
    nodes = list(ast.walk(statement))
    variables = {node.id for node in nodes if isinstance(node, ast.Name)}
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    constants = [node.value for node in nodes if isinstance(node, ast.Constant)]
    outside_hashes = _hash_outside_inputs(variables | attributes, constants, files)
    return hash_parts([canonical_form(statement), *outside_hashes])


class ObjectHasher:
    """A hasher for Python objects. Installed libraries count by name, and the user's functions by their bytecode.

    Attributes:
        visited: The mutable objects that the hashed values refer to.
    """

    def __init__(self, files: FileHasher, *, reads_tensors: bool = True) -> None:
        """Create the hasher. Without `reads_tensors`, only the shapes and dtypes of tensors count."""
        self._files = files
        self._reads_tensors = reads_tensors
        self._hash_by_id: dict[int, str] = {}
        self.visited: list[object] = []  # holding each object prevents the reuse of its id

    def __call__(self, value: Any) -> str:
        """Return the hash of a value, or raise `Unidentifiable`."""
        if isinstance(value, str | PurePath):
            return repr(str(value)) + self._files.hash_named_by_value(str(value))
        if value is None or type(value) in (bool, int, float, complex, EllipsisType):
            return repr(value)
        if type(value) is tuple:  # a dataset may have millions, so their hashes are not cached
            return hash_parts(["tuple", *map(self, value)])
        if id(value) not in self._hash_by_id:
            self.visited.append(value)
            self._hash_by_id[id(value)] = "cycle"  # the result for references to the value from inside itself
            self._hash_by_id[id(value)] = hash_parts([type(value).__name__, *self._describe(value)])
        return self._hash_by_id[id(value)]

    def _describe(self, value: Any) -> Iterable[object]:
        """Return the items whose text identifies a value. Objects inside the value appear as their hashes."""
        if isinstance(value, bytes | bytearray):
            return [hashlib.sha256(value).hexdigest()]
        if isinstance(value, torch.Tensor) and value.layout == torch.strided and not torch.nn.parameter.is_lazy(value):
            return self._describe_dense_tensor(value)
        if isinstance(value, np.memmap) and value.nbytes > MAX_READ_BYTES:
            raise Unidentifiable("it contains a memory-mapped array that is too large to read")
        if isinstance(value, np.ndarray) and not value.dtype.hasobject:
            raw = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
            return value.dtype, value.shape, hashlib.sha256(raw.data).hexdigest()
        if type(value) in (dict, MappingProxyType):
            return [(self._text_or_hash(key), self(item)) for key, item in value.items()]
        if type(value) is list:
            return map(self, value)
        if type(value) in (set, frozenset):
            return sorted(map(self, value))
        if isinstance(value, CodeType):
            constants = [self._text_or_hash(constant) for constant in value.co_consts]
            return value.co_code.hex(), value.co_names, value.co_varnames, constants
        return map(self, self._components(value))

    def _describe_dense_tensor(self, tensor: torch.Tensor) -> tuple[object, ...]:
        """Return a tensor's dtype, shape and `requires_grad`, and the hash of its bytes if tensors are read."""
        values = tensor.detach().cpu().resolve_conj()  # a lazily conjugated complex tensor cannot be viewed as bytes
        raw = values.reshape(-1).contiguous().view(torch.uint8).numpy()
        content = hashlib.sha256(raw.data).hexdigest() if self._reads_tensors else _UNREAD_CONTENT
        return tensor.dtype, tensor.shape, tensor.requires_grad, content

    def _text_or_hash(self, value: object) -> str:
        """Return a string unchanged, so that it is not taken for a file name, and the hash of any other value."""
        return value if isinstance(value, str) else self(value)

    def _components(self, value: Any) -> list[Any]:
        """Return the objects that make up a module, class, function or instance. A library's code counts by name."""
        if isinstance(value, ModuleType):
            if _is_user_module(value):
                return [_defined_entries(vars(value))]
            return [_literal_text(value.__name__)]
        if isinstance(value, type):
            if _is_user_module(sys.modules.get(value.__module__)):
                return [value.__bases__, _defined_entries(vars(value))]
            return [_literal_text(value.__module__, value.__qualname__)]
        if isinstance(value, FunctionType):
            return self._function_components(value)
        if isinstance(value, property | cached_property):
            getter = getattr(value, "fget", None) or getattr(value, "func", None)
            return [getter]
        if isinstance(value, torch.nn.Module):  # calling train() or eval() does not make it another model
            attributes = {
                name: item for name, item in vars(value).items() if name not in ("training", ORIGIN_ATTRIBUTE)
            }
            return [type(value), attributes]
        if _is_function_wrapper(value):
            return [value.__wrapped__]
        return _pickled_components(value)

    def _function_components(self, function: FunctionType) -> list[Any]:
        """Return the objects that determine what a function does.

        For a library's function, these are its name and what it wraps. For the user's, they are its code, its defaults,
        and the enclosing, global and environment variables that it reads.
        """
        closure_values = _closure_values(function)
        file = function.__globals__.get("__file__")
        if file and is_library_file(file):
            label = _literal_text(function.__module__, function.__qualname__)
            is_nested = "<locals>" in function.__qualname__
            if is_nested:  # made by a factory or decorator, whose arguments are in the closure
                return [label, closure_values]
            return [label, getattr(function, "__wrapped__", None)]
        if file:
            self._files.add_folder_of(file)
        codes = list(_code_objects(function.__code__))
        names = {name for code in codes for name in code.co_names}
        constants = [constant for code in codes for constant in code.co_consts]
        return [
            function.__code__,
            function.__defaults__,
            function.__kwdefaults__,
            closure_values,
            _used_globals(function, codes, names),
            _literal_text(*_hash_outside_inputs(names, constants, self._files)),
        ]


def _is_function_wrapper(value: object) -> bool:
    """Return whether an object wraps a function without adding arguments, as `cache` and `classmethod` do."""
    is_descriptor = callable(getattr(type(value), "__get__", None))
    binds_arguments = isinstance(value, partial | MethodType)  # descriptors too, since Python 3.13
    return is_descriptor and not binds_arguments and hasattr(value, "__wrapped__")


def _pickled_components(value: object) -> list[Any]:
    """Return the objects from which `pickle` would rebuild a value, or raise `Unidentifiable` if it cannot."""
    try:
        reduced = value.__reduce_ex__(_PICKLE_PROTOCOL)
    except Exception as error:  # pickling runs the user's code
        raise Unidentifiable(f"it contains a {type(value).__name__}, whose state cannot be read") from error
    if isinstance(reduced, str):  # the name of a global
        return [_literal_text(reduced)]
    padded: tuple[Any, ...] = (*reduced, None, None, None)  # only the first two entries are required
    constructor, arguments, state, list_items, dict_items = padded[:5]
    if isinstance(state, dict):  # cached properties appear on first use, which must not change the hash
        state = {name: item for name, item in state.items() if not _is_cached_property(type(value), str(name))}
    components = [constructor, arguments, state]
    if list_items is not None:
        components.append(list(list_items))
    if dict_items is not None:
        components.append(list(dict_items))
    return components


def _is_cached_property(cls: type, name: str) -> bool:
    return isinstance(getattr(cls, name, None), cached_property)


def _used_globals(function: FunctionType, codes: list[CodeType], names: set[str]) -> dict[str, object]:
    """Return the global variables that a function reads, and the user's modules that it imports, by name.

    A module or namespace from which the function only takes attributes is reduced to those attributes.

    Args:
        codes: The code of the function, and of everything nested in it.
        names: The names of the variables and attributes in that code.
    """
    instructions = [instruction for code in codes for instruction in dis.get_instructions(code)]
    used_as_whole = {
        instruction.argval
        for instruction, following in pairwise(instructions)
        if instruction.opname == "LOAD_GLOBAL" and following.opname not in ("LOAD_ATTR", "LOAD_METHOD")
    }
    used = {}
    for instruction in instructions:
        name = instruction.argval
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") and name in function.__globals__:
            value = function.__globals__[name]
            used[name] = value if name in used_as_whole else _used_attributes(value, names)
        elif instruction.opname == "IMPORT_NAME":
            module = _import_user_module(name, function.__globals__)
            used[f"import {name}"] = _used_attributes(module, names)
    return used


def _literal_text(*parts: object) -> bytes:
    """Return the parts' text as bytes, which `ObjectHasher` does not take for a file name."""
    return repr(parts).encode()


def _hash_outside_inputs(names: set[str], constants: Iterable[object], files: FileHasher) -> list[str]:
    """Return the hashes of the environment variables and files that code with these names and constants may read.

    If the code mentions the environment, each of its strings may be the name of a variable. `files` decides whether
    the strings and the variables' values count as file names.

    Raises:
        Unidentifiable: The code can load other code, for example with `exec`.
    """
    dynamic_calls = sorted(names & _DYNAMIC_CODE)
    if dynamic_calls:
        raise Unidentifiable(f"its code calls {dynamic_calls[0]}, which can load any other code")
    texts = [constant for constant in constants if isinstance(constant, str)]
    environment_values = []
    if names & _ENVIRONMENT:
        environment_values = [files.read_variable(text) for text in texts]
    file_hashes = [files.hash_named_by_constant(text) for text in (*texts, *environment_values)]
    return [hash_parts(environment_values), *file_hashes]


def _used_attributes(value: object, names: set[str], depth: int = 4) -> object:
    """Reduce a user's module or a namespace to a dict of its attributes in `names`, down to `depth` levels.

    Any other value is returned unchanged.
    """
    if isinstance(value, ModuleType):
        is_reducible = _is_user_module(value)
    else:
        is_reducible = isinstance(value, Namespace | SimpleNamespace)
    may_read_any_attribute = "getattr" in names or "__dict__" in names
    if not is_reducible or may_read_any_attribute:
        return value
    if depth == 0:  # modules may refer to each other in a cycle
        return {}
    attributes = sorted(vars(value).items())
    return {name: _used_attributes(item, names, depth - 1) for name, item in attributes if name in names}


def _import_user_module(name: str, function_globals: Mapping[str, Any]) -> ModuleType | None:
    """Import the user's module that an import inside a function names. Return None for a library or a missing module.

    The name is tried as an absolute import first, and then relative to the function's package.
    """
    name_in_package = f"{function_globals.get('__package__')}.{name}".rstrip(".")  # `from . import x` has no name
    for candidate in (name, name_in_package):
        with suppress(ImportError, ValueError):
            top_level = importlib.util.find_spec(candidate.partition(".")[0])
            if top_level is None:
                continue
            package_folders = top_level.submodule_search_locations or ()
            location = top_level.origin or next(iter(package_folders), "")
            if not is_library_file(location):
                return importlib.import_module(candidate)
    return None


def _is_user_module(module: ModuleType | None) -> bool:
    """Return whether a module is the user's own code, as opposed to a part of Python or of an installed package.

    None stands for a module that is not in `sys.modules`, which counts as the user's.
    """
    if module is None or module.__name__ == "__main__":
        return True
    location = getattr(module, "__file__", None)
    if not location:  # a namespace package has only folders, and a built-in module has neither
        package_folders = vars(module).get("__path__", ())
        location = next(iter(package_folders), None)
    return isinstance(location, str) and not is_library_file(location)


def _defined_entries(namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Return a namespace without the entries that Python maintains, such as `__doc__`. Special methods remain."""
    entries = {}
    for name, item in namespace.items():
        is_metadata = not isinstance(item, FunctionType) and name.endswith("__")
        if not is_metadata and name not in _GENERATED_NAMES:
            entries[name] = item
    return entries


def _code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and those of all functions, classes and comprehensions nested in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_objects(constant)


def _closure_values(function: FunctionType) -> list[Any]:
    """Return the values of the variables that a function takes from its enclosing functions."""
    values = []
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            values.append(cell.cell_contents)
    return values
