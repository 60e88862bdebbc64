"""Links samples to the table rows that they were encoded from."""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True, eq=False)
class SourceRows:
    """The table rows of a set of samples. They stay on this machine.

    Attributes:
        table: All rows and columns of the table, with the column names that the network uses.
        schema: The `tables.declarations.schema_file.TableSchema` that lists every column with its role.
        positions: The position in `table` of each sample, shape [n].
        table_groups: A hash of the group of each row in `table`, or None if the rows are not grouped.
        table_times: The time of each row in `table`, or None if the rows are not split by time. With groups, this is
            the earliest time in the row's group. An unknown time is -inf.
        rules: The `tables.declarations.reading_rules.ReadingRules` that the table was read with, if they are known.
        numeral_codes: The columns that contain only numbers, but were read as text because they hold codes.
        spare_texts: The columns that `auto` ignores unless another member uses them.
        table_always_trained: A mask of the rows in `table` that are never held out, or None if there are none.
        has_detected_rules: Whether the split or a declared column's missing-value codes were inferred from the rows.
        is_corrected: Whether a detected split or missing-value code makes the samples differ from the file as it is.
        undeclared_group: With differential privacy, a column of repeated subjects that the split does not follow.
        undeclared_time: The same for a time column by which the rows are sorted.
    """

    table: "pd.DataFrame"
    schema: Any
    positions: npt.NDArray[np.int64]
    table_groups: npt.NDArray[np.int64] | None = None
    table_times: npt.NDArray[np.float64] | None = None
    rules: Any = None
    numeral_codes: tuple[str, ...] = ()
    spare_texts: tuple[str, ...] = ()
    table_always_trained: npt.NDArray[np.bool_] | None = None
    has_detected_rules: bool = False
    is_corrected: bool = False
    undeclared_group: str = ""
    undeclared_time: str = ""

    @property
    def frame(self) -> "pd.DataFrame":
        """The input and target cells of the samples, before they are scaled."""
        return self.table[[*self.schema.names("input"), *self.schema.names("target")]].iloc[self.positions]

    @property
    def groups(self) -> npt.NDArray[np.int64] | None:
        """A hash of each sample's group, which is the same in every export of the table."""
        return None if self.table_groups is None else self.table_groups[self.positions]

    @property
    def times(self) -> npt.NDArray[np.float64] | None:
        """The time of each sample."""
        return None if self.table_times is None else self.table_times[self.positions]

    def subset(self, indices: npt.NDArray[Any]) -> "SourceRows":
        """Return the rows of the samples at `indices`."""
        return replace(self, positions=self.positions[indices])

    def followed_by(self, other: "SourceRows | None") -> "SourceRows | None":
        """Return these rows and then those of `other`, or None if they come from different tables."""
        if other is None or other.table is not self.table:
            return None
        return replace(self, positions=np.concatenate([self.positions, other.positions]))
