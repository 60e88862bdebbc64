"""Shows a progress bar for a long loop, such as reading images, on stderr or in a command's status line."""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar

from p2pfl.telemetry.streams import unescaped_stream

_BAR_WIDTH = 20
_TERMINAL_INTERVAL_S, _LOG_INTERVAL_S = 0.3, 10.0

# Receives the text of the bar while a live display owns the terminal.
progress_display: ContextVar[Callable[[str], None] | None] = ContextVar("progress_display", default=None)


def track[Item](items: Sequence[Item], description: str) -> Iterator[Item]:
    """Yield the items. A slow loop shows a bar in a terminal, and otherwise prints a line every ten seconds."""
    display, terminal = progress_display.get(), unescaped_stream(sys.stderr)
    is_terminal = terminal is not None and terminal.isatty()
    shown_at, line = time.monotonic(), ""
    for done, item in enumerate(items):
        if time.monotonic() - shown_at > (_TERMINAL_INTERVAL_S if is_terminal else _LOG_INTERVAL_S):
            bar = "#" * (_BAR_WIDTH * done // len(items))
            shown_at, line = time.monotonic(), f"{description} [{bar:<{_BAR_WIDTH}}] {done:,}/{len(items):,}"
            if display is not None:
                display(line)
            else:
                print(line, end="\r" if is_terminal else "\n", file=terminal, flush=True)
        yield item
    if line and is_terminal and display is None:
        print(" " * len(line), end="\r", file=terminal, flush=True)
