"""Provides the Rich console of all commands, which shows colors and live displays but prints text literally."""

from collections.abc import Iterable
from typing import IO, Any

from rich.console import Console, ConsoleOptions, RenderableType, RenderHook
from rich.segment import Segment
from rich.status import Status
from rich.text import Span, Text

from p2pfl.printable import CONTROL_CHARACTERS, escape_control_characters
from p2pfl.telemetry.loop_progress import progress_display
from p2pfl.telemetry.streams import escape_streams, unescaped_stream


class Terminal(Console):
    """A Rich console that escapes control characters and does not interpret markup or emoji codes."""

    def __init__(self, *, stderr: bool = False) -> None:
        super().__init__(stderr=stderr, highlight=False, markup=False, emoji=False)

    @property
    def file(self) -> IO[str]:
        """The underlying unescaped stream, through which the console's color and cursor codes reach the terminal."""
        stream: IO[str] = unescaped_stream(super().file)
        return stream

    @file.setter
    def file(self, new_file: IO[str]) -> None:
        vars(Console)["file"].fset(self, new_file)  # `super()` does not support assignment

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Render an object with its control characters escaped.

        A `Text` is escaped before it is wrapped, because the escapes take up columns.
        """
        for segment in super().render(escape_text(renderable) if isinstance(renderable, Text) else renderable, options):
            is_safe = segment.control or not CONTROL_CHARACTERS.search(segment.text)
            yield segment if is_safe else Segment(escape_control_characters(segment.text), segment.style)

    def status(self, status: RenderableType, **settings: Any) -> Status:
        """Return a spinner with a status message that is not interpreted as markup."""
        return _LiteralStatus(_without_markup(status), console=self, **settings)

    def push_render_hook(self, hook: RenderHook) -> None:
        """Register a live display's render hook, and keep escaping control characters on stdout and stderr.

        The display has just replaced the standard streams with proxies that interpret ANSI codes, so the proxies are
        wrapped as well. The display restores the previous streams when it stops.
        """
        super().push_render_hook(hook)
        if self.is_terminal:
            escape_streams()


def escape_text(text: str | Text) -> Text:
    """Return a Rich `Text` with the control characters escaped and the styles preserved."""
    if isinstance(text, str):
        return Text(escape_control_characters(text))
    plain = text.plain
    if not CONTROL_CHARACTERS.search(plain):
        return text
    result = text.blank_copy(escape_control_characters(plain))
    result.spans = [
        Span(len(escape_control_characters(plain[:start])), len(escape_control_characters(plain[:end])), style)
        for start, end, style in text.spans
    ]
    return result


class _LiteralStatus(Status):
    """A status spinner that does not parse markup, which Rich's spinner does regardless of console settings."""

    def update(self, status: RenderableType | None = None, **settings: Any) -> None:
        super().update(None if status is None else _without_markup(status), **settings)

    def start(self) -> None:
        """Start the spinner, and show the progress of long loops in place of its message."""
        self._token = progress_display.set(self.update if self.console.is_terminal else None)
        super().start()

    def stop(self) -> None:
        super().stop()
        progress_display.reset(self._token)


def _without_markup(status: RenderableType) -> RenderableType:
    return escape_text(status) if isinstance(status, str) else status
