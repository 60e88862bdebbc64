"""Holds out a validation set from the training samples, so that the best round is never chosen on the test set."""

import hashlib

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.errors import DataError
from p2pfl.seeds import derive_seed

_KEY_RANGE = 1 << 63  # the value range of `derive_seed`


def validation_mask(examples: Examples, fraction: float, seed: int) -> npt.NDArray[np.bool_]:
    """Return a boolean mask [n] that selects about `fraction` of the samples, and at least one, for validation.

    The selection depends only on the seed and a hash of each sample's input. Identical inputs therefore stay in the
    same set, and peers with the same file hold out the same samples. Adding or removing a sample does not affect the
    others, as differential privacy requires. Samples that are read lazily are selected by their position instead.
    Table rows that are split by group or time are selected by their group, or are the latest ones.

    Raises:
        DataError: If no training sample would remain.
    """
    if examples.rows is not None and examples.rows.times is not None:
        is_validation = latest_mask(examples.rows.times, fraction)
    else:
        keys = np.array(_selection_keys(examples, seed), dtype=np.int64)
        if examples.rows is not None and examples.rows.table_always_trained is not None:
            keys[examples.rows.table_always_trained[examples.rows.positions]] = _KEY_RANGE - 1
        is_validation = keys < fraction * _KEY_RANGE
        if len(keys) and not is_validation.any():
            is_validation = keys == keys.min()
    if is_validation.all():
        raise DataError(
            f"validation = {fraction:g} holds out all {len(examples)} training samples. Use a smaller fraction, or "
            "remove the setting."
        )
    return is_validation


def split_train_validation(
    examples: Examples, fraction: float, seed: int, keys: Examples | None = None
) -> tuple[Examples, Examples]:
    """Split samples into a training set and a validation set, or raise `DataError` if no training sample remains.

    Args:
        keys: The same samples in the encoding that `validation_mask` is to hash, if that is another one.
    """
    is_validation = torch.from_numpy(validation_mask(keys or examples, fraction, seed))
    return examples.subset(torch.nonzero(~is_validation)[:, 0]), examples.subset(torch.nonzero(is_validation)[:, 0])


def latest_mask(times: npt.NDArray[np.float64], fraction: float) -> npt.NDArray[np.bool_]:
    """Return a mask of about the latest `fraction` of the times. Equal times stay together."""
    distinct, counts = np.unique(times, return_counts=True)
    if len(distinct) < 2:
        return np.ones(len(times), dtype=np.bool_)
    later_counts = len(times) - counts.cumsum()[:-1]
    return times > float(distinct[np.abs(later_counts - fraction * len(times)).argmin()])


def _selection_keys(examples: Examples, seed: int) -> list[int]:
    if examples.rows is not None and (groups := examples.rows.groups) is not None:
        return [derive_seed(seed, "validation part", group) for group in groups.tolist()]
    chunks = [examples.indices] if isinstance(examples, LazyExamples) else examples.input_chunks()
    return [_sample_key(row, seed) for rows in chunks for row in rows]


def _sample_key(inputs: torch.Tensor, seed: int) -> int:
    values = inputs.float() if inputs.dtype in (torch.float64, torch.bfloat16) else inputs
    digest = hashlib.blake2b(values.contiguous().numpy(force=True).tobytes(), digest_size=16)
    return derive_seed(seed, "validation part", digest.hexdigest())
