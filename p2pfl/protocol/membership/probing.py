"""Sends and handles the failure detector's messages: pings, acknowledgments, indirect probes and suspicions.

Each acknowledgment carries a digest of the sender's member table. If it differs from the local digest, the peers
synchronize (see `gossip`). The tables therefore converge even if membership updates were lost.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.membership.detector import (
    AnnounceSuspicion,
    DeclareDead,
    FailureDetector,
    LinkUnusable,
    SendIndirectPing,
    SendPing,
    SwimConfig,
)
from p2pfl.protocol.membership.load import LoadEstimate
from p2pfl.protocol.membership.membership import MembershipLayer
from p2pfl.protocol.membership.table import DEPARTED_STATES, is_active
from p2pfl.protocol.membership.verdicts import Verdicts
from p2pfl.protocol.messages import Ack, Message, Ping, Probe, Suspicion
from p2pfl.protocol.participant import Close, Effect
from p2pfl.types import PeerId

_MAX_INDIRECT_PROBES = 256  # maximum number of concurrent pings on behalf of other peers
_MIN_TABLE_SYNC_INTERVAL_S = 2.0  # minimum interval between sending the full table to the same peer
_MAX_TABLE_SYNC_INTERVAL_S = 6.0  # the same if the table keeps changing
_TABLE_SYNC_DELAY_S = 0.5  # delay before sending a table that just changed, since the update is already in flight
_RECENT_DISCONNECT_S = 2.0  # a refused dial this soon after a lost connection means that the process has exited
# Grace period before a new, unconnected member is monitored. Connecting is slow when many peers start at once.
_NEW_MEMBER_GRACE_S = 30.0
# Pause before a member that was never linked is accused again. It doubles, since others evidently reach that member.
_REPEATED_ACCUSATION_S = 30.0


@dataclass(frozen=True)
class _IndirectProbe:
    requester: PeerId
    peer: PeerId
    number: int


class Prober:
    """The component that connects a peer's failure detector to the network by sending and handling its messages."""

    def __init__(self, layer: MembershipLayer, detector: FailureDetector, swim: SwimConfig) -> None:
        self._table = layer.table
        self._links = layer.links
        self._messenger = layer.messenger
        self._disseminator = layer.disseminator
        self._gossip = layer.gossip
        self._overlay = layer.overlay
        self.verdicts = Verdicts(
            layer.table,
            layer.messenger,
            layer.notices,
            lambda peer: layer.links.is_connected(peer) and not detector.suspects(peer),
            layer.overlay.invalidate,
            lambda: swim.suspicion_min_s * (1 + detector.health_score) + detector.extra_timeout_s,
        )
        self._detector = detector
        self._swim = swim
        self._indirect_probes: OrderedDict[int, _IndirectProbe] = OrderedDict()
        self._indirect_ping_number = 1 << 32  # ping numbers for indirect probes; the detector's own numbers start at 1
        self._table_sent_at: dict[PeerId, float] = {}
        self._digest = layer.gossip.digest
        self._changed_at = 0.0
        self._last_message_at: dict[PeerId, float] = {}
        self._lost_at: dict[PeerId, float] = {}
        self._others: tuple[PeerId, ...] = ()  # the other members at the last check
        self._grace_until: dict[PeerId, float] = {}  # end of the grace period of each new, unconnected member
        self._overlay_state: tuple[int, frozenset[PeerId]] | None = None  # from which `_others` was derived
        self._accused: dict[PeerId, tuple[float, float]] = {}  # time of the last accusation, and the pause after it
        self._load = LoadEstimate(layer.table)

    # Messages

    @property
    def last_message_at(self) -> float:
        """The time of the last message from any member."""
        return max(self._last_message_at.values(), default=-inf)

    def record_activity(self, peer: PeerId, now: float) -> None:
        """Record that a message arrived from a peer, which shows that the peer is alive."""
        self._last_message_at[peer] = now
        self._detector.record_activity(peer)

    def handle_message(self, peer: PeerId, message: Message, now: float) -> list[Effect]:
        """Handle a message of the failure detector, and ignore any other."""
        match message:
            case Ping(number):
                ack = Ack(number, self._table.me.incarnation, self._gossip.digest_for(peer))
                return self._messenger.send(peer, ack)
            case Ack():
                return self.handle_ack(peer, message, now)
            case Probe():
                return self.handle_probe_request(peer, message)
            case Suspicion():
                return self.handle_suspicion(peer, message, now)
        return []

    def handle_ack(self, peer: PeerId, ack: Ack, now: float) -> list[Effect]:
        """Handle a ping acknowledgment, or forward it if the ping was sent on behalf of another peer.

        If the sender's member table differs from the local table, the difference is offered to it.
        """
        indirect_probe = self._indirect_probes.get(ack.number)
        if indirect_probe is not None:
            if indirect_probe.peer != peer:
                return []
            del self._indirect_probes[ack.number]
            return self._messenger.send(indirect_probe.requester, Ack(indirect_probe.number, ack.incarnation))
        if (round_trip_s := self._detector.waiting_s(ack.number, peer, now)) is not None:
            self._load.record_reply(peer, round_trip_s - self._swim.timeout_s)
        self._detector.handle_ack(ack.number, peer, now)
        return self._sync_table_if_different(peer, ack.table, now)

    def _sync_table_if_different(self, peer: PeerId, remote_digest: bytes, now: float) -> list[Effect]:
        if not remote_digest or remote_digest == self._gossip.digest_for(peer):
            return []
        if self._digest != self._gossip.digest:
            self._digest, self._changed_at = self._gossip.digest, now
        changed_recently = now - self._changed_at < _TABLE_SYNC_DELAY_S
        since_sync_s = now - self._table_sent_at.setdefault(peer, now - _MIN_TABLE_SYNC_INTERVAL_S)
        if since_sync_s / self._load.slowdown < (
            _MAX_TABLE_SYNC_INTERVAL_S if changed_recently else _MIN_TABLE_SYNC_INTERVAL_S
        ):
            return []
        self._table_sent_at[peer] = now
        return self._gossip.sync(peer)

    def handle_probe_request(self, requester: PeerId, probe: Probe) -> list[Effect]:
        """Handle an indirect probe request by pinging the target peer on behalf of the requester."""
        if not self._links.is_connected(probe.peer):
            return []
        self._indirect_ping_number += 1
        self._indirect_probes[self._indirect_ping_number] = _IndirectProbe(requester, probe.peer, probe.number)
        if len(self._indirect_probes) > _MAX_INDIRECT_PROBES:
            self._indirect_probes.popitem(last=False)
        return self._messenger.send(probe.peer, Ping(self._indirect_ping_number))

    def handle_suspicion(self, accuser: PeerId, suspicion: Suspicion, now: float) -> list[Effect]:
        """Handle a report that a peer is suspected to have failed.

        The suspect is notified if it is connected, and probed if it has sent nothing recently. A suspicion of this peer
        is refuted.
        """
        record = self._table.get(suspicion.peer)
        if suspicion.peer == self._table.me.peer:
            return self._disseminator.schedule_refutation(suspicion.incarnation, now, is_urgent=bool(suspicion.witness))
        if record is None or record.state in DEPARTED_STATES or suspicion.incarnation != record.incarnation:
            return []
        effects: list[Effect] = []
        if self._table.is_large:
            effects = self.verdicts.handle_suspicion(accuser, suspicion, now)
        if self._links.is_connected(suspicion.peer) and not (suspicion.witness or suspicion.is_hearsay):
            effects += self._disseminator.notify_accused(suspicion, now)
        if now - self._last_message_at.get(suspicion.peer, -self._swim.timeout_s) >= self._swim.timeout_s:
            self._detector.record_accusation(suspicion.peer, accuser, now)
        return effects

    # Connections

    def handle_disconnect(self, peer: PeerId, now: float, *, was_released: bool) -> None:
        """Schedule an indirect probe of a peer whose last connection was lost, unless it was closed by agreement."""
        self._last_message_at.pop(peer, None)
        self._table_sent_at.pop(peer, None)
        if was_released:
            return
        self._lost_at[peer] = now
        if len(self._lost_at) > MAX_MEMBERS:
            del self._lost_at[next(iter(self._lost_at))]
        self._detector.schedule_probe(peer, now)

    def handle_connect(self, peer: PeerId, now: float) -> None:
        """Record that a connection to a peer has been established or restored."""
        self._lost_at.pop(peer, None)
        self._grace_until.pop(peer, None)
        self._accused.pop(peer, None)
        self.record_activity(peer, now)

    def clear_suspicion(self, peer: PeerId) -> None:
        """Clear the failure evidence against a peer that has refuted a suspicion or restarted.

        Source: Das, Gupta and Motivala, "SWIM", 2002, section 4.2.
        """
        self._lost_at.pop(peer, None)
        self._detector.forget(peer)

    def handle_refused_dial(self, peer: PeerId, now: float) -> bool:
        """Handle a refused connection attempt, and return whether it shows that the peer's process has exited.

        That is the case if the peer's connection was lost just before. Otherwise, the peer is probed. In a large
        network, the failed probe only makes this peer a witness.
        """
        if self._links.is_connected(peer) or self._table.get(peer) is None or self._table.is_large:
            return False
        if now - self._lost_at.get(peer, -_RECENT_DISCONNECT_S) < _RECENT_DISCONNECT_S:
            return True
        self._grace_until.pop(peer, None)
        self._detector.schedule_probe(peer, now)
        return False

    # Timers

    def restart_timeouts(self, now: float) -> None:
        """Restart the failure detector's timeouts after this process was suspended or delayed."""
        self._detector.restart_timeouts(now)
        self._load.record_delay(now)

    def poll(self, now: float, on_dead: Callable[[PeerId], list[Effect]], *, is_starting: bool = False) -> list[Effect]:
        """Send the pings, indirect probes and suspicions that are due, and call `on_dead` for each dead peer."""
        self._detector.extra_timeout_s = self._load.extra_timeout_s(now, is_starting=is_starting)
        self._gossip.slowdown = self._load.slowdown
        effects: list[Effect] = []
        for action in self._detector.poll(self._monitored_peers(now), self._links.is_connected, now):
            match action:
                case SendPing(peer, number):
                    effects += self._messenger.send(peer, Ping(number, self._gossip.digest_for(peer)))
                case SendIndirectPing(helper, peer, number):
                    effects += self._messenger.send(helper, Probe(number, peer))
                case AnnounceSuspicion(peer) if self._table.is_large:
                    effects += self._accuse(peer, now)
                case AnnounceSuspicion(peer):
                    record = self._table.get(peer)
                    if record is not None:
                        effects += self._messenger.disseminate(Suspicion(peer, record.incarnation), exclude=peer)
                case LinkUnusable(peer):
                    effects += [Close(link, "deaf") for link in self._links.links_to_peers((peer,))]
                case DeclareDead(peer) if self._table.is_large:  # it may have refuted without answering this peer
                    effects += [Close(link, "silent") for link in self._links.links_to_peers((peer,))]
                case DeclareDead(peer):
                    effects += on_dead(peer)
        return effects + (self.verdicts.poll(now, on_dead) if self._table.is_large else [])

    def _accuse(self, peer: PeerId, now: float) -> list[Effect]:
        accused_at, pause_s = self._accused.get(peer, (-inf, _REPEATED_ACCUSATION_S / 2))
        if not self._links.is_connected(peer):
            if now < accused_at + pause_s and not self.verdicts.is_accused(peer):
                return []
            self._accused[peer] = now, 2 * pause_s
        return self.verdicts.accuse(peer, now)

    def next_deadline(self) -> float | None:
        """Return the time of the failure detector's next timer, or None if there is none."""
        watched_count = len(self._others) - len(self._grace_until)
        times = [
            *self._grace_until.values(),
            self._detector.next_deadline(watched_count),
            self.verdicts.next_deadline(),
        ]
        return min((time for time in times if time is not None), default=None)

    def _monitored_peers(self, now: float) -> tuple[PeerId, ...]:
        """Return the members to monitor: all other members, except new, unconnected ones in their grace period.

        When a network starts on few CPU cores, hundreds of handshakes take longer than the failure timeout, and most
        reported members are not connected yet. During the grace period, a new member is monitored by the peers that are
        already connected to it. In a large network, only the members with a link or a failed link are monitored.
        """
        if self._table.is_large:
            return self._monitored_in_overlay()
        others = self._table.other_active_peers
        if others != self._others:
            new_members = set(others).difference(self._others)
            self._grace_until = {peer: until for peer, until in self._grace_until.items() if peer in others}
            self._grace_until |= {
                peer: now + _NEW_MEMBER_GRACE_S
                for peer in others
                if peer in new_members and not self._links.is_connected(peer)
            }
            self._others = others
        if not self._grace_until:
            return others
        self._grace_until = {peer: until for peer, until in self._grace_until.items() if until > now}
        return tuple(peer for peer in others if peer not in self._grace_until)

    def _monitored_in_overlay(self) -> tuple[PeerId, ...]:
        if (state := (self._links.change_count, self._overlay.needed)) != self._overlay_state:
            failed = {p for p in self._overlay.needed if p in self._lost_at or self._links.last_dial_failed(p)}
            peers = sorted(failed.union(self._links.peers))
            self._others, self._grace_until = tuple(p for p in peers if is_active(self._table.get(p))), {}
            self._accused = {peer: times for peer, times in self._accused.items() if peer in self._others}
            self._overlay_state = state
        return self._others
