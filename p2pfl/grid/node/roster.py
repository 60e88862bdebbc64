"""Maintains the membership list of the grid and decides which nodes to connect to, without performing I/O.

It uses the same components as the membership protocol of training peers, except those related to rounds. In a small
network, every node stays connected to every other node. A member is online while it is connected, and is dropped after
it sends a goodbye message or has been unreachable for `UNREACHABLE_TIMEOUT_S`. In a large network, a node keeps the
links of the `overlay` and those that its calls hold. A member is online until it leaves or `verdicts` declares it dead.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from math import inf

from p2pfl.errors import ProtocolError
from p2pfl.protocol.membership.detector import FailureDetector, SwimConfig
from p2pfl.protocol.membership.dissemination import MembershipChanges
from p2pfl.protocol.membership.handshake import HelloAccepted
from p2pfl.protocol.membership.membership import MemberConfig, MembershipLayer
from p2pfl.protocol.membership.probing import Prober
from p2pfl.protocol.membership.table import is_active
from p2pfl.protocol.messages import AdmissionRecord, Goodbye, MemberRecord, MembershipUpdate, Message
from p2pfl.protocol.participant import (
    Close,
    DialFailed,
    Effect,
    Event,
    LinkId,
    LinkLost,
    LinkOpened,
    LinksPinned,
    LocalKeyChange,
    MessageReceived,
    PeerDiscovered,
    PeersAdmitted,
    PostNotice,
    Send,
    Stop,
    Terminated,
)
from p2pfl.types import PeerId

# Time until an unreachable peer is dropped. A larger value tolerates longer outages, but dials dead peers longer.
UNREACHABLE_TIMEOUT_S = 30.0
# More patient than between training peers: no round waits for a dead node, and a false death would abort its calls.
_SWIM = SwimConfig(period_s=2.0, timeout_s=1.5, suspicion_min_s=6.0, suspicion_max_s=10.0)


class Roster:
    """A grid node's membership state machine: `handle` takes events and returns the effects to execute."""

    def __init__(self, config: MemberConfig, *, gossips: bool = True) -> None:
        """Create the membership list with this node as its only member. See `MembershipLayer` for `gossips`."""
        detector = FailureDetector(config.me.peer, _SWIM)
        self._membership = MembershipLayer(
            config,
            remove_peer=lambda peer, now: self._declare_dead(peer),
            fail=self._fail,
            gossips=gossips,
            suspects=detector.suspects,
        )
        self._prober = Prober(self._membership, detector, _SWIM)  # only polled in a large network
        self._probe_at = inf
        self._holds: Counter[PeerId] = Counter()
        self._membership.overlay.contacts = lambda: (*self._holds, *self._prober.verdicts.peers_to_check())
        self._start_time: float | None = None
        self._unreachable_since: dict[PeerId, float] = {}

    @property
    def members(self) -> tuple[MemberRecord, ...]:
        """All known members, whether connected or not."""
        return tuple(self._membership.table)

    @property
    def admissions(self) -> Sequence[AdmissionRecord]:
        """The records of who admitted whom to the network, for saving to disk. Replaced on change, never mutated."""
        return self._membership.admissions.known

    @property
    def connected_members(self) -> list[MemberRecord]:
        return self._membership.messenger.connected_members()

    @property
    def is_large(self) -> bool:
        """Whether the network has outgrown a full mesh."""
        return self._membership.table.is_large

    def is_connected(self, peer: PeerId) -> bool:
        return self._membership.links.is_connected(peer)

    def is_online(self, peer: PeerId) -> bool:
        """Return whether another member is connected or, in a large network, is expected to answer a dial."""
        return self.is_connected(peer) or (self.is_large and self.is_connecting(peer))

    def is_connecting(self, peer: PeerId) -> bool:
        """Return whether other members report a peer as present, and the first attempt to connect is not over yet."""
        member, links = self._membership.table.get(peer), self._membership.links
        return is_active(member) and not (links.is_connected(peer) or links.last_dial_failed(peer))

    def needs_link(self, peer: PeerId) -> bool:
        return self._membership.overlay.needs_link(peer)

    def notices(self, topic: str) -> Mapping[PeerId, bytes]:
        return self._membership.notices.bodies(topic)

    def may_close_link(self, peer: PeerId) -> bool:
        """Return whether a peer is connected over a link that this node does not need, and may have agreed to close."""
        return self.is_connected(peer) and not self.needs_link(peer)

    def change_holds(self, peer: PeerId, change: int) -> None:
        """Add to the number of calls that keep the link to a peer open. The next event applies the change."""
        self._holds += Counter({peer: change})  # removes the entries that reach zero
        self._membership.overlay.invalidate(is_urgent=True)

    def peer_for_link(self, link: LinkId) -> PeerId | None:
        """Return the peer ID of a connection, or None if the peer has not sent its hello yet or is banned."""
        return self._membership.sender(link)

    def link_for_peer(self, peer: PeerId) -> LinkId | None:
        return self._membership.links.active_link(peer)

    def send(self, peer: PeerId, message: Message) -> Sequence[Effect]:
        """Return the effects that send a message to a peer. The result is empty if the peer is not connected."""
        return self._membership.messenger.send(peer, message)

    def reject_link(self, link: LinkId, error: ProtocolError) -> Sequence[Effect]:
        """Return the effects that close the connection to a peer that violated the protocol."""
        return self._membership.messenger.reject(link, error)

    def schedule_dial(self, peer: PeerId, now: float) -> None:
        """Schedule a connection attempt to a peer, if at least one of its addresses is known."""
        member = self._membership.table.get(peer)
        if member is not None and member.addresses:
            self._membership.links.add_target(peer, member.addresses, now, is_member=True)
            self._membership.links.retry(peer, now)

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Process an event that occurred at time `now`, and return the effects to execute."""
        self._start_time = now if self._start_time is None else self._start_time
        if now > self._probe_at + _SWIM.lag_s:
            self._prober.restart_timeouts(now)
        effects = [
            *self._handle(event, now),
            *(self._prober.poll(now, self._declare_dead) if self.is_large else ()),
            *self._membership.disseminator.refute_if_due(now),
            *self._membership.handover.apply_deferred_changes(now),
            *self._membership.poll(now),
        ]
        self._probe_at = max(now, self._prober.next_deadline() or inf)
        return effects

    def next_deadline(self, now: float) -> float | None:
        """Return the time at which `handle` must next be called with a `Tick`, or None if nothing is scheduled."""
        times = *self._membership.deadlines(now), self._prober.next_deadline()
        return min((time for time in times if time is not None), default=None)

    def _handle(self, event: Event, now: float) -> Sequence[Effect]:
        match event:
            case MessageReceived(link, message):
                return self._membership.receive(
                    link,
                    message,
                    now,
                    lambda met: self._handle_hello(met, now),
                    lambda peer: self._handle_message(link, peer, message, now),
                )
            case LinkOpened():
                uptime_s = now - self._start_time if self._start_time else 0.0
                return self._membership.start_handshake(event, uptime_s)
            case LinkLost(link):
                peer = self._membership.messenger.remove_link(link, now)
                if peer is not None:
                    self._unreachable_since[peer] = now
                    self._prober.handle_disconnect(peer, now, was_released=self._membership.forget_link(peer, now))
            case DialFailed(key) if self.is_large:
                self._membership.links.record_dial_failure(key, now)
            case DialFailed(key, refused):
                self._membership.links.record_dial_failure(key, now)
                since = (
                    self._unreachable_since.setdefault(key, now) if self._membership.table.get(key) is not None else now
                )
                if now - since >= UNREACHABLE_TIMEOUT_S:
                    return self._declare_dead(key)
                if refused and since < now and not self._membership.links.is_dial_outdated(key):
                    return self._declare_dead(key)
            case PeerDiscovered() | LocalKeyChange() | PeersAdmitted() | LinksPinned() | PostNotice():
                return self._membership.handle(event, now)
            case Stop():
                news = self._membership.gossip.flush(is_leaving=True)
                self._membership.table.update(self._membership.table.me.peer, state="left")
                return news + self._membership.messenger.disconnect_all()
        return []

    def _handle_message(self, link: LinkId, peer: PeerId, message: Message, now: float) -> list[Effect]:
        if self.link_for_peer(peer) == link:
            self._prober.record_activity(peer, now)
        match message:
            case MembershipUpdate(members):
                return self._merge_records(members, link, now)
            case Goodbye(me):
                effects = self._merge_records((me,), link, now)
                self._membership.links.remove_target(me.peer)
                return [*effects, Close(link, "goodbye")]
        return self._prober.handle_message(peer, message, now)

    def _handle_hello(self, handshake: HelloAccepted, now: float) -> list[Effect]:
        """Process the hello of a newly connected peer, and send it the membership and key updates that it lacks."""
        hello, peer = handshake.hello, handshake.hello.me.peer
        self._unreachable_since.pop(peer, None)
        self._membership.table.mark_greeted(peer)
        self._prober.handle_connect(peer, now)
        merge_result = self._membership.disseminator.handle_handshake(
            handshake.sent_hello, hello, now, is_running=False
        )
        effects = [] if merge_result is None else self._apply_merge_result(merge_result)
        effects += self._merge_records((hello.me, *hello.members), handshake.link, now)
        if self.is_large:
            effects += self._prober.verdicts.inform_accused(peer)
            effects += [] if hello.digest else self._membership.messenger.send_member_table(peer)
        elif handshake.sent_hello.members != (records := self._membership.table.records_to_send()):
            effects.append(Send(handshake.link, MembershipUpdate(records)))
        effects += [Send(handshake.link, change) for change in self._membership.key_changes_for(handshake.link)]
        return effects + self._membership.admissions.request_admissions(handshake.link)

    def _merge_records(self, records: Sequence[MemberRecord], link: LinkId, now: float) -> list[Effect]:
        """Verify and merge received member records. Close the connection if a record has an invalid signature."""
        sender = self._membership.links.remote_peer(link)
        if sender is None:
            return []
        try:
            valid = self._membership.verify_records(records, sender, now)
        except ProtocolError as error:
            return self._membership.messenger.reject(link, error)
        valid, hearsay = self._prober.verdicts.review(valid, sender, bool, now) if self.is_large else (valid, [])
        return hearsay + self._apply_merge_result(
            self._membership.disseminator.merge_records(valid, sender, now, max_first_round=None)
        )

    def _apply_merge_result(self, merge_result: MembershipChanges) -> list[Effect]:
        for peer in merge_result.reincarnated:
            self._prober.clear_suspicion(peer)
            self._membership.links.mark_dial_outdated(peer)
        return list(merge_result.effects)

    def _declare_dead(self, peer: PeerId) -> list[Effect]:
        self._unreachable_since.pop(peer, None)
        return self._membership.disseminator.declare_dead(peer, 0)

    def _fail(self, message: str) -> list[Effect]:
        return [*self._membership.messenger.disconnect_all(), Terminated(0, message)]
