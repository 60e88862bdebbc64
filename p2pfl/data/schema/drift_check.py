"""Detects table columns that differ from a model's training data in unit or in categories."""

from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pfl.data.scales import Scale, scale_mismatch, units_may_differ
from p2pfl.data.tables.declarations.specification import NumericColumn, TablePreprocessing
from p2pfl.printable import format_names

if TYPE_CHECKING:
    import pandas as pd

_MIN_ROWS_FOR_STD = 20  # minimum number of rows for a meaningful standard deviation
_MAX_MEAN_RATIO = 5.0  # ratio of two means that indicates a different unit, if the standard deviations differ as well


def drift_warnings(
    inputs: npt.NDArray[np.float32], table: TablePreprocessing, frame: "pd.DataFrame | None" = None
) -> tuple[str, ...]:
    """Return a warning for each column that has unknown categories or values far from the training data.

    Args:
        inputs: The encoded rows, shape [rows, table.width], as returned by `encode_inputs`. Missing values are 0.
        table: The preprocessing specification stored in the model file.
        frame: The same rows before encoding. They tell an empty cell from a value that equals the training mean.
    """
    messages = []
    for column, offset in table.offsets():
        if column.is_code or column.word_slots or (isinstance(column, NumericColumn) and column.is_date):
            continue  # later dates are expected, and only a model's weights show which codes it knows
        if not isinstance(column, NumericColumn):
            known = np.any(inputs[:, offset : offset + len(column.categories)] != 0, axis=1)
            if not known.all():
                rows = "this row" if len(known) == 1 else f"{int((~known).sum())} of {len(known)} rows"
                message = (
                    f"column {column.name!r} is ignored in {rows}, because its value is missing or is not one of the "
                    f"categories that the model knows ({format_names(column.categories)})"
                )
                if len(known) > 1 and not known.any():
                    message += ". If it uses other names, add --recode."
                messages.append(message)
            continue
        cells = inputs[:, offset].astype(np.float64)
        is_filled = frame[column.name].notna().to_numpy() if frame is not None and column.name in frame else cells != 0
        values = cells[is_filled] * column.std + column.mean
        if not len(values) or np.isin(values.round(4), (0, 1)).all():
            continue  # binary columns have no unit
        observed = (float(values.mean()), float(values.std()))
        trained = (column.mean, column.std)
        if _has_drifted(values, observed, trained):
            messages.append(
                f"column {column.name!r} has mean {observed[0]:.3g}, but the training data had mean {trained[0]:.3g} "
                f"(std {trained[1]:.3g}). If the units differ, the predictions will be wrong. Convert the column "
                "with --factor, or pass the --preparation file that the training data was read with."
            )
    return tuple(messages)


def _has_drifted(values: npt.NDArray[np.float64], observed: Scale, trained: Scale) -> bool:
    """Return whether a column's values are shifted or scaled by a large factor relative to the training data.

    A subset of rows that merely has a smaller spread, or a few extreme values, does not count as drift.
    """
    if units_may_differ((float(np.median(values)), trained[1]), trained):
        return True
    factor = observed[0] / trained[0] if trained[0] else 1.0
    return (
        len(values) >= _MIN_ROWS_FOR_STD
        and units_may_differ(observed, trained)
        and scale_mismatch(values, observed, trained)
        and not 1 / _MAX_MEAN_RATIO <= factor <= _MAX_MEAN_RATIO
    )
