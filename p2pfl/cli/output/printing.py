"""Prints command output as JSON or text on the appropriate stream, and formats numbers consistently."""

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Self

import typer
from rich.console import Console
from rich.progress import Progress, ProgressColumn, TaskID
from rich.text import Text

from p2pfl.cli.output.terminal import Terminal
from p2pfl.printable import format_percent

OVERLAP_NOTICE = (
    "overlap is enabled: until the last round, metrics describe each peer's model after local training and before "
    "averaging"
)


def console(json: bool) -> Console:
    """Return the console for messages: stdout, or stderr if stdout carries JSON."""
    return Terminal(stderr=json)


def print_json(data: Mapping[str, Any]) -> None:
    """Print a mapping as one JSON object on stdout."""
    from p2pfl.telemetry.json_values import to_indented_json

    typer.echo(to_indented_json(data).decode())


def print_line(console: Console, text: str, style: str = "") -> None:
    """Print text without markup or line wrapping, so that commands and paths can be copied."""
    console.print(Text(text, style=style), soft_wrap=True)


def print_prose(console: Console, text: str) -> None:
    """Print a paragraph, wrapped between words in a terminal and as a single line otherwise."""
    console.print(Text(text), soft_wrap=not console.is_terminal)


def progress_bars(
    console: Console, columns: tuple[ProgressColumn, ...], silent: bool
) -> AbstractContextManager[Progress | None]:
    """Return a context manager that shows progress bars, unless `silent` is set or the output is redirected."""
    return _DeferredProgress(*columns, console=console) if console.is_terminal and not silent else nullcontext()


class _DeferredProgress(Progress):
    """Progress bars that leave the terminal to other bars, such as that for reading images, until they have a task."""

    def __enter__(self) -> Self:
        return self

    def add_task(self, *arguments: Any, **fields: Any) -> TaskID:
        self.start()
        return super().add_task(*arguments, **fields)


def format_bytes(size: int) -> str:
    """Format a byte count in MB, or in kB if it is below 100 kB."""
    return f"{size / 1e6:.1f} MB" if size >= 1e5 else f"{size / 1e3:.1f} kB"


def format_majority(accuracy: float, majority: float) -> str:
    """Return a sentence that compares an accuracy with the fraction of samples in the majority class."""
    comparison = "is no higher than" if accuracy <= majority + 1e-6 else "compares with"
    return f"The accuracy {comparison} the {format_percent(majority)} of always predicting the majority class."


def format_best_round(best: Any) -> str:
    """Return a sentence that reports the best round by validation score, with its validation and test scores."""
    if best.get("final"):  # the test scores of the final model are printed separately
        return f"The saved model is from round {best['round']}."
    scores = []
    for split in ("validation", "test"):
        accuracy, loss = best[f"{split}_accuracy"], best[f"{split}_loss"]
        if accuracy is not None or loss is not None:
            scores.append(
                f"{split} loss {loss:.4g}" if accuracy is None else f"{split} accuracy {format_percent(accuracy)}"
            )
    return f"Best round by validation: {best['round']}, with {' and '.join(scores)}."
