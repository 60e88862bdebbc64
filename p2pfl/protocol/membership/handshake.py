"""Performs the hello handshake, rejects invalid peers, and sends messages to one or many peers."""

import math
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from p2pfl.errors import ProtocolError
from p2pfl.events import PeerJoined, Refusal, Warned
from p2pfl.printable import printable, shell_quote
from p2pfl.protocol.membership.identity_conflicts import IdentityConflict, find_identity_conflict
from p2pfl.protocol.membership.links import LinkTable
from p2pfl.protocol.membership.run_separation import RunSeparation
from p2pfl.protocol.membership.table import DEPARTED_STATES, MemberTable
from p2pfl.protocol.messages import (
    MAX_MEMBERS_WITHOUT_GOSSIP,
    MAX_MESH_MEMBERS,
    MAX_REFUSAL_CHARS,
    PROTOCOL_VERSIONS,
    Goodbye,
    Hello,
    MemberRecord,
    MembershipUpdate,
    Message,
    ModelOffer,
    RejectionNotice,
    RunDescriptor,
    Settings,
)
from p2pfl.protocol.participant import Close, Effect, Emit, LinkId, Send
from p2pfl.seeds import derive_seed
from p2pfl.types import PeerId, seat_order

_REJECTION_WARNINGS = {  # warnings by rejection reason; this peer cannot verify the remote peer's claim
    "duplicate seat": (
        "another peer reports that this peer's data partition is already in use; if so, choose a different --part"
    ),
    "duplicate identity": "another peer reports that two processes use this peer's identity; if so, stop one of "
    "them, or run 'p2pfl network renew' on its machine to create new identities",
    "no common version": "another peer uses an incompatible protocol version; update p2pfl on the machine with the "
    "older release",
    "impossible settings": (
        "another peer does not support all the settings that this peer requested; update p2pfl on that machine"
    ),
}
_DUPLICATE_IDENTITY_WARNING = (
    "another machine is running a copy of this peer with the same identity. If the copy does not switch to a new "
    "identity automatically, stop it and run 'p2pfl network renew' on that machine."
)
_REDUNDANT_CONNECTION = "second connection"
_BRIDGES_PER_NAMED_RUN = 2
_MAX_VERSION_WARNINGS = 16  # maximum number of warnings about peers with an incompatible version


def _version_mismatch_warning(name: str, remote_versions: tuple[int, int]) -> str:
    """Return a warning that names the protocol versions of both peers and the machine that needs an update."""
    remote, local = (
        f"{low}" if low == high else f"{low} to {high}" for low, high in (remote_versions, PROTOCOL_VERSIONS)
    )
    machine = f"on {name}'s machine" if remote_versions[1] < PROTOCOL_VERSIONS[0] else "on this machine"
    return f"{name} uses protocol version {remote}, but this peer uses version {local}; update p2pfl {machine}"


def fan_out(peer_count: int) -> int:
    """Return the number of peers to which each peer forwards a new membership update."""
    return 3 + math.ceil(math.log2(max(peer_count, 2)))


@dataclass(frozen=True)
class HelloAccepted:
    """The result of a handshake in which the remote peer's hello was accepted."""

    link: LinkId
    hello: Hello
    sent_hello: Hello  # the hello that this peer sent on the connection; may be outdated


@dataclass(frozen=True)
class IdentityLost:
    """The result of a handshake in which this peer lost its identity or seat to another peer and must leave."""

    reason: str


