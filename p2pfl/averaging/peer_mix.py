"""Averages one peer's model shares for a round, using mixing weights, a secure aggregation sum or a robust rule.

Live peers and all simulation engines call `mix_peer`. The faster batched kernels also fall back to it for any peer that
has a diverged model among its shares.

A diverged share is left out, and its weight is added to the local share. If the local model has diverged, the peer
continues as if it had not trained in this round.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from p2pfl.averaging.mixing.divergence import NO_DIVERGENCE, check_divergence, model_norm
from p2pfl.averaging.mixing.kernel import block_slices, distance_between_means, is_finite, mix, mix_with_sum
from p2pfl.averaging.robust.apply import aggregate_vectors
from p2pfl.averaging.robust.rule import Rule
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector


class MixInputs(NamedTuple):
    """The local and received model shares that one peer averages in a round.

    Attributes:
        own: This peer's share.
        own_weight: Mixing weight of this peer's share.
        received: Weight and share of each neighbor, in seat order.
        steps: Number of new local steps in each share, local share first (see `divergence.check_divergence`).
        senders: Senders of the received shares, or contributors to the masked sum. Used only to report diverged models.
        total: With secure aggregation, the sum of the neighbors' weights and the weighted sum of their shares.
        since: This peer's share at the time the received shares were sent, if it has changed since (see `kernel.mix`).
        as_sent: This peer's share as the neighbors received it, if a compressor quantized it.
        sparse: Whether NaN marks elements that were not sent.
        neighbor_sum_count: Number of received shares that come from other peers. Set only if each share is a multiple
            of a model followed by its count.
        own_position: Number of received shares that are added before the local one.
    """

    own: Vector
    own_weight: float
    received: Sequence[tuple[float, Vector]]
    steps: Sequence[float] = ()
    senders: Sequence[PeerId] = ()
    total: tuple[float, Vector] | None = None
    since: Vector | None = None
    as_sent: Vector | None = None
    sparse: bool = False
    neighbor_sum_count: int | None = None
    own_position: int = 0


class DivergenceGuard(NamedTuple):
    """The inputs that a peer needs to detect diverged models and to replace its own model if that has diverged.

    Attributes:
        start_parameters: Parameters at the start of the round. The same number of leading elements is checked in each
            share.
        untrained_share: Function that computes the local share as if the peer had not trained in this round.
        trained: Parameters after training. Set only if the local share is the neighbors' approximate replica of them.
        norms: Norms of the parameters in the local and the received shares, or empty if they must be measured.
        start_buffers: Buffers at the start of the round, if any. They follow the parameters in each share.
    """

    start_parameters: Vector
    untrained_share: Callable[[], Vector]
    trained: Vector | None = None
    norms: Sequence[float] = ()
    start_buffers: Vector | None = None

    def start_model(self) -> Vector:
        """Return the parameters and buffers at the start of the round."""
        if self.start_buffers is None:
            return self.start_parameters
        return torch.cat([self.start_parameters, self.start_buffers])

    def has_diverged_buffers(self, share: Vector) -> bool:
        """Return whether the buffers were finite at the start of the round, but are not finite in a dense share."""
        if self.start_buffers is None:
            return False
        begin = self.start_parameters.shape[0]
        buffers = share[begin : begin + self.start_buffers.shape[0]]
        return not is_finite(buffers) and is_finite(self.start_buffers)


class RobustCall(NamedTuple):
    """A robust aggregation rule and its arguments for one peer and round, as passed to `aggregate_vectors`."""

    rule: Rule
    round: int
    loss: Callable[[Vector], float] | None
    missing: int = 0


class MixResult(NamedTuple):
    """The result of averaging one peer's model with its neighbors' models."""

    distance: float | None  # mean squared distance to the neighbors' models, or None without neighbors
    excluded_peers: tuple[PeerId, ...] = ()  # senders of diverged models, or all senders of a diverged masked sum
    local_diverged: bool = False  # whether the local model had diverged


def mix_peer(
    inputs: MixInputs,
    out: Vector,
    guard: DivergenceGuard | None = None,
    robust: RobustCall | None = None,
    size: int | None = None,
) -> MixResult:
    """Average one peer's model share with its neighbors' shares and write the result to `out`.

    Args:
        out: Output buffer. May be one of the received shares.
        guard: Inputs for the divergence check, or None to skip the check.
        robust: Robust aggregation rule to apply, or None for a plain weighted average.
        size: Number of leading elements of a share that hold the model. Defaults to the full share.
    """
    if inputs.total is not None:
        return _mix_masked_sum(inputs, inputs.total, out, guard)
    filtered, diverged, local_diverged = (inputs, (), False) if guard is None else _drop_diverged(inputs, guard)
    if robust is not None:  # the rule filters the received shares itself
        rule, round, loss, missing = robust
        local_share, weight = filtered.own, inputs.own_weight
        distance = aggregate_vectors(
            rule, local_share, weight, inputs.received, out, round, loss, missing, inputs.sparse
        )
        return MixResult(distance, (), local_diverged)
    excluded_peers = tuple(inputs.senders[index] for index in diverged if index < len(inputs.senders))
    return MixResult(_mix_weighted(filtered, out, size or out.shape[0]), excluded_peers, local_diverged)


def _drop_diverged(inputs: MixInputs, guard: DivergenceGuard) -> tuple[MixInputs, tuple[int, ...], bool]:
    """Remove diverged models from the shares that a peer is about to average.

    Returns:
        The remaining shares, the indices of the received shares that diverged, and whether the local model diverged.
    """
    start_parameters = guard.start_parameters
    trained = guard.trained
    received = inputs.received

    def norm(share: Vector) -> float:
        """Return the norm of the parameters in a share, or infinity if its buffers have diverged."""
        is_dense = share is inputs.own or not inputs.sparse
        if is_dense and guard.has_diverged_buffers(share):
            return math.inf
        values = share[: start_parameters.shape[0]]
        if not is_dense and trained is None:  # replicas have no missing elements
            values = torch.where(values.isnan(), start_parameters, values)
        if inputs.neighbor_sum_count is None:
            return model_norm(values)
        return model_norm(values) / float(share[-1])  # the share is a multiple of a model, followed by its count

    norms = [math.inf if math.isnan(known) else known for known in guard.norms]
    if not norms:
        local_norm = max(norm(inputs.own), 0.0 if trained is None else model_norm(trained))
        norms = [local_norm, *(norm(neighbor_share) for _, neighbor_share in received)]
    divergence = check_divergence(norms, lambda: model_norm(start_parameters), inputs.steps)
    if divergence == NO_DIVERGENCE:
        return inputs, (), False

    local_share, local_weight = inputs.own, inputs.own_weight
    if divergence.local_diverged:
        local_share = guard.untrained_share()
        inputs = inputs._replace(own=local_share, as_sent=None, since=None if inputs.since is None else local_share)

    if divergence.local_diverged and trained is not None:
        # The replica has diverged, so there is no reference to compare with.
        local_weight, received = 1.0, []
    elif inputs.neighbor_sum_count is not None:  # the total weight must be preserved, so substitute the local model
        received = list(received)
        for index in divergence.diverged_indices:
            weight, share = received[index]
            substitute = local_share * (share[-1] / local_share[-1])
            if index >= inputs.neighbor_sum_count:
                # A reclaimed part must not repeat this round's training, which the local share contains in full.
                start_model = guard.start_model()
                substitute[: start_model.shape[0]] = start_model * share[-1]
            received[index] = weight, substitute
    else:  # the local model takes over the weights of the diverged ones
        local_weight += math.fsum(received[index][0] for index in divergence.diverged_indices)
        received = [entry for index, entry in enumerate(received) if index not in divergence.diverged_indices]
    return (
        inputs._replace(own_weight=local_weight, received=received),
        divergence.diverged_indices,
        divergence.local_diverged,
    )


def _mix_masked_sum(
    inputs: MixInputs, total: tuple[float, Vector], out: Vector, guard: DivergenceGuard | None
) -> MixResult:
    """Average the local share with the neighbors' secure aggregation sum, dropping the whole sum if it diverged."""
    total_weight, neighbor_sum = total
    local_share = inputs.own
    steps = inputs.steps
    divergence = NO_DIVERGENCE
    if guard is not None and total_weight:
        size = guard.start_parameters.shape[0]
        step_counts = (steps[0], math.fsum(steps[1:]) / (len(steps) - 1)) if len(steps) > 1 else ()
        local_norm = math.inf if guard.has_diverged_buffers(local_share) else model_norm(local_share[:size])
        divergence = check_divergence(
            (local_norm, model_norm(neighbor_sum[:size]) / total_weight),
            lambda: model_norm(guard.start_parameters),
            step_counts,
        )
        local_share = guard.untrained_share() if divergence.local_diverged else local_share
    if divergence.diverged_indices:
        return MixResult(
            mix(local_share, inputs.own_weight + total_weight, [], out),
            tuple(inputs.senders),
            divergence.local_diverged,
        )
    return MixResult(
        mix_with_sum(local_share, inputs.own_weight, neighbor_sum, total_weight, out), (), divergence.local_diverged
    )


