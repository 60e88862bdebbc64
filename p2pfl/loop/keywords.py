"""Gives the errors, events and result of a peer the wording for a loop. See `p2pfl.wording`."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from msgspec import structs

from p2pfl.errors import P2pflError
from p2pfl.events import RunEvent, Told, Warned
from p2pfl.live.result import Result
from p2pfl.wording import for_loop


@contextmanager
def errors_for_loop() -> Iterator[None]:
    """Reword an error of p2pfl that leaves the `with` block. Its type, attributes and traceback are kept."""
    try:
        yield
    except P2pflError as error:
        error.args = tuple(for_loop(part) if isinstance(part, str) else part for part in error.args)
        raise


def event_for_loop(event: RunEvent) -> RunEvent:
    """Return an event as a loop's page shows it."""
    return structs.replace(event, text=for_loop(event.text)) if isinstance(event, Told | Warned) else event


def result_for_loop(result: Result) -> Result:
    """Return a result whose text about the common model suits a loop, which saves no model and cannot resume."""
    outcome = result.common_model
    if not outcome:
        return result
    text = outcome["text"]
    if cause := outcome.get("cause"):
        text = f"This peer has no common model: {cause}. If the others have finished, ask one of them for its weights."
    return replace(result, extras={**result.extras, "common_model": {**outcome, "text": for_loop(text)}})
