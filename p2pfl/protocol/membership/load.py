"""Extends the failure detector's timeouts while a large network is busy.

Every member verifies every suspicion and its refutation. False suspicions therefore make slow peers slower, which
causes further ones. Peers break that cycle by waiting longer before their first round, after their own timers ran
late, after slow replies, and after many joins or refutations. One member, and thus one liar, can add only a little.

If this peer's timers keep running late, several members answer late, or false suspicions continue, the network is
overloaded. Each such sign then adds to a backoff, which fades only slowly. The detector's health score cannot do this:
it falls with every reply, so it is back at 0 within one period, and it does not slow down any other traffic.
"""

from collections import OrderedDict

from p2pfl.protocol.membership.table import MemberTable, is_active
from p2pfl.protocol.messages import MemberRecord
from p2pfl.types import PeerId

_MEMORY_S = 8.0  # time for which a sign of load counts
_USUAL_S = 0.5  # load that the configured timeout already allows for, such as the start of 16 members
_PER_CHANGE_S = 0.03
_PER_REFUTATION_S = 0.25
_MAX_PER_DELAY_S = 1.0
_MAX_EXTRA_S = 4.0
_BACKOFF_PER_DELAY_S = 3.0
_BACKOFF_PER_SIGN_S = 1.0
_MAX_BACKOFF_S = 30.0
_BACKOFF_HALF_LIFE_S = 15.0


class LoadEstimate:
    """The recent signs that the members of a network answer slowly."""

    def __init__(self, table: MemberTable) -> None:
        self._table = table
        self._signs: OrderedDict[str, tuple[float, float]] = OrderedDict()  # time and added seconds, oldest first
        self._total_s = self._now = self._backoff_s = 0.0
        table.observers.append(self._record_change)

    def record_delay(self, now: float) -> None:
        """Record that this peer's timers ran late."""
        self._advance(now)
        self._back_off(_BACKOFF_PER_DELAY_S if "" in self._signs else 0.0)  # a single delay may be a suspension
        self._add("", _MAX_PER_DELAY_S)

    def record_reply(self, peer: PeerId, late_s: float) -> None:
        """Record how long after the configured timeout a peer has answered a ping."""
        source = f"reply of {peer}"
        previous_s = self._signs.get(source, (0.0, 0.0))[1]  # a path that is always slow is no sign of overload
        if late_s > _MAX_PER_DELAY_S > previous_s and self._total_s - previous_s > 2 * _MAX_PER_DELAY_S:
            self._back_off(_BACKOFF_PER_SIGN_S)
        self._add(source, min(max(late_s, 0.0), _MAX_PER_DELAY_S))

    def _record_change(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        if is_active(new):
            is_refutation = old is not None and old.incarnation < new.incarnation
            is_repeated = self._signs.get(new.peer, (0.0, 0.0))[1] == _PER_REFUTATION_S
            if is_refutation and not is_repeated and self._total_s + self._backoff_s > _MAX_EXTRA_S:
                self._back_off(_BACKOFF_PER_SIGN_S)
            self._add(new.peer, _PER_REFUTATION_S if is_refutation else _PER_CHANGE_S)

    def _back_off(self, seconds: float) -> None:
        self._backoff_s = min(_MAX_BACKOFF_S, self._backoff_s + seconds)

    def _advance(self, now: float) -> None:
        self._backoff_s *= 0.5 ** (max(0.0, now - self._now) / _BACKOFF_HALF_LIFE_S)
        self._now = now
        while self._signs and next(iter(self._signs.values()))[0] < now - _MEMORY_S:
            self._total_s -= self._signs.popitem(last=False)[1][1]

    def _add(self, source: str, seconds: float) -> None:
        self._total_s += seconds - self._signs.pop(source, (0.0, 0.0))[1]
        self._signs[source] = self._now, seconds

    @property
    def slowdown(self) -> float:
        """The factor by which requests and comparisons of tables are repeated less often, because of the backoff."""
        return max(1.0, self._backoff_s / 2) if self._table.is_large else 1.0

    def extra_timeout_s(self, now: float, *, is_starting: bool = False) -> float:
        """Return the seconds to add to the timeout of a ping, which is 0 in a small network."""
        self._advance(now)
        if not self._table.is_large:
            return 0.0
        usual_s = _MAX_EXTRA_S if is_starting else min(self._total_s, _MAX_EXTRA_S)
        return sum(seconds for seconds in (usual_s, self._backoff_s) if seconds > _USUAL_S)