def _mix_weighted(inputs: MixInputs, out: Vector, size: int) -> float | None:
    """Write the weighted sum of the model shares to `out` and return the mean squared distance to the neighbors."""
    # Mix the local share as the neighbors received it, and add its quantization error back afterward. Otherwise the
    # error would shift the network average every round and accumulate in the algorithms' corrections.
    local_share = inputs.own if inputs.as_sent is None else inputs.as_sent
    distance_of_means = None
    if inputs.neighbor_sum_count is not None:  # compute this first, because `out` may be one of the received shares
        distance_of_means = distance_between_means(
            local_share[:size],
            float(local_share[size]),
            [neighbor_share for _, neighbor_share in inputs.received[: inputs.neighbor_sum_count]],
        )
    if out.shape[0] == size:
        distance = mix(
            local_share, inputs.own_weight, inputs.received, out, inputs.sparse, inputs.since, inputs.own_position
        )
    else:
        models = [(weight, neighbor_share[:size]) for weight, neighbor_share in inputs.received]
        distance = mix(local_share[:size], inputs.own_weight, models, out[:size], inputs.sparse, inputs.since)
        mix(
            local_share[size:],
            inputs.own_weight,
            [(weight, neighbor_share[size:]) for weight, neighbor_share in inputs.received],
            out[size:],
        )
    if inputs.as_sent is not None:
        for block in block_slices(out):
            out[block] += inputs.own[block] - inputs.as_sent[block]
    return distance if inputs.neighbor_sum_count is None else distance_of_means
