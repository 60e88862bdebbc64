"""Turns a live peer into a Byzantine peer for experiments, by replacing the model shares that it sends."""

from collections.abc import Sequence

import torch

from p2pfl.averaging.attacks.attack import Attack, AttackContext, Memory
from p2pfl.averaging.compression.compressor import Memory as Sent
from p2pfl.averaging.compression.encoding import ShareCodec
from p2pfl.averaging.compression.named import NO_COMPRESSION, make_compressor
from p2pfl.lazy_torch import Tensor
from p2pfl.seeds import derive_seed
from p2pfl.types import Seat
from p2pfl.vectors.layout import ModelLayout, Vector


class ByzantinePeer:
    """An attacker that forges a live peer's outgoing models from its local model and its neighbors' last models."""

    def __init__(
        self, attack: Attack, share_layout: ModelLayout, compressor_spec: str = NO_COMPRESSION, *, seed: int, seat: Seat
    ) -> None:
        """Initialize the attacker for one live peer.

        Args:
            share_layout: Layout of the model shares that peers exchange.
            compressor_spec: Spec string of the compressor that encodes the shares.
        """
        self._attack = attack
        codec = make_compressor(compressor_spec, share_layout)
        self._encoding = None if codec is None else ShareCodec(codec, sends_differences=False, seed=seed)
        self._seed, self._seat = seed, seat
        self._seat_number = int(seat) if seat.isdecimal() else derive_seed(0, "seat", seat)
        self._memory: Memory = {}
        self._compressor_memory: Sent | None = None  # compressor state, or None before the first share
        self._received: tuple[Vector, ...] = ()

    def record_received(self, local_share: Vector, received: Sequence[Vector]) -> None:
        """Store copies of the models received in this round, if the attack needs them.

        Elements that were not sent (NaN) are filled in from `local_share`.
        """
        if self._attack.needs_other_models:
            self._received = tuple(
                torch.where(neighbor_share.isnan(), local_share, neighbor_share) for neighbor_share in received
            )

    def forge_share(self, round: int, before: Vector, share: Vector) -> Vector:
        """Return the forged payload that all neighbors receive instead of this peer's true model share.

        The payload is a vector, or encoded bytes if a compressor is used. An attack that tailors its vector to each
        receiver targets one neighbor per round, in rotation, and sends that vector to all neighbors.

        Args:
            before: Shared parameters of the model at the start of the round.
        """
        target_index = round % max(1, len(self._received))
        attack_inputs = share, self._received, self._memory
        forged, self._memory = run_single_peer_attack(
            self._attack, *attack_inputs, round, self._seed, self._seat_number, target_index
        )
        if self._encoding is None:
            return forged
        if self._compressor_memory is None:
            self._compressor_memory = self._encoding.initial_memory(before)
        body, self._compressor_memory = self._encoding.encode(self._seat, round, forged, None, self._compressor_memory)
        return body


def run_single_peer_attack(
    attack: Attack,
    local_model: Tensor,
    received: Sequence[Tensor],
    memory: Memory,
    round: int,
    seed: int,
    seat: int,
    receiver: int = 0,
) -> tuple[Tensor, Memory]:
    """Return the forged model that a single live Byzantine peer sends, and the next attack state.

    The attack assumes that all neighbors are honest and connected to each other.

    Args:
        local_model: The Byzantine peer's true model, of shape [size].
        received: Models that the neighbors sent in the previous round, each of shape [size]. Empty in the first round,
            in which an attack that needs them sends the true model.
        receiver: Index in `received` of the neighbor to target. Used only if `Attack.is_per_receiver` is true.
    """
    if attack.needs_other_models and not received:
        return local_model, memory
    models = [local_model, *received] if attack.needs_other_models else [local_model]
    peers = len(models)
    neighbor_indices = torch.stack([torch.arange(peers).roll(-peer) for peer in range(peers)])
    is_byzantine = torch.arange(peers) == 0
    weights = torch.full((peers, peers), 1 / peers, dtype=torch.float64)
    context = AttackContext(
        torch.stack(models), is_byzantine, neighbor_indices, weights, round, seed, (seat, *(-1 for _ in received))
    )
    sent, memory = attack.forge(context, memory)
    return sent[1 + receiver if attack.is_per_receiver else 0], memory
