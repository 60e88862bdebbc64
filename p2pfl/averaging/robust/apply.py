"""Applies a Byzantine-robust aggregation rule to one live peer or to all peers of a simulation at once.

Both paths give the same result up to rounding. Large models are processed in cache-sized blocks. Small models are
batched, because call overhead dominates: with 650 elements, 8 neighbors and a trimmed mean, a peer takes 22 µs in a
batch and 510 µs individually. Distances are computed from differences to the local model, which avoids catastrophic
cancellation near consensus.

If a peer receives so few models that all of them could be malicious, it keeps its local model. Otherwise a copy of the
local model replaces each missing model, so that the rule tolerates the same number of Byzantine peers regardless of
which share was lost.
"""

from collections.abc import Callable, Sequence
from functools import partial

import torch

from p2pfl.averaging.mixing.kernel import finite_and_norm, mix
from p2pfl.averaging.robust.rule import Rule, RuleInputs
from p2pfl.lazy_torch import Tensor
from p2pfl.vectors.layout import Vector

_BLOCK_SIZE = 1 << 15  # elements per block, so that the blocks of ten models fit in the L2 cache
_MAX_BATCH_ELEMENTS = 1 << 18  # total elements in one batch of peers' models
_MIN_UNBATCHED_SIZE = 1 << 15  # model size from which call overhead is negligible and peers are not batched


def aggregate_vectors(
    rule: Rule,
    local: Vector,
    local_weight: float,
    received: Sequence[tuple[float, Vector]],
    out: Vector,
    round: int = 0,
    loss: Callable[[Vector], float] | None = None,
    missing: int = 0,
    is_sparse: bool = False,
) -> float | None:
    """Aggregate the local model and the received models with a Byzantine-robust rule, writing the result to `out`.

    The result is bit-for-bit reproducible. Vectors are copied only to evaluate `loss`.

    Args:
        local_weight: Weight of the local model, including the weights of missing neighbors.
        received: Weight and vector of each neighbor, in seat order. The weights are positive and sum to 1 together with
            `local_weight`.
        out: Output with the same shape and dtype as `local`. May be one of the received vectors, which is then
            overwritten.
        loss: Function that computes a model's loss on the local data, for rules that need it.
        missing: Number of neighbors whose vectors did not arrive.
        is_sparse: Whether NaN marks elements that were not sent, as in `mix`.

    Returns:
        The mean squared distance between `local` and the received vectors, or None if none were received.
    """
    vectors = [torch.where(vector.isnan(), local, vector) if is_sparse else vector for _, vector in received]
    if not rule.has_enough_shares(len(vectors), len(vectors) + missing):
        return mix(local, 1.0, [(0.0, vector) for vector in vectors], out)

    def losses(combinations: Tensor) -> Tensor:
        """Return the loss of each linear combination of the models, given one row of coefficients for each."""
        assert loss is not None, f"rule {rule.name} needs a loss function"
        scratch = torch.empty_like(local)
        loss_values: list[float] = []
        merged = _merge_placeholder_coefficients(combinations, missing)
        for local_coefficient, *neighbor_coefficients in merged.tolist():
            mix(local, local_coefficient, list(zip(neighbor_coefficients, vectors, strict=True)), scratch)
            loss_values.append(loss(scratch))
        return torch.tensor(loss_values, dtype=torch.float64)

    squared_distances = _pairwise_squared_distances(local, vectors)
    distance = float(squared_distances[0, 1:].mean())

    # A copy of the local model, at index 0, is the placeholder for each missing neighbor.
    indices = [0] * missing + list(range(len(squared_distances)))
    squared_distances = squared_distances[indices][:, indices]
    local_weights = [local_weight / (1 + missing)] * (1 + missing)
    weights = torch.tensor([*local_weights, *(weight for weight, _ in received)], dtype=torch.float64)

    coefficients = None
    if rule.coefficients is not None:
        _, local_norm = finite_and_norm(local)
        norm = torch.tensor(local_norm, dtype=torch.float64)
        rule_inputs = RuleInputs(squared_distances, weights, norm, round, losses)
        coefficients = _merge_placeholder_coefficients(rule.coefficients(rule_inputs), missing)
    if rule.elementwise is None:
        assert coefficients is not None, (
            f"rule {rule.name} defines neither a coefficients function nor an elementwise function"
        )
        local_coefficient, *neighbor_coefficients = coefficients[0].tolist()
        return mix(local, local_coefficient, list(zip(neighbor_coefficients, vectors, strict=True)), out)

    # Apply an elementwise rule block by block, so that whole models are never stacked.
    weights = weights.to(local.dtype).unsqueeze(-1)
    for start in range(0, local.numel(), _BLOCK_SIZE):
        part = slice(start, start + _BLOCK_SIZE)
        local_blocks = [local[part]] * (1 if coefficients is not None else 1 + missing)
        values = torch.stack([*local_blocks, *(vector[part] for vector in vectors)])
        if coefficients is not None:
            values = coefficients.to(local.dtype) @ values
        out[part] = rule.elementwise(values, weights)
    return distance


def _merge_placeholder_coefficients(coefficients: Tensor, missing: int) -> Tensor:
    """Merge the coefficients of the placeholders for missing models into the coefficient of the local model.

    The placeholders are copies of the local model. The last axis shrinks by `missing`.
    """
    local_coefficient = coefficients[..., : 1 + missing].sum(dim=-1, keepdim=True)
    return torch.cat([local_coefficient, coefficients[..., 1 + missing :]], dim=-1)


