"""The peer of a loop, and its connection to the run: over the network, or through rank 0 of its site."""

from p2pfl.loop.peer.loop_peer import DEFAULT_EVERY, LoopPeer, gossip

__all__ = ["DEFAULT_EVERY", "LoopPeer", "gossip"]
