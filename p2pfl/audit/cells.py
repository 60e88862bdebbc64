"""Compares reconstructed table rows with the true rows, cell by cell, in the table's original units."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from p2pfl.data.examples import Data, Examples
from p2pfl.data.tables.encoding.preprocessing import CategoricalColumn, NumericColumn, decode_table_preprocessing

_TOLERANCE_STDS = 0.15  # maximum error, in standard deviations, for a reconstructed number to count as correct
_MIN_Z_SCORE = 3.0  # z-score by which the reconstruction must beat the baseline guess in correct cells
_UNKNOWN_CATEGORY = "unknown category"  # shown for a category that the preprocessing does not list


@dataclass(frozen=True)
class CellComparison:
    """One cell of a table row, with its true value, its reconstructed value and a baseline guess.

    Attributes:
        column: Name of the column.
        real: True value.
        rebuilt: Value reconstructed by an attack on a model update.
        guess: Baseline guess that uses no update: the column's median or most frequent category.
        known: Whether `rebuilt` is correct. A number is correct if it is within the tolerance in
            `TableRowDecoder.near`.
        guessed: Whether `guess` is correct, with the same tolerance.
    """

    column: str
    real: str
    rebuilt: str
    guess: str
    known: bool
    guessed: bool


@dataclass(frozen=True)
class _NumericDecoder:
    """A decoder that converts standardized model inputs back to the values of a numeric column.

    Attributes:
        mean: Mean used for standardization.
        std: Standard deviation used for standardization.
        low: Minimum of the column.
        high: Maximum of the column.
        usual: Median of the column.
        near: Maximum error for a value to count as correct, or 0 if it must match exactly.
        whole: Whether all values are integers.
    """

    name: str
    mean: float
    std: float
    low: float
    high: float
    usual: float
    near: float
    whole: bool
    width = 1

    @classmethod
    def measured(cls, column: NumericColumn, inputs: torch.Tensor) -> "_NumericDecoder":
        """Create the decoder for a numeric column from the model inputs of all rows, with shape [n, 1]."""
        values = inputs[:, 0].double() * column.std + column.mean
        present_values = values[inputs[:, 0] != 0]  # missing cells are encoded as exactly 0
        fractions = (present_values if len(present_values) else values).frac().abs()
        # Inputs are single precision, so decoded integers have small rounding errors.
        is_integer = bool((torch.minimum(fractions, 1 - fractions) <= 1e-5 * column.std + 1e-9).all())
        column_std = float(values.std(correction=0))
        tolerance = (
            _round_to_nice_number(_TOLERANCE_STDS * column_std) if column_std > 1e-6 * column.std else 0.0
        )  # ignore rounding noise
        return cls(
            column.name,
            column.mean,
            column.std,
            low=float(values.min()),
            high=float(values.max()),
            usual=float(values.median()),
            near=0.0 if is_integer and tolerance < 1 else tolerance,
            whole=is_integer,
        )

    def compare(self, real: torch.Tensor, rebuilt: torch.Tensor) -> CellComparison:
        """Compare a reconstructed numeric input with the true input, clamping both to the column's range.

        Both inputs have shape [1].
        """
        true_value, reconstructed_value = (
            self._round_value(min(max(float(value) * self.std + self.mean, self.low), self.high))
            for value in (real, rebuilt)
        )
        baseline = self._round_value(self.usual)
        is_correct, is_baseline_correct = (
            abs(value - true_value) <= self.near * (1 + 1e-9) for value in (reconstructed_value, baseline)
        )
        return CellComparison(
            self.name,
            self._format_value(true_value),
            self._format_value(reconstructed_value),
            self._format_value(baseline),
            is_correct,
            is_baseline_correct,
        )

    def _round_value(self, value: float) -> float:
        """Round a value to the number of decimal places that is significant for this column."""
        if self.whole:
            return float(round(value))
        return round(value, self._decimal_places) + 0.0 if self.near else value  # adding 0.0 turns -0.0 into 0.0

    def _format_value(self, value: float) -> str:
        if self.whole:
            return f"{value:.0f}"
        return f"{value:.{self._decimal_places}f}" if self.near else f"{value:.6g}"

    @property
    def _decimal_places(self) -> int:
        return max(0, 1 - math.floor(math.log10(self.near)))


@dataclass(frozen=True)
class _CategoricalDecoder:
    """A decoder that converts one-hot model inputs back to the values of a categorical column.

    Attributes:
        usual: Most frequent category.
    """

    name: str
    categories: tuple[str, ...]
    usual: str

    @classmethod
    def measured(cls, column: CategoricalColumn, inputs: torch.Tensor) -> "_CategoricalDecoder":
        """Create the decoder for a categorical column from the model inputs of all rows, with shape [n, categories]."""
        return cls(column.name, column.categories, _most_likely_category(column.categories, inputs.mean(0)))

    @property
    def width(self) -> int:
        """The number of model inputs that encode the column."""
        return len(self.categories)

    def compare(self, real: torch.Tensor, rebuilt: torch.Tensor) -> CellComparison:
        """Compare the categories encoded by a true and a reconstructed one-hot input, each of shape [categories]."""
        true_category, reconstructed_category = (
            _most_likely_category(self.categories, encoded) for encoded in (real, rebuilt)
        )
        return CellComparison(
            self.name,
            true_category,
            reconstructed_category,
            self.usual,
            reconstructed_category == true_category,
            self.usual == true_category,
        )


@dataclass(frozen=True)
class TableRowDecoder:
    """A decoder that converts model inputs back to table rows in their original units.

    Attributes:
        columns: Decoder of each input column.
        target: Name of the target column.
        usual_class: Most frequent class, or an empty string for regression, where attacks do not infer the target.
        offsets: Position of each column's first model input.
    """

    columns: tuple[_NumericDecoder | _CategoricalDecoder, ...]
    target: str
    usual_class: str
    offsets: tuple[int, ...]

    @classmethod
    def of(cls, data: Data, held: Examples) -> "TableRowDecoder | None":
        """Create the decoder from all rows of a peer's table, or return None if the dataset is not a table."""
        if data.preparation.get("kind") != "table":
            return None
        table = decode_table_preprocessing(data.preparation)
        all_inputs, _ = held.batch(torch.arange(len(held)))
        if all_inputs.shape[1:] != (table.width,):
            return None
        columns: list[_NumericDecoder | _CategoricalDecoder] = []
        for column, offset in table.offsets():
            inputs = all_inputs[:, offset : offset + (1 if isinstance(column, NumericColumn) else column.width)]
            columns.append(
                _NumericDecoder.measured(column, inputs)
                if isinstance(column, NumericColumn)
                else _CategoricalDecoder.measured(column, inputs)
            )
        majority_class = data.labels[int(held.targets.bincount().argmax())] if data.labels else ""
        return cls(tuple(columns), table.target, majority_class, tuple(offset for _, offset in table.offsets()))

    @property
    def near(self) -> dict[str, float]:
        """The maximum error for a reconstructed number to count as correct, by column name.

        Columns that require an exact match are omitted.
        """
        return {
            column.name: column.near for column in self.columns if isinstance(column, _NumericDecoder) and column.near
        }

    def compare(
        self, real: torch.Tensor, rebuilt: torch.Tensor, label: str, told: str | None
    ) -> tuple[CellComparison, ...]:
        """Compare a reconstructed table row with the true row cell by cell, given both as model inputs.

        Args:
            real: Model input of the true row.
            rebuilt: Model input reconstructed by an attack.
            label: True class label.
            told: Inferred class label, or None for regression.
        """
        cells = [
            column.compare(real[offset : offset + column.width], rebuilt[offset : offset + column.width])
            for column, offset in zip(self.columns, self.offsets, strict=True)
        ]
        if told is not None:
            cells.append(
                CellComparison(self.target, label, told, self.usual_class, told == label, self.usual_class == label)
            )
        return tuple(cells)


def beats_baseline(cells: Sequence[CellComparison]) -> bool:
    """Return whether a reconstructed row has significantly more correct cells than the baseline guess.

    Source: McNemar, "Note on the sampling error of the difference between correlated proportions or percentages", 1947.
    """
    better = sum(cell.known and not cell.guessed for cell in cells)
    worse = sum(cell.guessed and not cell.known for cell in cells)
    return better - worse > _MIN_Z_SCORE * math.sqrt(better + worse)


def _most_likely_category(categories: Sequence[str], scores: torch.Tensor) -> str:
    """Return the category with the highest one-hot score. The unknown category scores 1 minus the sum of the others."""
    index = int(torch.cat([scores, 1 - scores.sum(0, keepdim=True)]).argmax())
    return [*categories, _UNKNOWN_CATEGORY][index]


def _round_to_nice_number(value: float) -> float:
    """Round a positive value to 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(value))
    return min((1, 2, 5, 10), key=lambda multiplier: abs(math.log(value / (multiplier * power)))) * power
