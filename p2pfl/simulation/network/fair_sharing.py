"""Shares capacities between concurrent transfers in virtual time, with max-min fairness.

Each capacity has a level, which is the highest rate that it grants to one transfer. A transfer runs at the lowest level
on its path. When transfers start or end, the affected capacities recompute their levels until none changes, so the cost
depends on how far a change spreads and not on the size of the network.

Source: Ros-Giralt and Tsai, "A theory of convergence order of maxmin rate allocation and an optimal protocol", 2001.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf, isclose

from p2pfl.simulation.network.limits import Capacity
from p2pfl.simulation.network.virtual_time import VirtualClock


@dataclass(eq=False, slots=True)
class _Channel:
    """The state of one capacity. Dicts serve as ordered sets, so that a run can be replayed exactly."""

    capacity: Capacity
    level: float = inf
    transfers: "dict[Transfer, None]" = field(default_factory=dict)


@dataclass(eq=False, slots=True)
class Transfer:
    """A transfer that had `remaining_bytes` left at the time `updated_at`. `on_end` is None once it has ended."""

    remaining_bytes: float
    max_rate: float
    channels: list[_Channel]
    on_end: Callable[[], None] | None
    rate: float = 0.0
    updated_at: float = 0.0
    ends_at: float = inf

    def allowed_rate(self, ignored: _Channel | None = None) -> float:
        rate = self.max_rate
        for channel in self.channels:
            if channel.level < rate and channel is not ignored:
                rate = channel.level
        return rate


class FairSharing:
    """The transfers in progress in a simulated network.

    Attributes:
        has_reached_lower_bound: Whether a capacity that is only a lower bound may have slowed a transfer.
    """

    def __init__(self, clock: VirtualClock) -> None:
        self._clock = clock
        self._channels: dict[Capacity, _Channel] = {}
        self._outdated: OrderedDict[_Channel, None] = OrderedDict()  # channels whose level may have to change
        self._affected: dict[Transfer, None] = {}  # transfers whose rate may have to change
        self.has_reached_lower_bound = False

    def start_at(
        self,
        time: float,
        size: float,
        capacities: Sequence[Capacity],
        on_end: Callable[[], None],
        max_rate: float = inf,
    ) -> Transfer:
        """Schedule a transfer of `size` bytes through at least one capacity, at up to `max_rate` bytes per second."""
        channels = [self._channels.get(each) or self._channels.setdefault(each, _Channel(each)) for each in capacities]
        transfer = Transfer(size, max_rate, channels, on_end)
        self._clock.call_at(time, self._start, transfer)
        return transfer

    def end(self, transfer: Transfer) -> None:
        """End a transfer now, release its share, and call its `on_end`, unless it has already ended."""
        on_end, transfer.on_end = transfer.on_end, None
        if on_end is not None:
            for channel in transfer.channels:
                channel.transfers.pop(transfer, None)
            self._invalidate(transfer)
            on_end()

    def _start(self, transfer: Transfer) -> None:
        if transfer.on_end is not None:
            for channel in transfer.channels:
                channel.transfers[transfer] = None
            self._invalidate(transfer)

    def _invalidate(self, transfer: Transfer) -> None:
        if not self._affected:  # one update serves all transfers that start or end at this moment
            self._clock.call_at(self._clock.now, self._update)
        self._affected[transfer] = None
        self._outdated.update(dict.fromkeys(transfer.channels))

    def _update(self) -> None:
        while self._outdated:
            self._update_level(self._outdated.popitem(last=False)[0])
        now = self._clock.now
        affected = self._affected
        self._affected = {}
        for transfer in affected:
            if transfer.on_end is None or isclose(rate := transfer.allowed_rate(), transfer.rate):
                continue
            transfer.remaining_bytes -= transfer.rate * (now - transfer.updated_at)
            transfer.rate = rate
            transfer.updated_at = now
            transfer.ends_at = now + transfer.remaining_bytes / rate
            self._clock.call_at(transfer.ends_at, self._end_if_due, transfer)

    def _update_level(self, channel: _Channel) -> None:
        level = _fair_level(channel.capacity.bytes_per_s, [each.allowed_rate(channel) for each in channel.transfers])
        if isclose(level, channel.level):
            return
        lowest, channel.level = min(level, channel.level), level
        self.has_reached_lower_bound |= channel.capacity.is_lower_bound
        for transfer in channel.transfers:
            self._affected[transfer] = None
            for other in transfer.channels:
                if other.level > lowest and other is not channel:  # otherwise `other` is the bottleneck either way
                    self._outdated[other] = None

    def _end_if_due(self, transfer: Transfer) -> None:
        if transfer.ends_at <= self._clock.now:  # otherwise its rate has fallen since
            self.end(transfer)


def _fair_level(capacity: float, demands: list[float]) -> float:
    """Return the rate at which the demands, each cut to that rate, fill a capacity, or infinity if all of them fit."""
    for index, demand in enumerate(sorted(demands)):
        if demand > (share := capacity / (len(demands) - index)):
            return share
        capacity -= demand
    return inf
