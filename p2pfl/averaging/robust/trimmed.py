"""Coordinate-wise trimmed mean and median, which discard the largest and smallest values of each parameter.

Values are ordered with a sorting network, a fixed sequence of comparisons that are each applied to all elements of two
models at once. This is ten times faster than sorting the values of each element separately.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache

from p2pfl.averaging.robust.rule import Rule
from p2pfl.averaging.robust.tolerance import make_tolerance_functions
from p2pfl.lazy_torch import Tensor, torch


def trimmed_mean(attackers: int | None = None) -> Rule:
    """Discard the largest and smallest values of each parameter, and average the remaining values.

    `attackers` values are discarded at each end, and the average uses the mixing weights. By default, half of the
    neighbors are assumed to be attackers, which gives the median.

    Source: Yin et al., "Byzantine-robust distributed learning: towards optimal statistical rates", ICML 2018,
        definition 2.
    """
    return _make_trimming_rule("trimmed-mean", attackers, lambda attacker_count, model_count: attacker_count)


def median(attackers: int | None = None) -> Rule:
    """Take the median of each parameter across the models.

    With an even number of models, the middle two values are averaged. With attackers=0, the rule is disabled and all
    models are averaged.

    Source: Yin et al., "Byzantine-robust distributed learning: towards optimal statistical rates", ICML 2018,
        definition 1.
    """
    return _make_trimming_rule(
        "median", attackers, lambda attacker_count, model_count: (model_count - 1) // 2 if attacker_count else 0
    )


def _make_trimming_rule(name: str, attackers: int | None, trim: Callable[[int, int], int]) -> Rule:
    assumed_attackers, check_neighbors = make_tolerance_functions(name, attackers)

    def elementwise(values: Tensor, weights: Tensor) -> Tensor:
        return weighted_trimmed_mean(values, weights, trim(assumed_attackers(len(values) - 1), len(values)))

    return Rule(name, assumed_attackers, check_neighbors, elementwise=elementwise)


def weighted_trimmed_mean(values: Tensor, weights: Tensor, trim: int) -> Tensor:
    """Compute the weighted mean across m models, excluding the `trim` largest and smallest values of each element.

    Args:
        values: Stacked models of shape [m, ..., size]. This tensor is overwritten.
        weights: Weights of shape [m, ..., 1].
    """
    count = len(values)
    # The local weight is computed as 1 minus the others, so equal weights may differ in their last bits.
    has_equal_weights = torch.allclose(weights, weights[:1], rtol=1e-5, atol=0)
    return (
        _trimmed_sum(values, trim).div_(count - 2 * trim)
        if has_equal_weights
        else _trimmed_mean_unequal_weights(values, weights, trim)
    )


def _trimmed_sum(values: Tensor, trim: int) -> Tensor:
    """Sum across models, excluding the `trim` largest and smallest values of each element."""
    rows, scratch = list(values.unbind()), torch.empty_like(values[0])
    for low, high in trimming_network(len(rows), trim):
        torch.minimum(rows[low], rows[high], out=scratch)
        torch.maximum(rows[low], rows[high], out=rows[high])
        rows[low], scratch = scratch, rows[low]
    total = rows[trim]
    for row in rows[trim + 1 : len(rows) - trim]:
        total.add_(row)
    return total


def _trimmed_mean_unequal_weights(values: Tensor, weights: Tensor, trim: int) -> Tensor:
    """Compute the elementwise trimmed mean for unequal weights, sorting the weights along with the values."""
    rows, row_weights = list(values.unbind()), list(weights.expand_as(values).clone().unbind())
    scratch, weight_shift = torch.empty_like(rows[0]), torch.empty_like(rows[0])
    for low, high in trimming_network(len(rows), trim):
        torch.gt(rows[low], rows[high], out=weight_shift)  # 1 where the two values are swapped
        weight_shift.mul_(torch.sub(row_weights[high], row_weights[low], out=scratch))
        row_weights[low].add_(weight_shift)
        row_weights[high].sub_(weight_shift)
        torch.minimum(rows[low], rows[high], out=scratch)
        torch.maximum(rows[low], rows[high], out=rows[high])
        rows[low], scratch = scratch, rows[low]
    total, weight = rows[trim].mul_(row_weights[trim]), row_weights[trim]
    for row, row_weight in zip(
        rows[trim + 1 : len(rows) - trim], row_weights[trim + 1 : len(rows) - trim], strict=True
    ):
        total.addcmul_(row, row_weight)
        weight.add_(row_weight)
    return total / weight


@lru_cache(maxsize=256)
def trimming_network(count: int, trim: int) -> tuple[tuple[int, int], ...]:
    """Return the index pairs of a partial sorting network that moves the `trim` extreme values to each end.

    Comparisons that only reorder values within the middle or within one end are omitted.
    """
    sections: list[int | None] = [*[0] * trim, *[1] * (count - 2 * trim), *[2] * trim]
    needed = []
    for low, high in reversed(tuple(_sorting_network(count))):
        if sections[low] is None or sections[low] != sections[high]:
            sections[low] = sections[high] = None
            needed.append((low, high))
    return tuple(reversed(needed))


def _sorting_network(count: int) -> Iterator[tuple[int, int]]:
    """Yield the index pairs to compare in a complete sorting network for `count` values.

    Source: Knuth, "The art of computer programming", volume 3, 5.2.2, algorithm M.
    """
    top = 1 << max(0, (count - 1).bit_length() - 1)
    block = top
    while block:
        step = top
        rest = 0
        distance = block
        while True:
            yield from ((index, index + distance) for index in range(count - distance) if index & block == rest)
            if step == block:
                break
            distance = step - block
            step = step >> 1
            rest = block
        block >>= 1
