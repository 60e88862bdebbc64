"""Completes the events in the logs of earlier releases."""

import msgspec

from p2pfl.events import RunEvent, Told

_AUTO_CHOICES_PREFIX = "auto: the run uses "


def upgrade_event(event: RunEvent) -> RunEvent:
    """Fill in `Told.auto_choices` from the fixed wording of the releases that stored only the text."""
    if isinstance(event, Told) and not event.auto_choices and event.text.startswith(_AUTO_CHOICES_PREFIX):
        return msgspec.structs.replace(event, auto_choices=event.text.removeprefix(_AUTO_CHOICES_PREFIX))
    return event
