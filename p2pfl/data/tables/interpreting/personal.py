"""Detects columns that could identify a person: names, IDs, addresses, dates and free text.

Both the column name and the cell values are considered. The detection errs on the side of flagging a column, because
the data owner can still declare a flagged column explicitly.
"""

import re
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias
from unicodedata import combining, normalize

from p2pfl.data.tables.interpreting.column_types import column_kind, is_date_column
from p2pfl.data.tables.parsing.cleaning import MAX_CATEGORIES
from p2pfl.data.tables.parsing.notes import OptionHint
from p2pfl.printable import shell_quote

if TYPE_CHECKING:
    import pandas as pd

PersonalKind: TypeAlias = Literal["id", "name", "date", "text"]

_MAX_VALUES_INSPECTED = 1000  # number of distinct values inspected per column
_MIN_MATCH_FRACTION = 0.9  # fraction of the inspected values that must match a pattern
_MIN_NAME_FRACTION = 0.7  # some names have five words, or a particle such as "van"
_MIN_DISTINCT_IDS = 20  # with fewer values, all are often distinct by chance
_MIN_ID_DIGITS = 7  # minimum digits of a numeric identifier; measurements are rarely this precise
_MAX_ROUND_FRACTION = 0.3  # maximum fraction of identifiers that end in zero; 10% do so by chance
_FREE_TEXT_CHARS = 40  # a cell with more characters counts as free text
_FREE_TEXT_SPACES = 5


def _word_set(words: str) -> frozenset[str]:
    return frozenset(words.split())


# Column name keywords in English, German, French and Spanish. They are compared without accents.
_PERSON_NAME_KEYWORDS = _word_set(
    "surname lastname firstname forename fullname givenname familyname middlename nickname vorname nachname "
    "familienname prenom apellido apellidos physician doctor surgeon nurse therapist teacher pupil arzt arztin "
    "hausarzt lehrer lehrerin medecin medico username"
)
_GENERIC_NAME_KEYWORDS = _word_set("name names nom nombre")
_PERSON_KEYWORDS = _word_set(
    "patient patients person people first last full given family middle maiden birth user client customer child "
    "mother father parent student pupil employee contact doctor physician staff member"
)
_ID_KEYWORDS = _word_set(
    "id ids uuid guid mrn ssn nhs pid pseudonym barcode passport iban license licence fallnummer versichertennummer "
    "patientennummer matrikelnummer dni nir"
)
_NUMBER_KEYWORDS = _word_set("nr no num number nummer numero index key row rownum code")
_LOCATION_KEYWORDS = _word_set(
    "address adresse direccion street strasse rue calle zip zipcode postcode postal postleitzahl plz latitude "
    "longitude lat lon lng gps coordinates"
)
_CONTACT_KEYWORDS = _word_set("email mail phone telephone telefon mobile handy fax url website ip")
_DATE_KEYWORDS = _word_set("date datum fecha dob birthday birthdate geburtsdatum geburtstag timestamp datetime")
_FREE_TEXT_KEYWORDS = _word_set(
    "note notes comment comments remark remarks description notiz notizen bemerkung bemerkungen kommentar freitext "
    "anamnesis anamnese transcript narrative"
)
_PROSE_KEYWORDS = _FREE_TEXT_KEYWORDS | _word_set("text body content message subject email mail")

_GROUP_KEYWORDS = _word_set(
    "patient patienten pat pt person subject subj participant proband donor customer client user student pupil employee"
)
_JOINED_ID = re.compile(rf"(u?(?:{'|'.join(sorted(_GROUP_KEYWORDS))}))(?:id|nr|no|nummer)")
_JOINED_UNIT_ID = re.compile(r"\w*(fam|family|household|hh|site|center|hospital|ward|stay|visit|encounter|case)id")
_MIN_PERSONS = 5  # minimum number of values of a column whose name says that it identifies a person

_MAIL = re.compile(r"[^@\s]+@[^@\s]+\.\w+")
_TITLE = re.compile(r"(dr|prof|mr|mrs|ms|herr|frau|mme|sr|sra)\b\.? .+", re.IGNORECASE)
_DIGIT_GROUPS = re.compile(rf"(?:[-+()/ ]*\d){{{_MIN_ID_DIGITS},}}")  # 943 476 5001
_CODE = re.compile(r"(?=.*\d)\S+")
_COMPACT_DATE = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])")  # 20240131


class PersonalDataFinding(NamedTuple):
    """The type of personal data found in a column, with a description for the user such as "names of people"."""

    kind: PersonalKind
    why: str


