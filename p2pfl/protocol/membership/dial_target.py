"""Stores the dial state of one peer or address, and computes the backoff after a failed connection attempt."""

from dataclasses import dataclass
from math import inf

from p2pfl.protocol.membership.dial_budget import DialBudget

INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 10.0
MAX_MEMBER_BACKOFF_S = 3.0  # maximum backoff for known members, which often return after a short outage
_MAX_FAST_RETRIES = 40  # failed dials after which a member gets the normal, longer backoff
# Maximum backoff for a member that never answered at its addresses, which may belong to a third party.
MAX_UNCONFIRMED_BACKOFF_S = 300.0
MAX_DEAD_BACKOFF_S = 30.0  # maximum backoff for a dead member, after the fast retries
_SPARE_BRIDGE_DELAY_S = 60.0  # added to the backoff for a peer of a run to which there are enough bridges


@dataclass
class DialTarget:
    """The dial state of a peer, or of an address whose peer is not yet known."""

    addresses: tuple[str, ...]
    next_dial_at: float
    failures: int = 0
    was_refused: bool = False  # whether the last failed dial found no process listening
    is_dialing: bool = False
    is_retry_pending: bool = False  # a retry was requested while the current dial was in progress
    is_dial_outdated: bool = False  # a newer incarnation was reported after the latest dial started
    is_member: bool = False  # the peer has sent a hello, or several members have reported it
    dial_once: bool = False  # reported by only one member, so a false report costs one dial
    is_user_specified: bool = False  # specified by the user
    is_spare_bridge: bool = False  # the peer belongs to another run, to which there are enough bridges
    is_paused: bool = False  # specified by the user, but not needed at the moment
    is_dead: bool = False  # a member that has been declared dead
    budget: DialBudget | None = None  # the budget that the dial in progress counts against
    confirmed_addresses: frozenset[str] = frozenset()  # addresses of the last successful dial
    failing_since: float | None = None
    rejections: int = 0  # consecutive connections that either end rejected
    expedited_at: float = -inf

    @property
    def has_confirmed_address(self) -> bool:
        """Whether a successful dial has confirmed at least one of the peer's current addresses."""
        return not self.confirmed_addresses.isdisjoint(self.addresses)

    @property
    def uses_member_budget(self) -> bool:
        """Whether the target uses the dial budget for members instead of the budget for unknown peers.

        This applies to peers that the user specified, and to members whose address is confirmed or has not failed yet.
        """
        return self.is_user_specified or (self.is_member and (self.has_confirmed_address or not self.failures))

    @property
    def _max_backoff_s(self) -> float:
        if self.is_member and not self.has_confirmed_address and not self.is_user_specified:
            return MAX_UNCONFIRMED_BACKOFF_S
        if self.is_member and self.failures < _MAX_FAST_RETRIES:
            return MAX_MEMBER_BACKOFF_S
        return MAX_DEAD_BACKOFF_S if self.is_dead else MAX_BACKOFF_S

    def back_off(self, now: float, jitter: float) -> None:
        """Count a failed dial and schedule the next one. The delay doubles with each failure, up to a limit."""
        delay_s = min(self._max_backoff_s, INITIAL_BACKOFF_S * 2.0 ** min(self.failures, 12))
        self.next_dial_at = now + delay_s * jitter
        if self.is_spare_bridge and not self.is_member:
            self.next_dial_at += _SPARE_BRIDGE_DELAY_S
        self.failures += 1


# Dials alternate between two orders: fewest failures and newest first, and longest waiting first. Unresponsive targets
# can use up the budget, and neither a new peer nor a peer whose first dial failed should have to wait for all of them.


def newest_first_key(item: tuple[str, DialTarget]) -> tuple[bool, int, float]:
    return not item[1].is_user_specified, item[1].failures, -item[1].next_dial_at


def longest_waiting_key(item: tuple[str, DialTarget]) -> tuple[bool, float]:
    return not item[1].is_user_specified, item[1].next_dial_at
