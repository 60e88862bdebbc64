"""Parses the churn setting, which specifies when simulated peers crash, leave and join.

Events are given in virtual seconds. In `crash@3.5=4;leave@7=2+3;join@9=17`, peer 4 crashes at 3.5 s, peers 2 and 3
leave gracefully at 7 s, and peer 17 joins at 9 s. A peer whose first event is `join` is absent at the start. A peer
that crashed or left can return with `join`.

Events can also be sampled from rates. With `crash:rate=.01`, every peer crashes once, after an exponentially
distributed time with a mean of 1/.01 seconds. `leave:rate=` works the same way. With `join:rate=2,peers=8`, the last 8
peers are absent at the start, and one of them joins every half second on average. A sampled crash or leave is ignored
if it occurs before the peer first joins.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, TypeAlias, get_args

import numpy as np
import numpy.typing as npt

from p2pfl.errors import RecipeError, UsageError
from p2pfl.seeds import derive_seed
from p2pfl.specs import ParsedSpec, parse

CRASH_DETECTION_S = 1.0  # delay until other peers detect a crash, as guaranteed by live peers
Kind: TypeAlias = Literal["crash", "leave", "join"]
_KINDS: tuple[Kind, ...] = get_args(Kind)
_SYNTAX_HINT = (
    'Specify events as KIND@SECONDS=PEER, such as "crash@3.5=4;leave@7=2;join@9=17", or rates such as crash:rate=.01.'
)


@dataclass(frozen=True, order=True)
class ChurnEvent:
    """A churn event: a peer crashes, leaves or joins at a given virtual time."""

    time_s: float
    peer: int
    kind: Kind
    is_optional: bool = field(default=False, compare=False)  # a rate of departures need not affect every peer


def parse_churn(text: str, names: Sequence[str], seed: int) -> tuple[ChurnEvent, ...]:
    """Parse a churn specification, and return its crash, leave and join events sorted by time.

    Args:
        names: The peer names that the specification may refer to.
        seed: The recipe's seed, used to sample events from rates.

    Raises:
        RecipeError: The specification is malformed, names an unknown peer, or contains contradictory events.
    """
    events: list[ChurnEvent] = []
    sampled: list[ChurnEvent] = []  # crashes and leaves sampled from rates, even for peers that have not joined yet
    for item in filter(None, (part.strip() for part in text.split(";"))):
        if "@" in item:
            events += _parse_timed_events(item, names)
            continue
        drawn = _sample_events(item, names, seed)
        if all(event.kind == "join" for event in drawn):
            events += drawn
        else:
            sampled += drawn
    events.sort()

    # Keep only the sampled departures that follow the peer's first join. In reverse order, the earliest time wins.
    late_joiners = initially_absent_peers(events)
    first_join_s = {event.peer: event.time_s for event in reversed(events) if event.peer in late_joiners}
    events += [event for event in sampled if event.time_s > first_join_s.get(event.peer, -math.inf)]
    events.sort()
    _check_events(events, names)
    return tuple(events)


def initially_absent_peers(events: Sequence[ChurnEvent]) -> frozenset[int]:
    """Return the peers that are absent at the start of the run, because their first churn event is a join."""
    first_kind: dict[int, Kind] = {}
    for event in events:
        first_kind.setdefault(event.peer, event.kind)
    return frozenset(peer for peer, kind in first_kind.items() if kind == "join")


def present_at(events: Sequence[ChurnEvent], peers: int, time_s: float) -> npt.NDArray[np.bool_]:
    """Return a mask of the peers that are in the network at a virtual time."""
    present = np.ones(peers, dtype=np.bool_)
    present[list(initially_absent_peers(events))] = False
    for event in events:
        if event.time_s <= time_s:
            present[event.peer] = event.kind == "join"
    return present


def late_churn_warning(events: Sequence[ChurnEvent], end_s: float) -> str:
    """Return a warning if a run has ended before a requested event or before all events, or an empty string."""
    late = [event for event in events if event.time_s > end_s]
    if len(late) < len(events):
        late = [event for event in late if not event.is_optional]
    if not late:
        return ""
    return (
        f"churn: the run ended after {end_s:g} simulated seconds, so the {late[0].kind} at {late[0].time_s:g} s and "
        "any later events never happened. Times and rates are in seconds, not rounds. Use earlier times, higher rates "
        "or a longer run."
    )


def _parse_timed_events(item: str, names: Sequence[str]) -> list[ChurnEvent]:
    """Parse an item such as `leave@7=2+3`, and return one event for each peer that it names."""
    timed_kind, _, peer_list = item.partition("=")
    kind, _, time_text = (part.strip() for part in timed_kind.partition("@"))
    try:
        time_s = float(time_text)
    except ValueError:
        time_s = math.nan
    is_valid_time = math.isfinite(time_s) and time_s >= 0
    if kind not in _KINDS or not is_valid_time or not peer_list.strip():
        raise RecipeError(f"churn: {item!r} is not a valid event. {_SYNTAX_HINT}")
    index = {name: position for position, name in enumerate(names)}
    events = []
    for name in (part.strip() for part in peer_list.split("+")):
        if name not in index:
            raise RecipeError(
                f"churn: {item!r} names the unknown peer {name!r}. Choose a peer from {names[0]} to {names[-1]}."
            )
        events.append(ChurnEvent(time_s, index[name], _as_kind(kind)))
    return events


def _sample_events(item: str, names: Sequence[str], seed: int) -> list[ChurnEvent]:
    """Draw the events of an item that gives a rate, such as `crash:rate=.01` or `join:rate=2,peers=8`."""
    try:
        spec = parse(item)
    except UsageError as error:
        raise RecipeError(f"churn: cannot parse {item!r}. {_SYNTAX_HINT}") from error
    if spec.name not in _KINDS:
        raise RecipeError(f"churn: {item!r} has the unknown event type {spec.name!r}. {_SYNTAX_HINT}")
    kind = _as_kind(spec.name)
    required = ("rate", "peers") if kind == "join" else ("rate",)
    if set(spec.options) != set(required):
        example = "join:rate=.01,peers=8" if kind == "join" else f"{kind}:rate=.01"
        raise RecipeError(
            f"churn: {item!r} has missing or unknown options. {kind} takes {' and '.join(required)}, as in {example}."
        )
    mean_s = 1 / _parse_positive_option(spec, "rate", item)

    if kind == "join":  # the last `count` peers join one after another
        count = int(_parse_positive_option(spec, "peers", item))
        if count >= len(names):
            raise RecipeError(
                f"churn: in {item!r}, {count} of {len(names)} peers would join later, but at least one peer must be "
                "present at the start. Lower the peers option."
            )
        times = np.random.default_rng(derive_seed(seed, "churn", kind)).exponential(mean_s, count).cumsum()
        return [ChurnEvent(float(time), peer, kind) for peer, time in enumerate(times, start=len(names) - count)]

    # Each peer crashes or leaves once, independently of the others.
    departures: list[ChurnEvent] = []
    for peer in range(len(names)):
        rng = np.random.default_rng(derive_seed(seed, "churn", kind, peer))
        departures.append(ChurnEvent(float(rng.exponential(mean_s)), peer, kind, is_optional=True))
    return departures


def _parse_positive_option(spec: ParsedSpec, key: str, item: str) -> float:
    try:
        value = float(spec.options[key]) if key == "rate" else int(spec.options[key])
    except ValueError:
        value = math.nan
    if not (math.isfinite(value) and value > 0):
        expected = "a positive number (events per second)" if key == "rate" else "a positive integer"
        raise RecipeError(f"churn: in {item!r}, {key} must be {expected}")
    return value


def _check_events(events: Sequence[ChurnEvent], names: Sequence[str]) -> None:
    """Raise `RecipeError` if no peer is present at the start, or if a peer joins while it is already present."""
    is_present = dict.fromkeys(initially_absent_peers(events), False)
    if len(is_present) == len(names):
        raise RecipeError(
            "churn: all peers join later, so no peer is present at the start. Remove the join event of at least one "
            "peer."
        )
    for event in events:
        if event.kind == "join" and is_present.get(event.peer, True):
            raise RecipeError(
                f"churn: peer {names[event.peer]} joins at {event.time_s:g} s, but it is already present. Add an "
                "earlier crash or leave event for this peer."
            )
        is_present[event.peer] = event.kind == "join"


def _as_kind(text: str) -> Kind:
    return next(kind for kind in _KINDS if kind == text)
