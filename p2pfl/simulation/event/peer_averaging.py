"""Runs the averaging logic of a live peer for each simulated peer once its round is over."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import torch

from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.averaging.peer_mix import MixResult
from p2pfl.graphs.topology import Topology
from p2pfl.protocol.participant import Mix
from p2pfl.simulation.event.tasks import TrainingTask
from p2pfl.simulation.mixing.attackers import Attackers
from p2pfl.simulation.mixing.mass_check import ShareLedger
from p2pfl.simulation.setup.engine_interface import StateTensors
from p2pfl.simulation.state.resuming import REPLAY_STATE_PREFIX
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

_OWNER_PREFIX = "whose "
_FORGED_PREFIX = f"{REPLAY_STATE_PREFIX}told/"


class AveragerGroup:
    """A collection of one `PeerAverager` per simulated peer, whose states are checkpointed together."""

    def __init__(
        self,
        factory: Callable[[int], PeerAverager],
        ids: Sequence[PeerId],
        local_loss: Callable[[int, Vector], float],
        attackers: Attackers | None = None,
    ) -> None:
        """Create the averaging state of every peer.

        Args:
            factory: Factory that creates the `PeerAverager` of a peer from its index.
            local_loss: Function that computes a model's loss on a peer's local samples, for robust rules that need it.
            attackers: The Byzantine peers, or None if all peers are honest.
        """
        self._factory = factory
        self._ids = ids
        self._local_loss = local_loss
        self._index = {id: peer for peer, id in enumerate(ids)}
        self._attackers = attackers
        self._forged: dict[int, torch.Tensor] = {}  # shares sent by Byzantine peers, by round
        self._averagers = [factory(peer) for peer in range(len(ids))]
        first_averager = self._averagers[0]
        is_push_sum = first_averager.method.algorithm.exchange == "push"
        self._ledger = ShareLedger() if __debug__ and is_push_sum else None
        self.share_size = first_averager.shares.size  # number of elements in a share
        self.shared = first_averager.shared
        own_as_sent = first_averager.method.algorithm.own_as_sent
        self.sends_trained_model = first_averager.sends_trained_model and not own_as_sent and self.shared.is_full_model
        self.is_compressed = first_averager.is_compressed
        self.max_share_bytes = first_averager.max_share_bytes
        self.full_model_bytes = first_averager.full_model_bytes

    def reset_peer(self, peer: int) -> None:
        """Reset the averaging state of a peer that joins or rejoins."""
        self._averagers[peer] = self._factory(peer)

    def __getitem__(self, peer: int) -> PeerAverager:
        return self._averagers[peer]

    def make_share(self, round: int, task: TrainingTask, local: Vector, sent: Vector) -> int:
        """Write a peer's model share to `local` (local copy) and `sent` (as received), and return its size in bytes."""
        averager = self._averagers[task.peer]
        if task.overlaps:
            share, _ = averager.make_overlap_share(round, task.vector)
        else:
            share = averager.make_share(round, task.vector, task.out, task.steps, local)
        if share.local_values is not local:
            local.copy_(share.local_values)
        if self._ledger is not None:
            self._ledger.record_share(self._ids[task.peer], round, sent)
        if averager.is_compressed:
            sent.copy_(averager.decode_share(share.body, is_full_model=False))
            return share.body.shape[0]
        return averager.shares.framed_bytes

    def forge_shares(self, round: int, shares: Sequence[Vector], senders: Sequence[int]) -> None:
        """Compute the forged model shares that Byzantine peers send in a round.

        Call this after the peers listed in `senders` have created their shares.
        """
        if self._attackers is None or not senders:
            return
        available_shares = torch.stack([shares[peer] for peer in senders])
        all_shares = available_shares.mean(0).repeat(len(shares), 1)  # the mean substitutes for peers in other rounds
        all_shares[list(senders)] = available_shares
        self._forged[round] = self._attackers.forge_shares(round, all_shares)

    def release_round(self, round: int) -> None:
        """Release the forged model shares of a finished round."""
        self._forged.pop(round, None)

    def forged_shares(self, rounds: Sequence[int]) -> StateTensors:
        """Return the model shares that Byzantine peers sent in the given unfinished rounds, for a checkpoint."""
        return {f"{_FORGED_PREFIX}{round}": self._forged[round] for round in rounds if round in self._forged}

    def restore_forged_shares(self, memory: StateTensors) -> None:
        """Restore the forged model shares of Byzantine peers from a checkpoint."""
        forged = {name: rows for name, rows in memory.items() if name.startswith(_FORGED_PREFIX)}
        self._forged |= {int(name.removeprefix(_FORGED_PREFIX)): rows for name, rows in forged.items()}

    def _with_forged_shares(self, peer: int, effect: Mix) -> Mix:
        if self._attackers is None:
            return effect
        forged, received = self._forged[effect.round], list(effect.received)
        for position, party in enumerate(effect.parties):
            sender = self._index[party]
            if self._attackers.is_byzantine[sender]:
                received[position] = received[position][0], forged[self._attackers.forged_row(sender, peer)]
        return replace(effect, received=tuple(received))

    def mix(self, peer: int, effect: Mix, model: Vector) -> MixResult:
        """Mix a peer's model share with those that it received, and write its next model to `model`."""
        effect = self._with_forged_shares(peer, effect)
        if self._ledger is not None:
            self._ledger.record_mix(self._ids[peer], effect)
        out = torch.empty(self.share_size, dtype=model.dtype)
        averager = self._averagers[peer]
        _, distance = averager.mix(effect, out, model, partial(self._local_loss, peer))
        return MixResult(distance, averager.excluded_peers, averager.local_diverged)

    def check_mass_conserved(self, outstanding: Mapping[int, float]) -> None:
        """Assert at the end of a run that push-sum has not lost any weight.

        Args:
            outstanding: For each peer, the total weight of its shares that receivers have not acknowledged.
        """
        if self._ledger is not None:
            for peer, weight in outstanding.items():
                self._ledger.check_conserved(self._ids[peer], weight)

    def state_dict(self, tree: Topology) -> StateTensors:
        """Return the averaging state of all peers by name, stacked as in `engine_interface.StateTensors` if possible.

        After lost shares or churn, a peer's record of a neighbor may be stale or missing. In that case every peer's
        entries are stored separately, together with their owner. See `_pack_ragged_states`.
        """
        states = [averager.state_dict() for averager in self._averagers]
        attacker_state = self._attackers.state_dict() if self._attackers is not None else {}
        try:
            stacked = self._stack_states(states, tree)
        except KeyError:
            return attacker_state | _pack_ragged_states(states, self._index)
        unstacked = self._unstack_states(stacked, tree)
        return attacker_state | (
            stacked
            if all(map(_states_equal, states, unstacked, strict=False))
            else _pack_ragged_states(states, self._index)
        )

    def _stack_states(self, states: Sequence[Mapping[str, torch.Tensor]], tree: Topology) -> dict[str, torch.Tensor]:
        """Stack the peers' states by name into [peers, …] tensors, and RelaySGD sums into [tree links, …].

        Raises `KeyError` if a peer lacks an entry.
        """
        names = [name for name in states[0] if " " not in name]
        stacked = {name: torch.stack([state[name] for state in states]) for name in names}
        if any(name.startswith("came from") for name in states[0]):
            links = tree.links.tolist()
            stacked["came"] = torch.stack([states[a][f"came from {self._ids[b]}"] for a, b in links])
        return stacked

    def _unstack_states(self, memory: StateTensors, tree: Topology) -> list[dict[str, torch.Tensor]]:
        """Split a stacked checkpoint state into one state dict per peer."""
        states: list[dict[str, torch.Tensor]] = [
            {name: rows[peer] for name, rows in memory.items() if name != "came"}
            for peer in range(len(self._averagers))
        ]
        for link, (receiver, sender) in enumerate(tree.links.tolist()):
            if "came" in memory:
                states[receiver][f"came from {self._ids[sender]}"] = memory["came"][link]
                states[sender][f"went to {self._ids[receiver]}"] = memory["came"][link]
            if "replica" in memory:
                states[receiver][f"replica of {self._ids[sender]}"] = memory["replica"][sender]
        return states

    def load_state_dict(self, memory: StateTensors, models: Sequence[Vector], tree: Topology) -> None:
        """Restore the averaging state of all peers from a checkpoint, together with the matching models.

        Raises `ModelError` if the state was saved by a different averaging method.
        """
        if self._attackers is not None:
            memory = self._attackers.restore(memory)
        if not memory:
            return
        is_ragged = any(name.startswith(_OWNER_PREFIX) for name in memory)
        states = _unpack_ragged_states(memory, self._ids) if is_ragged else self._unstack_states(memory, tree)
        for averager, state, model in zip(self._averagers, states, models, strict=True):
            if state:
                averager.restore(state, model)

    def disable_mass_check(self) -> None:
        """Disable the push-sum conservation check, because the ledger has not seen the shares now in transit."""
        self._ledger = None


