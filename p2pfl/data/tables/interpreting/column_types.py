"""Classifies table columns as numeric, boolean, categorical or text, and detects date and ID columns."""

import re
from typing import TYPE_CHECKING, Any

from p2pfl.data.tables.parsing.cleaning import MAX_CATEGORIES
from p2pfl.data.tables.parsing.files import ignore_column_hint
from p2pfl.data.tables.parsing.notes import OptionHint
from p2pfl.data.tables.parsing.numbers import is_number
from p2pfl.printable import format_names, shell_quote
from p2pfl.specs.matching import match_key

if TYPE_CHECKING:
    import pandas as pd

_MONTH = r"(jan|feb|m[aä]r|apr|ma[iy]|jun|jul|aug|sep|o[ck]t|nov|de[cz])[a-zé]*\.?"
_TIME = r"([T ,]+\d\d?:\d\d.*)?"
_DATE = re.compile(
    rf"(\d{{4}}([-/.])\d\d?\2\d\d?|\d\d?([-/.])\d\d?\3(\d\d|\d{{4}})"  # 2024-01-31, 31.1.2024, 1/31/24
    rf"|\d\d?[-. ]*{_MONTH}[- ]*(\d{{4}}|\d\d)|{_MONTH} \d\d?,? \d{{4}}){_TIME}",  # 31 Jan 2024, January 31, 2024
    re.IGNORECASE,
)
_COMPACT_TIME = re.compile(r"\d{4}[01]\d[0-3]\dT\d{4}(\d\d(\.\d+)?)?(Z|[-+]\d\d(:?\d\d)?)?")
_ID = re.compile(r"(.*[_\W])?(id|nr|no|index|key|uuid|row|rownum)|.*[a-z]I[dD]", re.DOTALL)
_GENOTYPE = re.compile(r"(([a-z])[/|]?\2 ?)+")  # the match key of Aa, A/a or AaBb
_MEASUREMENT = r"[<>]?\d+([/:.,]\d+)* ?[^\d\s]{0,6}"
_MIN_SPACES_IN_FREE_TEXT = 3  # mean number of spaces per cell in free text; names and addresses have fewer
_MAX_CHARS_SHOWN = 40  # maximum number of characters of a cell quoted in a message
_MAX_PAIRS_SHOWN = 3
_MIN_ROWS_FOR_ID = 20  # in shorter columns, all values are often distinct by chance


def column_kind(column: "pd.Series[Any]") -> str:
    """Return the type of a column: "bool", "number", "category", or "text" if it has too many distinct strings."""
    import pandas as pd

    if pd.api.types.is_bool_dtype(column):
        return "bool"
    if pd.api.types.is_numeric_dtype(column):
        return "number"
    return "category" if column.nunique() <= MAX_CATEGORIES else "text"


def is_boolean_column(column: "pd.Series[Any]") -> bool:
    """Return whether all non-empty cells of a column are booleans.

    pandas does not use a boolean dtype for such a column if it has empty cells.
    """
    import pandas as pd

    return pd.api.types.infer_dtype(column, skipna=True) == "boolean"


def is_categorical(column: "pd.Series[Any]") -> bool:
    """Return whether a column is one-hot encoded.

    A boolean column never is, even if it has empty cells, so that its encoding matches that of peers without empty
    cells.
    """
    return column_kind(column) in ("category", "text") and not (column.hasnans and is_boolean_column(column))


def is_id_name(name: str) -> bool:
    """Return whether a column name, such as "ID", "order_no" or "caseId", suggests an identifier."""
    return bool(_ID.fullmatch(name) or _ID.fullmatch(name.lower()))


def is_row_number(column: "pd.Series[Any]") -> bool:
    """Return whether a column has enough distinct, consecutive integers to be a counter of its rows."""
    if column.dtype.kind not in "iu" or len(column) < _MIN_ROWS_FOR_ID:
        return False
    return column.is_unique and int(column.max()) - int(column.min()) == len(column) - 1


