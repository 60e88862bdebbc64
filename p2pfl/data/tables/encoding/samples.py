"""Encodes the samples of a loaded table anew from their cells, for the preprocessing of a network or a saved model."""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec
import numpy as np
import torch

from p2pfl.data.examples import Data, Examples
from p2pfl.data.tables.declarations.specification import TablePreprocessing, decode_table_preprocessing
from p2pfl.data.tables.encoding.auto import as_regression, has_open_task
from p2pfl.data.tables.encoding.preprocessing import class_names, decode_inputs, encode_inputs, encode_targets
from p2pfl.specs.matching import respell
from p2pfl.types import Task

if TYPE_CHECKING:
    import pandas as pd


def sample_cells(samples: Examples, local: TablePreprocessing, names: Sequence[str] = ()) -> "pd.DataFrame":
    """Return the input and target cells of samples that `local` has encoded, with columns spelled as in `names`."""
    if samples.rows is not None:
        cells = samples.rows.frame
        for name in samples.rows.spare_texts:
            cells = cells.assign(**{name: samples.rows.table[name].to_numpy()[samples.rows.positions]})
    else:  # built-in data and users' own tensors have no file
        targets = samples.targets.numpy()
        cells = decode_inputs(samples.inputs.numpy(), local)
        cells[local.target] = (
            np.array(local.labels)[targets]
            if local.labels
            else targets[:, 0].astype(np.float64) * local.target_std + local.target_mean
        )
    return cells.set_axis([*respell([*cells.columns], names)], axis=1)


def encode_samples(samples: Examples, local: TablePreprocessing, table: TablePreprocessing) -> Examples:
    """Return the samples as `table` encodes them. A column that they lack counts as empty."""
    if samples.rows is not None and samples.rows.rules is not None:
        table = samples.rows.rules.without_kept_codes(table)
    cells = sample_cells(samples, local, table.names)
    inputs, targets = encode_inputs(cells, table, "mean"), encode_targets(cells, table)
    return samples.with_tensors(torch.from_numpy(inputs), torch.from_numpy(targets))


def encode_dataset(data: Data, table: TablePreprocessing) -> Data:
    """Return a dataset with another preprocessing, which must have all of its classes."""
    local = decode_table_preprocessing(data.preparation)
    return replace(
        data,
        train=encode_samples(data.train, local, table),
        test=encode_samples(data.test, local, table),
        task=table.task,
        input_shape=(table.width,),
        outputs=len(table.labels) or 1,
        labels=table.labels,
        preparation=msgspec.to_builtins(table),
    )


def is_task_open(data: Data) -> bool:
    """Return whether a table's task was guessed from a few whole numbers, so that the network may decide otherwise."""
    rows = data.train.rows
    is_fitted = rows is not None and "columns" in data.measured
    return (
        is_fitted and rows is not None and has_open_task(rows.table[rows.schema.names("target")[0]], rows.schema.task)
    )


def with_task(data: Data, task: Task) -> Data:
    """Return a table for another task if its own is open, or else unchanged."""
    if data.task == task or not is_task_open(data):
        return data
    local = decode_table_preprocessing(data.preparation)
    if task == "regression":
        return encode_dataset(data, as_regression(local, sample_cells(data.train, local, local.names)[local.target]))
    import pandas as pd

    targets = [sample_cells(part, local, local.names)[local.target] for part in (data.train, data.test)]
    labels = class_names(pd.concat(targets))
    return encode_dataset(data, TablePreprocessing(local.columns, local.target, task, labels, units=local.units))
