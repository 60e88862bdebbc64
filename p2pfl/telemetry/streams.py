"""Escapes control characters in everything that a process writes to `sys.stdout` and `sys.stderr`."""

import codecs
import io
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TextIO

from p2pfl.printable import CONTROL_CHARACTERS, escape_control_characters

# Libraries color their messages and end lines with CRLF. Dropping these codes is more readable than escaping them.
_CODES = re.compile(rf"(?P<dropped>\x1b\[[0-9;]*m|\r(?=\n))|{CONTROL_CHARACTERS.pattern}")
# A progress line has no newline. It starts or ends with codes that return to the first column or erase the line.
_REDRAW = r"(?:\r|\x1b\[[012]?K){0,4}"
_PROGRESS = re.compile(rf"({_REDRAW})([^\n]*?)({_REDRAW})")
_CURSOR_MOVES = re.compile(r"(?:\x1b\[[0-9]*A|[\x08\r])++")  # tqdm moves up between nested bars, and spinners move back
_CLICK_MODULES = ("click.", "typer.")


class EscapingStream:
    """A text stream that escapes control characters before writing to `target`."""

    def __init__(self, target: TextIO) -> None:
        self.target = target

    def write(self, text: str) -> int:
        """Write text with control characters escaped, except for the codes that redraw progress bars.

        These codes are preserved only at the start and end of a write without a newline. p2pfl itself always writes
        complete lines.
        """
        if _CURSOR_MOVES.fullmatch(text):
            start = text
            middle = ""
            end = ""
        elif progress := _PROGRESS.fullmatch(text):
            start, middle, end = progress.groups()
        else:
            start = "\r" if text.startswith("\r") else ""
            middle = text.removeprefix("\r")
            end = ""
        self.target.write(
            start + _CODES.sub(lambda code: "" if code["dropped"] else escape_control_characters(code[0]), middle) + end
        )
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        # On Windows and on ASCII streams, Click writes to the binary buffer, which bypasses `write`. Click has no
        # option to disable this, so the buffer is hidden from Click only.
        is_click = name == "buffer" and sys._getframe(1).f_globals.get("__name__", "").startswith(_CLICK_MODULES)
        if is_click and (os.name == "nt" or codecs.lookup(self.target.encoding or "ascii").name == "ascii"):
            raise AttributeError(name)
        return getattr(self.target, name)


def _output_encoding(stream: io.TextIOWrapper) -> str:
    """Return the encoding for a standard stream, which on Windows is UTF-8 unless the user has chosen another.

    Python's default for files and pipes on Windows is a code page that lacks most characters.
    """
    return "utf-8" if os.name == "nt" and not os.environ.get("PYTHONIOENCODING") else stream.encoding


def escape_streams() -> None:
    """Wrap stdout and stderr to escape control characters. Child processes on the terminal call this first."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if type(stream) is io.TextIOWrapper and stream.encoding != _output_encoding(stream):
            stream.reconfigure(encoding=_output_encoding(stream), errors=stream.errors)
        if stream is not None and not isinstance(stream, EscapingStream):
            setattr(sys, name, EscapingStream(stream))


@contextmanager
def escaping_streams() -> Iterator[None]:
    """Escape control characters on stdout and stderr inside the `with` block."""
    original_streams = sys.stdout, sys.stderr
    escape_streams()
    try:
        yield
    finally:
        sys.stdout, sys.stderr = original_streams


def unescaped_stream(stream: Any) -> Any:
    """Return the stream underneath any escaping wrappers and rich proxies, for code that draws on the terminal."""
    while isinstance(stream, EscapingStream) or hasattr(stream, "rich_proxied_file"):
        stream = stream.target if isinstance(stream, EscapingStream) else stream.rich_proxied_file
    return stream