def _pairwise_squared_distances(local: Vector, vectors: Sequence[Vector], dtype: torch.dtype | None = None) -> Tensor:
    """Return the pairwise squared distances between the local model and k received models, as [1 + k, 1 + k]."""
    products = torch.zeros((len(vectors), len(vectors)), dtype=torch.float64)
    for start in range(0, local.numel(), _BLOCK_SIZE):
        part = slice(start, start + _BLOCK_SIZE)
        differences = torch.stack([vector[part] for vector in vectors]).to(dtype or local.dtype).sub_(local[part])
        products += differences @ differences.T
    if dtype is None and not products.isfinite().all():
        return _pairwise_squared_distances(
            local, vectors, torch.float64
        )  # values above 1e19 overflow float32 when squared
    return _distances_from_inner_products(products)


def _distances_from_inner_products(products: Tensor) -> Tensor:
    """Compute the pairwise squared distances between the origin and k points from their inner products.

    The result has shape [..., 1 + k, 1 + k], with the origin first.
    """
    products = torch.nn.functional.pad(products, (1, 0, 1, 0))
    squared_norms = torch.diagonal(products, dim1=-2, dim2=-1)
    squared_distances = squared_norms.unsqueeze(-1) + squared_norms.unsqueeze(-2) - 2 * products
    torch.diagonal(squared_distances, dim1=-2, dim2=-1).zero_()
    return squared_distances.clamp_(min=0)


def aggregate_rows(
    rule: Rule,
    vectors: Tensor,
    neighbor_indices: Tensor,
    weights: Tensor,
    out: Tensor,
    round: int = 0,
    losses: Callable[[Tensor, Tensor], Tensor] | None = None,
) -> None:
    """Apply a Byzantine-robust aggregation rule for n peers at once and write the results to `out`.

    `vectors` and `out` may be on a GPU. The indices, the weights and the rule's coefficients stay on the CPU.

    Args:
        vectors: All models, of shape [models, size].
        neighbor_indices: Rows of `vectors` that each peer aggregates, of shape [n, 1 + k]. The peer's own row comes
            first, then its neighbors' rows in seat order, padded with -1.
        weights: Positive mixing weights of shape [n, 1 + k] that sum to 1 in each row. Entries where `neighbor_indices`
            is -1 are ignored.
        out: Output of shape [n, size]. Must not share storage with `vectors`.
        losses: Function that takes peer indices [q] and vectors [q, size], and returns the loss of each vector on the
            data of the corresponding peer. Only some rules need it.
    """
    is_present = neighbor_indices >= 0
    counts = is_present.sum(dim=1)
    for count in sorted(set(counts.tolist())):
        group = (counts == count).nonzero().squeeze(1)
        is_entry = is_present[group]
        indices = neighbor_indices[group][is_entry].view(-1, count)
        group_weights = weights[group][is_entry].view(-1, count).double()
        neighbors = count - 1
        if not rule.has_enough_shares(neighbors, neighbors):  # the share of every listed neighbor has arrived
            out[group] = vectors[indices[:, 0]]
            continue
        if vectors.shape[1] >= _MIN_UNBATCHED_SIZE and vectors.device.type == "cpu":
            for peer, row, peer_indices in zip(group.tolist(), group_weights.tolist(), indices, strict=True):
                local, *others = [vectors[index] for index in peer_indices]
                loss = None if losses is None else partial(_single_peer_loss, losses, peer)
                aggregate_vectors(rule, local, row[0], list(zip(row[1:], others, strict=True)), out[peer], round, loss)
            continue
        batch_size = max(1, _MAX_BATCH_ELEMENTS // (count * vectors.shape[1]))
        for start in range(0, len(group), batch_size):
            batch = slice(start, start + batch_size)
            out[group[batch]] = _aggregate_batch(
                rule, vectors, group[batch], indices[batch], group_weights[batch], round, losses
            )


def _single_peer_loss(losses: Callable[[Tensor, Tensor], Tensor], peer: int, vector: Vector) -> float:
    return float(losses(torch.tensor([peer]), vector.unsqueeze(0)))


def _aggregate_batch(
    rule: Rule,
    vectors: Tensor,
    peers: Tensor,
    indices: Tensor,
    weights: Tensor,
    round: int,
    losses: Callable[[Tensor, Tensor], Tensor] | None,
) -> Tensor:
    """Apply a robust aggregation rule to a batch of p peers that each aggregate m models.

    `indices` holds the row indices into `vectors` and has shape [p, m]. The result has shape [p, size].
    """
    values = vectors.index_select(0, indices.flatten().to(vectors.device)).view(*indices.shape, -1)  # [p, m, size]

    def evaluate_losses(combinations: Tensor) -> Tensor:
        assert losses is not None, f"rule {rule.name} needs a loss function"
        per_peer = combinations.shape[1]
        return losses(peers.repeat_interleave(per_peer), (combinations.to(values) @ values).flatten(0, 1)).view(
            -1, per_peer
        )

    if rule.coefficients is not None:
        differences = values[:, 1:] - values[:, :1]
        products = (differences @ differences.mT).cpu().double()  # some devices do not support float64
        if not products.isfinite().all():
            differences = differences.cpu().double()
            products = differences @ differences.mT  # retry in float64, as in `_pairwise_squared_distances`
        squared_distances = _distances_from_inner_products(products)
        norm = torch.linalg.vector_norm(values[:, 0], dim=-1).cpu().double()
        values = (
            rule.coefficients(RuleInputs(squared_distances, weights, norm, round, evaluate_losses)).to(values) @ values
        )
    if rule.elementwise is None:
        return values.squeeze(1)
    return rule.elementwise(values.transpose(0, 1), weights.to(values).T.unsqueeze(-1))
