"""Introduces peers that cannot connect to each other, so that they still become members of the same network.

Two subnets may be joined by a machine that belongs to both but does not route between them. Peers in one subnet then
learn of peers in the other but cannot reach them. Each peer reports its unreachable peers to the peers that it is
connected to. A recipient that can reach such a peer forwards its membership record. Before a run starts, it also
forwards the peer's requested settings and the description of its model. All peers thus count the same members and use
the same view in a round.

Introductions are trusted, because a Byzantine peer gains no more from a false introduction than from running the
introduced peers itself.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfl.errors import ProtocolError
from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.membership.links import LinkTable
from p2pfl.protocol.membership.table import DEPARTED_STATES, MemberTable, is_active
from p2pfl.protocol.messages import (
    MAX_EXTENSION_BYTES,
    MAX_MEMBERS_WITHOUT_GOSSIP,
    Extension,
    Id,
    MemberRecord,
    ModelReady,
    Settings,
)
from p2pfl.protocol.participant import Effect
from p2pfl.types import PeerId

# Kinds of `Extension` message.
UNREACHABLE_PEERS = "apart"
INTRODUCTION_REQUEST = "introduce"
INTRODUCTION = "introduced"
RUN_QUERY = "which run"

_RUN_QUERY_INTERVAL_S = 1.0  # the announcement that a run has started is often already in transit


class Introduction(msgspec.Struct, frozen=True):
    """A message that describes a peer which the sender is connected to and the receiver cannot reach.

    Attributes:
        member: The membership record of the introduced peer.
        asked: The settings that the introduced peer's user requested.
        ready: The introduced peer's `ModelReady` message, or None if it has not built its model yet.
    """

    member: MemberRecord
    asked: Settings
    ready: ModelReady | None = None


_peer_list_decoder = msgspec.msgpack.Decoder(Annotated[tuple[Id, ...], Meta(max_length=MAX_MEMBERS_WITHOUT_GOSSIP)])
_introduction_decoder = msgspec.msgpack.Decoder(Introduction)


class Introducer:
    """The component that tracks which peers cannot reach each other, and sends and receives introductions for them."""

    def __init__(self, table: MemberTable, links: LinkTable, contacts: PeerMessenger) -> None:
        self._table = table
        self._links = links
        self._contacts = contacts
        self._unreachable_by_peer: dict[
            PeerId, frozenset[PeerId]
        ] = {}  # unreachable peers, for this and each connected peer
        self._introductions: dict[PeerId, dict[PeerId, Introduction]] = {}  # by peer and introducer, latest last
        self._requested_peers: frozenset[PeerId] = frozenset()  # peers in the last introduction request
        self._ready_messages: dict[PeerId, ModelReady] = {}  # last `ModelReady` message of each connected peer
        self._published_settings: dict[PeerId, Settings] = {}  # see `lobby_gossip`
        self._last_run_query_time = -inf  # time of the last `RUN_QUERY` query

    def is_present(self, peer: PeerId) -> bool:
        """Return whether a peer is connected, introduced by a connected peer, or active in a large network."""
        if self._table.is_large:
            return is_active(self._table.get(peer))
        return self._links.is_connected(peer) or peer in self._introductions

    def is_reachability_known(self, peer: PeerId) -> bool:
        """Return whether a peer is either connected, or known to be unreachable and introduced by another peer."""
        return self._links.is_connected(peer) or (peer in self._introductions and peer in self._locally_unreachable())

    def requested_settings(self, peer: PeerId) -> Settings:
        """Return the settings that a peer's user requested, as received directly or through other peers."""
        if peer in self._published_settings and not self._links.is_connected(peer):
            return self._published_settings[peer]
        introductions = None if self._links.is_connected(peer) else self._introductions.get(peer)
        return (
            self._contacts.requested_settings(peer) if introductions is None else list(introductions.values())[-1].asked
        )

    def record_published_settings(self, peer: PeerId, asked: Settings) -> None:
        """Store the requested settings from a waiting peer's notice."""
        if self._table.me.state == "lobby":
            self._published_settings[peer] = asked

    def forget_published_settings(self, peer: PeerId) -> None:
        self._published_settings.pop(peer, None)

    @property
    def unreachable_by_peer(self) -> Mapping[PeerId, frozenset[PeerId]]:
        """The set of unreachable peers for this peer and for each connected peer.

        The mapping is replaced on every change and never modified in place.
        """
        return self._unreachable_by_peer

    @property
    def unlinked_peers(self) -> frozenset[PeerId]:
        """The peers that are unreachable, or so far known only through another peer's introduction."""
        return self._locally_unreachable() | self._introductions.keys()

    @property
    def unreachable_peers(self) -> frozenset[PeerId]:
        """The peers that this peer has failed to connect to and that have not left the network."""
        return self._locally_unreachable()

    # Local connectivity

    def report_unreachable(self, peer: str) -> list[Effect]:
        """Report an unreachable peer to all connected peers, so that one of them can introduce it."""
        unreachable, member = self._locally_unreachable(), self._table.get(PeerId(peer))
        has_left = member is not None and member.state in DEPARTED_STATES
        if (
            has_left
            or peer in unreachable
            or len(unreachable) >= MAX_MEMBERS_WITHOUT_GOSSIP
            or not self._links.is_unreachable(peer)
        ):
            return []
        return self._broadcast_unreachable(unreachable | {PeerId(peer)})

    def on_connected(self, peer: PeerId) -> list[Effect]:
        """Send a newly connected peer the list of unreachable peers, and introduce it to peers that cannot reach it."""
        self._introductions.pop(peer, None)
        unreachable = self._locally_unreachable()
        if peer in unreachable:
            return self._broadcast_unreachable(unreachable - {peer}) + self.introduce(peer)
        effects = (
            self._contacts.send(peer, Extension(UNREACHABLE_PEERS, msgspec.msgpack.encode(sorted(unreachable))))
            if unreachable
            else []
        )
        return effects + self.introduce(peer)

    def request_introductions(self, peers: frozenset[PeerId], introducer: PeerId) -> list[Effect]:
        """Ask a connected peer to introduce the `peers` that it has mentioned but this peer has not connected to."""
        self._requested_peers = peers
        return (
            self._contacts.send(introducer, Extension(INTRODUCTION_REQUEST, msgspec.msgpack.encode(sorted(peers))))
            if peers
            else []
        )

    def request_run_details(self, peer: PeerId, now: float) -> list[Effect]:
        """Ask a peer for the details of its current run, at most once per `_RUN_QUERY_INTERVAL_S` seconds.

        This peer may have missed the announcement because it cannot reach the peer that started the run.
        """
        if now < self._last_run_query_time + _RUN_QUERY_INTERVAL_S:
            return []
        self._last_run_query_time = now
        return self._contacts.send(peer, Extension(RUN_QUERY, b""))

    def _locally_unreachable(self) -> frozenset[PeerId]:
        unreachable = self._unreachable_by_peer.get(self._table.me.peer, frozenset())
        departed = {
            peer
            for peer in unreachable
            if (member := self._table.get(peer)) is not None and member.state in DEPARTED_STATES
        }
        return unreachable - departed

    def _broadcast_unreachable(self, unreachable: frozenset[PeerId]) -> list[Effect]:
        self._unreachable_by_peer = {**self._unreachable_by_peer, self._table.me.peer: unreachable}
        return self._contacts.broadcast(Extension(UNREACHABLE_PEERS, msgspec.msgpack.encode(sorted(unreachable))))

    # Connectivity of other peers

    def on_disconnected(self, peer: PeerId) -> list[PeerId]:
        """Discard the reports of a disconnected peer, and return the peers that only it had introduced."""
        self._unreachable_by_peer = {
            reporter: unreachable for reporter, unreachable in self._unreachable_by_peer.items() if reporter != peer
        }
        self._ready_messages.pop(peer, None)
        for introductions in self._introductions.values():
            introductions.pop(peer, None)
        lost_peers = [
            introduced_peer for introduced_peer, introductions in self._introductions.items() if not introductions
        ]
        for introduced_peer in lost_peers:
            del self._introductions[introduced_peer]
        return lost_peers

    def on_ready(self, peer: PeerId, ready: ModelReady) -> list[Effect]:
        """Store a peer's `ModelReady` message and forward it to the peers that cannot reach that peer."""
        self._ready_messages[peer] = ready
        return self.introduce(peer)

    def peers_unable_to_reach(self, peer: PeerId) -> list[PeerId]:
        """Return the connected peers which have reported that they cannot reach the given peer."""
        me = self._table.me.peer
        return [
            other for other, unreachable in self._unreachable_by_peer.items() if peer in unreachable and other != me
        ]

    def introduce(self, peer: PeerId) -> list[Effect]:
        """Introduce a connected peer to all peers which have reported that they cannot reach it."""
        return [effect for other in self.peers_unable_to_reach(peer) for effect in self._send_introduction(peer, other)]

    def _send_introduction(self, peer: PeerId, recipient: PeerId) -> list[Effect]:
        member = self._table.get(peer)
        if member is None or not self._links.is_connected(peer):
            return []
        body = msgspec.msgpack.encode(
            Introduction(member, self._contacts.requested_settings(peer), self._ready_messages.get(peer))
        )
        return self._contacts.send(recipient, Extension(INTRODUCTION, body)) if len(body) <= MAX_EXTENSION_BYTES else []

    def on_introduction_request(self, kind: str, peer: PeerId, body: bytes) -> list[Effect]:
        """Handle a peer's list of unknown or unreachable peers by sending it an introduction for each new entry.

        Raises:
            ProtocolError: If the message body is not a list of peer IDs.
        """
        listed_peers = frozenset(map(PeerId, _decode(_peer_list_decoder, body)))
        new_peers = listed_peers - self._unreachable_by_peer.get(peer, frozenset())
        if kind == UNREACHABLE_PEERS:
            self._unreachable_by_peer = {**self._unreachable_by_peer, peer: listed_peers}
        return [effect for listed_peer in sorted(new_peers) for effect in self._send_introduction(listed_peer, peer)]

    def record_introduction(self, introducer: PeerId, introduction: Introduction) -> bool:
        """Store an introduction if it describes an unreachable or requested peer, and return whether it was stored."""
        peer = introduction.member.peer
        if (
            self._links.is_connected(peer)
            or peer == self._table.me.peer
            or peer not in self._locally_unreachable() | self._requested_peers
        ):
            return False
        introductions = self._introductions.setdefault(peer, {})
        introductions.pop(introducer, None)
        introductions[introducer] = introduction
        return True


def decode_introduction(body: bytes) -> Introduction:
    """Decode the body of a message that introduces an unreachable peer.

    Raises:
        ProtocolError: If the body is not a valid `Introduction`.
    """
    return _decode(_introduction_decoder, body)


def _decode[T](decoder: msgspec.msgpack.Decoder[T], body: bytes) -> T:
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError("malformed message", str(error)[:200]) from error
