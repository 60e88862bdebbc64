"""Finds the real size of compressed shares, from which the event engine computes the time of their transfers."""

import numpy as np
import torch

from p2pfl.protocol.messages import ModelOffer
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.event.deferred import DeferredWork
from p2pfl.simulation.event.immediate import ImmediateWork
from p2pfl.simulation.setup.engine_interface import PeerCounts, StateTensors
from p2pfl.simulation.state.resuming import REPLAY_STATE_PREFIX

_SIZES_KEY = f"{REPLAY_STATE_PREFIX}share sizes"


class ShareSizes:
    """The sizes of all shares so far. A checkpoint stores them, because resuming replays the time without training."""

    def __init__(self, work: DeferredWork, peers: int) -> None:
        self._work = work
        self._peers = peers
        self._by_round: list[PeerCounts] = []  # 0 for a share that no peer has fetched

    def of(self, offer: ModelOffer, peer: int) -> int:
        """Return the bytes that a peer has offered. This runs the queued work that creates the share."""
        is_full_model = self._work.full_model_bytes > 0 and offer.follows is None
        if offer.kind != "share" or is_full_model:
            return offer.bytes
        round = offer.round
        while len(self._by_round) <= round:
            self._by_round.append(np.zeros(self._peers, dtype=np.int64))
        self._work.complete(round)
        if not self._work.is_replaying:
            self._by_round[round][peer] = self._work.share_bytes(round)[peer]
        return int(self._by_round[round][peer])

    def state_dict(self) -> StateTensors:
        """Return the sizes for a checkpoint."""
        return {_SIZES_KEY: torch.from_numpy(np.stack(self._by_round))} if self._by_round else {}

    def load_state_dict(self, memory: StateTensors) -> None:
        """Load the sizes of a checkpoint, before the replay."""
        self._by_round = [*memory[_SIZES_KEY].numpy().copy()] if _SIZES_KEY in memory else []


def measure_share_sizes(recipe: Recipe, work: DeferredWork | ImmediateWork, peers: int) -> ShareSizes | None:
    """Return the sizes of a run's shares, or None if they are constant or cannot be known in time.

    The rounds of a run with a duration are counted before any training, and attackers need all shares of a round.
    """
    if recipe.compressor == "none" or recipe.duration_s or recipe.attack or not isinstance(work, DeferredWork):
        return None
    return ShareSizes(work, peers)
