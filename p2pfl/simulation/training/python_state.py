"""Records the Python state that a forward pass can change, which the peers of a block would share."""

import itertools
import random
import zlib
from argparse import Namespace
from collections import deque
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from p2pfl.learning.step.loss import FixedDeviceLoss
from p2pfl.optimization.losses import NamedLoss
from p2pfl.recipe.user_code.variables import is_known_package, is_user_module, names_in

_MAX_DEPTH = 8  # references that are followed from a layer or a loss
_MAX_ITEMS = 1000  # items that are read from a container, which may be a whole dataset
_MAX_ARRAY_BYTES = 1 << 24
_CONTAINERS = (list, tuple, deque, set, dict)


class StateSnapshot:
    """The state of the values that some objects refer to, such as counters, lists, tensors and random generators."""

    def __init__(self, roots: Mapping[str, object], ignored_ids: Container[int], *, follows_code: bool) -> None:
        """Record the state. `follows_code` adds the class attributes, closures and globals of the user's code."""
        self._states: dict[str, object] = {}
        self._numbers: list[str] = []  # the paths of the Python numbers
        self._visited: dict[int, object] = {}  # keeps the values alive, so that no other value gets their address
        self._storages: list[torch.Tensor] = []  # the same for memory that an assignment to `.data` would free
        pending = deque((name, value, 0) for name, value in roots.items())
        while pending:
            path, value, depth = pending.popleft()
            if id(value) in ignored_ids:
                continue
            self._states[path] = _state_of(value)
            if isinstance(value, int | float):
                self._numbers.append(path)
            if isinstance(value, torch.Tensor):
                self._storages.append(value.detach())
            if id(value) in self._visited or depth == _MAX_DEPTH:
                continue
            self._visited[id(value)] = value
            members = list(_members(value))
            if follows_code:
                members += _code_references(value)
            for name, member in members:
                pending.append((f"{path}.{name}", member, 0 if isinstance(member, nn.Module) else depth + 1))

    def first_change(self, earlier: "StateSnapshot") -> str:
        """Return the path of a value that differs from an earlier snapshot, or an empty string."""
        return next(iter(self.changes(earlier)), "")

    def changes(self, earlier: "StateSnapshot") -> list[str]:
        """Return the paths of all values that differ from an earlier snapshot."""
        return [path for path, state in self._states.items() if earlier._states.get(path) != state]

    def changed_numbers(self, earlier: "StateSnapshot") -> list[str]:
        """Return the paths of the numbers, such as counters, that have another value in an earlier snapshot."""
        return [path for path in self._numbers if earlier._states.get(path, self._states[path]) != self._states[path]]


def _state_of(value: Any) -> object:
    """Return something that changes with the value itself, regardless of its members."""
    if isinstance(value, torch.Tensor):
        has_version = value.layout == torch.strided and not value.is_inference()
        return (value.data_ptr(), value._version) if has_version else None
    if isinstance(value, int | float | complex | str | np.generic | itertools.count):
        return repr(value)
    if isinstance(value, _CONTAINERS):
        return len(value)
    if isinstance(value, np.ndarray) and value.nbytes <= _MAX_ARRAY_BYTES:
        return zlib.crc32(value.tobytes())
    if isinstance(value, random.SystemRandom):
        return object()  # its draws leave no trace, so it always counts as changed
    if isinstance(value, random.Random):
        return value.getstate()
    return None


def _members(value: Any) -> Iterator[tuple[object, object]]:
    """Yield the items and attributes of a value, with their names."""
    if isinstance(value, nn.Module):
        attributes = dict(vars(value))
        for registry in ("_parameters", "_buffers", "_modules"):
            attributes.update(attributes.pop(registry, {}).items())
        yield from attributes.items()
    elif isinstance(value, _CONTAINERS):
        yield from itertools.islice(value.items() if isinstance(value, dict) else enumerate(value), _MAX_ITEMS)
    elif isinstance(value, np.random.Generator):
        yield from value.bit_generator.state.items()
    elif isinstance(value, np.random.RandomState):
        yield from value.get_state(legacy=False).items()
    elif isinstance(value, SimpleNamespace | Namespace) or not is_known_package(type(value).__module__):
        yield from getattr(value, "__dict__", {}).items()


def _code_references(value: Any) -> Iterator[tuple[object, object]]:
    """Yield the values that the code of a function, a class or an instance refers to, with their names."""
    if isinstance(value, partial):
        yield from {"func": value.func, "args": value.args, **value.keywords}.items()
    elif isinstance(value, MethodType | BuiltinMethodType | staticmethod | classmethod | property):
        yield from ((name, getattr(value, name, None)) for name in ("__self__", "__func__", "fget"))
    elif isinstance(value, NamedLoss):
        yield "function", value.custom_function
    elif isinstance(value, FixedDeviceLoss):
        yield "function", value.loss
    elif isinstance(value, FunctionType):
        yield "__wrapped__", getattr(value, "__wrapped__", None)
        if is_user_module(value.__globals__.get("__name__")):
            yield from _function_variables(value)
    else:
        for base in (value if isinstance(value, type) else type(value)).__mro__:
            if is_user_module(base.__module__):
                yield from ((f"{base.__name__}.{name}", member) for name, member in vars(base).items())


def _function_variables(function: FunctionType) -> Iterator[tuple[object, object]]:
    yield from vars(function).items()
    yield "__defaults__", function.__defaults__
    yield "__kwdefaults__", function.__kwdefaults__
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            yield name, cell.cell_contents
    names = sorted(names_in(function.__code__))
    for name in names:
        value = function.__globals__.get(name)
        yield name, value
        if isinstance(value, ModuleType) and is_user_module(value.__name__):
            yield from ((f"{name}.{attribute}", vars(value).get(attribute)) for attribute in names)
