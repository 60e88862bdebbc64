"""Finds objects of a script that p2pfl was not given, and that nothing it was given refers to."""

import gc
from collections.abc import Callable


def find_instance[T](kind: type[T], matches: Callable[[T], bool]) -> T | None:
    """Return a live instance of a class that meets a condition. The search can take a second."""
    gc.collect()
    # `isinstance` would run the code of lazy proxies.
    return next((found for found in gc.get_objects() if issubclass(type(found), kind) and matches(found)), None)
