"""Finds objects of a script that p2pfl was not given, and that nothing it was given refers to."""

import gc
import inspect
import traceback
from collections.abc import Callable


def has_variable_of(kind: type) -> bool:
    """Return whether a running function has an instance of a class as a variable, or as an attribute of `self`."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        attributes = getattr(frame.f_locals.get("self"), "__dict__", {})
        if any(issubclass(type(value), kind) for value in (*frame.f_locals.values(), *attributes.values())):
            return True
    return False


def find_instance[T](kind: type[T], matches: Callable[[T], bool]) -> T | None:
    """Return a live instance of a class that meets a condition. The search can take a second."""
    gc.collect()
    # `isinstance` would run the code of lazy proxies.
    return next((found for found in gc.get_objects() if issubclass(type(found), kind) and matches(found)), None)
