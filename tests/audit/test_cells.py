"""Tests for comparing reconstructed table rows with the originals and a baseline guess, in the table's units."""

import pytest
import torch

from p2pfl.audit.cells import CellComparison, TableRowDecoder, beats_baseline
from p2pfl.data.sources.load import load_data

AGES = [18, 35, 42, 50, 50, 61, 64, 70, 77, 90]


@pytest.fixture
def patients(tmp_path):
    """Return a dataset and its row decoder. The table repeats 10 rows, so its training and test sets are similar."""
    lines = ["age,bmi,smokes,ward,ill"]
    for copy in range(10):
        for index, age in enumerate(AGES):
            ward = "north" if index < 6 else "south" if index < 9 else "west"
            lines.append(f"{age},{20 + index + copy / 10},{int(index > 6)},{ward},{'yes' if index > 3 else 'no'}")
    file = tmp_path / "patients.csv"
    file.write_text("\n".join(lines) + "\n")
    data = load_data(file, target="ill")
    decoder = TableRowDecoder.of(data, data.train)
    assert decoder is not None
    return data, decoder


def encode_row(data, **values):
    """Return a row encoded as model inputs."""
    inputs = []
    for column in data.preparation["columns"]:
        value = values[column["name"]]
        if column["kind"] == "number":
            inputs.append((value - column["mean"]) / column["std"])
        else:
            inputs += [float(value == name) for name in column["categories"]]
    return torch.tensor(inputs)


def test_cells_are_reported_in_table_units(patients):
    data, decoder = patients
    real = encode_row(data, age=64, bmi=26.3, smokes=0, ward="south")
    near = encode_row(data, age=65.6, bmi=27.9, smokes=0.4, ward="south")
    assert decoder.near == {"age": 2.0, "bmi": 0.5}
    cells = {cell.column: cell for cell in decoder.compare(real, near, "yes", "yes")}
    assert cells["age"] == CellComparison("age", "64", "66", cells["age"].guess, True, False)
    assert (cells["bmi"].real, cells["bmi"].rebuilt, cells["bmi"].known) == ("26.30", "27.90", False)
    assert (cells["smokes"].rebuilt, cells["smokes"].known) == ("0", True)
    assert cells["ward"] == CellComparison("ward", "south", "south", "north", True, False)
    assert cells["ill"] == CellComparison("ill", "yes", "yes", "yes", True, True)


def test_decoded_cells_are_limited_to_values_in_table(patients):
    data, decoder = patients
    real = encode_row(data, age=90, bmi=29.0, smokes=1, ward="west")
    out_of_range = torch.full_like(real, 50.0)
    cells = {cell.column: cell for cell in decoder.compare(real, out_of_range, "yes", None)}
    assert cells["age"].rebuilt == "90"
    assert "ill" not in cells
    unknown = decoder.compare(encode_row(data, age=90, bmi=29.0, smokes=1, ward="east"), real, "yes", None)
    assert [cell.real for cell in unknown if cell.column == "ward"] == ["unknown category"]


def test_images_have_no_cells():
    from p2pfl.data.sources.load import load_data

    data = load_data("mnist10k")
    assert TableRowDecoder.of(data, data.train) is None


@pytest.mark.parametrize(
    ("better", "worse", "is_significant"), [(9, 0, False), (10, 0, True), (15, 8, False), (30, 8, True)]
)
def test_beating_baseline_requires_significant_margin(better, worse, is_significant):
    def cells(known, guessed, count):
        return [CellComparison("a", "1", "1", "1", known, guessed)] * count

    row = [*cells(True, False, better), *cells(False, True, worse), *cells(True, True, 20), *cells(False, False, 20)]
    assert beats_baseline(row) is is_significant
