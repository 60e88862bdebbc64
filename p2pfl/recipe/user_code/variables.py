"""Finds the mutable values that the user's code refers to, and reads and writes their state in place.

These are globals, closures, defaults, attributes, containers, arrays, random generators and caches. The objects of
other libraries, such as loggers and open files, are left alone.
"""

import dis
import functools
import itertools
import operator
import random
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import nn

Named: TypeAlias = tuple[str, Any]  # a value, after its name or an empty string if it has the name of its parent

_MAX_DEPTH = 12  # references that are followed from a function or a layer
_MAX_ITEMS = 1000  # items that are followed from a container, which may be a whole dataset
_MAX_ARRAY_BYTES = 1 << 25  # a larger array is taken for constant data
_KNOWN_PACKAGES = frozenset({"torch", "numpy", "p2pfl", *sys.stdlib_module_names}) - {"__main__"}
# The modules whose objects are constant, but refer to the user's code.
_WRAPPER_MODULES = (
    "p2pfl.averaging.",
    "p2pfl.data.clients.",
    "p2pfl.graphs.schedule",
    "p2pfl.recipe.user_code.",
    "torch.utils.data.",
    "torchvision.datasets.",
    "torchvision.transforms.",
)
_SCALARS = (type(None), bool, int, float, complex, str, bytes, np.generic)
_CACHED_FUNCTION: Any = type(functools.cache(len))
_ABSENT = object()  # the value of a variable that does not exist


@dataclass(frozen=True)
class Access:
    """The way to copy, write and compare the state of one type of value.

    Attributes:
        is_cache: Whether a change usually has no effect on results.
        is_generator: Whether the value is a random generator.
    """

    read: Callable[[Any], Any]
    write: Callable[[Any, Any], object]
    is_same: Callable[[Any, Any], bool]
    is_cache: bool = False
    is_generator: bool = False


@dataclass(frozen=True, eq=False)
class Variable:
    """A mutable value.

    Attributes:
        path: The name by which the user's code reaches the value.
        target: The mutable object.
        name: The name of the global, if `target` is the dictionary of a module.
        access: The access to `target`.
    """

    path: str
    target: Any
    access: Access
    name: str = ""

    @property
    def key(self) -> tuple[int, str]:
        return id(self.target), self.name

    def read(self) -> Any:
        """Return a copy of the state, which shares the items of a container."""
        return self.target.get(self.name, _ABSENT) if self.name else self.access.read(self.target)

    def write(self, state: Any) -> None:
        if not self.name:
            self.access.write(self.target, state)
        elif state is _ABSENT:
            self.target.pop(self.name, None)
        else:
            self.target[self.name] = state

    def describe_change(self, before: Any, after: Any) -> str:
        """Return the name of what differs between two states."""
        if self.access not in (DICT, _ATTRIBUTES):
            return self.path
        changed = [key for key in {**before, **after} if not is_same_item(before.get(key), after.get(key))]
        return f"{self.path}.{changed[0]}" if changed and isinstance(changed[0], str) else self.path


def is_same_item(first: object, second: object) -> bool:
    """Return whether two values are one object, or equal numbers or strings."""
    if first is second:
        return True
    return type(first) is type(second) and isinstance(first, _SCALARS) and bool(first == second)


def is_same_sequence(first: list[Any], second: list[Any]) -> bool:
    if len(first) != len(second):
        return False
    return all(map(operator.is_, first, second, strict=False)) or all(map(is_same_item, first, second, strict=False))


def _is_same_dict(first: dict[Any, Any], second: dict[Any, Any]) -> bool:
    return is_same_sequence([*first], [*second]) and is_same_sequence([*first.values()], [*second.values()])


def _write_dict(target: dict[Any, Any], state: dict[Any, Any]) -> None:
    target.clear()
    for key, value in state.items():  # `Counter.update` would add
        target[key] = value


def _write_sequence(target: list[Any] | deque[Any], state: list[Any]) -> None:
    target.clear()
    target.extend(state)


def _write_set(target: set[Any], state: set[Any]) -> None:
    target.clear()
    target.update(state)


