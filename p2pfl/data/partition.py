"""Partitions a dataset among peers, either IID or skewed by class, size or origin.

Every sample belongs to exactly one partition, unless a fixed number of samples per partition is requested. The same
seed produces the same partitions on every machine with the same NumPy version, so each peer can compute its partition
independently.
"""

from collections.abc import Sequence
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.errors import DataError
from p2pfl.printable import pluralize

Indices: TypeAlias = npt.NDArray[np.int64]  # [k] sample indices in ascending order

FILLED_SIZE = 2  # BatchNorm cannot train on a single sample
_MAX_DRAWS = 1000
_DRAWS_AT_ONCE = 100
_GROUP_PARTS = 10  # equal Dirichlet partitions that divide one pool of samples, as in the papers' code
# NumPy's Dirichlet sampler underflows or overflows outside this range. At the lower end, each partition already has a
# single class. At the upper end, the partitions are already uniform.
_ALPHA_RANGE = (1e-3, 1e6)


def split_iid(n: int, parts: int, key: int) -> tuple[Indices, ...]:
    """Shuffle the sample indices and split them into partitions whose sizes differ by at most one.

    Args:
        n: The number of samples.
        parts: The number of partitions.
        key: The random seed.

    Raises:
        DataError: If `parts` is less than 1 or greater than `n`.
    """
    _check_partition_count(n, parts)
    order = np.random.default_rng(key).permutation(n)
    return tuple(np.sort(piece) for piece in np.array_split(order, parts))


