"""Derives the version of the rules by which a stored run, model or published dataset reads and splits its table.

Each of them keeps its rules. Under other rules, a model would be scored on some of its training rows.
"""

from collections.abc import Collection, Container, Mapping, Sequence
from enum import IntEnum

from p2pfl.printable import format_names

_MAX_COLUMNS_LISTED = 5


class ReadingVersion(IntEnum):
    """A version of the rules for reading and splitting a table. The properties tell a reader what to do."""

    RAW_CELLS = 1  # up to release 0.2.0
    CLEAN_CELLS = 2  # release 0.2.1
    CLIENT_COLUMN = 3
    CODE_SYSTEMS = 4  # up to release 0.4.0
    CORRECTIONS = 5

    @property
    def cleans_cells(self) -> bool:
        """Whether cells are cleaned, spellings are merged, rows are skipped, and the table's choices are guessed."""
        return self >= ReadingVersion.CLEAN_CELLS

    @property
    def detects_groups(self) -> bool:
        """Whether an ID column with repeated values, or the column of a fold, may become the group."""
        return self >= ReadingVersion.CLEAN_CELLS

    @property
    def publishes_as_private(self) -> bool:
        """Whether a published dataset is read as for differential privacy, so that all of its runs share one split."""
        return self >= ReadingVersion.CLEAN_CELLS

    @property
    def excludes_client_column(self) -> bool:
        """Whether the column that assigns the rows to peers names these peers, and is not an input."""
        return self >= ReadingVersion.CLIENT_COLUMN

    @property
    def knows_code_systems(self) -> bool:
        """Whether `auto` recognizes clinical codes. Nothing was encoded by `auto` before `CLEAN_CELLS`."""
        return self not in (ReadingVersion.CLEAN_CELLS, ReadingVersion.CLIENT_COLUMN)

    @property
    def applies_corrections(self) -> bool:
        """Whether faults such as outlying codes or repeated subjects are corrected, and not only reported."""
        return self >= ReadingVersion.CORRECTIONS

    @property
    def has_disjoint_parts(self) -> bool:
        """Whether peers with a fixed number of `samples` divide the dataset, instead of each drawing from all of it."""
        return self >= ReadingVersion.CORRECTIONS

    @property
    def for_new_files(self) -> "ReadingVersion":
        """The rules for a table of image labels or of rows to predict. Version 4 has replaced all earlier ones."""
        return max(self, ReadingVersion.CODE_SYSTEMS)

    def split_columns(self, names: Sequence[str], ignored: Container[str]) -> list[int]:
        """Return the positions of the columns whose cells decide whether a row is a test row."""
        if self == ReadingVersion.RAW_CELLS:
            return list(range(len(names)))
        return [position for position, name in enumerate(names) if name not in ignored]

    def split_warnings(self, ignored: Collection[str]) -> list[str]:
        """Return a warning if the split depends on ignored columns."""
        if self != ReadingVersion.RAW_CELLS or not ignored:
            return []
        warning = (
            "the test rows are those of an earlier release, and also depend on the unused columns "
            f"{format_names(sorted(ignored), _MAX_COLUMNS_LISTED)}. If these have changed, the model may have "
            "been trained on some of the test rows."
        )
        return [warning]

    @property
    def model_split(self) -> str:
        """The value of `split` that stores this version in a model file. See `model_reading_version`."""
        if self == ReadingVersion.RAW_CELLS:
            return "legacy"
        return "corrected" if self.applies_corrections else "current"

    def run_digests(self) -> dict[str, str]:
        """Return the entries that store this version in a simulation's digests. See `run_reading_version`."""
        digests = {}
        if self >= ReadingVersion.CLEAN_CELLS:
            digests["split"] = "current"
        if self >= ReadingVersion.CODE_SYSTEMS:
            digests["codes"] = "current"
        if self >= ReadingVersion.CORRECTIONS:
            digests["corrections"] = "current"
        return digests


CURRENT_READING = ReadingVersion.CORRECTIONS


def run_reading_version(digests: Container[str]) -> ReadingVersion:
    """Return the version of a simulation, given the names of the digests beside its checkpoint."""
    if "split" not in digests:
        return ReadingVersion.RAW_CELLS
    if "clients" not in digests:
        return ReadingVersion.CLEAN_CELLS
    if "codes" not in digests:
        return ReadingVersion.CLIENT_COLUMN
    if "corrections" not in digests:
        return ReadingVersion.CODE_SYSTEMS
    return ReadingVersion.CORRECTIONS


def model_reading_version(split: object) -> ReadingVersion:
    """Return the version of a model, given the field `split` of its file, which is unset up to release 0.2.0."""
    if not isinstance(split, str) or split == "legacy":
        return ReadingVersion.RAW_CELLS
    return ReadingVersion.CODE_SYSTEMS if split == "current" else ReadingVersion.CORRECTIONS


def model_keeps_test_set(split: object) -> bool:
    """Return whether a model is scored only on the test rows of a table, because its file lacks the field `split`."""
    return not isinstance(split, str)


def published_reading_version(
    reading: Mapping[str, object] | None, detected: Mapping[str, object] | None
) -> ReadingVersion:
    """Return the version of a published dataset. `reading` is None up to release 0.2.0, and `detected` up to 0.4.0."""
    if reading is None:
        return ReadingVersion.RAW_CELLS
    return ReadingVersion.CODE_SYSTEMS if detected is None else ReadingVersion.CORRECTIONS
