"""Counts and samples repeated events, so that logging a flood of them cannot fill the disk."""

import time
from collections import OrderedDict
from collections.abc import Callable
from ipaddress import ip_address, ip_network

import msgspec

from p2pfl.events import DATA_NOTE, Refusal, RoundFinished, RunEvent, ShareRejected, Warned
from p2pfl.types import PeerId

_MAX_KEYS = 4096  # maximum number of distinct events to count
_LOG_INTERVAL_S = 60.0  # a recurring event is logged at least this often
_MAX_SEPARATE_HOSTS = 16  # hosts counted separately per kind of refusal; further hosts are counted together
_IPV6_PREFIX_BITS = 64  # IPv6 prefix length, because one machine can use any address in its /64 network


class RepeatCounter:
    """A counter of repeated events that evicts the least recently seen key when it has more than `max_keys` keys."""

    def __init__(self, max_keys: int = _MAX_KEYS, clock: Callable[[], float] = time.monotonic) -> None:
        self._max_keys = max_keys
        self._clock = clock
        self._counts: OrderedDict[object, tuple[int, float]] = OrderedDict()  # key -> (count, time last logged)

    def __contains__(self, key: object) -> bool:
        """Return whether this key has been counted and not yet evicted."""
        return key in self._counts

    def count(self, key: object) -> int | None:
        """Count an event, and return its count if it should be logged, or None otherwise.

        An event is logged at counts 1, 10, 100 and so on, and at least once per minute while it recurs.
        """
        now = self._clock()
        times, last_logged = self._counts.pop(key, (0, now))
        times += 1
        should_log = str(times).strip("0") == "1" or now - last_logged >= _LOG_INTERVAL_S
        self._counts[key] = (times, now if should_log else last_logged)
        if len(self._counts) > self._max_keys:
            self._counts.popitem(last=False)
        return times if should_log else None


class RefusalSampler:
    """A log sampler that limits each kind of refusal to a few lines per minute, regardless of the sender count."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._hosts = RepeatCounter(clock=clock)
        self._kinds = RepeatCounter(clock=clock)
        self._host_counts: dict[tuple[str, str], int] = {}

    def count(self, event: Refusal) -> int | None:
        """Count a refusal event, and return its count if it should be logged, or None otherwise.

        The first few hosts are counted separately, and all further hosts are counted together.
        """
        kind = (event.what, event.reason)
        host = (*kind, host_key(event.remote) or event.other)
        if host not in self._hosts:
            if self._host_counts.get(kind, 0) == _MAX_SEPARATE_HOSTS:
                return self._kinds.count(kind)
            self._host_counts[kind] = self._host_counts.get(kind, 0) + 1
        return self._hosts.count(host)


class LogSampler:
    """A filter for event logs that drops notes on the data, and most repeats of what remote machines can trigger."""

    def __init__(self) -> None:
        self._refusals = RefusalSampler()
        self._repeats = RepeatCounter()
        self._rounds: dict[PeerId, int] = {}  # last finished round of each peer in this process

    def sample(self, event: RunEvent) -> tuple[RunEvent | None, int]:
        """Return an event to log and its repeat count, or (None, 0) if the event should be dropped.

        If the event has a `times` field, that field is set to the count.
        """
        times: int | None = 1
        match event:
            case Refusal():
                times = self._refusals.count(event)
            case ShareRejected():  # keyed by the local round, because a sender could claim a new round for each share
                round = self._rounds.get(event.peer)
                times = self._repeats.count(("share", event.peer, round, event.other, event.reason))
            case Warned() if event.reason == DATA_NOTE:
                times = None
            case Warned():
                times = self._repeats.count(("warned", event.peer, event.text))
            case RoundFinished():
                self._rounds[event.peer] = event.round
        if times is None:
            return None, 0
        if isinstance(event, Refusal | ShareRejected):
            return msgspec.structs.replace(event, times=times), times
        return event, times


def host_key(remote: str) -> str:
    """Return the host part of a HOST:PORT address, or the /64 network for an IPv6 address."""
    host = remote.rpartition(":")[0].strip("[]").partition("%")[0] or remote
    try:
        address = ip_address(host)
    except ValueError:
        return host
    return host if address.version == 4 else str(ip_network((address, _IPV6_PREFIX_BITS), strict=False))
