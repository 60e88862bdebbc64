"""Sends the provenance of a peer's weights ahead of its model offers, and adopts that of other peers.

A connection delivers messages in order, so a peer knows the provenance of a model before it can download the model.
"""

import msgspec

from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance, ProvenanceTracker, decode_provenance
from p2pfl.protocol.messages import Extension
from p2pfl.protocol.participant import LinkId

PROVENANCE = "provenance"  # the kind of `Extension` message


class ProvenanceExchange:
    """One peer's side of the exchange. Without a tracker, the peer states no provenance."""

    def __init__(self, tracker: ProvenanceTracker | None) -> None:
        self._tracker = tracker
        self._sent: dict[LinkId, Provenance] = {}
        self._stating_links: set[LinkId] = set()  # those on which the other peer has stated a provenance

    def pending_updates(self, link: LinkId) -> list[Extension]:
        """Return the messages that must precede the next offer on a connection."""
        if self._tracker is None or self._sent.get(link) == self._tracker.current:
            return []
        self._sent[link] = self._tracker.current
        return [Extension(PROVENANCE, msgspec.msgpack.encode(self._sent[link]))]

    def on_update(self, link: LinkId, body: bytes) -> None:
        self._stating_links.add(link)
        self.adopt(decode_provenance(body))

    def on_offer(self, link: LinkId) -> None:
        if link not in self._stating_links:  # a peer without a ledger
            self.adopt(UNKNOWN_ORIGIN)

    def adopt(self, provenance: Provenance) -> None:
        if self._tracker is not None:
            self._tracker.adopt(provenance)

    def forget(self, link: LinkId) -> None:
        self._sent.pop(link, None)
        self._stating_links.discard(link)