def detect_personal_data(name: str, column: "pd.Series[Any]") -> PersonalDataFinding | None:
    """Return the type of personal data that a column appears to contain, or None if none is detected."""
    cells, words = column.dropna(), split_column_name(name)
    kind = column_kind(cells)
    if kind == "bool" or not len(cells):
        return None
    if words & _CONTACT_KEYWORDS:
        return PersonalDataFinding("id", "contact details")
    if words & _LOCATION_KEYWORDS or words == {"long"}:  # beside other words, "long" is rarely a longitude
        return PersonalDataFinding("id", "location data that can reveal where a person lives")
    return _detect_in_numbers(words, cells) if kind == "number" else _detect_in_strings(words, cells)


def person_names_warning(name: str, column: "pd.Series[Any]") -> str:
    """Return a warning if a categorical column contains names of people, or an empty string otherwise."""
    finding = detect_personal_data(name, column) if column_kind(column) == "category" else None
    if finding is None or finding.kind != "name":
        return ""
    return OptionHint(
        f"column {name!r} contains {finding.why}, and each name is treated as a category. To exclude it, add --ignore "
        f"{shell_quote(name)}."
    )


def is_person_id(name: str) -> bool:
    """Return whether a column name, such as "patient", "subject_id" or "id", says that the column identifies people."""
    words = split_column_name(name)
    subject = words - _ID_KEYWORDS - _NUMBER_KEYWORDS - _GENERIC_NAME_KEYWORDS
    is_person = all(word in _GROUP_KEYWORDS or _JOINED_ID.fullmatch(word) for word in subject)
    return is_person and bool(subject or words & _ID_KEYWORDS)


def identifies_people(name: str, cells: "pd.Series[str]", *, is_prose: bool) -> bool:
    """Return whether a heading or the form of the texts shows the names, IDs, addresses or contact details of people.

    Args:
        is_prose: Whether the texts are long. They are then no names, even under a heading such as "doctor".
    """
    words = split_column_name(name)
    if words & (_CONTACT_KEYWORDS | _LOCATION_KEYWORDS) and not (is_prose and words & _PROSE_KEYWORDS):
        return True
    is_named = words & _PERSON_NAME_KEYWORDS or (words & _GENERIC_NAME_KEYWORDS and words & _PERSON_KEYWORDS)
    has_form = (
        cells.map(lambda text: bool(_MAIL.fullmatch(text) or _TITLE.fullmatch(text))).mean() >= _MIN_NAME_FRACTION
    )
    return not is_prose and bool(is_person_id(name) or is_named or has_form)


def may_identify_people(cells: "pd.Series[str]") -> bool:
    """Return whether texts look like the names of people or products, or like long numbers with spaces."""
    matches = cells.map(lambda text: _looks_like_person_name(text) or bool(_DIGIT_GROUPS.fullmatch(text)))
    return bool(matches.mean() >= _MIN_NAME_FRACTION)


def is_name_heading(name: str) -> bool:
    """Return whether a column is called "name", without a word that says whose names it holds."""
    words = split_column_name(name)
    return bool(words) and words <= _GENERIC_NAME_KEYWORDS


def has_id_word(name: str) -> bool:
    """Return whether a column name contains a word such as "id" or "mrn", or joins "id" to a unit of care."""
    return any(word in _ID_KEYWORDS or _JOINED_UNIT_ID.fullmatch(word) for word in split_column_name(name))


def find_group_column(frame: "pd.DataFrame", names: Iterable[str], *, repeated: bool = True) -> str | None:
    """Return the name of an ID column among `names` whose values are `repeated` or else unique, if there is one.

    The ID of a person is preferred to other IDs, and an ID with more values to one with fewer.
    """
    return next(iter(find_id_columns(frame, names, repeated=repeated)), None)


def find_id_columns(frame: "pd.DataFrame", names: Iterable[str], *, repeated: bool = True) -> list[str]:
    """Return all candidates for `find_group_column`, best first."""
    candidates = []
    for name in names:
        is_person = is_person_id(name)
        if not (is_person or split_column_name(name) & _ID_KEYWORDS):
            continue
        cells = frame[name].dropna()
        is_measurement = column_kind(cells) == "number" and (cells % 1 != 0).any()
        has_enough = cells.nunique() >= (_MIN_PERSONS if is_person else _MIN_DISTINCT_IDS)
        if not is_measurement and has_enough and cells.is_unique != repeated:
            candidates.append((is_person, cells.nunique(), name))
    return [name for *_, name in sorted(candidates, reverse=True)]


def split_column_name(name: str) -> frozenset[str]:
    """Split a column name into lowercase words without accents, such as "patient" and "id" for "patientID"."""
    unaccented = "".join(letter for letter in normalize("NFD", name) if not combining(letter)).replace("ß", "ss")
    separated = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", unaccented)
    return frozenset(re.findall(r"[^\W\d_]+", separated.casefold()))


