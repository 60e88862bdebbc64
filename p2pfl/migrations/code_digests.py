"""Hashes a function's bytecode as releases up to 0.2.1 did, whose sweeps named their runs by that hash."""

import functools
import hashlib
import re
from collections.abc import Callable
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

import msgspec

from p2pfl.migrations.names import released_name, released_path

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")
# The methods that these classes had in release 0.1.0, in order. They are hashed instead of the current methods, so that
# a sweep over a function that uses one of the classes still finds its finished runs. "A=B" is an attribute A that held
# the module-level function B.
_RELEASED_METHODS = {
    "p2pfl.averaging.compression.compressor.Compressor": (
        "begin=_nothing __init__ __repr__ __eq__ __setattr__ __delattr__ __hash__"
    ),
    "p2pfl.data.examples.Data": "of_holder __repr__ _repr_html_ facts __init__ __eq__ __setattr__ __delattr__ __hash__",
    "p2pfl.graphs.schedule.Schedule": (
        "__post_init__ __eq__ __hash__ __reduce__ at settled _settles __init__ __repr__ __setattr__ __delattr__"
    ),
    "p2pfl.graphs.topology.Topology": (
        "__init__ __repr__ __eq__ __hash__ sources targets degree weights_on to_networkx _position _ordered _in_range "
        "_whole _integral _checked_pairs _checked_weights __setattr__ __delattr__"
    ),
}


def hash_function_code(function: Callable[..., Any]) -> str:
    """Return a 32-digit hex hash of a function's bytecode, defaults, closure and the globals that it uses.

    The contents of imported modules are not included.
    """
    digest = hashlib.blake2b(digest_size=16)
    _hash_value(function, digest.update, {})
    return digest.hexdigest()


def _hash_value(value: Any, update: Callable[[bytes], None], seen: dict[int, Any]) -> None:
    """Recursively add a value to a hash, visiting each object only once.

    Args:
        update: The hash's update method.
        seen: The objects visited so far, by id. Holding references to them prevents their ids from being reused.
    """
    value_type = type(value)
    update(f"{value_type.__name__};".encode())
    if isinstance(value, bool | int | float | complex | str | bytes | None):
        return update(f"{value!r};".encode())
    if id(value) in seen or isinstance(value, ModuleType | BuiltinFunctionType):
        name = getattr(value, "__name__", "")
        if isinstance(value, FunctionType | type) and name == value.__qualname__:
            name = released_name(value)
        return update(f"{released_path(name)};".encode())
    seen[id(value)] = value
    parts: list[Any]
    if isinstance(value, CodeType):
        parts = [value.co_code, list(value.co_names), list(value.co_varnames), list(value.co_consts)]
    elif isinstance(value, FunctionType):
        if value.__module__.partition(".")[0] in ("p2pfl", "torch", "numpy"):
            return update(f"{released_path(value.__module__)}.{released_name(value)};".encode())
        used_globals = {
            name: value.__globals__[name] for name in _global_names(value.__code__) if name in value.__globals__
        }
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        parts = [value.__code__, value.__defaults__, value.__kwdefaults__, cells, used_globals]
    elif isinstance(value, functools.partial):
        parts = [value.func, value.args, value.keywords]
    elif isinstance(value, dict):
        parts = [item for pair in value.items() for item in pair]
    elif isinstance(value, list | tuple):
        parts = list(value)
    elif isinstance(value, set | frozenset):
        parts = sorted(map(repr, value))
    elif isinstance(value, type):
        if methods := _RELEASED_METHODS.get(f"{value.__module__}.{value.__qualname__}"):
            return update(_released_class_text(value, methods).encode())
        parts = [released_name(value), {name: item for name, item in vars(value).items() if callable(item)}]
    elif hasattr(value, "numpy") or hasattr(value, "tobytes"):  # a tensor or an array
        array = value.detach().cpu().numpy() if hasattr(value, "detach") else value
        parts = [str(array.dtype), tuple(array.shape), array.tobytes()]
    elif hasattr(value, "__dict__"):
        parts = [value_type.__qualname__, dict(vars(value))]
    elif isinstance(value, msgspec.Struct):
        parts = [value_type.__qualname__, msgspec.structs.asdict(value)]
    else:
        parts = [_ADDRESS.sub("", repr(value))]
    for part in parts:
        _hash_value(part, update, seen)
    return None


def _released_class_text(cls: type, methods: str) -> str:
    """Return the text that release 0.1.0 hashed for a class in `_RELEASED_METHODS`."""
    text = f"str;{cls.__name__!r};dict;"
    for method in methods.split():
        name, _, function = method.partition("=")
        text += f"str;{name!r};function;{released_path(cls.__module__)}.{function or f'{cls.__name__}.{name}'};"
    return text


def _global_names(code: CodeType) -> list[str]:
    """Return the global names that a code object uses, including those used by nested functions."""
    nested_names = [
        name for constant in code.co_consts if isinstance(constant, CodeType) for name in _global_names(constant)
    ]
    return sorted({*code.co_names, *nested_names})