def _read_cell(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # the variable has no value yet
        return _ABSENT


def _write_cell(cell: CellType, value: object) -> None:
    if value is _ABSENT:
        del cell.cell_contents
    else:
        cell.cell_contents = value


def _read_attributes(target: Any) -> dict[str, Any]:
    """Return the attributes of a class, or the slots of an instance."""
    if isinstance(target, type):
        return {name: value for name, value in vars(target).items() if not name.endswith("__")}
    members = [item for base in type(target).__mro__ for item in vars(base).items()]
    slots = [name for name, member in members if isinstance(member, MemberDescriptorType)]
    return {name: getattr(target, name) for name in slots if hasattr(target, name)}


def _write_attributes(target: Any, state: dict[str, Any]) -> None:
    current = _read_attributes(target)
    for name in current.keys() - state.keys():
        delattr(target, name)
    for name, value in state.items():
        if current.get(name, _ABSENT) is not value:
            setattr(target, name, value)


def _read_array(array: Any) -> tuple[Any, bytes]:
    return array.shape, array.tobytes()


def _write_array(array: Any, state: tuple[Any, bytes]) -> None:
    if array.shape == state[0]:
        array[...] = np.frombuffer(state[1], array.dtype).reshape(array.shape)


def _read_tensor(tensor: torch.Tensor) -> tuple[torch.dtype, torch.Size, bytes]:
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1)
    return tensor.dtype, tensor.shape, flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy().tobytes()


def _write_tensor(tensor: torch.Tensor, state: tuple[torch.dtype, torch.Size, bytes]) -> None:
    dtype, shape, content = state
    values = torch.frombuffer(bytearray(content), dtype=dtype).view(shape)
    if (tensor.dtype, tensor.shape) == (dtype, shape):
        tensor.data.copy_(values)
    else:
        tensor.data = values


def _write_cache(function: Any, is_empty: bool) -> None:
    if is_empty:
        function.cache_clear()


def _is_same_rng_state(first: Any, second: Any) -> bool:
    if isinstance(first, dict):
        return all(_is_same_rng_state(value, second[key]) for key, value in first.items())
    return bool(np.array_equal(first, second))


DICT = Access(dict, _write_dict, _is_same_dict)
SEQUENCE = Access(list, _write_sequence, is_same_sequence)
SET = Access(set, _write_set, operator.eq)
_CELL = Access(_read_cell, _write_cell, is_same_item)
_ATTRIBUTES = Access(_read_attributes, _write_attributes, _is_same_dict)
ARRAY = Access(_read_array, _write_array, operator.eq)
TENSOR = Access(_read_tensor, _write_tensor, operator.eq)
_CACHE = Access(lambda function: not function.cache_info().currsize, _write_cache, operator.eq, is_cache=True)
_ACCESS_BY_TYPE: Mapping[Any, Access] = {
    dict: DICT,
    list: SEQUENCE,
    deque: SEQUENCE,
    set: SET,
    CellType: _CELL,
    _CACHED_FUNCTION: _CACHE,
    random.Random: Access(random.Random.getstate, random.Random.setstate, operator.eq, is_generator=True),
    torch.Generator: Access(torch.Generator.get_state, torch.Generator.set_state, torch.equal, is_generator=True),
    np.random.RandomState: Access(
        lambda rng: rng.get_state(legacy=False), np.random.RandomState.set_state, _is_same_rng_state, is_generator=True
    ),
    np.random.Generator: Access(
        lambda rng: rng.bit_generator.state,
        lambda rng, state: setattr(rng.bit_generator, "state", state),
        _is_same_rng_state,
        is_generator=True,
    ),
}
# The global generators are seeded instead. `from random import shuffle` refers to one.
_GLOBAL_GENERATORS = tuple(getattr(draw, "__self__", None) for draw in (random.random, np.random.rand))


def array_bytes(value: object) -> int:
    """Return the size of an array or a tensor, and 0 for any other value."""
    return value.nbytes if isinstance(value, np.ndarray | torch.Tensor) else 0


