"""Decides how version 2 of the encoding of `auto` uses a column of texts that are too many to list."""

import re
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from p2pfl.data.tables.encoding.auto import is_text_code
from p2pfl.data.tables.encoding.words import IDEOGRAPH
from p2pfl.data.tables.interpreting.column_types import column_kind, is_free_text, is_id_name, is_measurement_text
from p2pfl.data.tables.interpreting.personal import identifies_people

if TYPE_CHECKING:
    import pandas as pd

# "spare" texts are single words that rarely repeat. They are IDs, or codes of which a small site has few rows.
TextUse: TypeAlias = Literal["categories", "dates", "words", "people", "spare"]

_COMPACT_TIME = re.compile(r"\d{4}[01]\d[0-3]\dT\d{4}(\d\d(\.\d+)?)?(Z|[-+]\d\d(:?\d\d)?)?")  # 20141013T093000
_GAP = re.compile(rf"[\s,;|]+|{IDEOGRAPH}")
_MIN_GAPS, _MIN_GAPS_IN_PROSE = 0.5, 5  # on average per cell
_SAMPLE_ROWS = 2000


def text_use(name: str, cells: "pd.Series[Any]") -> TextUse:
    """Return what a column of texts holds. Categories include codes, and repeated words may be codes as well."""
    cells = cells.dropna()
    if cells.empty:
        return "categories"
    if all(_COMPACT_TIME.fullmatch(str(cell)) for cell in cells.unique()):
        return "dates"
    sample = cells.iloc[:: 1 + len(cells) // _SAMPLE_ROWS].astype(str)
    is_code = is_text_code(name, cells)
    is_small_sample_of_texts = 2 * cells.nunique() > len(cells) and is_free_text(sample)
    if column_kind(cells) != "text" and not (is_code or is_small_sample_of_texts):
        return "categories"
    gaps = sum(len(_GAP.findall(text)) for text in sample) / len(sample)
    if gaps >= _MIN_GAPS_IN_PROSE:
        return "words"
    if identifies_people(name, sample, repeats=is_code):
        return "categories" if is_code else "people"
    if not is_id_name(name) and (gaps >= _MIN_GAPS or (is_measurement_text(sample) and not is_code)):
        return "words"
    return "categories" if is_code or column_kind(cells) != "text" else "spare"
