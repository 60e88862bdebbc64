"""Lowers a learning rate that the user has not set, so that training on a table does not diverge.

Gradient descent on a squared error is stable below the inverse of the largest eigenvalue of the inputs' second moments.
With d standardized columns, that eigenvalue is at most d + 1, which perfectly correlated columns reach. The limit
therefore needs no rows. It follows from the schema and the settings, which all peers share. Only arrays are not
standardized, so short rows, such as normalized embeddings, raise their limit unless the run is private.
"""

from math import ceil, inf, isfinite, log2, sqrt
from typing import NamedTuple

import torch

from p2pfl.data.examples import Data, Examples
from p2pfl.data.feature_ranges import FIRST_INDEX
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.sources.builtin import is_builtin_data
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
from p2pfl.optimization.named import ignores_lr, make_optimizer
from p2pfl.printable import pluralize
from p2pfl.recipe.recipe import NetworkRecipe

_MARGIN = 0.5  # for the noise of batches
_HIDDEN_COLUMNS = 20  # a hidden layer adds about as much curvature as this many columns
_CLASS_FACTOR = 200  # the cross-entropy has less curvature than the squared error, and its gradient is bounded
_NORM_ROWS = 1000


class TableShape(NamedTuple):
    """What the limit depends on. A categorical column counts once, because only one of its inputs is not 0."""

    columns: int
    is_regression: bool
    squared_norm: float = inf  # a coarse upper bound of the mean over the rows of an array, which bounds the eigenvalue


def table_shape(data: Data | Examples) -> TableShape | None:
    """Return the shape of a table, or None for other data. Arrays are a table if they map a row to one number."""
    if isinstance(data, Data):
        if is_builtin_data(data):
            return None
        if data.preparation.get("kind") == "table":
            return TableShape(len(decode_table_preprocessing(data.preparation).columns), data.task == "regression")
        is_dense = data.preparation.get("kind") == "array" and FIRST_INDEX not in data.preparation
        return table_shape(data.train) if is_dense else None
    if isinstance(data, LazyExamples) or data.inputs.ndim != 2:
        return None
    has_one_number = data.targets.is_floating_point() and data.targets.shape[1] == 1
    if not has_one_number:
        return None
    return TableShape(data.inputs.shape[1], is_regression=True, squared_norm=_bound_squared_norm(data.inputs))


def _bound_squared_norm(rows: torch.Tensor) -> float:
    """Return a power of two that is at least twice the mean squared norm. Other peers learn the resulting rate."""
    sample = rows[:: 1 + len(rows) // _NORM_ROWS]
    mean = float(sample.float().square().sum(1).mean())
    return 2.0 ** ceil(log2(2 * mean)) if isfinite(mean) and mean > 0 else inf


def limit_default_lr(recipe: NetworkRecipe, table: TableShape | None) -> float:
    """Return the recipe's default learning rate, or a lower one with two digits if the table needs that."""
    if table is None or ignores_lr(recipe.optimizer):
        return recipe.lr
    curvature = min(table.columns, table.squared_norm) if recipe.privacy is None else table.columns
    limit = _MARGIN / (curvature + _HIDDEN_COLUMNS)
    if recipe.privacy is not None and recipe.dp_unit == "sample":
        if not table.is_regression:
            return recipe.lr
        # A clipped step changes a prediction by at most lr × clip × the norm of its row.
        limit = max(limit, _MARGIN / (recipe.clip * sqrt(table.columns + _HIDDEN_COLUMNS)))
    elif not table.is_regression:
        limit *= _CLASS_FACTOR
    limit /= make_optimizer(recipe.optimizer).gradient_gain or 1
    return min(recipe.lr, float(f"{limit:.2g}"))


def describe_lowered_lr(lr: float, table: TableShape) -> str:
    """Return the line that reports a lowered default."""
    return f"the learning rate is {lr:g}, which suits a table of {pluralize(table.columns, 'column')}."
