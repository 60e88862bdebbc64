"""Decides how version 2 of the encoding of `auto` uses a column of texts that are too many to list."""

import re
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from p2pfl.data.tables.encoding.auto import is_text_code
from p2pfl.data.tables.encoding.words import IDEOGRAPH
from p2pfl.data.tables.interpreting.column_types import (
    column_kind,
    has_compact_times,
    is_free_text,
    is_id_name,
    is_measurement_text,
)
from p2pfl.data.tables.interpreting.personal import identifies_people, may_identify_people

if TYPE_CHECKING:
    import pandas as pd

# "spare" texts are short and rarely repeat. They are IDs or names, or categories of which a small site has few rows.
TextUse: TypeAlias = Literal["categories", "dates", "words", "people", "spare"]

_GAP, _IDEOGRAPH = re.compile(r"[\s,;|]+"), re.compile(IDEOGRAPH)
_MAX_RARE_CATEGORIES = 20
_MIN_GAPS, _MIN_GAPS_IN_PROSE = 0.5, 5  # on average per cell
_SAMPLE_ROWS = 2000


def text_use(name: str, cells: "pd.Series[Any]") -> TextUse:
    """Return what a column of texts holds. Categories include codes, and repeated words may be codes as well."""
    cells = cells.dropna()
    if cells.empty:
        return "categories"
    if has_compact_times(cells):
        return "dates"

    # An unlisted column has too many distinct values to list them as categories.
    sample = cells.iloc[:: 1 + len(cells) // _SAMPLE_ROWS].astype(str)
    is_code = is_text_code(name, cells)
    is_unlisted = column_kind(cells) == "text"
    if 2 * cells.nunique() > len(cells):  # a small site has few values in any column
        is_unlisted |= cells.nunique() > _MAX_RARE_CATEGORIES or is_free_text(sample)
    if not (is_code or is_unlisted):
        return "categories"

    # Estimate the words per cell from the gaps between them. Ideographs are written without gaps.
    gaps = sum(len(_GAP.findall(text)) for text in sample) / len(sample)
    ideographs = sum(len(_IDEOGRAPH.findall(text)) for text in sample) / len(sample)
    is_prose = gaps + ideographs >= _MIN_GAPS_IN_PROSE
    if identifies_people(name, sample, is_prose=is_prose):
        return "categories" if is_code else "people"
    if is_prose:
        return "words"
    if is_code:
        return "words" if gaps >= _MIN_GAPS and not is_id_name(name) else "categories"
    has_words = gaps >= _MIN_GAPS or is_measurement_text(sample)
    return "words" if has_words and not (is_id_name(name) or may_identify_people(sample)) else "spare"
