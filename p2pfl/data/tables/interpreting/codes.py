"""Recognizes the code systems that clinics use by a column's name and spelling, and counts the patients of a code."""

import re
from typing import TYPE_CHECKING, Any

from p2pfl.data.source_rows import SourceRows
from p2pfl.data.tables.interpreting.personal import is_person_id, split_column_name
from p2pfl.data.tables.parsing.cleaning import is_missing_marker
from p2pfl.limits import MIN_ROWS
from p2pfl.specs.matching import match_key

if TYPE_CHECKING:
    import pandas as pd

_ICD_9 = r"(\d{3}|V\d\d|E\d{3})(\.?\d\d?)?"
_DIAGNOSIS = rf"{_ICD_9}|[A-Z]\d\w(\.?\w{{1,4}})?[-+*!†]?|\d{{6,18}}"  # ICD-9, ICD-10, SNOMED CT
_OPS = r"\d-\d\d\w(\.\w\w?)?"
_CPT = r"\w\d{3}\w"
_PROCEDURE = rf"\d\d\.\d\d?|\d\w{{6}}|{_CPT}|{_OPS}"

# The spelling of the codes, by a word in the name of their column.
_DOTLESS_SYSTEMS = {
    **dict.fromkeys(("cpt", "hcpcs"), _CPT),
    **dict.fromkeys(("drg", "msdrg", "aprdrg"), r"\d{2,4}|[A-Z]\d\d[A-Z]"),
    **dict.fromkeys(("snomed", "snomedct", "sctid", "meddra", "pzn", "rxnorm", "rxcui", "concept"), r"\d{4,18}"),
    "ndc": r"\d{7,11}|\d{4,5}-\d{3,4}(-\d\d?)?",
    "loinc": r"\d{1,6}-\d",
    "atc": r"[A-Z]\d\d([A-Z]{1,2}(\d\d)?)?",
}
_SYSTEMS = {
    **_DOTLESS_SYSTEMS,
    **dict.fromkeys(("diag", "diagnosis", "diagnose", "hauptdiagnose", "dx", "dgns", "icpc", "opcs"), _DIAGNOSIS),
    **dict.fromkeys(("icd", "proc", "procedure"), rf"{_DIAGNOSIS}|{_PROCEDURE}"),
    "ops": _OPS,
}
# Any other word, as in "drg_weight" or "days_since_diagnosis", may name a measurement.
_QUALIFIER = re.compile(
    "|primary|principal|main|secondary|first|other|admit|admitting|admission|discharge|cm|pcs|gm|ct|ms|apr|id|"
    "condition|drug|lab|source|billing"
)
_MIN_SHARE = 0.8  # of the cells; a spreadsheet shortens some codes, such as 008 to 8


def has_code_name(name: str) -> bool:
    """Return whether a column is named after a code system."""
    return bool(_named_systems(name))


def is_clinical_code(name: str, cells: "pd.Series[Any]") -> bool:
    """Return whether the filled cells, as written, are codes of the system that `name` mentions, or plainly ICD-9."""
    texts = {str(cell): rows for cell, rows in cells.value_counts().items() if not is_missing_marker(str(cell))}
    spellings = [_SYSTEMS[word] for word in _named_systems(name)]
    initials = {text[0] for text in texts}
    if initials & {"V", "E"} and any(map(str.isdigit, initials)) and any("." in text for text in texts):
        spellings.append(_ICD_9)
    if not spellings or is_person_id(name):
        return False
    pattern = re.compile(rf"({'|'.join(spellings)})(\.0)?", re.IGNORECASE)
    return bool(sum(rows for text, rows in texts.items() if pattern.fullmatch(text)) > _MIN_SHARE * sum(texts.values()))


def _named_systems(name: str) -> set[str]:
    words = split_column_name(name)
    stems = {word.removesuffix("code") for word in words}
    if words & {"code", "cd"} or all(map(_QUALIFIER.fullmatch, stems - _SYSTEMS.keys())):
        return stems & _SYSTEMS.keys()
    return set()


def without_float_suffix(name: str, cells: "pd.Series[Any]") -> "pd.Series[Any]":
    """Turn 99213.0, as pandas writes a column with gaps, into 99213 if the column's code system has no dots."""
    if not _named_systems(name) & _DOTLESS_SYSTEMS.keys():
        return cells
    return cells.map(lambda cell: str(cell).removesuffix(".0"), na_action="ignore")


def patient_columns(rows: SourceRows) -> list[str]:
    """Return the columns that show which rows belong to one patient: the repeated IDs of people, or else the group."""
    ids = [name for name in rows.table.columns if is_person_id(name) and not rows.table[name].dropna().is_unique]
    return ids or [*rows.schema.names("group")]


def disclosable_counts(values: "pd.Series[str]", rows: SourceRows) -> "pd.Series[int]":
    """Return the number of rows of each value that at least 10 patients have, starting with the most frequent.

    Args:
        values: Texts with the index of `rows.table`.
    """
    counts = values.value_counts()
    counts = counts[counts >= MIN_ROWS]
    for name in patient_columns(rows):
        ids = rows.table[name].dropna().astype(str).map(match_key)
        counts = counts[ids.groupby(values).nunique().reindex(counts.index) >= MIN_ROWS]
    return counts.sort_index().sort_values(ascending=False, kind="stable")
