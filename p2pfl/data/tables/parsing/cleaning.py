"""Finds the cells that hide the numbers or classes of a column, such as #DIV/0!, <5, 12% and "unknown"."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from p2pfl.data.tables.parsing.notes import OptionHint
from p2pfl.data.tables.parsing.numbers import MISSING_MARKERS, is_number, parse_number
from p2pfl.printable import format_names, pluralize, shell_quote
from p2pfl.specs.matching import match_key

if TYPE_CHECKING:
    import pandas as pd

MAX_CATEGORIES: Final = 50

_MAX_LEVELS = 10  # a column with more distinct numbers is a measurement rather than an ordinal scale
_MAX_CELLS_LISTED = 3
_SAMPLE_CELLS = 1000  # number of cells inspected to decide whether a column is text
# Spreadsheet errors in any language, and the missing values of SAS, Stata and MySQL.
_ERROR_CELL = re.compile(r"#[^\d\s]\S*[!?]|#N/?[ADV]|#{3,}|Err:\d+|\.[a-z]?|\\N")
_NO_NUMBER = {*map(str.casefold, MISSING_MARKERS), "", "–", "—", "--", "..", "...", "n.a."}
_CURRENCY = r"[A-Z]{0,2}[$€£¥₹₩₽₺₪]|USD|EUR|GBP|CHF"
_AMOUNT, _QUANTITY = (
    re.compile(
        rf"(?P<bound>[<>≤≥]=?)?\s*(?P<open>\()?(?P<sign>[-−])?(?P<currency>{_CURRENCY})?\s*"
        rf"(?P<number>[-+−]?[\d.,](?:[\d.,'’\s]*\d)?(?:[eE][-+]?\d+)?)\s*(?P<unit>{unit})?(?(open)\))"
    )
    for unit in (f"%|{_CURRENCY}", r"%|(?:°|[^\W\d_])(?:[^\W\d_]|/\w+)*")  # a quantity has a unit such as kg or mg/dL
)
_ONE_GROUP = re.compile(r"[-+−]?[1-9]\d{0,2}[.,]\d{3}")
_PREFIXED_NUMBER = re.compile(r"[A-Z][^a-z]*\d\d")  # such as PC 17599 among ticket numbers


class ColumnRoles(NamedTuple):
    """What is known about the columns of a file, by their names in that file. See `files.read_table`."""

    numeric: Collection[str | None]
    text: Collection[str | None]
    stored_as: Mapping[str, str]  # the file extension, for each column that the file stores as text
    target: str | None
    classes: Collection[str]


@dataclass(frozen=True)
class Cleaning:
    """How to read a column.

    Attributes:
        edits: The new text of the cells that change.
        notes: Messages for the user.
        invalid_cell: A cell that makes the column unusable, as explained by the first note.
        is_text: Whether the cells stay text although they look like numbers.
        examples: Edited cells whose parsed values are reported to the user.
    """

    edits: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    invalid_cell: str = ""
    is_text: bool = False
    examples: tuple[str, ...] = ()


def is_missing_marker(cell: str) -> bool:
    """Return whether a cell of a numeric column denotes a missing value."""
    return cell.casefold() in _NO_NUMBER or _ERROR_CELL.fullmatch(cell) is not None


def is_amount(cell: str) -> bool:
    """Return whether a cell is a number, optionally with a currency, a percent sign or a bound such as "<"."""
    return is_number(cell) or ((match := _AMOUNT.fullmatch(cell)) is not None and is_number(match["number"]))


def match_replacements(cells: "pd.Series[str]", values: "pd.Series[Any]", new: Mapping[str, str]) -> dict[str, str]:
    """Return the new text of each cell that `new` lists. Numbers match by value, and other text by `match_key`.

    Args:
        cells: The text of a column.
        values: The same column after parsing.
    """

    def key(text: str) -> float | str:
        return match_key(text) if (number := parse_number(text)) is None else number

    by_key = {key(old): " ".join(text.split()) for old, text in new.items()}
    edits = {}
    if values.dtype.kind in "iuf":
        is_listed = values.isin([old for old in by_key if isinstance(old, float)])
        edits = {cell: by_key[value] for cell, value in zip(cells[is_listed], values[is_listed], strict=True)}
        cells = cells[values.isna()]
    return edits | {cell: by_key[old] for cell in cells.unique() if (old := key(cell)) in by_key}


def clean_column(name: str, cells: "pd.Series[str]", roles: ColumnRoles) -> Cleaning:
    """Decide whether a column's text holds numbers, classes or other text, and return the edits that it needs."""
    is_text = name in roles.text
    is_target = name == roles.target

    # Look for quantities with a unit, such as "5 kg", among evenly spaced cells.
    sample = [cell for cell in cells.iloc[:: 1 + len(cells) // _SAMPLE_CELLS].unique() if not is_missing_marker(cell)]
    others = [cell for cell in sample if not is_amount(cell)]
    quantities = [*_match_amounts(others, _QUANTITY).values()]
    units = {match_key(match["unit"]): repr(match[0]) for match in quantities}
    is_measured = not is_text and _are_measurements(quantities)
    if is_measured and 1 < len(units) <= _MAX_CELLS_LISTED and name not in roles.numeric and not is_target:
        note = f"column {name!r} is read as text. If {' and '.join(units.values())} are measurements, use one unit."
        return Cleaning(notes=(note,))

    # The column may be numeric if at least half of the distinct sampled cells are.
    has_unit = name in roles.numeric or (is_measured and len(units) == 1)
    non_numbers = len(others) - len(quantities) if has_unit else len(others)
    is_numeric = not is_text and 2 * non_numbers <= len(sample)
    counts = Counter(cells.tolist() if is_numeric or is_target else ())
    cleaning = None
    if is_numeric:
        pattern = _QUANTITY if has_unit and quantities else _AMOUNT
        cleaning = _clean_numbers(name, counts, pattern, is_declared=name in roles.numeric)

    # A target that cannot be read as numbers holds classes.
    if is_target and (cleaning is None or _has_only_notes(cleaning)):
        classes = _clean_classes(name, counts, roles.classes)
        number_notes = () if cleaning is None else cleaning.notes
        return replace(classes, notes=classes.notes + number_notes, is_text=is_text)
    if cleaning is None:
        return Cleaning(is_text=is_text)

    # Numbers that the file itself stores as text may be codes.
    has_plain_numbers = bool(sample) and cleaning == Cleaning()
    may_stay_text = name not in roles.numeric and not is_target
    if has_plain_numbers and may_stay_text and name in roles.stored_as:
        return _keep_stored_text(name, counts, roles.stored_as[name])
    return cleaning


def _has_only_notes(cleaning: Cleaning) -> bool:
    return bool(cleaning.notes) and not cleaning.edits and not cleaning.invalid_cell


def _match_amounts(cells: Iterable[str], pattern: re.Pattern[str]) -> dict[str, re.Match[str]]:
    """Return the cells that are a number with a bound, a currency or a unit, each with its parts."""
    amounts = {}
    for cell in cells:
        match = pattern.fullmatch(cell)
        if match and is_number(match["number"]):
            amounts[cell] = match
    return amounts


def _are_measurements(quantities: Sequence[re.Match[str]]) -> bool:
    """Return whether numbers with units are measurements, and neither levels nor codes such as 007ab or 12A."""
    if any(re.fullmatch(r"0\d.*|\d+[^\W\d]", match[0]) for match in quantities):
        return False
    return len({match["number"] for match in quantities}) > _MAX_LEVELS


def _clean_numbers(
    name: str, counts: Mapping[str, int], pattern: re.Pattern[str], is_declared: bool
) -> Cleaning | None:
    """Return how to read a text column as numbers, or None if it contains categories, such as 1, 2 and >2."""
    others = [cell for cell in counts if not is_number(cell)]
    amounts = _match_amounts(others, pattern)
    words = [cell for cell in others if cell not in amounts and not is_missing_marker(cell)]
    levels = [match for match in amounts.values() if match["bound"] or match["open"]]  # such as >2 or (2)
    distinct = len(counts) - len(others) + len(amounts) - len(levels)  # numbers that are not bounds
    is_ordinal = not is_declared and distinct <= _MAX_LEVELS and 2 * len(counts) < sum(counts.values())
    if words:
        return _explain_words(name, counts, words, distinct, is_ordinal=is_ordinal, is_declared=is_declared)
    if levels and is_ordinal and not any((parse_number(cell) or 0) % 1 for cell in counts):
        return None
    if not distinct and not is_declared:
        return None
    markers = [cell for cell in others if cell and is_missing_marker(cell)]
    return _clean_amounts(name, counts, amounts, markers)


def _explain_words(
    name: str, counts: Mapping[str, int], words: Sequence[str], distinct: int, *, is_ordinal: bool, is_declared: bool
) -> Cleaning | None:
    """Return a note about the words among `distinct` different numbers, or None for categories and codes."""
    word_rows = sum(counts[word] for word in words)
    are_levels = any(map(str.isdigit, "".join(words))) or 2 * word_rows > sum(counts.values())
    codes = sum(bool(_PREFIXED_NUMBER.fullmatch(word)) for word in words)
    are_codes = not is_declared and len(counts) > MAX_CATEGORIES and 10 * codes > distinct
    if distinct <= len(words) or (is_ordinal and are_levels) or are_codes:
        return None
    word = max(words, key=counts.__getitem__)
    hint = OptionHint(
        f"column {name!r} contains {distinct} different numbers, but also {_list_cells(words, counts)}, so it is "
        f"not read as numeric. If {word!r} means 'missing', add --missing-code {shell_quote(f'{name}={word}')}. "
        f"To replace it with a number, add --recode {shell_quote(f'{name}:{word}=NUMBER')}."
    )
    is_measurement = distinct > 2 * _MAX_LEVELS and len(word) > 2 and not any(map(str.isdigit, word))
    if is_measurement or len(counts) > MAX_CATEGORIES:
        return Cleaning(notes=(hint,), invalid_cell=word)
    return Cleaning(notes=(hint,))


def _clean_amounts(
    name: str, counts: Mapping[str, int], amounts: Mapping[str, re.Match[str]], markers: Sequence[str]
) -> Cleaning:
    """Return the edits that turn amounts into plain numbers, and missing-value markers into empty cells."""
    units = _find_units(counts, amounts)
    if len(units) > 1:
        examples = format_names([*map(repr, units.values())], _MAX_CELLS_LISTED, conjunction="and")
        note = f"column {name!r} mixes units, as in {examples}. Convert it to one unit."
        return Cleaning(notes=(note,), invalid_cell=[*units.values()][-1])

    # Keep only the sign and the number of each amount. In accounting, parentheses mark a negative amount.
    edits = {}
    example_by_form = {}
    for cell, match in amounts.items():
        sign = "-" if match["open"] or match["sign"] else ""
        edits[cell] = sign + match["number"]
        example_by_form[match["bound"], match["open"], match["number"].isdigit()] = cell

    # In a sum of money, a mark before three digits usually separates thousands.
    unit_example = next(iter(units.values()), "")
    if re.search(_CURRENCY, unit_example):
        numbers = {cell: edits.get(cell, cell) for cell in counts if not is_missing_marker(cell)}
        grouped = _find_thousands(numbers)
        usual_decimal_mark = "." if amounts[unit_example]["currency"] else ","  # as in $1.50 and 1,50 €
        unusual = [cell for cell in grouped if usual_decimal_mark in cell]
        if unusual and all(re.match(r"\D?\d\b", number) for number in numbers.values()):  # as in fuel prices
            note = f"column {name!r} contains {unusual[0]!r}, which is ambiguous. Remove the currency from its cells."
            return Cleaning(notes=(note,), invalid_cell=unusual[0])
        for cell in grouped:
            edits[cell] = re.sub("[.,]", "", numbers[cell])

    notes = []
    if {*markers} - MISSING_MARKERS:  # only unusual markers are worth a note
        note = f"column {name!r}: read {_list_cells(markers, counts)} as missing. To change that, use --recode."
        notes.append(OptionHint(note))
    if notes or amounts:
        edits |= dict.fromkeys(markers, "")
    return Cleaning(edits, tuple(notes), examples=(*example_by_form.values(),)[:_MAX_CELLS_LISTED])


def _find_units(cells: Iterable[str], amounts: Mapping[str, re.Match[str]]) -> dict[str, str]:
    """Return an example cell for each unit or currency. Beside percentages, numbers up to 1 are a unit of their own."""
    units = {}
    for cell, match in amounts.items():
        unit = match["currency"] or match["unit"]
        if unit:
            units[match_key(unit)] = cell
    if "%" in units:
        sizes = {cell: abs(parse_number(cell) or 0) for cell in cells}
        largest = max(sizes, key=sizes.__getitem__)
        if 0 < sizes[largest] <= 1:
            units["fraction"] = largest
    return units


def _find_thousands(numbers: Mapping[str, str]) -> list[str]:
    """Return the cells with a number such as 1,234 or 1.234, unless another number has decimals after that mark."""
    others = (number for number in numbers.values() if not _ONE_GROUP.fullmatch(number))
    decimals = {
        mark[1] for number in others if (mark := re.search(r"([.,])\d*$", number)) and number.count(mark[1]) < 2
    }
    return [cell for cell, number in numbers.items() if _ONE_GROUP.fullmatch(number) and number[-4] not in decimals]


def _clean_classes(name: str, counts: Mapping[str, int], known: Collection[str]) -> Cleaning:
    """Return how to read a target column of text, in which a missing-value marker is not a class."""
    markers = [cell for cell in counts if cell and is_missing_marker(cell) and cell not in known]
    classes = {*counts} - {*markers, ""}
    is_class = {cell: (len(classes) < 2 and not known) or _belongs_to_series(cell, classes) for cell in markers}
    notes = [
        OptionHint(
            f"the target column {name!r} has the class {cell!r}. If that means 'missing', add --missing-code "
            f"{shell_quote(f'{name}={cell}')}."
        )
        for cell in markers
        if is_class[cell]
    ]
    if markers := [cell for cell in markers if not is_class[cell]]:
        notes.append(
            OptionHint(
                f"the target column {name!r}: read {_list_cells(markers, counts)} as missing. To keep such a value as "
                "a class, give it another name with --recode."
            )
        )
    return Cleaning(dict.fromkeys(markers, ""), tuple(notes))


def is_missing_among(cell: str, categories: Collection[str]) -> bool:
    """Return whether a cell that is none of the declared categories means "missing", as NA does."""
    return is_missing_marker(cell) and not _belongs_to_series(cell, categories)


def _belongs_to_series(marker: str, classes: Collection[str]) -> bool:
    """Return whether a marker looks like one more of the classes: None and Mild, - and 1+, .c and .py, NA and EU."""
    if match_key(marker) == "none":
        return not {*map(match_key, classes)} <= {"yes", "no"}
    if code := {"NA": "[A-Z]{2}", "Na": "[A-Z][a-z]?"}.get(marker):
        return bool(classes) and all(re.fullmatch(code, cell) for cell in classes)
    sibling = r"^\+|\+$" if marker[0] in "-–—" else r"^\.\w" if marker[0] == "." else None
    return sibling is not None and any(re.search(sibling, cell) for cell in classes)


def _keep_stored_text(name: str, counts: Mapping[str, int], extension: str) -> Cleaning:
    """Return how to read numbers that a file stores as text: as codes, unless they are plainly a measurement."""
    numbers = [number for number in map(parse_number, counts) if number is not None]
    limit = _MAX_LEVELS if extension != ".parquet" else max(_MAX_LEVELS, sum(counts.values()) // 2)
    is_code = len({*numbers}) < len(numbers) or any(re.match(r"0\d", cell) for cell in counts) or len(counts) <= limit
    is_text = is_code and len(counts) <= MAX_CATEGORIES
    note = OptionHint(
        f"column {name!r} contains numbers that are stored as text, and was read as "
        f"{'categories' if is_text else 'numbers'}. To change that, set the kind of the column with --preparation."
    )
    return Cleaning({}, (note,), is_text=is_text)


def _list_cells(cells: Collection[str], counts: Mapping[str, int]) -> str:
    return format_names([f"{cell!r} ({pluralize(counts[cell], 'cell')})" for cell in cells], _MAX_CELLS_LISTED)
