"""Stores the RelaySGD sums on the links of a tree for all peers together.

Rounds are synchronous and no share is lost, so the sum that a peer sent equals the sum that its neighbor received.
Unlike in `averaging.mixing.tree_sums`, the sent sums need no separate storage.
"""

from collections.abc import Iterator

import numpy as np
import torch

from p2pfl.averaging.mixing.tree_sums import sum_tree_models, update_edge_sums
from p2pfl.graphs.topology import Topology
from p2pfl.simulation.mixing.strategies import MixedBlock, distance_as_array


class TreeSumRows:
    """The RelaySGD sum last received on each link of a tree, excluding the receiver's own contribution."""

    def __init__(self, tree: Topology, received_sums: torch.Tensor, trained: torch.Tensor) -> None:
        """Index the links of the tree and store references to the shared buffers.

        Args:
            received_sums: Received sums [links, share size] in the order of `Topology.links`. All zeros at the start of
                a run.
            trained: Models [peers, size] after their local steps.
        """
        links = tree.links
        self._received_sums, self._trained = received_sums, trained
        self._senders: list[int] = links[:, 1].tolist()
        # For each link, the index of the link in the opposite direction.
        self._reverse_link: list[int] = np.lexsort((links[:, 0], links[:, 1])).tolist()
        self._starts: list[int] = np.searchsorted(links[:, 0], np.arange(tree.nodes + 1)).tolist()

    def add_received_sums(self, rows: torch.Tensor, begin: int, end: int) -> None:
        """Add the sums received from tree neighbors to `rows`, which holds the shares of peers `begin` to `end`."""
        for peer in range(begin, end):
            for link in self._links(peer):
                rows[peer - begin] += self._received_sums[link]

    def update_link_sums(self, shares: torch.Tensor, begin: int, end: int) -> None:
        """Update the RelaySGD sums on the tree links of peers `begin` to `end`, in both directions.

        A link's sum adds up the models from the sender's side of the tree. A neighbor's share also contains an echo:
        the sum that the peer last sent to it, which must be subtracted. Each link is handled by its lower-indexed peer.

        Args:
            shares: Shares [peers, share size], which include the previously received sums.
        """
        for peer in range(begin, end):
            for link in self._links(peer):
                neighbor = self._senders[link]
                if neighbor > peer:
                    reverse_link = self._reverse_link[link]
                    update_edge_sums(
                        share=shares[peer],
                        neighbor_share=shares[neighbor],
                        includes_echo=True,
                        received_sum=self._received_sums[link],
                        sent_sum=self._received_sums[reverse_link],  # what the neighbor received from this peer
                    )

    def __call__(self, round: int, begin: int, end: int) -> Iterator[MixedBlock]:
        """Yield the sum of each peer's trained model and the sums received from its tree neighbors."""
        for peer in range(begin, end):
            mixed = self._received_sums.new_empty(1, self._received_sums.shape[1])
            distance = sum_tree_models(
                self._trained[peer], [self._received_sums[link] for link in self._links(peer)], mixed[0]
            )
            yield MixedBlock(peer, peer + 1, mixed, distance_as_array(distance))

    def _links(self, peer: int) -> range:
        """Return the indices of the links on which a peer receives."""
        return range(self._starts[peer], self._starts[peer + 1])
