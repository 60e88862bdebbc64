"""The record of everything that a caller of `load_data` has asked of the readers."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from p2pfl.data.examples import JSON
from p2pfl.data.folds import Fold
from p2pfl.migrations.table_reading import ReadingVersion
from p2pfl.recipe.read_options import ReadOptions


@dataclass(frozen=True, kw_only=True)
class LoadRequest:
    """How a dataset is to be read, split and encoded. See `load_data` for the fields.

    Attributes:
        options: The arguments that are also settings of a recipe.
    """

    options: ReadOptions
    encoding: Mapping[str, JSON] | None
    one_class: bool
    all_columns: bool
    other_classes: bool
    root: Path
    fold: Fold | None
    private: bool
    whole: bool
    reading_version: ReadingVersion

    @property
    def fold_group(self) -> str:
        """The column whose groups the fold keeps together, or "" if there is none."""
        if self.fold is None or not self.fold.whole:
            return ""
        return self.fold.column
