"""Represents the models [peers, size] of peers that all have the same one, as a view that repeats a single row.

Such a view must not be written to. Indexing it with a list, cloning it or converting it would copy every row, which the
functions here avoid. They also accept ordinary models.
"""

from collections.abc import Mapping, Sequence

import torch


def is_repeated(models: torch.Tensor) -> bool:
    """Return whether the models are a view that repeats one row."""
    return models.stride(0) == 0


def stored_rows(models: torch.Tensor) -> torch.Tensor:
    """Return the single row [1, size] of a repeated model, or else all rows."""
    return models[:1] if is_repeated(models) else models


def repeat_if_equal(models: torch.Tensor) -> torch.Tensor:
    """Return the models as a repeated row if there are several, and all are exactly equal."""
    if len(models) < 2 or is_repeated(models):
        return models
    first = models[0]
    if all(torch.equal(first, models[row]) for row in range(1, len(models))):
        return first.expand_as(models)
    return models


def select_models(models: torch.Tensor, peers: Sequence[int]) -> torch.Tensor:
    """Return the models of the given peers, which are distinct and in ascending order. The result may be a view."""
    return models[: len(peers)] if is_repeated(models) or len(peers) == len(models) else models[list(peers)]


def copy_models(models: torch.Tensor) -> torch.Tensor:
    """Return a copy, in which a repeated model is still repeated."""
    return stored_rows(models).clone().expand_as(models)


def mean_model(models: torch.Tensor, peers: Sequence[int], dtype: torch.dtype | None = None) -> torch.Tensor:
    """Return the average [size] of the given peers' models."""
    return stored_rows(select_models(models, peers)).mean(dim=0, dtype=dtype)


def have_equal_buffers(buffers: Mapping[str, torch.Tensor]) -> bool:
    """Return whether the integer buffers [peers, …] let equal weights score alike. BatchNorm's counters always do."""
    relevant = (rows for name, rows in buffers.items() if not name.endswith("num_batches_tracked"))
    return all(bool((rows == rows[0]).all()) for rows in relevant)
