"""Implements plain weighted averaging of trained models for the event engine, matching live peers."""

from collections.abc import Sequence

import torch

from p2pfl.averaging.mixing.divergence import may_have_diverged
from p2pfl.averaging.mixing.kernel import mix_rows
from p2pfl.averaging.mixing.slices import join_slices
from p2pfl.averaging.peer_mix import DivergenceGuard, MixInputs, MixResult, mix_peer
from p2pfl.protocol.participant import Mix
from p2pfl.simulation.setup.engine_interface import PeerFloats
from p2pfl.torch_fallbacks import stacked_norms
from p2pfl.vectors.chunks import chunk_size_on
from p2pfl.vectors.layout import Vector


def mix_one(effect: Mix, out: Vector, start_model: Vector | None, parameter_count: int) -> MixResult:
    """Write the weighted average of one peer's model and its received models to `out`.

    Args:
        effect: The peer's request to mix, with its own model, the received models and their weights.
        start_model: The peer's model at the start of the round, or None to skip the divergence check.
        parameter_count: Number of leading model elements that are checked for divergence.
    """
    if effect.slices is not None:  # the model was averaged in slices, which only need to be joined
        join_slices(effect.slices.vectors, effect.own, out)
        return MixResult(effect.slices.distance)

    inputs = MixInputs(
        own=effect.own,
        own_weight=effect.own_weight,
        received=effect.received,
        steps=effect.steps,
        senders=effect.parties,
        total=effect.total,
        since=effect.since,
    )
    if start_model is None:
        return mix_peer(inputs, out, None)

    # If the peer's own training has diverged, its model from the start of the round is averaged instead.
    guard = DivergenceGuard(start_parameters=start_model[:parameter_count], untrained_share=lambda: start_model)
    return mix_peer(inputs, out, guard)


def mixes_without_divergence(mixes: Sequence[tuple[int, Mix]], parameter_count: int) -> list[tuple[int, Mix]]:
    """Return the mixing operations whose model norms rule out divergence, computing all norms in one batch."""
    shares = {
        id(share): share
        for _, effect in mixes
        for share in (effect.own, *(received for _, received in effect.received))
    }
    if not shares:
        return []
    vectors = list(shares.values())
    if len(vectors[0]) > parameter_count:
        vectors = [share[:parameter_count] for share in vectors]
    norm_values = stacked_norms(vectors).tolist()
    norms = dict(zip(shares, norm_values, strict=True))
    return [
        (peer, effect)
        for peer, effect in mixes
        if not may_have_diverged([norms[id(effect.own)], *(norms[id(received)] for _, received in effect.received)])
    ]


def mix_batched(mixes: Sequence[tuple[int, Mix]], out: torch.Tensor, distance: PeerFloats) -> None:
    """Mix the models of many peers in cache-sized batches, grouping peers by their number of neighbors."""
    by_count: dict[int, list[tuple[int, Mix]]] = {}
    for entry in mixes:
        by_count.setdefault(len(entry[1].received), []).append(entry)
    for count, group in by_count.items():
        batch_size = max(1, chunk_size_on(out.device, 1 << 18) // out.shape[1])
        for start in range(0, len(group), batch_size):
            peers, effects = zip(*group[start : start + batch_size], strict=True)
            local = _stack_weighted([(effect.own_weight, effect.own) for effect in effects])
            received = (_stack_weighted([effect.received[position] for effect in effects]) for position in range(count))
            mixed, squared = mix_rows(*local, received)
            out.index_copy_(0, torch.tensor(peers, device=out.device), mixed)
            if count:
                distance[list(peers)] = (squared.cpu().double() / count).numpy()


def _stack_weighted(weighted: Sequence[tuple[float, Vector]]) -> tuple[torch.Tensor, torch.Tensor]:
    """Stack (weight, vector) pairs into weights [peers, 1] and vectors [peers, size]."""
    weights, vectors = zip(*weighted, strict=True)
    return vectors[0].new_tensor(weights).unsqueeze(1), torch.stack(vectors)
