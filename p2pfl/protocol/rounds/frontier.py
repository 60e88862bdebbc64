"""Tracks the latest round that any member of a large network has reached, using only gossip.

A membership change must take effect in a round that no member starts before it has heard of the change. On a sparse
topology, distant members can be many rounds apart, so the rounds of a peer's linked members are not enough.

Peers therefore relay the two highest signed round claims. A member signs a claim only if it would be one of them, so a
round costs each peer about two messages per link. The frontier is the highest claim, limited to a few rounds beyond the
second. One liar can thus delay changes by only those few rounds, and cannot lower the frontier at all. A change is
scheduled beyond the frontier by the number of rounds that pass while the claims and the change cross the network.
"""

from collections import deque
from math import floor, inf, log
from statistics import median
from typing import Annotated

import msgspec

from p2pfl.errors import ProtocolError
from p2pfl.protocol.membership.gossip import GOSSIP_INTERVAL_S
from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.membership.notices import NoticeBoard
from p2pfl.protocol.membership.table import MemberTable
from p2pfl.protocol.messages import MAX_ROUND, Extension, MemberRecord, Notice
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.types import PeerId

ROUND_CLAIMS = "round claims"  # the kind of the `Extension` message, and the topic of the notices in it
_CLAIMS = 2
_SPEED_SAMPLES = 9
_FAN_OUT = 5  # new peers that each step of gossip reaches, with the six links of the overlay
_SPARE_STEPS = 2  # the last members are further away than the typical one

_decoder = msgspec.msgpack.Decoder(Annotated[tuple[Notice, ...], msgspec.Meta(max_length=_CLAIMS)])


class _Speed:
    """An estimate of how fast a round number advances."""

    def __init__(self) -> None:
        self._last: tuple[int, float] | None = None  # the latest round, and when it was reached
        self._durations_s: deque[float] = deque(maxlen=_SPEED_SAMPLES)

    @property
    def is_known(self) -> bool:
        return bool(self._durations_s)

    def record(self, round: int, now: float) -> None:
        """Record the current round. The first one, unless it is the run's first, began at an unknown time."""
        if self._last is None or round < self._last[0]:
            self._last = round, now if round <= 1 else inf
        elif round > self._last[0]:
            if now > self._last[1]:
                self._durations_s.append((now - self._last[1]) / (round - self._last[0]))
            self._last = round, now

    def rounds_in(self, seconds: float) -> int:
        """Return the number of whole rounds that fit into some seconds, or 0 if the speed is unknown."""
        return floor(seconds / median(self._durations_s)) if self.is_known else 0


class RoundFrontier:
    """The highest round claims of the members, and the speed at which they advance. A claim's version is its round."""

    def __init__(self, table: MemberTable, messenger: PeerMessenger, notices: NoticeBoard) -> None:
        self._table = table
        self._messenger = messenger
        self._notices = notices
        self._claims: list[Notice] = []  # highest first, by different members
        self._uninformed: set[PeerId] = set()  # linked peers that may lack these claims
        self._sent_at = -inf
        self._speed = _Speed()  # of the second-highest claim
        self._own_speed = _Speed()
        self._own_round = 0
        self._has_vacancy = False  # whether a claim was dropped, which this peer's round may replace
        table.observers.append(self._drop_former_member)

    @property
    def round(self) -> int:
        """The latest round that a member has reached, as far as two members support it."""
        highest, second = [*(claim.version for claim in self._claims), 0, 0][:_CLAIMS]
        return min(highest, second + MAX_ROUNDS_AHEAD)

    @property
    def margin(self) -> int:
        """The number of rounds that the fastest members complete while gossip crosses the network twice."""
        crossing_s = (log(self._table.active_count, _FAN_OUT) + _SPARE_STEPS) * GOSSIP_INTERVAL_S
        margin = self._speed.rounds_in(2 * crossing_s)
        # No member can outrun this peer by more rounds than there are members, whatever several liars claim.
        limit = self._own_speed.rounds_in(2 * crossing_s) + self._table.active_count
        return min(margin, limit) if self._own_speed.is_known else margin

    def record_own_round(self, round: int, now: float) -> None:
        """Claim the round that this peer has reached, if it is among the highest."""
        self._own_speed.record(round, now)
        self._own_round = round
        if self._table.is_large and self._is_among_highest(self._table.me.peer, round):
            self._add(self._notices.sign(ROUND_CLAIMS, round), now)

    def receive(self, sender: PeerId, body: bytes, now: float) -> None:
        """Adopt the valid claims in a message that are higher than the known ones.

        Raises:
            ProtocolError: The message is malformed.
        """
        try:
            claims = _decoder.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise ProtocolError("malformed message", str(error)[:200]) from error
        for claim in claims:
            is_claim = claim.topic == ROUND_CLAIMS and not claim.body and claim.version <= MAX_ROUND
            if (
                is_claim
                and self._is_among_highest(claim.peer, claim.version)
                and self._notices.verify(claim, sender, now)
            ):
                self._add(claim, now)
        if [claim.version for claim in claims] == [claim.version for claim in self._claims]:
            self._uninformed.discard(sender)

    def _is_among_highest(self, peer: PeerId, round: int) -> bool:
        if (member := self._table.get(peer)) is None or member.state != "member":
            return False
        own = [claim for claim in self._claims if claim.peer == peer]
        return all(round > claim.version for claim in own or self._claims[_CLAIMS - 1 :])

    def _add(self, claim: Notice, now: float) -> None:
        claims = [*(other for other in self._claims if other.peer != claim.peer), claim]
        self._claims = sorted(claims, key=lambda claim: -claim.version)[:_CLAIMS]
        self._uninformed = set(self._messenger.gossip_peers())
        if len(self._claims) == _CLAIMS:
            self._speed.record(self._claims[-1].version, now)

    def _drop_former_member(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        """Drop the claim of a peer that has departed or rejoins. It may be a lie, or stem from a partition."""
        if old is not None and (new is None or new.state != "member"):
            self._has_vacancy |= any(claim.peer == old.peer for claim in self._claims)
            self._claims = [claim for claim in self._claims if claim.peer != old.peer]

    def send_to(self, peer: PeerId) -> list[Effect]:
        """Send the claims to one linked peer."""
        if not self._claims or not self._messenger.supports_gossip(peer):
            return []
        return self._messenger.send(peer, Extension(ROUND_CLAIMS, msgspec.msgpack.encode(self._claims)))

    def next_deadline(self) -> float | None:
        """Return the time at which `poll` must be called, or None if there is nothing to send."""
        return self._sent_at + GOSSIP_INTERVAL_S if self._uninformed else None

    def poll(self, now: float) -> list[Effect]:
        """Send the claims to the linked peers that may lack them, if the rate limit allows it."""
        if self._has_vacancy:
            self._has_vacancy = False
            self.record_own_round(self._own_round, now)
        if not self._uninformed or now < self._sent_at + GOSSIP_INTERVAL_S:
            return []
        peers = sorted(self._uninformed)
        self._uninformed = set()
        self._sent_at = now
        return [effect for peer in peers for effect in self.send_to(peer)]
