"""Renders the events and the result of a peer for a loop. See `p2pfl.setting_references`."""

from dataclasses import replace

from msgspec import structs

from p2pfl.events import RunEvent, Told, Warned
from p2pfl.live.result import Result
from p2pfl.setting_references import LOOP


def event_for_loop(event: RunEvent) -> RunEvent:
    """Return an event as a loop's page shows it."""
    return structs.replace(event, text=LOOP.render(event.text)) if isinstance(event, Told | Warned) else event


def result_for_loop(result: Result) -> Result:
    """Return a result whose text about the common model suits a loop, which saves no model and cannot resume."""
    outcome = result.common_model
    if not outcome:
        return result
    text = outcome["text"]
    if cause := outcome.get("cause"):
        text = f"This peer has no common model: {cause}. If the others have finished, ask one of them for its weights."
    return replace(result, extras={**result.extras, "common_model": {**outcome, "text": LOOP.render(text)}})