def id_or_date_warning(name: str, column: "pd.Series[Any]") -> str:
    """Return a warning if an input column looks like an ID or a date, or an empty string otherwise."""
    import pandas as pd

    if pd.api.types.is_integer_dtype(column):
        if len(column) < _MIN_ROWS_FOR_ID or not column.is_unique:
            return ""
        if not is_row_number(column) and not _ID.fullmatch(name):
            return ""
        problem = "looks like an ID because every row has a different value, but it is used as a numeric input"
    elif column_kind(column) == "category" and is_date_column(column.dropna()):
        problem = "contains dates, and each date is treated as a separate category"
    else:
        return ""
    return OptionHint(f"column {name!r} {problem}. To exclude it, add --ignore {shell_quote(name)}.")


def merge_spellings(name: str, column: "pd.Series[Any]") -> tuple["pd.Series[Any]", str]:
    """Give the values that differ only in letter case or spacing their most frequent spelling.

    Returns the column, and a note for the user if it has such values. They stay apart if the case carries the meaning.
    """
    spellings: dict[str, list[str]] = {}
    for value, _ in sorted(column.value_counts().items(), key=lambda item: (-item[1], str(item[0]))):
        spellings.setdefault(match_key(str(value)), []).append(str(value))
    merged = {value: values[0] for values in spellings.values() for value in values[1:]}
    if not merged:
        return column, ""
    if len(spellings) == 1 or all(_GENOTYPE.fullmatch(match_key(value)) for value in merged):
        old, new = next(iter(merged.items()))
        return column, OptionHint(
            f"column {name!r} has values that differ only in case or spacing, such as {new!r} and {old!r}. If they "
            f"mean the same, add --recode {shell_quote(f'{name}:{old}={new}')}."
        )
    changes = format_names([f"{old!r} as {new!r}" for old, new in merged.items()], _MAX_PAIRS_SHOWN)
    return column.map(lambda value: merged.get(value, value)), OptionHint(
        f"column {name!r}: read {changes}. If these are different values, set match_case = true for the column in a "
        "--preparation file."
    )


def unusable_column_message(name: str, column: "pd.Series[Any]") -> str:
    """Return an error message that explains why a string column cannot be used as an input, and how to fix it."""
    cells = column.dropna()
    if is_free_text(cells):
        return (
            f"column {name!r} contains free text, such as {str(cells.iloc[0])[:_MAX_CHARS_SHOWN]!r}. Either "
            f"{ignore_column_hint(name)}, or train a text model on this column with --data "
            f"FILE.csv:text={shell_quote(name)}. Without differential privacy, --model auto uses its words."
        )
    if is_date_column(cells):
        return (
            f"column {name!r} contains dates, such as {cells.iloc[0]!r}, which are only inputs with --model auto. "
            f"Otherwise, {ignore_column_hint(name)}."
        )
    if cells.is_unique:
        return (
            f"column {name!r} has a different text value in every row, so it is probably a name or an ID. You can "
            f"{ignore_column_hint(name)}."
        )
    # If most values are numeric, the first non-numeric value is the most helpful example.
    sample = next((cell for cell in cells.unique() if not is_number(str(cell))), cells.iloc[0])
    return (
        f"column {name!r} has {cells.nunique()} distinct text values, such as {sample!r}, but a categorical column "
        f"can have at most {MAX_CATEGORIES}. Either {ignore_column_hint(name)}, or merge its values into fewer "
        "categories. Without differential privacy, --model auto handles such columns."
    )


def is_free_text(cells: "pd.Series[Any]") -> bool:
    """Return whether non-empty cells hold sentences, rather than names, codes or dates."""
    return not is_date_column(cells) and cells.astype(str).str.count(" ").mean() >= _MIN_SPACES_IN_FREE_TEXT


def is_measurement_text(cells: "pd.Series[Any]") -> bool:
    """Return whether all cells are values such as 120/80, 13:45 or 71.5 kg."""
    return bool(cells.astype(str).str.fullmatch(_MEASUREMENT).all())


def has_compact_times(cells: "pd.Series[Any]") -> bool:
    """Return whether all cells are times such as 20141013T093000, which only version 2 of the encoding reads."""
    return len(cells) > 0 and all(_COMPACT_TIME.fullmatch(str(cell)) for cell in cells.unique())


def is_date_column(cells: "pd.Series[Any]") -> bool:
    """Return whether all cells are dates, such as 2024-01-31, 31.1.2024 or 31 Jan 2024, with an optional time."""
    return len(cells) > 0 and all(_DATE.fullmatch(str(cell)) for cell in cells.unique())
