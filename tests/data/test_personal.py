"""Tests for detecting columns with personal data from their names and values."""

import pandas as pd
import pytest

from p2pfl.data.tables.interpreting.personal import detect_personal_data, person_names_warning, split_column_name
from tests.support.messages import mentions

ROWS = 200


def column(make):
    return pd.Series([make(row) for row in range(ROWS)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "make", "kind"),
    [
        ("name", lambda row: f"Person {'ABCDEFGHIJ'[row % 10]}", "name"),
        ("Nachname", lambda row: ("Meyer", "Kaya")[row % 2], "name"),
        ("patient_name", lambda row: f"P{row}", "name"),
        ("treated by", lambda row: f"Dr. {('Adler', 'Bose', 'Chen')[row % 3]}", "name"),
        ("who", lambda row: f"{chr(65 + row // 26)}da {chr(65 + row % 26)}ing", "name"),
        ("patientID", lambda row: 1000 + row // 4, "id"),
        ("record", lambda row: row + 1, "id"),
        ("case no", lambda row: row * 37 + 5, "id"),
        ("insured", lambda row: 1234567891 + row * 37961, "id"),
        ("sample", lambda row: f"S-{row:04}", "id"),
        ("patient", lambda row: f"P{row // 3:03}", "id"),
        ("Teléfono / phone", lambda row: 5550000 + row, "id"),
        ("contact", lambda row: f"p{row}@example.org", "id"),
        ("PLZ", lambda row: 89073 + row % 5, "id"),
        ("admitted", lambda row: f"2024-01-{1 + row % 28:02}", "date"),
        ("admitted", lambda row: f"{1 + row % 28} Jan 2024", "date"),
        ("admitted", lambda row: f"January {1 + row % 28}, 2024", "date"),
        ("admitted", lambda row: 20240101 + row % 28, "date"),
        ("Date of birth", lambda row: 23000.0 + row // 2, "date"),
        ("notes", lambda row: ("fine", "as before", "better")[row % 3], "text"),
        ("said", lambda row: f"she slept well on day {row} and ate a little", "text"),
    ],
)
def test_identifying_columns_are_detected(name, make, kind):
    finding = detect_personal_data(name, column(make))
    assert finding is not None
    assert finding.kind == kind


@pytest.mark.parametrize(
    ("name", "make"),
    [
        ("city", lambda row: ("Ulm", "Oslo")[row % 2]),
        ("drug name", lambda row: ("aspirin", "ibuprofen")[row % 2]),
        ("diagnosis", lambda row: f"{'abcdefgh'[row % 8]} disease"),
        ("pressure", lambda row: 100 + row % 60),
        ("price", lambda row: 1_000_000 + row * 1500),
        ("body_mass_index", lambda row: 20 + row / 10),
        ("number of children", lambda row: row % 5),
        ("ward id", lambda row: ("A1", "B2")[row % 2]),
        ("smokes", lambda row: row % 2 == 0),
    ],
)
def test_non_identifying_columns_are_not_flagged(name, make):
    assert detect_personal_data(name, column(make)) is None


def test_person_names_as_categories_trigger_warning():
    assert mentions(
        person_names_warning("doctor", column(lambda row: ("Adler", "Bose")[row % 2])),
        "'doctor'",
        "names",
        "--ignore doctor",
    )
    assert person_names_warning("city", column(lambda row: ("Ulm", "Oslo")[row % 2])) == ""


def test_column_name_is_split_into_normalized_words():
    assert split_column_name("patientID") == {"patient", "id"}
    assert split_column_name("Größe_in cm") == {"grosse", "in", "cm"}
