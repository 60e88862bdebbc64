"""Wraps a method of one object temporarily, where a library has no hook before and after that method."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any


def wrap_method(stack: ExitStack, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Redirect calls of a method to `wrapper(method, *arguments, **keywords)`, until the stack is closed."""
    method = getattr(owner, name)

    @wraps(method)
    def wrapped(*arguments: Any, **keywords: Any) -> Any:
        return wrapper(method, *arguments, **keywords)

    if name in vars(owner):
        stack.callback(setattr, owner, name, method)
    else:
        stack.callback(vars(owner).pop, name, None)
    setattr(owner, name, wrapped)