def split_dirichlet(
    labels: npt.NDArray[Any], parts: int, alpha: float, key: int, min_samples: int = 1, notes: list[str] | None = None
) -> tuple[Indices, ...]:
    """Partition samples with label skew, splitting each class by proportions drawn from Dirichlet(alpha).

    The proportions are redrawn, up to 1,000 times, until every partition has at least `min_samples` samples. With a
    small alpha and many partitions, the result is therefore slightly more balanced than the distribution implies.
    If no draw succeeds, the last one is used, and its small partitions are filled with random samples of the others,
    to at least two samples each if there are enough.

    Args:
        labels: The class of each sample, shape [n], as integers, booleans or strings.
        parts: The number of partitions.
        alpha: The concentration parameter. Smaller values increase the skew: with 0.1, a partition has one to three of
            ten classes, and 100 is nearly IID.
        key: The random seed.
        min_samples: The minimum partition size. A larger value avoids peers with very little data, but needs more
            draws.
        notes: A list that receives a message for the user if partitions were filled.

    Raises:
        DataError: If `alpha`, `parts` or `labels` is invalid, or there are too few samples.

    Source: Hsu, Qi and Brown, "Measuring the effects of non-identical data distribution for federated visual
    classification", 2019, section 3, with the per-class split of Yurochkin et al., "Bayesian nonparametric federated
    learning of neural networks", 2019, section 4.
    """
    _check_class_labels(labels)
    _check_alpha(alpha)
    n = len(labels)
    _check_partition_count(n, parts)
    if min_samples * parts > n:
        raise DataError(
            f"cannot split {pluralize(n, 'sample')} into {parts} partitions of at least "
            f"{pluralize(min_samples, 'sample')} each. Use at most {n // min_samples} partitions."
        )
    rng = np.random.default_rng(key)
    classes, inverse, sizes = np.unique(labels, return_inverse=True, return_counts=True)
    for _ in range(_MAX_DRAWS):
        ends = _draw_partition_ends(rng, sizes, parts, alpha)
        if np.diff(ends, prepend=0, axis=1).sum(axis=0).min() >= min_samples:
            break
    else:
        min_samples = max(min_samples, min(FILLED_SIZE, n // parts))
    owner = np.empty(n, dtype=np.int64)
    for c in range(len(classes)):
        members = rng.permutation(np.flatnonzero(inverse == c))
        owner[members] = np.repeat(np.arange(parts), np.diff(ends[c], prepend=0))
    filled = _fill_small_partitions(owner, parts, min_samples, rng)
    if filled and notes is not None:
        notes.append(
            f"alpha = {alpha:g} would leave {filled} of {parts} peers with fewer than "
            f"{pluralize(min_samples, 'sample')}, so they get random samples from the others."
        )
    return tuple(np.flatnonzero(owner == part) for part in range(parts))


def split_samples(
    n: int, labels: npt.NDArray[Any] | None, parts: int, alpha: float | None, key: int, notes: list[str] | None = None
) -> tuple[Indices, ...]:
    """Partition samples IID, or with Dirichlet label skew if `alpha` is set.

    Args:
        n: The number of samples.
        labels: The class of each sample, shape [n], or None for regression.
        parts: The number of partitions.
        alpha: The Dirichlet concentration (see `split_dirichlet`), or None for equal IID partitions.
        key: The random seed.
        notes: See `split_dirichlet`.

    Raises:
        DataError: If `alpha` is set for regression data, or the requested split is impossible.
    """
    if alpha is None:
        return split_iid(n, parts, key)
    if labels is None:
        raise DataError(
            "alpha splits the data by class, but regression targets have no classes. Omit alpha to split the data "
            "into equal partitions."
        )
    if len(labels) != n:
        raise DataError(
            f"got {pluralize(len(labels), 'label')} for {pluralize(n, 'sample')}. Provide one label per sample."
        )
    return split_dirichlet(labels, parts, alpha, key, notes=notes)


def split_by_shards(labels: npt.NDArray[Any], parts: int, each: int, key: int, samples: int = 0) -> tuple[Indices, ...]:
    """Sort the samples by class, cut them into equal shards, and assign random shards to each partition.

    Args:
        labels: The class of each sample, or a numeric value to sort by, shape [n].
        parts: The number of partitions.
        each: The number of shards per partition. With 2, most partitions have two classes. More shards make the
            partitions more balanced.
        key: The random seed for shuffling the shards and the samples within each class.
        samples: The size of each partition, or 0 to use every sample once. With a fixed size, the shards are spread
            evenly over the sorted samples, and overlap if there are too few samples.

    Raises:
        DataError: If there are fewer samples than shards.

    Source: McMahan et al., "Communication-efficient learning of deep networks from decentralized data", 2017,
    section 3.
    """
    n = len(labels)
    if each < 1:
        raise DataError(
            f"the number of shards per partition must be at least 1, got {each}. For example, use shards:each=2."
        )
    _check_partition_count(n, parts)
    rng = np.random.default_rng(key)
    order = rng.permutation(n)
    order = order[np.argsort(labels[order], kind="stable")]
    count = parts * each
    if not samples and count > n:
        raise DataError(
            f"cannot split {pluralize(n, 'sample')} into {count} shards. Use at most {pluralize(n // parts, 'shard')} "
            "per partition."
        )
    if 0 < samples < each:
        raise DataError(
            f"cannot split a partition of {pluralize(samples, 'sample')} into {each} shards. Use at least "
            f"{pluralize(each, 'sample')} per partition."
        )
    assignments = rng.permutation(count).reshape(parts, each)
    if not samples:
        pieces = np.array_split(order, count)
        return tuple(np.sort(np.concatenate([pieces[shard] for shard in shard_ids])) for shard_ids in assignments)
    sizes = [len(piece) for piece in np.array_split(np.arange(samples), each)]  # shard sizes within a partition

    def take_windows(shard_ids: Indices) -> Indices:
        positions = (shard_ids / max(1, count - 1)).tolist()
        return np.concatenate(
            [_take_window(order, position, size) for position, size in zip(positions, sizes, strict=True)]
        )

    return tuple(np.sort(take_windows(shard_ids)) for shard_ids in assignments)


def split_by_quantity(n: int, parts: int, alpha: float, key: int, samples: int = 0) -> tuple[Indices, ...]:
    """Split shuffled samples into partitions whose sizes are drawn from Dirichlet(alpha).

    Every partition gets at least one sample.

    Args:
        n: The number of samples.
        parts: The number of partitions.
        alpha: The concentration parameter. Smaller values make the sizes more unequal.
        key: The random seed.
        samples: The average partition size, or 0 to use every sample once. With a fixed average, each partition is
            drawn independently from all samples.

    Raises:
        DataError: If `alpha` is out of range, or there are fewer samples than partitions.

    Source: Li et al., "Federated learning on non-IID data silos: an experimental study", 2022, section 4.3.
    """
    _check_alpha(alpha)
    _check_partition_count(n, parts)
    rng = np.random.default_rng(key)
    total = samples * parts or n
    # Each partition gets one sample. The rest are divided by the drawn proportions, rounded so that all are used.
    ends = np.floor(rng.dirichlet(np.full(parts, alpha)).cumsum() * (total - parts)).astype(np.int64)
    ends[-1] = total - parts
    sizes = 1 + np.diff(ends, prepend=0)
    if samples:
        all_indices = np.arange(n)
        return tuple(_sample_indices(all_indices, int(size), rng) for size in sizes)
    order = rng.permutation(n)
    return tuple(np.sort(piece) for piece in np.split(order, sizes.cumsum()[:-1]))


def split_by_group(groups: npt.NDArray[Any], parts: int, key: int, samples: int = 0) -> tuple[Indices, ...]:
    """Partition samples so that each group stays in one partition.

    Groups are assigned from largest to smallest, each to the partition that currently has the fewest samples.

    Args:
        groups: The group of each sample, such as a hospital, writer or device, shape [n].
        parts: The number of partitions.
        key: The random seed that determines which peer gets which groups.
        samples: The number of samples to draw for each partition from its groups, or 0 to use all samples.

    Raises:
        DataError: If there are fewer groups than partitions.
    """
    values, inverse, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    _check_partition_count(len(groups), parts)
    if len(values) < parts:
        raise DataError(
            f"the data has only {pluralize(len(values), 'group')} for {parts} partitions. Use at most "
            f"{pluralize(len(values), 'partition')}."
        )
    rng = np.random.default_rng(key)
    permutation = rng.permutation(parts)
    partition_sizes = np.zeros(parts, dtype=np.int64)
    owner = np.empty(len(values), dtype=np.int64)
    for group in np.argsort(-sizes, kind="stable"):
        smallest = int(partition_sizes.argmin())
        partition_sizes[smallest] += sizes[group]
        owner[group] = permutation[smallest]
    owners = owner[inverse]
    pools = [np.flatnonzero(owners == part) for part in range(parts)]
    return tuple(_sample_indices(pool, samples, rng) for pool in pools) if samples else tuple(pools)


def split_equal_iid(n: int, parts: int, samples: int, key: int) -> tuple[Indices, ...]:
    """Give each partition `samples` random samples. No sample is used again until all have been used.

    If the partitions add up to `n`, they are those of `split_iid`.

    Raises:
        DataError: If the dataset is empty or `parts` is less than 1.
    """
    _check_partition_count(n, min(parts, 1))
    return tuple(map(np.sort, _deal_samples(n, [samples] * parts, np.random.default_rng(key))))


def split_equal_dirichlet(
    labels: npt.NDArray[Any], parts: int, alpha: float, samples: int, key: int
) -> tuple[Indices, ...]:
    """Give each partition `samples` samples with label skew. No sample is used again until all have been used.

    Groups of ten partitions each get a random pool. Every class of a pool is divided by proportions from
    Dirichlet(alpha) among the partitions that are not yet full. The results are joined, and cut into equal partitions.

    Raises:
        DataError: If `alpha`, `parts` or `labels` is invalid.

    Source: the code of Lin et al., "Quasi-global momentum", 2021, and of Vogels et al., "RelaySum for decentralized
    deep learning on heterogeneous data", 2021.
    """
    _check_class_labels(labels)
    _check_alpha(alpha)
    _check_partition_count(len(labels), min(parts, 1))
    rng = np.random.default_rng(key)
    groups = [min(_GROUP_PARTS, parts - first) for first in range(0, parts, _GROUP_PARTS)]
    if parts > 1 and groups[-1] == 1:  # a partition with a pool of its own would have no skew
        groups[-2:] = [_GROUP_PARTS + 1]
    partitions: list[Indices] = []
    for group, pool in zip(groups, _deal_samples(len(labels), [group * samples for group in groups], rng), strict=True):
        by_class = pool[np.argsort(labels[pool], kind="stable")]
        counts = _draw_balanced_counts(rng, np.unique(labels[pool], return_counts=True)[1], group, alpha)
        owners = np.repeat(np.tile(np.arange(group), len(counts)), counts.ravel())
        partitions += map(np.sort, np.split(by_class[np.argsort(owners, kind="stable")], group))
    return tuple(partitions)


def sample_iid(n: int, parts: int, samples: int, key: int) -> tuple[Indices, ...]:
    """Draw a fixed number of samples for each partition, independently and uniformly from the whole dataset.

    A partition contains duplicates only if `samples` is greater than `n`.

    Raises:
        DataError: If the dataset is empty or `parts` is less than 1.
    """
    _check_partition_count(n, min(parts, 1))
    all_indices = np.arange(n)
    rng = np.random.default_rng(key)
    return tuple(_sample_indices(all_indices, samples, rng) for _ in range(parts))


def sample_dirichlet(labels: npt.NDArray[Any], parts: int, alpha: float, samples: int, key: int) -> tuple[Indices, ...]:
    """Draw a fixed number of samples for each partition, with Dirichlet-distributed class proportions.

    The proportions are drawn from Dirichlet(alpha · k · p), where k is the number of classes and p is the vector of
    class frequencies.

    Args:
        labels: The class of each sample, shape [n].
        parts: The number of partitions.
        alpha: The concentration parameter, as in `split_dirichlet`.
        samples: The size of each partition. Samples are repeated if a class has too few.
        key: The random seed.

    Raises:
        DataError: If `alpha` or `parts` is out of range.

    Source: Hsu, Qi and Brown, "Measuring the effects of non-identical data distribution for federated visual
    classification", 2019, section 3.
    """
    _check_class_labels(labels)
    _check_alpha(alpha)
    _check_partition_count(len(labels), min(parts, 1))
    rng = np.random.default_rng(key)
    classes, inverse, sizes = np.unique(labels, return_inverse=True, return_counts=True)
    pools = [np.flatnonzero(inverse == c) for c in range(len(classes))]
    proportions = rng.dirichlet(alpha * len(classes) * sizes / sizes.sum(), size=parts)
    counts = [rng.multinomial(samples, p) for p in proportions]
    return tuple(
        np.sort(
            np.concatenate([_sample_indices(pool, int(k), rng) for pool, k in zip(pools, class_counts, strict=True)])
        )
        for class_counts in counts
    )


def union_of_partitions(parts: Sequence[Indices]) -> Indices:
    """Return the sorted union of the sample indices of all partitions."""
    return np.unique(np.concatenate(parts))


def _sample_indices(pool: Indices, count: int, rng: np.random.Generator) -> Indices:
    """Draw `count` indices from `pool` and return them sorted.

    If the pool is too small, its indices are repeated as evenly as possible.
    """
    repeats, remainder = divmod(count, len(pool))
    chosen = rng.choice(pool, remainder, replace=False)
    return np.sort(np.concatenate([*[pool] * repeats, chosen]))


def _deal_samples(n: int, sizes: Sequence[int], rng: np.random.Generator) -> list[Indices]:
    """Deal pieces of the given sizes from the shuffled indices, which are shuffled again when they run out.

    A piece has duplicates only if it is larger than `n`.
    """
    pieces = []
    deck = rng.permutation(n)
    for size in sizes:
        repeats, remainder = divmod(size, n)
        if len(deck) < remainder:
            shuffled = rng.permutation(n)
            is_left = np.isin(shuffled, deck)
            deck = np.concatenate([deck, shuffled[~is_left], shuffled[is_left]])
        pieces.append(np.concatenate([deck[:remainder], *(rng.permutation(n) for _ in range(repeats))]))
        deck = deck[remainder:]
    return pieces


def _draw_balanced_counts(rng: np.random.Generator, sizes: Indices, parts: int, alpha: float) -> Indices:
    """Divide classes of the given sizes, and return the number of samples of each class and partition [classes, parts].

    The result is the first draw that gives every partition half of its share. If no draw does, it is the draw with
    the largest smallest partition.
    """
    share = sizes.sum() / parts
    shape = (_DRAWS_AT_ONCE, parts)
    candidates = []
    for _ in range(_MAX_DRAWS // _DRAWS_AT_ONCE):
        counts = np.zeros((len(sizes), *shape), dtype=np.int64)
        totals = np.zeros(shape, dtype=np.int64)
        for position, size in enumerate(sizes):
            # These are the logarithms of Gamma(alpha) variables, which would underflow for a small alpha.
            logarithms = np.log(rng.standard_gamma(alpha + 1, shape)) - rng.standard_exponential(shape) / alpha
            logarithms[totals >= share] = -np.inf
            weights = np.exp(logarithms - logarithms.max(axis=1, keepdims=True)).cumsum(axis=1)
            ends = np.rint(weights / weights[:, -1:] * size).astype(np.int64)
            counts[position] = np.diff(ends, prepend=0, axis=1)
            totals += counts[position]
        smallest = np.minimum(totals.min(axis=1), share // 2)
        candidates.append((smallest.max(), counts[:, smallest.argmax()]))
        if smallest.max() == share // 2:
            break
    return max(candidates, key=lambda candidate: candidate[0])[1]


def _take_window(order: Indices, position: float, size: int) -> Indices:
    """Return `size` consecutive entries of `order` at a relative position from 0 (start) to 1 (end).

    Entries are repeated if `order` is shorter than `size`.
    """
    repeats, remainder = divmod(size, len(order))
    start = round(position * (len(order) - remainder))
    return np.concatenate([*[order] * repeats, order[start : start + remainder]])


def _draw_partition_ends(rng: np.random.Generator, sizes: Indices, parts: int, alpha: float) -> Indices:
    """Draw the end offset of each partition within the samples of each class, shape [classes, parts].

    One random offset per class makes the rounding unbiased. Rounding down would assign rare classes to the last
    partition.
    """
    cumulative = rng.dirichlet(np.full(parts, alpha), size=len(sizes)).cumsum(axis=1)
    ends: Indices = np.floor(cumulative * sizes[:, None] + rng.random((len(sizes), 1))).astype(np.int64)
    ends = np.minimum(ends, sizes[:, None])
    ends[:, -1] = sizes
    return ends


def _fill_small_partitions(owner: Indices, parts: int, min_samples: int, rng: np.random.Generator) -> int:
    """Move random samples to the partitions with fewer than `min_samples`, and return the number of those partitions.

    Args:
        owner: The partition of each sample, shape [n], which is changed in place.
    """
    sizes = np.bincount(owner, minlength=parts)
    small = np.flatnonzero(sizes < min_samples)
    if not len(small):
        return 0
    candidates = iter(rng.permutation(len(owner)))
    for part in np.repeat(small, min_samples - sizes[small]):
        sample = next(index for index in candidates if sizes[owner[index]] > min_samples)
        sizes[owner[sample]] -= 1
        owner[sample] = part
    return len(small)


def _check_class_labels(labels: npt.NDArray[Any]) -> None:
    if labels.ndim != 1 or labels.dtype.kind == "f":
        raise DataError(
            "a Dirichlet split requires one class label per sample. Omit alpha to split the data into equal partitions."
        )


def _check_alpha(alpha: float) -> None:
    if not _ALPHA_RANGE[0] <= alpha <= _ALPHA_RANGE[1]:
        raise DataError(
            f"alpha={alpha:g} is out of range. Use a value from {_ALPHA_RANGE[0]:g} to {_ALPHA_RANGE[1]:g}."
        )


def _check_partition_count(n: int, parts: int) -> None:
    if parts < 1:
        raise DataError(f"the number of partitions must be at least 1, got {parts}")
    if parts > n:
        raise DataError(
            f"cannot split {pluralize(n, 'sample')} into {parts} partitions. Use at most {pluralize(n, 'partition')}."
        )
