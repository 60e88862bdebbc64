"""Tests for mock data, which is generated from a schema and must not contain real rows, even rescaled ones."""

from collections.abc import Callable

import msgspec
import pytest
import torch

from p2pfl.data.sources.load import load_data
from p2pfl.data.tables.encoding.preprocessing import CategoricalColumn, NumericColumn, TablePreprocessing
from p2pfl.errors import DataError
from p2pfl.grid.catalog.cards import DatasetCard, MockSample
from p2pfl.grid.catalog.mocks import count_copied_rows, encode_mock_sample, generate_mock, get_mock_data
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from tests.support.messages import naming

COLOR_IMAGES = Schema(task="classification", shape=(3, 8, 8), dtype="uint8", outputs=3, labels=("a", "b", "c"))
PATIENTS = Schema(
    task="regression",
    shape=(5,),
    columns=(
        ColumnSchema(name="age", low=0, high=120),
        ColumnSchema(name="sex", kind="category", values=("f", "m")),
        ColumnSchema(name="smokes", kind="bool"),
        ColumnSchema(name="notes", kind="text"),
        ColumnSchema(name="weight"),
    ),
    target="stay",
)
WAVES = Schema(task="regression", shape=(4, 100), outputs=20)


@pytest.fixture(scope="module")
def digits() -> torch.Tensor:
    return load_data("mnist10k").train.inputs[:3000]


@pytest.mark.parametrize("schema", [COLOR_IMAGES, PATIENTS, WAVES])
def test_mock_matches_schema_and_is_deterministic(schema: Schema) -> None:
    mock = generate_mock(schema, 60)
    assert tuple(mock.inputs.shape) == (60, *schema.shape)
    assert mock.inputs.dtype == getattr(torch, schema.dtype)
    if schema.labels:
        assert mock.targets.bincount().tolist() == [20, 20, 20]
    else:
        assert tuple(mock.targets.shape) == (60, schema.outputs)
    assert mock.fingerprint() == generate_mock(schema, 60).fingerprint()
    assert mock.fingerprint() != generate_mock(msgspec.structs.replace(schema, shape=schema.shape), 61).fingerprint()


def test_mock_stays_within_declared_ranges_and_values() -> None:
    age, sex, smokes = (generate_mock(PATIENTS).inputs[:, part] for part in (0, slice(1, 3), 3))
    assert -2 <= age.min() < -1 < 1 < age.max() <= 2
    assert sex.sum(1).unique().tolist() == [1]
    assert sex.mean(0).min() > 0.1
    assert smokes.unique().tolist() == [-2, 2]


def test_mock_classes_are_learnable() -> None:
    """A nearest-centroid classifier fitted on one half predicts the classes of the other half."""
    mock = generate_mock(COLOR_IMAGES, 120)
    inputs = mock.inputs.flatten(1).float()
    means = torch.stack([inputs[:60][mock.targets[:60] == label].mean(0) for label in range(3)])
    assert (torch.cdist(inputs[60:], means).argmin(1) == mock.targets[60:]).float().mean() > 0.9


@pytest.mark.exhaustive
def test_mock_of_huge_inputs_has_few_rows() -> None:
    assert len(generate_mock(Schema(task="regression", shape=(2048, 2048)))) == 4


RESCALINGS: dict[str, Callable[[torch.Tensor], torch.Tensor]] = {
    "unchanged": lambda rows: rows,
    "unit floats": lambda rows: rows / 255,
    "unscaled floats": lambda rows: rows.float(),
    "normalized": lambda rows: (rows / 255 - 0.1307) / 0.3081,
    "half precision": lambda rows: (rows / 255).half().float(),
    "reduced contrast": lambda rows: (rows * 0.5 + 20).to(torch.uint8),
}