def _access_to(value: Any) -> Access | None:
    """Return the access to a value's own state, or None if it has none that can be restored."""
    if isinstance(value, np.ndarray):
        is_plain = type(value) is np.ndarray and value.flags.writeable and not value.dtype.hasobject
        return ARRAY if is_plain and 0 < value.nbytes <= _MAX_ARRAY_BYTES else None
    if isinstance(value, torch.Tensor):
        if type(value) not in (torch.Tensor, nn.Parameter):  # such as a lazy layer's parameter, which has no values yet
            return None
        is_plain = value.is_cpu and value.layout == torch.strided
        is_special = value.is_quantized or value.is_nested or value.is_inference()
        return TENSOR if is_plain and not is_special and 0 < value.nbytes <= _MAX_ARRAY_BYTES else None
    if isinstance(value, random.SystemRandom) or any(value is rng for rng in _GLOBAL_GENERATORS):
        return None
    if isinstance(value, _CACHED_FUNCTION) and _is_library_code(value.__wrapped__):
        return None
    if isinstance(value, type):
        return _ATTRIBUTES if is_user_module(value.__module__) else None
    access = next((_ACCESS_BY_TYPE[base] for base in type(value).__mro__ if base in _ACCESS_BY_TYPE), None)
    if access is None and is_user_module(type(value).__module__) and getattr(type(value), "__slots__", None):
        return _ATTRIBUTES
    return None if value is torch.default_generator else access


def is_iterator(value: object) -> bool:
    """Return whether a value is a generator or an iterator of `itertools`, whose position cannot be restored."""
    return isinstance(value, GeneratorType) or type(value).__module__ == "itertools"


@dataclass(frozen=True)
class _Global:
    namespace: dict[str, Any]
    name: str


def find_variables(root: object, on_iterator: Callable[[str], None]) -> Iterator[tuple[Variable, str]]:
    """Yield the variables that `root` refers to, each with the name of the function or class that was passed.

    The caller may write a variable before the search continues with its new contents. The containers and arrays in
    which the user has passed functions or data are not variables.

    Args:
        on_iterator: Receives the path of each value for which `is_iterator` holds.
    """
    visited: dict[tuple[str, int], object] = {}  # holding each object prevents the reuse of its id
    pending: deque[tuple[str, Any, str, int]] = deque([("", root, "", 0)])
    while pending:
        path, value, owner, depth = pending.popleft()
        if not owner and not isinstance(value, dict | list | tuple | np.ndarray | torch.Tensor):
            owner = _code_name(value)
            path = owner.rpartition(".")[2]
        if (owner, id(value)) in visited:
            continue
        visited[owner, id(value)] = value
        if isinstance(value, _Global):
            yield Variable(path, value.namespace, _CELL, value.name), owner
        elif owner and (access := _access_to(value)):
            yield Variable(path, value, access), owner
        elif is_iterator(value):
            on_iterator(path)
        if depth == _MAX_DEPTH:
            continue
        is_function = isinstance(value, FunctionType)
        for name, member in _references(value):
            if not isinstance(member, _SCALARS):
                member_path = name if is_function and name else ".".join(filter(None, (path, name)))
                is_code = isinstance(member, nn.Module | FunctionType)
                pending.append((member_path, member, owner, 0 if is_code else depth + 1))


def _code_name(value: Any) -> str:
    if isinstance(value, functools.partial):
        return _code_name(value.func)
    if isinstance(value, FunctionType) and value.__name__ == "<lambda>":  # all lambdas of a scope have the same name
        return f"{value.__code__.co_firstlineno}.{value.__qualname__}"
    return value.__qualname__ if isinstance(value, FunctionType | MethodType | type) else type(value).__qualname__


def _references(value: Any) -> Iterator[Named]:
    """Yield the values that a value refers to."""
    if isinstance(value, _Global):
        yield "", value.namespace.get(value.name)
    elif isinstance(value, CellType):
        yield "", _read_cell(value)
    elif isinstance(value, FunctionType):
        yield "", getattr(value, "__wrapped__", None)
        if not _is_library_code(value):
            yield from _function_references(value)
    elif isinstance(value, functools.partial):
        yield from (("", value.func), ("", value.args), *value.keywords.items())
    elif isinstance(value, MethodType | BuiltinMethodType | staticmethod | classmethod | property | _CACHED_FUNCTION):
        yield from (("", getattr(value, name, None)) for name in ("__self__", "__func__", "__wrapped__", "fget"))
    elif isinstance(value, type):
        if is_user_module(value.__module__):
            yield from ((name, item) for name, item in vars(value).items() if callable(item) or name[-2:] != "__")
            yield from (("", base) for base in value.__bases__)
    else:
        yield from _items(value)
        yield from _instance_references(value)


