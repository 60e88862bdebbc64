"""Computes the first elements of `torch.randperm` for many seeds at once, without shuffling the other elements.

On the CPU, PyTorch runs a Fisher-Yates shuffle from the front, with numbers from the Mersenne Twister MT19937. PyTorch
does not promise that, so a sample of every result is compared with `torch.randperm`, which is used if they differ.
"""

import math
from collections.abc import Sequence
from typing import TypeAlias

import numpy as np
import numpy.typing as npt
import torch

_Integers: TypeAlias = npt.NDArray[np.int64]

_MIN_SEEDS = 256  # `torch.randperm` is faster for fewer seeds
_MAX_LENGTH = 64  # and for longer prefixes
_CHECKED_SEEDS = 8  # for each distinct count
_SEEDS_PER_CHUNK = 1 << 14  # so that their words stay in the CPU cache
_TWIST_OFFSET = 397  # output i of MT19937 depends on the words i, i + 1 and i + 397 of its state


def permutation_prefixes(
    seeds: _Integers, counts: Sequence[int], length: int, is_like_loader: bool = False
) -> _Integers:
    """Return `length` leading elements of `torch.randperm(counts[i])` for each of `seeds[i]`, as [i, seed, length].

    A shorter permutation is followed by zeros. With `is_like_loader`, each generator first draws one 64-bit number.
    """
    if seeds.size >= _MIN_SEEDS and length <= _MAX_LENGTH and not is_like_loader:
        prefixes = _shuffle_fronts(seeds, counts, length)
        distinct_counts, rows = np.unique(counts, return_index=True)
        expected = _draw_with_torch(seeds[rows, :_CHECKED_SEEDS], distinct_counts.tolist(), length)
        if np.array_equal(prefixes[rows, :_CHECKED_SEEDS], expected):
            return prefixes
    return _draw_with_torch(seeds, counts, length, is_like_loader)


def _draw_with_torch(seeds: _Integers, counts: Sequence[int], length: int, is_like_loader: bool = False) -> _Integers:
    generator = torch.Generator()
    prefixes = np.zeros((*seeds.shape, length), dtype=np.int64)
    for row, count in enumerate(counts):
        for column, seed in enumerate(seeds[row].tolist()):
            generator.manual_seed(seed)
            if is_like_loader:
                torch.empty((), dtype=torch.int64).random_(generator=generator)
            order = torch.randperm(count, generator=generator)
            prefixes[row, column, :count] = order.numpy()[:length]
    return prefixes


def _shuffle_fronts(seeds: _Integers, counts: Sequence[int], length: int) -> _Integers:
    positions = np.arange(length, dtype=np.int64).reshape(-1, 1, 1)
    remaining = np.array(counts).reshape(-1, 1) - positions
    chunks = np.array_split(seeds.ravel(), math.ceil(seeds.size / _SEEDS_PER_CHUNK))
    outputs = np.hstack([_twister_outputs(chunk, length) for chunk in chunks]).reshape(length, *seeds.shape)
    elements = positions + outputs % np.maximum(remaining, 1)  # the partner of each swap
    for position in reversed(range(length - 1)):  # follow each element back through the earlier swaps
        later = elements[position + 1 :]
        later[later == elements[position]] = position
    return np.asarray(np.where(remaining > 0, elements, 0)).transpose(1, 2, 0)


def _twister_outputs(seeds: _Integers, length: int) -> npt.NDArray[np.uint32]:
    """Return the first outputs [length, …] of MT19937 for each seed. `length` must be at most 227."""
    word = seeds.astype(np.uint32)
    shifted = np.empty_like(word)
    kept = [word.copy()]
    for index in range(1, _TWIST_OFFSET + length):
        word ^= np.right_shift(word, 30, out=shifted)
        word *= 1812433253
        word += index
        if index <= length or index >= _TWIST_OFFSET:
            kept.append(word.copy())
    state = np.stack(kept)
    joined = (state[:length] & 0x80000000) | (state[1 : length + 1] & 0x7FFFFFFF)
    outputs = state[length + 1 :] ^ (joined >> 1) ^ ((joined & 1) * np.uint32(0x9908B0DF))
    outputs ^= outputs >> 11
    outputs ^= (outputs << 7) & 0x9D2C5680
    outputs ^= (outputs << 15) & 0xEFC60000
    outputs ^= outputs >> 18
    return np.asarray(outputs, dtype=np.uint32)
