"""Remembers how long connections took to open, and how busy this process is, so that time limits can grow with both."""

import asyncio
from statistics import median
from weakref import WeakKeyDictionary

MAX_EXTRA_S = 20.0  # the most that a slow path adds to a time limit
_FACTOR = 3  # as in the first retransmission timeout of RFC 6298
_MIN_LAG_S, _LAG_DECAY = 0.25, 0.9
_MAX_REMEMBERED = 1024
_seconds: dict[bool, dict[str, float]] = {False: {}, True: {}}  # by address, without and with the proxy
_lags: WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[float, float]] = WeakKeyDictionary()  # seconds, and when


def record_setup(address: str, uses_proxy: bool, seconds: float) -> None:
    """Record how long the latest connection to an address took to open."""
    _seconds[not uses_proxy].pop(address, None)
    known = _seconds[uses_proxy]
    known[address] = seconds
    if len(known) > _MAX_REMEMBERED:
        del known[next(iter(known))]


def expected_setup_s(address: str, uses_proxy: bool) -> float | None:
    """Return the latest time for an address, or else the median for other addresses, or None if there is none."""
    known = _seconds[uses_proxy]
    return known.get(address) or (median(tuple(known.values())) if known else None)


async def sleep_and_record_lag(seconds: float) -> None:
    """Sleep, and record how late the event loop wakes up. The earlier lags fade by a tenth per second."""
    loop = asyncio.get_running_loop()
    due_at = loop.time() + seconds
    await asyncio.sleep(seconds)
    _lags[loop] = max(min(loop.time() - due_at, MAX_EXTRA_S / _FACTOR), _recent_lag_s()), loop.time()


def _recent_lag_s() -> float:
    loop = asyncio.get_running_loop()
    lag_s, recorded_at = _lags.get(loop, (0.0, loop.time()))
    lag_s *= _LAG_DECAY ** (loop.time() - recorded_at)
    return lag_s if lag_s > _MIN_LAG_S else 0.0


def extra_time_s(setup_s: float | None = None) -> float:
    """Return the seconds to add to a time limit on a path whose connections take `setup_s` to open."""
    delay_s = _recent_lag_s()
    if setup_s is not None:
        delay_s += setup_s
    return min(MAX_EXTRA_S, _FACTOR * delay_s)
