"""Moves the downloads from a peer to its fastest address, if this machine reaches the peer through several interfaces.

A short transfer is timed at each address. An address replaces the one in use if it answers, and if its best time is
less than half as long. Best times are compared, because a busy process or a model in transit only ever adds time.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TypeAlias

from p2pfl.errors import Unreachable, UsageError
from p2pfl.network.addresses.host_port import parse_host
from p2pfl.network.addresses.sockets import resolve_host
from p2pfl.network.addresses.source_binding import current_routes
from p2pfl.network.paths.signal_link import SignalLink
from p2pfl.types import PeerId

# Returns the seconds that a short transfer from a peer takes at an address, or raises `Unreachable`.
TimeTransfer: TypeAlias = Callable[[PeerId, str], Awaitable[float]]

_MIN_SPEEDUP = 2.0
_CONFIRMATIONS = 3  # comparisons in a row that an address must win
_MIN_SAMPLES, _MAX_SAMPLES = 3, 16  # answers after which an address is left alone, if it is slower or about as fast
_MAX_ALTERNATIVES = 4
_MIN_PAUSE_S, _MAX_PAUSE_S = 0.25, 15.0
_PAUSE_FACTOR = 4


class AddressTimes:
    """The best time of a short transfer at each address of one peer."""

    def __init__(self, peer: PeerId, time_transfer: TimeTransfer) -> None:
        self._peer = peer
        self._time_transfer = time_transfer
        self._best_s: dict[str, float] = {}
        self._samples: Counter[str] = Counter()

    async def find_faster(self, current: str, alternatives: Sequence[str]) -> str | None:
        """Return the fastest alternative that answers now and is clearly faster than `current`, or None."""
        candidates = [address for address in alternatives if self._may_be_faster(address, current)]
        for _ in range(_CONFIRMATIONS):
            results = await asyncio.gather(*map(self._measure, candidates))
            answering = [address for address, has_answered in zip(candidates, results, strict=True) if has_answered]
            if not answering:
                return None
            await self._measure(current)
            candidates = [address for address in answering if self._is_faster(address, current)]
        return min(candidates, key=self._best_s.__getitem__, default=None)

    def _may_be_faster(self, address: str, other: str) -> bool:
        if self._is_faster(address, other):
            return True
        return self._samples[address] < (_MIN_SAMPLES if self._is_faster(other, address) else _MAX_SAMPLES)

    def _is_faster(self, address: str, other: str) -> bool:
        return _MIN_SPEEDUP * self._best_s.get(address, math.inf) < self._best_s.get(other, math.inf)

    async def _measure(self, address: str) -> bool:
        """Time one transfer, and return whether the peer has answered."""
        try:
            seconds = await self._time_transfer(self._peer, address)
        except Unreachable as error:
            if error.answered:  # probably another machine, which has the same private address
                self._samples[address] += 1
            return False
        self._samples[address] += 1
        self._best_s[address] = min(seconds, self._best_s.get(address, math.inf))
        return True


async def follow_fastest_address(link: SignalLink, announced: Sequence[str], time_transfer: TimeTransfer) -> None:
    """Keep the download address of a direct link at the fastest of the peer's addresses, until canceled."""
    times = AddressTimes(link.peer, time_transfer)
    pause_s = _MIN_PAUSE_S
    while True:
        await asyncio.sleep(_MIN_PAUSE_S)
        link.download_failed.clear()
        if current := link.download_address:
            greeted = link.greeting.addresses if link.greeting is not None else ()
            addresses = (link.dialable_address, *announced, *greeted)
            alternatives = addresses_on_other_interfaces(await resolve_host(current), addresses, link.interface)
            link.chosen_address = await times.find_faster(current, alternatives) or link.chosen_address
        try:
            async with asyncio.timeout(pause_s):
                await link.download_failed.wait()
            pause_s = _MIN_PAUSE_S
        except TimeoutError:
            pause_s = min(_PAUSE_FACTOR * pause_s, _MAX_PAUSE_S)


def addresses_on_other_interfaces(host: str, addresses: Sequence[str], interface: str | None) -> list[str]:
    """Return the first few addresses that this machine reaches through another network interface than `host`."""
    device = _device_for(host, interface)
    if device == "":  # the peer runs on this machine
        return []
    others = [
        address
        for address in dict.fromkeys(addresses)
        if _device_for(parse_host(address), interface) not in (device, "", None)
    ]
    return others[:_MAX_ALTERNATIVES]


def _device_for(host: str, interface: str | None) -> str | None:
    """Return the interface that leads to an IP address, "" for this machine itself, or None if there is none."""
    if host.lower().startswith("fe80:") and "%" not in host:  # valid on every interface
        return None
    with suppress(OSError, UsageError, ValueError):
        route = current_routes(interface).route_to(host)
        return None if route is None else route.device
    return None
