"""Shows each warning of a simulation or a sweep once."""

import logging
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from p2pfl.errors import UnusedInput
from p2pfl.setting_references import PYTHON


def _log_warning(text: str) -> None:
    logging.getLogger("p2pfl").warning(PYTHON.render(text))


_default_output: ContextVar[Callable[[str], None]] = ContextVar("output", default=_log_warning)


def is_in_sweep() -> bool:
    """Return whether `collect_warnings` is active, so that a sweep decides which warnings to show."""
    return _default_output.get(None) is not None


class WarningOutput:
    """Passes each distinct warning to the user's callback, or else to the logger, which prints to stderr by default."""

    def __init__(self, say: Callable[[str], None] | None = None) -> None:
        self._write = _default_output.get() if say is None else say
        self._shown: set[str] = set()

    def show(self, text: str, prefix: str = "") -> None:
        """Show a warning unless it was already shown, with any prefix."""
        if text not in self._shown:
            self._shown.add(text)
            self._write(prefix + text)


@contextmanager
def collect_warnings(texts: list[str]) -> Iterator[None]:
    """Append the warnings of the simulations in the `with` block to `texts`, instead of showing them."""
    show_others = warnings.showwarning

    def collect_unused_input(message: Warning | str, *details: Any, **named_details: Any) -> None:
        if isinstance(message, UnusedInput):
            texts.append(str(message))
        else:
            show_others(message, *details, **named_details)

    token = _default_output.set(texts.append)
    warnings.showwarning = collect_unused_input
    try:
        yield
    finally:
        warnings.showwarning = show_others
        _default_output.reset(token)
