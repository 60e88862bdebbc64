"""Builds the membership components that training peers and grid nodes share, and applies their common checks."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from p2pfl.errors import ProtocolError
from p2pfl.protocol.membership.admissions import ADMISSION_KINDS, AdmissionSync
from p2pfl.protocol.membership.dissemination import Disseminator
from p2pfl.protocol.membership.gossip import Gossip
from p2pfl.protocol.membership.handshake import HelloAccepted, IdentityLost, PeerMessenger
from p2pfl.protocol.membership.key_handover import KeyHandover
from p2pfl.protocol.membership.key_rotation import KeyRotation
from p2pfl.protocol.membership.links import LinkTable
from p2pfl.protocol.membership.notices import NoticeBoard
from p2pfl.protocol.membership.overlay import LINK_NEEDED, LINK_UNNEEDED, Overlay
from p2pfl.protocol.membership.records import RecordVerifier, VerificationBudget, sign_record
from p2pfl.protocol.membership.run_separation import STANDING
from p2pfl.protocol.membership.table import DEPARTED_STATES, MemberTable
from p2pfl.protocol.messages import (
    MAX_MESH_MEMBERS,
    MAX_ROUND,
    PROTOCOL_VERSIONS,
    AdmissionRecord,
    Extension,
    Goodbye,
    Hello,
    KeyChange,
    MemberRecord,
    MembershipUpdate,
    Message,
    ModelOffer,
    RejectionNotice,
    RunDescriptor,
    Settings,
)
from p2pfl.protocol.participant import (
    Effect,
    LinkId,
    LinkOpened,
    LinksPinned,
    LocalKeyChange,
    PeerDiscovered,
    PeersAdmitted,
    PostNotice,
    Send,
)
from p2pfl.trust.identity import Identity
from p2pfl.types import PeerId


@dataclass(frozen=True)
class MemberConfig:
    """The identity of a peer or grid node, and the values that it sends in its hello message."""

    me: MemberRecord
    identity: Identity  # signing key; its ID must equal `me.peer`
    network: str  # network name used in hellos and member records; "NETWORK/RUN" for a named run
    instance: str  # random ID of this process, different for each start
    key_network: str = ""  # network name that key changes and admissions are signed for, if it differs from `network`
    banned: frozenset[PeerId] = frozenset()  # IDs of banned peers; see `KeyRing`
    key_rank: tuple[int, bytes] = (0, b"")  # rank of the current network key; see `KeyRing`
    admissions: Iterable[AdmissionRecord] | None = None  # saved on this machine; None disables their exchange
    requested_settings: Settings = field(
        default_factory=dict
    )  # requested settings; a lower seat's request takes precedence
    max_body: int = 0  # maximum size of a payload, in bytes
    started_ms: int = 0  # wall-clock time of joining, used to order processes that have the same identity
    keeps_identity: bool = False  # True if this process cannot switch to a new identity after a conflict


class MembershipLayer:
    """The member table, connections, network keys and admission records of one peer or grid node."""

    def __init__(
        self,
        config: MemberConfig,
        *,
        remove_peer: Callable[[PeerId, float], Sequence[Effect]],
        fail: Callable[[str], Sequence[Effect]],
        gossips: bool = False,
        suspects: Callable[[PeerId], bool] = lambda peer: False,
        max_change_round: Callable[[], int] = lambda: MAX_ROUND,
        settings_error: Callable[[Settings], str] = lambda settings: "",
        sign_offer: Callable[[ModelOffer, PeerId], ModelOffer] = lambda offer, peer: offer,
        before_offer: Callable[[LinkId], Sequence[Message]] = lambda link: (),
    ) -> None:
        """Create the membership components, with the local peer as the only member.

        The callbacks are passed to `KeyHandover`, `Disseminator` and `PeerMessenger`, which document them.

        Args:
            gossips: Whether this peer takes part in gossip. Otherwise all members stay linked to it.
        """
        me = config.me
        network = config.network
        key_network = config.key_network or config.network
        if me.peer != config.identity.peer:
            raise ValueError("the peer ID in the member record does not match the ID of the signing identity")
        self._fail = fail
        self._gossips = gossips
        self.table = table = MemberTable(
            me, lambda record: sign_record(record, network, config.identity), may_be_large=gossips
        )
        self.links = links = LinkTable(me.peer, network)
        self.verifier = RecordVerifier(network)
        self.verification_budget = VerificationBudget()
        self.rotation = rotation = KeyRotation(key_network, config.key_rank, config.banned, config.identity)
        hello = Hello(
            versions=PROTOCOL_VERSIONS,
            network=network,
            instance=config.instance,
            me=table.me,
            max_body=config.max_body,
            asked=config.requested_settings,
            started_ms=config.started_ms,
            keeps_identity=config.keeps_identity,
        )
        self.messenger = messenger = PeerMessenger(
            table, links, hello, settings_error, self.verifier.verify, lambda: rotation.banned, sign_offer, before_offer
        )
        self.separation = messenger.separation
        self.admissions = AdmissionSync(
            key_network,
            links,
            messenger,
            lambda peer: table.get(peer) is not None,
            config.admissions,
        )
        self.overlay = Overlay(table, links, messenger)
        self.gossip = Gossip(table, messenger, self.overlay)
        self.notices = NoticeBoard(table, network, config.identity, self.verification_budget.try_consume)
        self.notices.on_change = self.gossip.record_change
        if isinstance(min_peers := config.requested_settings.get("min_peers"), int) and min_peers > MAX_MESH_MEMBERS:
            table.mark_large()
        self.disseminator = Disseminator(table, links, messenger, suspects, max_change_round)
        self.handover = KeyHandover(me.peer, rotation, links, messenger, remove_peer, fail)

    def deadlines(self, now: float) -> tuple[float | None, ...]:
        """Return the deadlines of the components, each of which is None if no timer is pending."""
        timers = self.disseminator, self.rotation, self.gossip, self.overlay
        return self.links.next_dial_time(now), *(timer.next_deadline() for timer in timers)

    def poll(self, now: float) -> list[Effect]:
        """Send the gossip and start the dials that are due. Call this method last after every event."""
        return [*self.gossip.poll(now), *self.overlay.poll(now), *self.links.start_due_dials(now)]

    def start_handshake(
        self, event: LinkOpened, waited_s: float, round: int = 0, running: RunDescriptor | None = None
    ) -> list[Effect]:
        """Register a new connection and send the hello."""
        fields = round, running, waited_s, self.gossip.digest if self._gossips else b"", self.disseminator.side_size
        return self.messenger.start_handshake(event.link, event.dialed, event.authenticated_peer, *fields)

    def handle(
        self, event: PeerDiscovered | LocalKeyChange | PeersAdmitted | PostNotice | LinksPinned, now: float
    ) -> list[Effect]:
        """Handle a discovered peer address, or a key change, admission or notice of the local user."""
        match event:
            case PeerDiscovered(peer, addresses, named) if peer != self.table.me.peer:
                self.links.add_target(peer or addresses[0], addresses, now, is_user_specified=named)
                self.overlay.invalidate(is_urgent=True)  # before a member that is not needed is dialed
            case PeerDiscovered(_, addresses):  # a copy of this peer; the handshake reveals the conflict to both
                self.links.dial_once(addresses[0], addresses, now)
            case LocalKeyChange(change):
                return self.handover.apply_local_change(change, now)
            case PeersAdmitted(admissions):
                return self.admissions.add_local(admissions)
            case PostNotice(topic, body):
                self.notices.post(topic, body)
            case LinksPinned(peers) if peers != self.overlay.pinned:
                self.overlay.pinned = peers
                self.overlay.invalidate(is_urgent=True)
        return []

    def forget_link(self, peer: PeerId, now: float) -> bool:
        """Record that a peer's last link is closed, and return whether that was agreed. If not, dial the peer again."""
        self.rotation.discard_deferred(peer)
        was_released = self.overlay.handle_disconnect(peer)
        if not was_released:
            self.disseminator.handle_disconnect(peer, now)
        return was_released

    def sender(self, link: LinkId) -> PeerId | None:
        """Return a connection's remote peer, or None if the handshake is incomplete or the peer is banned."""
        peer = self.links.remote_peer(link)
        return None if peer in self.rotation.banned else peer

    def receive(
        self,
        link: LinkId,
        message: Message,
        now: float,
        on_handshake: Callable[[HelloAccepted], list[Effect]],
        deliver: Callable[[PeerId], list[Effect]],
    ) -> list[Effect]:
        """Validate an incoming message, and handle it if it concerns the handshake, network keys or admissions.

        Args:
            on_handshake: Called if the message is an accepted hello.
            deliver: Called with the sender's ID for any other message, if the sender has completed the handshake and is
                not banned.
        """
        if not self.links.is_open(link) or link in self.separation.closing:
            return []
        if isinstance(message, RejectionNotice):
            return self.messenger.handle_rejection(link, message)
        if isinstance(message, Extension) and (message.kind == STANDING or link in self.links.bridges):
            if self.links.authenticated_peer(link) not in self.rotation.banned:
                self.separation.receive(link, message)
            return []
        if link in self.links.bridges:
            return self.handover.handle_remote_change(message, link, now) if isinstance(message, KeyChange) else []
        peer = self.links.remote_peer(link)
        if peer is None:
            return self._receive_hello(link, message, now, on_handshake)
        if peer in self.rotation.banned:
            return []  # the message may have been sent before the ban closed the connection
        match message:
            case KeyChange():
                return self.handover.handle_remote_change(message, link, now)
            case Extension(kind) if kind in ADMISSION_KINDS:
                return self.admissions.handle_message(link, message, now)
            case Extension(kind) if kind in (LINK_UNNEEDED, LINK_NEEDED):
                return self.overlay.handle_report(peer, kind)
            case MembershipUpdate(members, notices):
                self.gossip.sender = peer
                effects = (deliver(peer) if members else []) + self.notices.receive(notices, peer, now)
                self.gossip.sender = ""
                return effects + self.gossip.exchange(peer, message, now)
            case Goodbye(me) if me.peer != peer or me.state != "left":
                return self.messenger.reject(
                    link,
                    ProtocolError(
                        "foreign record", "a goodbye must contain the sender's own record with the state 'left'"
                    ),
                )
        return deliver(peer)

    def _receive_hello(
        self, link: LinkId, message: Message, now: float, on_handshake: Callable[[HelloAccepted], list[Effect]]
    ) -> list[Effect]:
        """Handle a message on a link that has not completed the handshake, and reject it unless it is a hello."""
        if not isinstance(message, Hello):
            return self.messenger.reject(link, ProtocolError("no hello"))
        effects, outcome = self.messenger.handle_hello(link, message, now)
        if link in self.links.bridges:
            key_changes = [Send(link, change) for change in self.key_changes_for(link)]
            return [*key_changes, *effects]
        if isinstance(outcome, IdentityLost):
            return [*effects, *self._fail(outcome.reason)]
        if outcome is None:
            return effects

        self.overlay.handle_hello(message)
        effects += on_handshake(outcome)
        if message.digest != self.gossip.digest:
            return effects + self.gossip.list_keys(message.me.peer)
        return effects

    def verify_records(self, records: Iterable[MemberRecord], sender: PeerId, now: float) -> list[MemberRecord]:
        """Verify received member records within the sender's signature budget, and return those that may be merged.

        Raises:
            ProtocolError: A record is not signed by the peer that it describes. Honest peers forward only verified
                records, so the remaining records are not checked, and the caller closes the connection.
        """
        valid = []
        excluded = self.rotation.banned | self.separation.peers_of_other_runs()
        for record in records:
            if record.peer in excluded and record.state not in DEPARTED_STATES:
                continue
            if not self.verifier.is_cached(record) and not self.verification_budget.try_consume(sender, now):
                continue  # the sender will resend the record, because the tables still differ
            self.verifier.verify(record)
            valid.append(record)
        return valid

    def key_changes_for(self, link: LinkId) -> list[KeyChange]:
        """Return the latest key change to send on a new connection, if there is one and the link is authenticated."""
        latest = self.rotation.latest_change
        return [latest] if latest is not None and self.links.authenticated_peer(link) else []
