"""Finds the hashed codes that a model has not learned.

A model lists no codes. The effect of a hash bucket starts at zero, and stays there unless a training row has used it.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
from torch import nn

from p2pfl.data.tables.declarations.specification import CategoricalColumn, InputColumn, TablePreprocessing
from p2pfl.data.tables.encoding.preprocessing import category_indices, encode_inputs
from p2pfl.data.tables.parsing.numbers import MISSING_MARKERS
from p2pfl.learning.models.tabm import WithCodes
from p2pfl.printable import pluralize

if TYPE_CHECKING:
    import pandas as pd

_SPELLINGS: Mapping[str, Callable[[str], str]] = {
    "without punctuation": lambda code: re.sub(r"\W", "", code),
    "with a dot after the third character": lambda code: f"{code[:3]}.{code[3:]}",
    "without leading zeros": lambda code: code.lstrip("0"),
    "with a leading zero": lambda code: f"0{code}",
    "with a trailing zero": lambda code: f"{code}0",
    "without the ending .0": lambda code: code.removesuffix(".0"),
}


def unknown_code_warnings(model: nn.Module, frame: "pd.DataFrame", table: TablePreprocessing) -> Iterator[str]:
    """Yield a warning for each hashed column with codes that the model has not learned. No warning names a code."""
    layer = next((each for each in model.modules() if isinstance(each, WithCodes)), None)
    if layer is None:
        return
    is_learned = (layer.effects != 0).any(1).cpu().numpy()
    for column in (each for each in table.columns if each.is_code and not each.word_slots and each.name in frame):
        if is_learned.all():
            yield (
                f"the codes in column {column.name!r} cannot be checked, because noise or compression has changed all "
                "weights of the model. Make sure that they are written as in the training data."
            )
            continue
        cells = frame[column.name].dropna()
        cells = cells[~cells.isin(MISSING_MARKERS)]
        unknown = cells[~_are_known(cells, column, table, is_learned)]
        if not len(unknown):
            continue
        advice = "If the training data spells its codes differently, or uses another code system, convert the column."
        for description, respell in _SPELLINGS.items() if isinstance(column, CategoricalColumn) else ():
            if _are_known(unknown.astype(str).map(respell), column, table, is_learned).mean() > 0.5:
                advice = f"Write the codes {description}, as the training data seems to do."
                break
        yield (
            f"column {column.name!r} has a code that the model has not learned in {len(unknown)} of "
            f"{pluralize(len(frame), 'row')}, so these predictions are less accurate. {advice}"
        )


def _are_known(
    cells: "pd.Series[Any]", column: InputColumn, table: TablePreprocessing, is_learned: npt.NDArray[np.bool_]
) -> npt.NDArray[np.bool_]:
    distinct = cells.drop_duplicates()
    hashed = [each for each in table.columns if each.is_code]
    buckets = encode_inputs(distinct.to_frame(column.name), table, "mean")[:, -table.code_width :]
    is_known = np.asarray(is_learned[buckets[:, hashed.index(column) :: len(hashed)].astype(np.int64)].all(1))
    if isinstance(column, CategoricalColumn):
        is_known |= category_indices(distinct, column.categories) >= 0
    return np.asarray(cells.isin(distinct[is_known]))
