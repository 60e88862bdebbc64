"""Sends objects created by user code to the processes of a Ray cluster, together with that code.

The transfer uses Ray's own serialization (see `cluster`). Cluster machines do not need copies of the files
that the user specified. The user's other modules are imported through `PYTHONPATH`.
"""

import copyreg
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.nn.utils import parametrize

from p2pfl.learning.modules import copy_module, gradient_hooks
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS, loaded_user_modules
from p2pfl.recipe.user_code.objects import collect_custom_functions, register_received
from p2pfl.simulation.workers.snapshot import restore_parametrized_class
from p2pfl.simulation.workers.user_code import CACHED_FUNCTION_TYPE, rebuild_cached_function


class ValueWithCode[T]:
    """A wrapper that serializes a value together with the custom functions that the settings refer to."""

    def __init__(self, value: T, settings: Mapping[str, object]) -> None:
        self.value = value
        self._functions = collect_custom_functions(settings, [key for key in PLUGIN_SETTINGS if key in settings])

    def __reduce__(self) -> tuple[Callable[..., "ValueWithCode[T]"], tuple[T, Mapping[str, Callable[..., Any]]]]:
        return _unpickle_with_code, (self.value, self._functions)


def _unpickle_with_code[T](value: T, functions: Mapping[str, Callable[..., Any]]) -> ValueWithCode[T]:
    register_received(functions)
    return ValueWithCode(value, {})


class PortableModule:
    """A wrapper that serializes a module with its gradient hooks, which PyTorch drops, and its parametrizations."""

    def __init__(self, module: nn.Module) -> None:
        self.module = module

    def __reduce__(self) -> tuple[Any, ...]:
        packed = copy_module(self.module)
        for layer in filter(parametrize.is_parametrized, packed.modules()):  # their classes cannot be serialized
            layer.__class__ = parametrize.type_before_parametrizations(layer)
        return _unpack_module, (packed, [(p, *hook) for p in packed.parameters() for hook in gradient_hooks(p)])


def _unpack_module(module: Any, hooks: list[Any]) -> PortableModule:
    for parameter, register, hook in hooks:
        register(parameter, hook)
    for layer in filter(parametrize.is_parametrized, module.modules()):
        restore_parametrized_class(layer)
    return PortableModule(module)


@contextmanager
def pickle_user_code_by_value(ray: Any) -> Iterator[None]:
    """Make Ray serialize the user's code files by value instead of by reference inside the `with` block."""
    modules = {module.__name__: module for module in loaded_user_modules()}  # a module may have been imported twice

    def reduce_cached(function: Any) -> Any:  # by default, Ray pickles cached functions by name only
        if function.__module__ not in modules:
            return function.__reduce__()
        return rebuild_cached_function, (function.__wrapped__, function.cache_parameters())

    registry = ray.cloudpickle.list_registry_pickle_by_value
    unregistered_modules = [module for name, module in modules.items() if name not in registry()]
    for module in unregistered_modules:
        ray.cloudpickle.register_pickle_by_value(module)
    if modules:
        copyreg.pickle(CACHED_FUNCTION_TYPE, reduce_cached)
    try:
        yield
    finally:
        copyreg.dispatch_table.pop(CACHED_FUNCTION_TYPE, None)
        for module in unregistered_modules:
            if module.__name__ in registry():
                ray.cloudpickle.unregister_pickle_by_value(module)