def _pack_ragged_states(
    states: Sequence[Mapping[str, torch.Tensor]], index: Mapping[PeerId, int]
) -> dict[str, torch.Tensor]:
    """Pack per-peer state dicts that have different keys into stacked tensors for a checkpoint.

    Entries are grouped by name, without any trailing neighbor ID, into [k, …] tensors. For each group, a [k, 2] tensor
    stores the index of the owning peer and of the neighbor (-1 if there is none).
    """
    rows: dict[str, list[torch.Tensor]] = {}
    owners: dict[str, list[tuple[int, int]]] = {}
    for peer, state in enumerate(states):
        for name, value in state.items():
            kind, _, other = name.rpartition(" ")
            rows.setdefault(kind or name, []).append(value)
            owners.setdefault(kind or name, []).append((peer, index[other] if kind else -1))
    stacked = {name: torch.stack(values) for name, values in rows.items()}
    return stacked | {f"{_OWNER_PREFIX}{name}": torch.tensor(pairs) for name, pairs in owners.items()}


def _unpack_ragged_states(memory: StateTensors, ids: Sequence[PeerId]) -> list[dict[str, torch.Tensor]]:
    """Unpack the tensors created by `_pack_ragged_states` into one state dict per peer."""
    states: list[dict[str, torch.Tensor]] = [{} for _ in ids]
    for name, rows in memory.items():
        if not name.startswith(_OWNER_PREFIX):
            for (peer, other), value in zip(memory[f"{_OWNER_PREFIX}{name}"].tolist(), rows, strict=True):
                states[peer][name if other < 0 else f"{name} {ids[other]}"] = value
    return states


def _states_equal(state: Mapping[str, torch.Tensor], other: Mapping[str, torch.Tensor]) -> bool:
    return state.keys() == other.keys() and all(torch.equal(value, other[name]) for name, value in state.items())
