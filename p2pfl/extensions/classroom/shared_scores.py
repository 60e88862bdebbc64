"""Keeps a peer in the network after its run while members share their test scores."""

from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.peer.extension import ProtocolExtension

SCORES, WAITING = "scores", "waiting for scores"  # topics on the notice board


class SharedScores(ProtocolExtension):
    """An extension that delays leaving if any member has announced scores."""

    def __init__(self, components: PeerComponents) -> None:
        self._notices = components.notices

    def delays_leaving(self) -> bool:
        return bool(self._notices.bodies(SCORES))