def _items(value: Any) -> Iterable[Named]:
    if isinstance(value, dict):
        items = itertools.islice(value.items(), _MAX_ITEMS)
        return [(key if isinstance(key, str) and key[:1] != "_" else "", item) for key, item in items]
    if isinstance(value, list | tuple | deque):
        return [("", item) for item in itertools.islice(value, _MAX_ITEMS)]
    return ()


def _instance_references(value: Any) -> Iterator[Named]:
    """Yield the objects that an instance refers to, if its class is the user's or may hold the user's objects."""
    kind = type(value)
    if issubclass(kind, ModuleType | torch.utils.data.TensorDataset):
        return
    module = str(kind.__module__)
    if is_user_module(module) or issubclass(kind, nn.Module | SimpleNamespace | Namespace | torch.optim.Optimizer):
        yield "", vars(value) if kind.__dictoffset__ else None
        yield "", kind
        if getattr(kind, "__slots__", ()):
            yield from _read_attributes(value).items()
    elif module.startswith(_WRAPPER_MODULES) and kind.__dictoffset__:
        is_own = module.startswith("p2pfl.")
        yield from ((name, item) for name, item in vars(value).items() if is_own or name[:1] != "_")
    elif module.startswith("networkx.classes.") and hasattr(value, "is_directed"):  # without its cached views
        yield from (("", item) for name, item in vars(value).items() if type(item) is dict and name[:2] != "__")


def _function_references(function: FunctionType) -> Iterator[Named]:
    code = function.__code__
    yield function.__name__, vars(function)
    yield from zip(reversed(code.co_varnames[: code.co_argcount]), reversed(function.__defaults__ or ()), strict=False)
    yield from (function.__kwdefaults__ or {}).items()
    yield from zip(code.co_freevars, function.__closure__ or (), strict=True)
    global_names, imported_names = _variable_names(code)
    yield from ((name, _Global(function.__globals__, name)) for name in global_names)
    candidates = [*map(function.__globals__.get, global_names), *map(sys.modules.get, imported_names)]
    candidates += map(_read_cell, function.__closure__ or ())
    yield from _module_globals(candidates, sorted(names_in(code)))


def _module_globals(candidates: list[Any], names: list[str]) -> Iterator[Named]:
    """Yield the globals with these names in those candidates that are the user's modules, and in their submodules."""
    seen = set()
    while candidates:
        module = candidates.pop()
        if type(module) is ModuleType and id(module) not in seen and is_user_module(module.__name__):
            seen.add(id(module))
            yield from ((name, _Global(vars(module), name)) for name in names if name in vars(module))
            candidates += map(vars(module).get, names)


@functools.lru_cache(1024)
def _variable_names(code: CodeType) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the globals that code reads or writes, and the modules that it imports."""
    instructions = [each for inner in _code_objects(code) for each in dis.get_instructions(inner)]
    global_names = {
        each.argval for each in instructions if each.opname in ("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL")
    }
    imported_names = {each.argval for each in instructions if each.opname == "IMPORT_NAME"}
    return tuple(sorted(global_names)), tuple(sorted(imported_names))


def _code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_objects(constant)


def names_in(code: CodeType) -> set[str]:
    """Return the names of the globals and attributes in code, and in the code that is nested in it."""
    return {name for inner in _code_objects(code) for name in inner.co_names}


def _is_library_code(function: object) -> bool:
    return isinstance(function, FunctionType) and not is_user_module(function.__globals__.get("__name__"))


def is_known_package(module_name: str | None) -> bool:
    return str(module_name).partition(".")[0] in _KNOWN_PACKAGES


def is_user_module(name: str | None) -> bool:
    """Return whether a Python module is not an installed library, whose globals are caches and registries."""
    if is_known_package(name):
        return False
    with suppress(KeyError, TypeError):
        module = vars(sys.modules[str(name)])
        location = str(module.get("__file__") or module.get("__path__", ""))
        return name == "__main__" or ("site-packages" not in location and "dist-packages" not in location)
    return True