class PeerMessenger:
    """The component that performs handshakes and converts outgoing messages into `Send` effects.

    The connections themselves are tracked in `links`.
    """

    def __init__(
        self,
        table: MemberTable,
        links: LinkTable,
        hello: Hello,
        settings_error: Callable[[Settings], str],
        verify_record: Callable[[MemberRecord], None],
        banned: Callable[[], Container[PeerId]],
        sign_offer: Callable[[ModelOffer, PeerId], ModelOffer],
        before_offer: Callable[[LinkId], Sequence[Message]],
    ) -> None:
        """Initialize the messenger with no connected peers.

        Args:
            hello: Template with the fields that are the same in every hello.
            settings_error: Returns the reason why settings are invalid, or an empty string.
            verify_record: Raises `ProtocolError` if a member record is not signed by the peer that it describes.
            banned: Returns the peers to reject even if they have the network key.
            sign_offer: Signs an offer for one receiver.
            before_offer: Returns the messages that must be sent on a connection before any offer.
        """
        self._check_record = verify_record
        self._banned = banned
        self._sign_offer = sign_offer
        self._before_offer = before_offer
        self._table = table
        self._links = links
        self._hello_template = hello
        self._settings_error = settings_error
        self._sent_hellos: dict[LinkId, Hello] = {}  # sent hellos that await the remote hello
        self._members_in_hello: dict[
            PeerId, frozenset[tuple[PeerId, str]]
        ] = {}  # (ID, seat) pairs in each peer's hello
        self._warned_reasons: set[str] = set()
        self._fan_out_count = 0  # number of random fan-outs so far, used as a seed
        self._peak_connected = 0
        self._joined: set[PeerId] = set()
        self.separation = RunSeparation()
        table.observers.append(self._forget_departed)
        self.rejection_warnings: tuple[str, ...] = ()  # warnings that explain rejected handshakes, in either direction

    def start_handshake(
        self,
        link: LinkId,
        dialed: str | None,
        authenticated_peer: PeerId,
        round: int,
        running: RunDescriptor | None,
        waited_s: float,
        digest: bytes,
        member_count: int,
    ) -> list[Effect]:
        """Register a new incoming or outgoing connection and send the hello, or reject the peer if it is banned.

        The last five arguments are fields of `Hello`.
        """
        self._links.add_link(link, dialed, authenticated_peer)
        if authenticated_peer in self._banned():
            return self.reject(link, ProtocolError("banned"))
        if self._table.is_large:
            members = tuple(filter(None, [self._table.get(authenticated_peer or dialed or "")]))
        else:
            members = self._table.records_to_send()
        self._sent_hellos[link] = replace(
            self._hello_template,
            me=self._table.me,
            round=round,
            running=running,
            members=members,
            waited_s=max(0.0, waited_s),
            digest=digest,
            member_count=member_count if self._table.is_large else 0,
            standing=self.separation.own,
        )
        return [Send(link, self._sent_hellos[link])]

    def handle_hello(
        self, link: LinkId, hello: Hello, now: float
    ) -> tuple[list[Effect], HelloAccepted | IdentityLost | None]:
        """Validate a remote peer's hello, and return the resulting effects and the handshake result.

        The result is None if the hello is rejected or the connection is redundant.
        """
        if link not in self._sent_hellos:
            return [], None  # the connection was already rejected when it opened
        network, _, run_name = hello.network.partition("/")
        own_network = self._hello_template.network
        if hello.network != own_network and network == own_network.partition("/")[0]:
            return self._meet_named_run(link, hello, run_name), None
        try:
            self._validate_hello(link, hello)
        except ProtocolError as error:
            warning_effects = self._warn_version_mismatch(hello) if error.reason == "no common version" else []
            return [*warning_effects, *self.reject(link, error)], None
        contact = self.separation.add(link, self._sent_hellos[link], hello)
        if contact is not None and contact.is_bridge:
            return self._open_bridge(link, f"/{contact.standing.id}", MAX_MESH_MEMBERS), None
        if contact is not None and self.separation.is_outdated(contact):
            return [Close(link, "other run")], None  # this peer's standing has changed since its hello
        conflict = self._find_conflict(link, hello)
        if conflict is not None:
            return self._resolve_conflict(link, hello, conflict)
        return self._accept_hello(link, hello, now)

    def _meet_named_run(self, link: LinkId, hello: Hello, run_name: str) -> list[Effect]:
        """Open a bridge to a peer of this network whose run has another name."""
        option = ("with --run " + shell_quote(printable(run_name))) if run_name else ("without --run")
        detail = "" if hello.me.state == "observer" else f"{printable(hello.me.name)} was started {option}"
        if self._links.authenticated_peer(link) in ("", hello.me.peer):
            self.separation.add(link, self._sent_hellos[link], hello)
        return self._open_bridge(link, run_name, _BRIDGES_PER_NAMED_RUN, detail, run_name=printable(run_name))

    def _validate_hello(self, link: LinkId, hello: Hello) -> None:
        """Raise `ProtocolError` if the hello is invalid, or if its sender must not connect."""
        self._links.validate_hello(link, hello)
        if hello.me.peer in self._banned():
            raise ProtocolError("banned")
        if not hello.digest and self._table.active_count > MAX_MEMBERS_WITHOUT_GOSSIP:
            raise ProtocolError("no common version", f"a forwarder supports only {MAX_MEMBERS_WITHOUT_GOSSIP} members")
        self._check_record(hello.me)
        self.validate_settings(hello.asked)
        self.validate_settings(hello.running.settings if hello.running is not None else {})
        if hello.standing is None and self.separation.refuses(hello):
            raise ProtocolError("other run")

    def _find_conflict(self, link: LinkId, hello: Hello) -> IdentityConflict | None:
        peer = hello.me.peer
        return find_identity_conflict(
            hello,
            self._table.me,
            self._sent_hellos[link],
            self._links.latest_hello(peer) if self._links.is_connected(peer) else None,
            self.connected_members(),
            is_authenticated=self._links.authenticated_peer(link) == peer,
            is_unconfirmed=any(
                (peer, hello.me.seat) not in listed for other, listed in self._members_in_hello.items() if other != peer
            ),
        )

    def _resolve_conflict(
        self, link: LinkId, hello: Hello, conflict: IdentityConflict
    ) -> tuple[list[Effect], IdentityLost | None]:
        if conflict.reason == "self":
            self._links.remove_target(self._links.dial_key(link) or "")
            return [Close(link, conflict.reason)], None
        if conflict.local_peer_loses:
            return [Close(link, conflict.reason)], IdentityLost(conflict.detail)
        warning_effects = self._warn_duplicate_identity() if hello.me.peer == self._table.me.peer else []
        return [*warning_effects, *self.reject(link, ProtocolError(conflict.reason, conflict.detail))], None

    def _accept_hello(self, link: LinkId, hello: Hello, now: float) -> tuple[list[Effect], HelloAccepted | None]:
        """Complete the handshake. Of two connections to the same peer, one is retired."""
        accepted = HelloAccepted(link, hello, self._sent_hellos.pop(link))
        if not hello.member_count:
            listed = frozenset((member.peer, member.seat) for member in hello.members)
            self._members_in_hello.setdefault(hello.me.peer, listed)
        redundant_link = self._links.complete_handshake(link, hello, now)
        if redundant_link is None:
            return self.report_joined(hello.me), accepted
        return [self._retire_link(redundant_link)], None if redundant_link == link else accepted

    def _open_bridge(
        self, link: LinkId, run: str, max_bridges: int, detail: str = "", *, run_name: str = ""
    ) -> list[Effect]:
        event = self.refusal_event(link, "hello", ProtocolError("other run", detail), run_name=run_name)
        if self.separation.may_carry_result(link):  # the bridges to other peers of that run are no substitute
            run, max_bridges = f"{run}/result", MAX_MESH_MEMBERS
        return [event] if self._links.add_bridge(link, run, max_bridges) else [event, Close(link, "other run")]

    def report_joined(self, member: MemberRecord) -> list[Effect]:
        """Emit `PeerJoined`. In a large network, where links come and go, do so only once until the member departs."""
        if self._table.is_large and member.peer in self._joined:
            return []
        self._joined.add(member.peer)
        return [Emit(PeerJoined(peer=self._table.me.peer, other=member.peer, name=member.name, seat=member.seat))]

    def _forget_departed(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        if old is not None and (new is None or new.state in DEPARTED_STATES):
            self._joined.discard(old.peer)

    def validate_settings(self, settings: Settings) -> None:
        """Raise `ProtocolError` if another peer's settings do not form a valid training recipe."""
        problem = self._settings_error(settings)
        if problem:
            raise ProtocolError("impossible settings", problem)

    def reject(self, link: LinkId, error: ProtocolError) -> list[Effect]:
        """Reject a connection: emit a refusal event, send the reason to the remote peer, and close the connection."""
        subject = "hello" if self._links.remote_peer(link) is None else "message"
        event = self.refusal_event(link, subject, error)
        self._links.mark_rejected(link)
        return [event, Send(link, RejectionNotice(error.reason, error.detail[:500])), Close(link, error.reason)]

    def _warn_version_mismatch(self, hello: Hello) -> list[Effect]:
        """Warn the user, once per remote peer, that the protocol versions are incompatible."""
        text = _version_mismatch_warning(hello.me.name, hello.versions)
        if hello.versions == PROTOCOL_VERSIONS:
            text = f"{hello.me.name} is a forwarder, which supports only {MAX_MEMBERS_WITHOUT_GOSSIP} members"
        if text in self.rejection_warnings or len(self.rejection_warnings) >= _MAX_VERSION_WARNINGS:
            return []
        self._warned_reasons.add("no common version")  # suppress the remote peer's less specific report
        self.rejection_warnings = (*self.rejection_warnings, text)
        return [Emit(Warned(peer=self._table.me.peer, text=text))]

    def _warn_duplicate_identity(self) -> list[Effect]:
        """Warn the user once that another machine is using this peer's identity."""
        if _DUPLICATE_IDENTITY_WARNING in self._warned_reasons:
            return []
        self._warned_reasons |= {
            _DUPLICATE_IDENTITY_WARNING,
            "duplicate identity",
        }  # also suppress the remote peer's less specific report
        return [Emit(Warned(peer=self._table.me.peer, text=_DUPLICATE_IDENTITY_WARNING))]

    def refusal_event(self, link: LinkId, subject: str, error: ProtocolError, *, run_name: str = "") -> Effect:
        """Return an effect that emits a `Refusal` event for a rejected hello or message."""
        other = self._links.remote_peer(link) or self._links.authenticated_peer(link)
        me = self._table.me.peer
        return Emit(
            Refusal(
                peer=me,
                what=subject,
                reason=error.reason,
                other=other,
                connection=link,
                detail=error.detail[:500],
                run_name=run_name[:500],
            )
        )

    def _retire_link(self, link: LinkId) -> Effect:
        """Stop sending on a redundant connection, and close it if the remote peer has also stopped. See `links`."""
        if self._links.is_retired_by_remote(link):
            return Close(link, _REDUNDANT_CONNECTION)
        return Send(link, RejectionNotice(_REDUNDANT_CONNECTION))

    def handle_rejection(self, link: LinkId, refusal: RejectionNotice) -> list[Effect]:
        """Handle a `RejectionNotice` message, with which the remote peer rejects or retires this connection."""
        if refusal.reason == _REDUNDANT_CONNECTION and self._links.remote_peer(link) is not None:
            return [Close(link, _REDUNDANT_CONNECTION)] if self._links.mark_retired_by_remote(link) else []
        self._links.mark_rejected(link)
        effects: list[Effect] = [Close(link, "refused")]
        text = _REJECTION_WARNINGS.get(refusal.reason)
        if text is not None and refusal.reason not in self._warned_reasons and self._table.me.state == "lobby":
            self._warned_reasons.add(refusal.reason)  # warn once, with local text: the remote text is untrusted
            self.rejection_warnings = tuple(dict.fromkeys((*self.rejection_warnings, text)))
            effects.append(Emit(Warned(peer=self._table.me.peer, text=text)))
        return effects

    def remove_link(self, link: LinkId, now: float) -> PeerId | None:
        """Remove a closed connection, and return its peer if no other connection to that peer remains."""
        self._sent_hellos.pop(link, None)
        self.separation.remove(link)
        self._peak_connected = self.peak_connected
        peer = self._links.remove_link(link, now)
        if peer is not None:
            self._members_in_hello.pop(peer, None)
        return peer

    @property
    def peak_connected(self) -> int:
        """The highest number of accepted peers that were connected at the same time."""
        return max(self._peak_connected, len(self._joined) if self._table.is_large else self._links.accepted_peer_count)

    def connected_members(self) -> list[MemberRecord]:
        """Return the member records of the connected peers, ordered by seat."""
        return sorted(filter(None, map(self._table.get, self._links.peers)), key=lambda m: (seat_order(m.seat), m.peer))

    def is_connected(self, peer: PeerId) -> bool:
        return self._links.is_connected(peer)

    def supports_gossip(self, peer: PeerId) -> bool:
        """Return whether a peer is connected and works without a full mesh, unlike a forwarder."""
        hello = self._links.latest_hello(peer)
        return hello is not None and bool(hello.digest)

    def gossip_peers(self) -> list[PeerId]:
        """Return the connected peers that support gossip."""
        return [peer for peer in self._links.peers if self.supports_gossip(peer)]

    def requested_settings(self, peer: PeerId) -> Settings:
        """Return the training settings that a peer requested in its hello, or an empty dict if there is no hello.

        The peer may also be the local peer.
        """
        hello = self._hello_template if peer == self._table.me.peer else self._links.latest_hello(peer)
        return hello.asked if hello else {}

    def send(self, peer: PeerId, message: Message) -> list[Effect]:
        """Send a message to a peer if it is connected. An offer is signed before it is sent."""
        link = self._links.active_link(peer)
        if link is None:
            return []
        if isinstance(message, ModelOffer):
            return [Send(link, outgoing) for outgoing in (*self._before_offer(link), self._sign_offer(message, peer))]
        return [Send(link, message)]

    def send_member_table(self, peer: PeerId) -> list[Effect]:
        """Send all records of the member table to one peer."""
        return [effect for chunk in self._table.chunks() for effect in self.send(peer, MembershipUpdate(chunk))]

    def broadcast(self, message: Message, exclude: PeerId | None = None) -> list[Effect]:
        """Send a message to all connected peers except `exclude`."""
        return [effect for peer in self._links.peers if peer != exclude for effect in self.send(peer, message)]

    def disseminate(self, message: Message, exclude: PeerId | None = None) -> list[Effect]:
        """Send a message to a small subset of the connected peers, which forward any new information in turn.

        The subset always includes this peer's two neighbors in ID order, so that the message reaches every peer. The
        other recipients are chosen at random for each message. In a large network, it is for peers without gossip only.
        """
        excluded = {exclude, *(self.gossip_peers() if self._table.is_large else ())}
        recipients = [peer for peer in self._links.peers if peer not in excluded]
        count = fan_out(len(recipients) + 1)
        if count < len(recipients):
            self._fan_out_count += 1
            me = self._table.me.peer
            ring = sorted([me, *recipients])
            position = ring.index(me)
            ring_neighbors = [ring[position - 1], ring[(position + 1) % len(ring)]]
            random_keys = {
                peer: derive_seed(self._fan_out_count, "spread", me, peer)
                for peer in recipients
                if peer not in ring_neighbors
            }
            recipients = (
                ring_neighbors + sorted(random_keys, key=random_keys.__getitem__)[: count - len(ring_neighbors)]
            )
        return [effect for peer in recipients for effect in self.send(peer, message)]

    def disconnect_all(self, refusal: str = "") -> list[Effect]:
        """Send a goodbye message on every connection, close all connections, and stop dialing. See `Goodbye`."""
        self._links.is_dialing_enabled = False
        # This peer's hello is always sent first, so the goodbye is valid even if the remote hello has not arrived yet.
        goodbye = Goodbye(self._table.me, refusal[:MAX_REFUSAL_CHARS])
        goodbyes: list[Effect] = [Send(link, goodbye) for link in self._links.open_links]
        return [*goodbyes, *(Close(link, "goodbye") for link in self._links.open_links)]
