"""Delays the start of a run until all initial members know which of the others they can connect to.

Topology positions are assigned at the start of a run so that models are routed around missing connections. A missing
connection is only detected after a connection attempt fails, which takes seconds if the host does not respond. The peer
that is about to start the run therefore queries all connected peers. Each replies once it has connected to, or been
introduced to, every other member. If all peers can connect, the check finishes before the run would start anyway.
"""

from collections import defaultdict
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfl.errors import ProtocolError
from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.messages import MAX_MEMBERS_WITHOUT_GOSSIP, Extension, Id
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.starting.introducer import Introducer
from p2pfl.types import PeerId

CONNECTIVITY_QUERY, CONNECTIVITY_REPLY = "meet", "met"  # kinds of `Extension` message: the query and its reply

_peer_list_decoder = msgspec.msgpack.Decoder(Annotated[tuple[Id, ...], Meta(max_length=MAX_MEMBERS_WITHOUT_GOSSIP)])


class ConnectivityCheck:
    """The queries and replies with which peers confirm, before a run, that they know whom they can connect to."""

    def __init__(self, me: PeerId, introducer: Introducer, contacts: PeerMessenger) -> None:
        self._me = me
        self._introducer = introducer
        self._contacts = contacts
        self._last_queries: dict[PeerId, frozenset[PeerId]] = {}  # peer set of the last query to each peer
        self._earlier_queries: defaultdict[PeerId, set[frozenset[PeerId]]] = defaultdict(
            set
        )  # peer sets of earlier queries
        self._confirmed: dict[PeerId, frozenset[PeerId]] = {}  # peer set that each peer has confirmed
        self._pending_queries: dict[PeerId, frozenset[PeerId]] = {}  # received queries that are not answered yet

    def send_queries(self, peers: frozenset[PeerId]) -> list[Effect]:
        """Ask each connected peer in `peers` to confirm once it knows which of the others it can connect to."""
        effects: list[Effect] = []
        for peer in sorted(self._unconfirmed_peers(peers)):
            if (previous_query := self._last_queries.get(peer)) != peers:
                if previous_query is not None:
                    self._earlier_queries[peer].add(previous_query)
                self._last_queries[peer] = peers
                effects += self._contacts.send(
                    peer, Extension(CONNECTIVITY_QUERY, msgspec.msgpack.encode(sorted(peers)))
                )
        return effects

    def on_reconnected(self, peer: PeerId) -> list[Effect]:
        """Resend an unanswered connectivity query to a peer, because a closed connection may have dropped it."""
        peers = self._last_queries.get(peer, frozenset())
        if peers <= self._confirmed.get(peer, frozenset()):
            return []
        return self._contacts.send(peer, Extension(CONNECTIVITY_QUERY, msgspec.msgpack.encode(sorted(peers))))

    def is_complete(self, peers: frozenset[PeerId]) -> bool:
        """Return whether all connected peers in `peers` have confirmed that they know which others they can reach."""
        return not self._unconfirmed_peers(peers)

    def _unconfirmed_peers(self, peers: frozenset[PeerId]) -> list[PeerId]:
        connected_peers = [peer for peer in peers if peer != self._me and self._contacts.is_connected(peer)]
        return [peer for peer in connected_peers if not peers <= self._confirmed.get(peer, frozenset())]

    def on_message(self, kind: str, peer: PeerId, body: bytes) -> None:
        """Handle a connectivity query or reply from another peer.

        Raises:
            ProtocolError: If the message body is not a list of peer IDs.
        """
        try:
            peers = frozenset(map(PeerId, _peer_list_decoder.decode(body)))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise ProtocolError("malformed message", str(error)[:200]) from error
        if kind == CONNECTIVITY_QUERY:
            self._pending_queries[peer] = peers
            return
        last_query = self._last_queries.get(peer, frozenset())
        if last_query <= peers:
            self._confirmed[peer] = peers
        elif peers in self._earlier_queries[peer] and not last_query <= self._confirmed.get(peer, frozenset()):
            # An earlier query sent over a slower connection may have replaced the latest one, so ask again. Each
            # outdated reply counts only once, so a peer that keeps sending wrong replies is not queried forever.
            self._earlier_queries[peer].remove(peers)
            del self._last_queries[peer]

    def send_replies(self) -> list[Effect]:
        """Reply to each pending connectivity query whose peers are now all connected or known to be unreachable."""
        effects: list[Effect] = []
        for peer, peers in list(self._pending_queries.items()):
            if all(other == self._me or self._introducer.is_reachability_known(other) for other in peers):
                del self._pending_queries[peer]
                effects += self._contacts.send(
                    peer, Extension(CONNECTIVITY_REPLY, msgspec.msgpack.encode(sorted(peers)))
                )
        return effects

    def forget(self, peer: PeerId) -> None:
        """Discard the connectivity queries and replies of a disconnected peer."""
        for records in (self._last_queries, self._earlier_queries, self._confirmed, self._pending_queries):
            records.pop(peer, None)