def _detect_in_numbers(words: frozenset[str], cells: "pd.Series[Any]") -> PersonalDataFinding | None:
    if words & _DATE_KEYWORDS:  # spreadsheet days since 1900, or seconds since 1970
        return PersonalDataFinding("date", "dates, which can identify a person")
    if (cells % 1 != 0).any():
        return None
    distinct_count = cells.nunique()
    if distinct_count >= _MIN_DISTINCT_IDS:
        inspected = cells.drop_duplicates().head(_MAX_VALUES_INSPECTED)
        if sum(_COMPACT_DATE.fullmatch(str(int(cell))) is not None for cell in inspected) >= _MIN_MATCH_FRACTION * len(
            inspected
        ):
            return PersonalDataFinding("date", "dates, which can identify a person")
        is_consecutive = distinct_count == len(cells) and int(cells.max()) - int(cells.min()) == len(cells) - 1
        is_named_number = words & _NUMBER_KEYWORDS and 2 * distinct_count > len(cells)
        if (
            is_consecutive
            or words & _ID_KEYWORDS
            or is_named_number
            or (distinct_count == len(cells) and _look_like_ids(inspected))
        ):
            return PersonalDataFinding("id", _describe_id_column(distinct_count, len(cells)))
    return None


def _detect_in_strings(words: frozenset[str], cells: "pd.Series[Any]") -> PersonalDataFinding | None:
    """Return the personal data that a text column seems to contain, judging by its cells and its name's `words`."""
    distinct_count = cells.nunique()
    inspected = [str(cell) for cell in cells.drop_duplicates().head(_MAX_VALUES_INSPECTED)]
    has_many_values = distinct_count > MAX_CATEGORIES or (
        distinct_count >= _MIN_DISTINCT_IDS and 2 * distinct_count > len(cells)
    )

    def mostly_match(predicate: Callable[[str], object], fraction: float = _MIN_MATCH_FRACTION) -> bool:
        return sum(bool(predicate(text)) for text in inspected) >= fraction * len(inspected)

    if is_date_column(cells) or (words & _DATE_KEYWORDS and has_many_values):
        return PersonalDataFinding("date", "dates, which can identify a person")
    if mostly_match(_MAIL.fullmatch):
        return PersonalDataFinding("id", "contact details")
    has_name_keyword = words & _PERSON_NAME_KEYWORDS or (
        words & _GENERIC_NAME_KEYWORDS and (words <= _GENERIC_NAME_KEYWORDS or words & _PERSON_KEYWORDS)
    )
    if has_name_keyword or mostly_match(_TITLE.fullmatch, fraction=0.5):
        return PersonalDataFinding("name", "names of people")
    if words & _ID_KEYWORDS and distinct_count >= _MIN_DISTINCT_IDS:
        return PersonalDataFinding("id", _describe_id_column(distinct_count, len(cells)))
    is_named_like_free_text = words & _FREE_TEXT_KEYWORDS and distinct_count > 2
    if is_named_like_free_text or (has_many_values and mostly_match(_is_free_text, fraction=0.5)):
        return PersonalDataFinding("text", "free text, which can contain any personal information")

    # The remaining signs are weak, so they count only in a column with many distinct values.
    if not has_many_values:
        return None
    if mostly_match(_looks_like_person_name):
        return PersonalDataFinding("name", "values that look like names of people")
    is_named_like_id = words & (_PERSON_KEYWORDS | _NUMBER_KEYWORDS)
    if distinct_count == len(cells) or (is_named_like_id and mostly_match(_CODE.fullmatch)):
        return PersonalDataFinding("id", _describe_id_column(distinct_count, len(cells)))
    return None


def _look_like_ids(numbers: "pd.Series[Any]") -> bool:
    """Return whether integers look like identifiers, such as insurance numbers.

    Identifiers are long and all have the same number of digits. Unlike measured quantities, they rarely end in zero.
    """
    lengths = {len(str(abs(int(number)))) for number in numbers}
    return (
        len(lengths) == 1 and min(lengths) >= _MIN_ID_DIGITS and bool((numbers % 10 == 0).mean() < _MAX_ROUND_FRACTION)
    )


def _is_free_text(text: str) -> bool:
    return len(text) > _FREE_TEXT_CHARS or text.count(" ") >= _FREE_TEXT_SPACES


def _looks_like_person_name(text: str) -> bool:
    """Return whether a string has two to four capitalized words, such as "Ada King" or "King, Ada"."""
    words = text.split()
    return 2 <= len(words) <= 4 and all(word[0].isupper() for word in words) and not re.search(r"\d", text)


def _describe_id_column(distinct_count: int, rows: int) -> str:
    return (
        ("an ID that is different in every row")
        if distinct_count == rows
        else ("an ID that reveals which rows belong to the same person")
    )
