"""Generates mock data from a schema, and checks that owner-provided mock data contains no private rows.

The check compares individual rows, and also detects a private row that was rescaled.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import Examples
from p2pfl.errors import DataError
from p2pfl.grid.catalog.cards import MAX_MOCK_BYTES, MAX_MOCK_ROWS, DatasetCard, MockSample
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from p2pfl.seeds import derive_seed

if TYPE_CHECKING:
    from p2pfl.data.tables.encoding.preprocessing import TablePreprocessing

DEFAULT_MOCK_ROWS = 256
_MAX_MOCK_VALUES = 1 << 24  # maximum number of generated values, however large another owner's schema is
_PATTERN_SIZE = 4  # each class has a random pattern with this many cells per side
_PROJECTION_DIM = 16  # dimension of the random projection used for the nearest-neighbor search
_CHUNK_VALUES = 1 << 24  # number of values compared per chunk
_MIN_IMAGE_VALUES = (
    16  # rows with this many values, such as images, are identifiable despite brightness and contrast changes
)
_MIN_COLUMNS = 3  # with fewer columns, rescaled rows can match by chance
_EXACT_TOLERANCE = 1e-4  # maximum RMS difference between equal rows, for values of order 1
_IMAGE_TOLERANCE = (
    0.02  # maximum RMS difference between equal images; covers 8-bit rounding, but not two photos of one object
)

Floats = npt.NDArray[np.float32]


def generate_mock(schema: Schema, rows: int = DEFAULT_MOCK_ROWS) -> Examples:
    """Generate deterministic mock samples with the shapes, dtypes, classes and declared ranges of a schema.

    Each class has its own pattern, so a model can learn from the samples, but learns nothing about the real data. Table
    inputs are scaled like the real data, with a declared range mapped to [-2, 2].
    """
    size = int(np.prod(schema.shape))
    rows = max(1, min(rows, _MAX_MOCK_VALUES // size))
    rng = np.random.default_rng(derive_seed(0, "mock", msgspec.json.encode(schema).decode()))
    if schema.task == "classification":
        classes = rng.permutation(np.arange(rows) % schema.outputs)
        signal = rng.normal(size=(schema.outputs, _PATTERN_SIZE * _PATTERN_SIZE))[classes]
        targets = torch.from_numpy(classes.astype(np.int64))
    else:
        signal = rng.normal(size=(rows, _PATTERN_SIZE * _PATTERN_SIZE))
        targets = torch.from_numpy(signal[:, : schema.outputs].astype(np.float32))
        if schema.outputs > targets.shape[1]:
            targets = torch.from_numpy(rng.normal(size=(rows, schema.outputs)).astype(np.float32))
    if schema.columns:
        parts = [
            _generate_column(column, signal[:, index % signal.shape[1]], rng)
            for index, column in enumerate(schema.columns)
        ]
        inputs: npt.NDArray[np.floating] = np.concatenate(parts, axis=1)
    else:
        noise = rng.standard_normal((rows, *schema.shape), dtype=np.float32)
        inputs = signal.astype(np.float32)[:, _pattern_indices(schema.shape)] + noise / 2
    if schema.dtype == "uint8":
        return Examples(torch.from_numpy(np.clip(inputs * 50 + 128, 0, 255).astype(np.uint8)), targets)
    return Examples(torch.from_numpy(inputs.astype(np.float32)), targets)


def encode_mock_sample(mock: Examples, max_bytes: int = MAX_MOCK_BYTES) -> MockSample | None:
    """Encode the first few mock samples for a dataset card, or return None if not even one fits."""
    inputs, targets = (np.ascontiguousarray(values.numpy()) for values in (mock.inputs, mock.targets))
    row_bytes = max(inputs[:1].nbytes, targets[:1].nbytes)
    rows = min(MAX_MOCK_ROWS, len(inputs), min(max_bytes, MAX_MOCK_BYTES) // row_bytes)
    if not rows:
        return None
    parts = [values[:rows].astype(values.dtype.newbyteorder("<")).tobytes() for values in (inputs, targets)]
    return MockSample(rows=rows, inputs=parts[0], targets=parts[1])


def get_mock_data(entry: DatasetCard, rows: int = DEFAULT_MOCK_ROWS) -> Examples:
    """Return a dataset's owner-provided mock data, or generate mock data from its schema if there is none.

    Raises:
        DataError: If the owner's mock data is invalid.
    """
    schema, sample = entry.schema, entry.mock
    if sample is None:
        return generate_mock(schema, rows)
    is_classification = schema.task == "classification"
    input_dtype = "u1" if schema.dtype == "uint8" else "<f4"
    target_dtype = "<i8" if is_classification else "<f4"
    target_shape = (-1,) if is_classification else (-1, schema.outputs)
    inputs = np.frombuffer(sample.inputs, input_dtype).reshape(-1, *schema.shape)
    targets = np.frombuffer(sample.targets, target_dtype).reshape(target_shape)

    is_finite = bool(np.isfinite(inputs).all() and np.isfinite(targets).all())
    if not is_finite or (is_classification and not ((targets >= 0) & (targets < schema.outputs)).all()):
        raise DataError(
            f"the mock data of {entry.name!r} contains non-finite values or unknown classes. Report this to its "
            f"owner, {entry.owner_name or entry.owner[:8]}."
        )

    # The bytes are little-endian, but PyTorch needs this machine's byte order.
    native_inputs = inputs.astype(inputs.dtype.newbyteorder("="))
    native_targets = targets.astype(targets.dtype.newbyteorder("="))
    return Examples(torch.from_numpy(native_inputs), torch.from_numpy(native_targets))


def count_copied_rows(mock: torch.Tensor, data: torch.Tensor, table: "TablePreprocessing | None" = None) -> int:
    """Count the mock rows that are copies of private rows, either exact, converted to another dtype or rescaled.

    Args:
        mock: The mock inputs, shape [n, …].
        data: The private inputs, with the same shape per row.
        table: The preprocessing applied to both. If None, any column may have been rescaled.
    """
    is_copy = np.zeros(len(mock), dtype=bool)
    for mock_rows, private_rows, tolerance in _comparable_representations(mock, data, table):
        is_copy |= _find_near_duplicates(mock_rows, private_rows, tolerance)
    return int(is_copy.sum())


def encode_mock(mock: Examples) -> bytes:
    """Serialize mock samples in the safetensors format."""
    from safetensors.torch import save

    return save({"inputs": mock.inputs.contiguous(), "targets": mock.targets.contiguous()})


def read_mock(path: Path) -> Examples:
    """Read mock samples from a safetensors file, raising `DataError` if the file is unreadable."""
    from safetensors import SafetensorError
    from safetensors.torch import load

    try:
        tensors = load(path.read_bytes())
        return Examples(tensors["inputs"], tensors["targets"])
    except (OSError, SafetensorError, KeyError) as error:
        raise DataError(
            f"cannot read the mock data file {path} ({error}). Publish the dataset again with --mock."
        ) from error


def _generate_column(
    column: ColumnSchema, signal: npt.NDArray[np.float64], rng: np.random.Generator
) -> npt.NDArray[np.float64]:
    """Generate mock inputs for one column, shape [rows, column.width], that correlate with `signal`."""
    noisy = signal + rng.normal(size=len(signal), scale=0.5)
    if column.kind == "bool":
        return np.where(noisy > 0, 2.0, -2.0)[:, None]
    if column.kind == "number":
        return (noisy if column.low is None else 2 * np.tanh(noisy))[:, None]
    if not column.width:
        return np.empty((len(signal), 0))
    category_indices = np.floor((np.tanh(noisy) + 1) / 2 * column.width).astype(int).clip(0, column.width - 1)
    inputs: npt.NDArray[np.float64] = np.eye(column.width)[category_indices]
    return inputs


def _pattern_indices(shape: tuple[int, ...]) -> npt.NDArray[np.int64]:
    """Map each element of an input of the given shape to the index of a cell in the class pattern."""
    if len(shape) < 2:
        return np.arange(shape[0]) * _PATTERN_SIZE * _PATTERN_SIZE // shape[0]
    height, width = shape[-2:]
    plane = (np.arange(height) * _PATTERN_SIZE // height)[:, None] * _PATTERN_SIZE + (
        np.arange(width) * _PATTERN_SIZE // width
    )[None]
    return np.broadcast_to(plane, shape)


def _comparable_representations(
    mock: torch.Tensor, data: torch.Tensor, table: "TablePreprocessing | None"
) -> Iterator[tuple[torch.Tensor, torch.Tensor, float]]:
    """Yield (mock, data, tolerance) for each representation in which copied rows are compared."""
    mock_rows, private_rows = (values if values.dtype == torch.uint8 else values.float() for values in (mock, data))
    yield mock_rows.flatten(1), private_rows.flatten(1), _EXACT_TOLERANCE
    channels = mock_rows.shape[1] if mock_rows.ndim > 2 else 1
    if mock_rows[:1].numel() // channels >= _MIN_IMAGE_VALUES:
        yield (
            mock_rows.reshape(len(mock_rows), channels, -1),
            private_rows.reshape(len(private_rows), channels, -1),
            _IMAGE_TOLERANCE,
        )
    if mock_rows.ndim > 2 or mock_rows.dtype == torch.uint8:
        return
    numeric_indices, mean, std = _numeric_inputs(mock_rows.shape[1], table)
    if len(numeric_indices) >= _MIN_COLUMNS:
        # An owner may have rescaled a table before providing it as mock data. Its values were then preprocessed twice.
        unscaled_mock, private = mock_rows[:, numeric_indices] * std + mean, private_rows[:, numeric_indices].double()
        low, high = private.amin(0), private.amax(0)
        yield (
            unscaled_mock,
            ((private - private.mean(0)) / private.std(0, correction=0).clamp(min=1e-12)).float(),
            _EXACT_TOLERANCE,
        )
        yield unscaled_mock, ((private - low) / (high - low).clamp(min=1e-12)).float(), _EXACT_TOLERANCE


def _numeric_inputs(width: int, table: "TablePreprocessing | None") -> tuple[list[int], torch.Tensor, torch.Tensor]:
    """Return the indices of the numeric inputs of a table, with their means and standard deviations."""
    if table is None:
        return list(range(width)), torch.zeros(width), torch.ones(width)
    from p2pfl.data.tables.encoding.preprocessing import NumericColumn

    indices, moments = [], []
    for column, offset in table.offsets():
        if isinstance(column, NumericColumn):
            indices.append(offset)
            moments.append((column.mean, column.std))
    mean_and_std = torch.tensor(moments).reshape(-1, 2)
    return indices, mean_and_std[:, 0], mean_and_std[:, 1]


def _find_near_duplicates(mock: torch.Tensor, data: torch.Tensor, tolerance: float) -> npt.NDArray[np.bool_]:
    """Return a mask of the mock rows that are within `tolerance` (RMS difference) of a private row.

    Candidates are found by a nearest-neighbor search on random projections, and then compared in full.
    """
    from scipy.spatial import cKDTree

    size = mock[:1].numel()
    is_low_dim = size <= _PROJECTION_DIM
    rng = np.random.default_rng(derive_seed(0, "projection", size))
    directions = np.eye(size) if is_low_dim else rng.normal(size=(size, _PROJECTION_DIM)) / np.sqrt(size)
    directions = directions.astype(np.float32)
    search_radius = 2 * tolerance * np.sqrt(size if is_low_dim else _PROJECTION_DIM)
    is_duplicate = np.zeros(len(mock), dtype=bool)
    chunk_rows = max(1, _CHUNK_VALUES // size)
    for start in range(0, len(data), chunk_rows):
        private_rows = _to_flat_floats(data[start : start + chunk_rows])
        tree = cKDTree(private_rows @ directions)
        for mock_start in range(0, len(mock), chunk_rows):
            mock_rows = _to_flat_floats(mock[mock_start : mock_start + chunk_rows])
            distance, nearest = tree.query(mock_rows @ directions, distance_upper_bound=search_radius)
            candidates = np.flatnonzero(np.isfinite(distance))
            rms_difference = np.sqrt(np.mean((mock_rows[candidates] - private_rows[nearest[candidates]]) ** 2, axis=1))
            is_duplicate[mock_start + candidates] |= rms_difference <= tolerance
    return is_duplicate


def _to_flat_floats(values: torch.Tensor) -> Floats:
    """Flatten samples to float32 rows, first standardizing each channel if the shape is [n, channels, size]."""
    floats: Floats = values.float().div(255).numpy() if values.dtype == torch.uint8 else values.float().numpy()
    if floats.ndim == 3:
        floats = floats - floats.mean(axis=2, keepdims=True)
        floats = floats / np.maximum(floats.std(axis=2, keepdims=True), 1e-6)
    return floats.reshape(len(floats), -1)
