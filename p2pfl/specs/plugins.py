"""Registers the local user's custom functions under the names used in settings, such as `mine.py:lazy_gossip`.

Settings are strings that may come from other peers, so importing a function named in them would run code chosen by
someone else. Instead, `recipe.user_code.loading` imports only the functions that the local user specified and registers
them here. Code that creates a component from its name looks in this registry and never imports anything.
"""

import inspect
import re
import traceback
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache, wraps
from typing import Any

from p2pfl.errors import RecipeError
from p2pfl.printable import shell_quote
from p2pfl.specs.signatures import read_signature

NNM_PREFIX = "nnm+"  # prefix that adds nearest-neighbor mixing to a robust rule
_FUNCTION_SPEC = re.compile(r"([^\n]*[^\n/\\]\.py:[A-Za-z_]\w*|[A-Za-z_][\w.]*:[A-Za-z_]\w*)(?::([A-Za-z_]\w*=.*))?")
# flags not named after the kind
_FLAGS: Mapping[str, str] = {"rule": "robust", "learning rate schedule": "lr-schedule"}
_LIBRARY_PATHS = (__file__.rpartition("specs")[0], inspect.__file__.removesuffix("inspect.py"))
_functions: dict[str, Callable[..., Any]] = {}
_passed_as_objects: set[str] = set()  # names of the functions that were passed as Python objects
_revision = 0


def split_function_spec(text: str) -> tuple[str, str] | None:
    """Split `FUNCTION[:key=value,…]` into the function reference and the options string.

    Returns None if the string does not reference a function.
    """
    match_result = _FUNCTION_SPEC.fullmatch(text.strip().removeprefix(NNM_PREFIX))
    return None if match_result is None else (match_result[1], match_result[2] or "")


def strip_directory(text: str) -> str:
    """Strip the directory from the file path in a custom function spec, so that it is the same on all machines."""
    function_and_options = split_function_spec(text)
    if function_and_options is None or ".py:" not in function_and_options[0]:
        return text
    name = re.split(r"[/\\]", function_and_options[0])[-1]
    prefix = NNM_PREFIX if text.strip().startswith(NNM_PREFIX) else ""
    return f"{prefix}{name}:{function_and_options[1]}" if function_and_options[1] else f"{prefix}{name}"


def unregistered_functions(texts: Iterable[str]) -> list[str]:
    """Return the custom functions referenced in the given settings that the local user has not registered."""
    return [
        function_and_options[0]
        for function_and_options in map(split_function_spec, texts)
        if function_and_options is not None and function_and_options[0] not in _functions
    ]


def register(name: str, function: Callable[..., Any], *, passed_as_object: bool = False) -> None:
    """Register a custom function specified by the local user, replacing any earlier function of the same name.

    Args:
        name: Function reference as it appears in settings, without options.
        passed_as_object: Whether the function was passed as a Python object, in which case it need not be importable.
    """
    global _revision
    previous = _functions.get(name)
    if previous is None or _unwrap(previous) is not _unwrap(function):
        _functions[name] = function
        _revision += 1
    (_passed_as_objects.add if passed_as_object else _passed_as_objects.discard)(name)


def forget_components() -> None:
    """Invalidate the cached components at the start of a run, because a custom function may read a global or a file."""
    global _revision
    if _functions:
        _revision += 1


def was_passed_as_object(name: str) -> bool:
    """Return whether the custom function with this name was passed as a Python object instead of being imported."""
    return name in _passed_as_objects


def revision() -> int:
    """Return a counter that increases whenever the custom functions may return something else, for caches."""
    return _revision


def cache_per_revision[**Params, Result](
    max_size: int,
) -> Callable[[Callable[Params, Result]], Callable[Params, Result]]:
    """Return an LRU cache decorator whose entries are invalidated when `revision` increases.

    Args:
        max_size: Maximum number of cached results.
    """

    def decorate(factory: Callable[Params, Result]) -> Callable[Params, Result]:
        def call_for_revision(revision: int, *args: Any, **kwargs: Any) -> Result:
            return factory(*args, **kwargs)

        cached_call: Callable[..., Result] = lru_cache(maxsize=max_size)(call_for_revision)

        @wraps(factory)
        def wrapper(*args: Params.args, **kwargs: Params.kwargs) -> Result:
            return cached_call(_revision, *args, **kwargs)

        return wrapper

    return decorate


def get_function(component_kind: str, name: str) -> Callable[..., Any]:
    """Return the custom function that the local user registered under `name`.

    Args:
        component_kind: Kind of component that the function creates, for error messages.
        name: Function reference as it appears in settings, without options.

    Raises:
        RecipeError: If no function is registered under this name.
    """
    if name not in _functions and name.startswith("own:"):
        raise RecipeError(
            f"{component_kind} {name!r} was passed as a Python object in another program and is not available here. "
            f"Pass the same object as the {_FLAGS.get(component_kind, component_kind).replace('-', '_')}= argument in "
            "Python."
        )
    if name not in _functions:
        path_hint = " (with the path to your copy of the file)" if ".py:" in name else ""
        setting = _FLAGS.get(component_kind, component_kind)
        raise RecipeError(
            f"{component_kind} {name!r} is code written by others and is not loaded automatically. Add "
            f"--{setting} {shell_quote(name)}{path_hint} if you have the code and trust it."
        )
    return _functions[name]


def function_parameters(text: str) -> dict[str, bool]:
    """Return the parameters of a registered function that its spec does not set, and whether each is required."""
    name, options = split_function_spec(text) or ("", "")
    given = {option.partition("=")[0].strip() for option in options.split(",")}
    parameters = read_signature(_functions[name]).parameters if name in _functions else {}
    return {
        key: each.default is each.empty
        for key, each in parameters.items()
        if key not in given and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    }


def error_location(error: BaseException) -> str:
    """Return a `FILE, line N: ` prefix for the innermost line of user code in an exception's traceback.

    Returns an empty string if the traceback contains no user code.
    """
    if isinstance(error, SyntaxError) and error.filename:
        return f"{_display_filename(error.filename)}, line {error.lineno}: "
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not is_library_file(frame.filename)]
    return f"{_display_filename(frames[-1].filename)}, line {frames[-1].lineno}: " if frames else ""


def function_location(function: Callable[..., Any]) -> str:
    """Return a `FILE, line N: ` prefix for the definition of a user's function, or an empty string for library code."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None or is_library_file(code.co_filename):
        return ""
    return f"{_display_filename(code.co_filename)}, line {code.co_firstlineno}: "


def is_library_file(filename: str) -> bool:
    """Return whether a source file belongs to Python or an installed package rather than to the user's code."""
    # "<string>" is generated code, such as dataclass methods, and "<frozen importlib…>" is part of Python.
    # Debian's system Python installs packages in "dist-packages".
    is_in_packages = "site-packages" in filename or "dist-packages" in filename
    return is_in_packages or filename.startswith((*_LIBRARY_PATHS, "<string>", "<frozen "))


def _display_filename(filename: str) -> str:
    return "the notebook" if "ipykernel" in filename else re.split(r"[/\\]", filename)[-1]


def check_registered(component_kind: str, text: str) -> None:
    """Raise `RecipeError` if a setting references a custom function that the local user has not registered."""
    function_and_options = split_function_spec(text)
    if function_and_options is not None:
        get_function(component_kind, function_and_options[0])


def _unwrap(function: Callable[..., Any]) -> object:
    """Return the function wrapped by a decorator, or the function itself if it is not decorated.

    Each import creates a new wrapper, so wrappers cannot be compared by identity.
    """
    return getattr(function, "__wrapped__", function)
