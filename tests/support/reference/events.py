"""Generates docs/reference/events.md from the classes in `p2pfl.events`."""

from typing import get_args

from p2pfl.events import RunEvent
from tests.support.reference.formatting import page, paragraph
from tests.support.reference.structs import describe_struct, link

_COMMON_FIELDS = ("peer", "time_s")
_INTRODUCTION = """\
A peer reports what happens during a run as a sequence of events. This page describes every event and its fields.

Events are stored in the file `events.jsonl` of a [run folder](run_files.md), and in the log that you request with
`--log-json`. In Python, `p2pfl.load_run(folder).events` returns the stored events, and the callbacks that you pass to
`Peer(sinks=...)` receive them while the peer runs.

## Format

Each event is one JSON object:

```text
{"event":"ShareReceived","round":0,"other":"ejus5bqr…","bytes":38728,"peer":"nlabqj56…","time_s":0.59}
```

Every event has these three fields in addition to the fields that are listed in its section:

- `event` (string): The name of the event, which is also the name of its class in `p2pfl.events`.
- `peer` (string): The ID of the peer that reports the event, or `"simulation"` for an event about an entire simulation.
- `time_s` (float): The seconds since the peer started. The value restarts from 0 when a live peer
  resumes a run. Simulated peers report virtual time.

The following rules apply to all events:

- Rounds are numbered from 0, whereas messages and plots number them from 1.
- A *map* is a JSON object, and a *float* is a JSON number. Python's `None` is written as `null`.
- NaN is written as `null`. In `events.jsonl`, infinity is written as `1e999` or `-1e999`.
- A parser should ignore unknown events and fields.

## List of events"""


def render() -> str:
    """Return the Markdown source of the page."""
    events = sorted(get_args(RunEvent), key=lambda event: event.__name__)
    sections = [f"### {event.__name__}\n\n{describe_struct(event, events, skip=_COMMON_FIELDS)}" for event in events]
    return page("Events", _INTRODUCTION, paragraph(", ".join(map(link, events))), *sections)