@pytest.mark.slow
@pytest.mark.parametrize("rescale", RESCALINGS.values(), ids=RESCALINGS)
def test_copied_images_are_detected_after_rescaling(
    digits: torch.Tensor, rescale: Callable[[torch.Tensor], torch.Tensor]
) -> None:
    private, others = digits[:2000], digits[2000:2200]
    assert count_copied_rows(rescale(others), private) == 0
    assert count_copied_rows(torch.cat([rescale(private[100:117]), rescale(others)]), private) == 17


def random_rows(count: int, seed: int) -> torch.Tensor:
    """Return unscaled rows of age, weight and height."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(count, 3, generator=generator) * torch.tensor([20.0, 10.0, 8.0]) + torch.tensor(
        [50.0, 70.0, 170.0]
    )


@pytest.mark.parametrize("scaling", ["none", "standardized", "from 0 to 1"])
def test_copied_table_rows_are_detected_after_column_scaling(scaling: str) -> None:
    raw, others = random_rows(500, 1), random_rows(50, 2)
    table = TablePreprocessing(
        (
            NumericColumn("age", 40, 20),
            NumericColumn("weight", 60, 10),
            CategoricalColumn("sex", ("f", "m")),
            NumericColumn("height", 160, 10),
        ),
        "ill",
        "classification",
        ("no", "yes"),
    )

    def preprocess(rows: torch.Tensor) -> torch.Tensor:
        scaled = (rows - torch.tensor([40.0, 60.0, 160.0])) / torch.tensor([20.0, 10.0, 10.0])
        sex = torch.tensor([[1.0, 0.0]]).expand(len(rows), 2)
        return torch.cat([scaled[:, :2], sex, scaled[:, 2:]], 1)

    def rescale(rows: torch.Tensor) -> torch.Tensor:
        if scaling == "standardized":
            return (rows - raw.mean(0)) / raw.std(0, correction=0)
        return rows if scaling == "none" else (rows - raw.amin(0)) / (raw.amax(0) - raw.amin(0))

    assert count_copied_rows(preprocess(rescale(others)), preprocess(raw), table) == 0
    assert count_copied_rows(preprocess(torch.cat([rescale(raw[:9]), rescale(others)])), preprocess(raw), table) == 9


def make_card(schema: Schema, mock: MockSample | None) -> DatasetCard:
    return DatasetCard(owner="a" * 52, name="x", schema=schema, samples=10, mock=mock)


@pytest.mark.parametrize("schema", [COLOR_IMAGES, PATIENTS])
def test_mock_rows_round_trip_in_dataset_card(schema: Schema) -> None:
    mock = generate_mock(schema, 10)
    decoded = msgspec.msgpack.decode(
        msgspec.msgpack.encode(make_card(schema, encode_mock_sample(mock))), type=DatasetCard
    )
    assert get_mock_data(decoded).fingerprint() == mock.fingerprint()
    assert get_mock_data(make_card(schema, None)).fingerprint() == generate_mock(schema).fingerprint()


def test_mock_sample_is_truncated_to_byte_limit() -> None:
    sample = encode_mock_sample(generate_mock(COLOR_IMAGES), max_bytes=1000)
    assert sample is not None
    assert sample.rows == 5
    shorter = sample.truncate(401)
    assert shorter is not None
    assert (shorter.rows, len(shorter.inputs)) == (2, 384)
    assert sample.truncate(100) is None
    assert encode_mock_sample(generate_mock(COLOR_IMAGES), max_bytes=100) is None


@pytest.mark.parametrize(
    ("schema", "inputs", "targets"),
    [
        (COLOR_IMAGES, bytes(192), b"\x03" + bytes(7)),
        (COLOR_IMAGES, bytes(192), b"\xff" * 8),
        (PATIENTS, b"\x00\x00\xc0\x7f" * 5, bytes(4)),
    ],
)
def test_mock_with_unknown_class_or_nan_is_rejected(schema: Schema, inputs: bytes, targets: bytes) -> None:
    with pytest.raises(DataError, match=naming("'x'", "non-finite", "unknown classes")):
        get_mock_data(make_card(schema, MockSample(rows=1, inputs=inputs, targets=targets)))
