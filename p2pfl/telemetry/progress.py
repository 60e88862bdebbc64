"""Displays training progress as a live chart in notebooks, and as lines of text elsewhere."""

import contextvars
import math
import sys
import time
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, Protocol, Self

from p2pfl.printable import escape_html, printable_lines

_INTERVAL_S = 2.0  # minimum time between updates; drawing a chart interrupts training for about 50 ms
_MAX_NOTES = 3  # maximum number of notes displayed

DisplayCallback = Callable[[str, str], None]  # receives (HTML, plain text) and replaces the previous output


class ProgressDisplay:
    """A live display of a run's training curves. `add` must not be called concurrently."""

    def __init__(
        self, show: DisplayCallback, rounds: int = 0, *, interval_s: float = _INTERVAL_S, has_chart: bool = False
    ) -> None:
        """Create an empty display.

        Args:
            rounds: The total number of rounds, or 0 if unknown.
            interval_s: The minimum time between two calls to `show`, except for the final call.
            has_chart: Whether the HTML includes a chart.
        """
        self._draw_chart: Callable[..., str] | None = None
        if has_chart:  # importing Matplotlib during the run would delay a peer's heartbeats
            from p2pfl.telemetry.line_chart import line_chart

            self._draw_chart = line_chart
        self.rounds = rounds
        self.loss_name = "loss"  # name of the metric plotted if there is no accuracy
        self.names: Sequence[str] = ()  # order of the curves whose names are known in advance
        self._show = show
        self._interval_s = interval_s
        self._start_time = time.monotonic()
        self._last_draw_time = -math.inf
        self._chart = ""
        self._waiting_message = ""
        self._notes: list[str] = []
        self._accuracies: dict[str, list[tuple[int, float]]] = {}
        self._losses: dict[str, list[tuple[int, float]]] = {}

    def add(self, name: str, round: int, accuracy: float | None, loss: float | None) -> None:
        """Add the metrics of a finished round to the named curve. Rounds are numbered from 1."""
        for curves, value in ((self._accuracies, accuracy), (self._losses, loss)):
            if value is not None and math.isfinite(value):
                curve = curves.setdefault(name, [])
                if not curve or curve[-1][0] < round:
                    curve.append((round, value))
        if time.monotonic() - self._last_draw_time >= self._interval_s:
            self._draw("")

    def show_waiting(self, text: str) -> None:
        """Display a status message until the first round has finished."""
        self._waiting_message = text
        self._draw("")

    def add_note(self, text: str) -> None:
        """Display a note below the curves. Only the most recent notes are kept."""
        self._notes = [*(note for note in self._notes if note != text), text][-_MAX_NOTES:]
        self._draw("", keeps_chart=True)  # notes can be too frequent to draw a chart for each

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Display the final curves and the outcome of the run."""
        self.end("" if kind is None else "failed with an error" if issubclass(kind, Exception) else "interrupted")

    def end(self, outcome: str = "") -> None:
        """Display the final curves with the outcome `outcome`, which defaults to "done" or "stopped"."""
        self._draw(outcome or ("done" if self._finished_rounds >= self.rounds else "stopped"))

    @property
    def _finished_rounds(self) -> int:
        return max((curve[-1][0] for curve in (*self._accuracies.values(), *self._losses.values())), default=0)

    def _draw(self, outcome: str, *, keeps_chart: bool = False) -> None:
        title = text = self._describe_state(outcome)
        if curves := self._labeled_curves():
            metric = "accuracy" if self._accuracies else self.loss_name
            title = f"{metric.capitalize()}, {title}"
            text += f"; {metric}: {', '.join(curves)}"
            if self._draw_chart is not None and not keeps_chart:
                percent = bool(self._accuracies)
                self._chart = self._draw_chart(curves, rounds=self.rounds, percent=percent, description=text)
        notes = "".join(f"<div>{escape_html(note)}</div>" for note in self._notes)
        self._show(f"<div>{escape_html(title)}</div>{self._chart}{notes}", "\n".join([text, *self._notes]))
        if not keeps_chart:
            self._last_draw_time = time.monotonic()

    def _describe_state(self, outcome: str) -> str:
        """Return a line such as "round 3 of 3, 12 s: done"."""
        done = self._finished_rounds
        state = f"round {done} of {self.rounds}" if self.rounds else f"round {done}"
        if self._waiting_message and not done:
            state = self._waiting_message
        state += f", {time.monotonic() - self._start_time:.0f} s"
        return f"{state}: {outcome}" if outcome else state

    def _labeled_curves(self) -> dict[str, list[tuple[int, float]]]:
        """Return the accuracy curves, or else the loss curves, by labels such as "ann 91.0 %" with their last value."""
        curves = self._accuracies or self._losses
        labeled = {}
        for name in dict.fromkeys((*self.names, *curves)):
            if name in curves:
                _, value = curves[name][-1]
                label = f"{name} {100 * value:.1f} %" if self._accuracies else f"{name} {value:.3g}"
                labeled[label] = curves[name]
        return labeled


def create_progress_display(enabled: bool | None, rounds: int = 0) -> ProgressDisplay | None:
    """Create a progress display for a run, or return None if progress is not displayed.

    Args:
        enabled: Whether to display progress. If None, progress is displayed only in notebooks. If True, it is also
            printed to stderr outside notebooks.
        rounds: The total number of rounds, or 0 if unknown.
    """
    shell = _get_notebook_shell()
    if enabled is None:
        enabled = shell is not None
    if not enabled:
        return None
    if shell is None:
        return ProgressDisplay(_print_text, rounds)
    return ProgressDisplay(_NotebookOutput(shell), rounds, has_chart=True)


class _Publisher(Protocol):
    def publish(self, data: dict[str, str], *, transient: dict[str, str], update: bool) -> None: ...


class _Shell(Protocol):
    display_pub: _Publisher


def _get_notebook_shell() -> _Shell | None:
    """Return the IPython shell of the current notebook, or None outside notebooks, including terminal IPython."""
    ipython: Any = sys.modules.get("IPython")  # always imported in a notebook
    shell = ipython.get_ipython() if ipython is not None else None
    return shell if getattr(shell, "kernel", None) is not None else None


class _NotebookOutput:
    """A thread-safe callable that displays HTML below the current notebook cell and updates it in place."""

    def __init__(self, shell: _Shell) -> None:
        self._shell = shell
        self._context = contextvars.copy_context()  # determines the cell that receives the output
        self._transient = {"display_id": f"p2pfl-{time.time_ns()}"}
        self._is_displayed = False

    def __call__(self, html: str, text: str) -> None:
        data = {"text/html": html, "text/plain": text}
        publish = self._shell.display_pub.publish
        self._context.run(lambda: publish(data, transient=self._transient, update=self._is_displayed))
        self._is_displayed = True


def _print_text(_: str, text: str) -> None:
    print(printable_lines(text), file=sys.stderr, flush=True)
