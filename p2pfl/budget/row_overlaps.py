"""Stores keyed hashes of each dataset's rows, so that files that contain the same rows share one privacy budget.

    ledger/rows.key            the key used to compute and encrypt the hashes
    ledger/rows.json           for each dataset, the fraction of its rows that each other dataset contains
    ledger/rows/….sealed       a dataset's encrypted hashes, at most 8 MB for each set of columns it has had
    ledger/rows/….samples      encrypted hashes of normalized values, at most 7 MB for each of up to 4 versions

These files never leave the machine. Hashes of removed rows are retained, so that an old copy of a file is recognized.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

import msgspec
import numpy as np

from p2pfl.errors import UsageError
from p2pfl.privacy.row_linkage import HashedColumn, RowSample, link_rows, sample_from_sketch
from p2pfl.privacy.row_sketch import CellHasher, RowOverlap, TableSketch, Words, estimate_overlap, merge_versions
from p2pfl.storage.files.home import (
    explain_write_errors,
    home,
    lock_folder,
    make_private_folder,
)
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.keys.row_key import derive_key, load_or_create_key, read_encrypted, write_encrypted

_FORMAT_VERSION = 2  # of the stored hashes
_MAX_SAMPLES = 4  # row samples stored per dataset: the first one and the most recent ones
_MIN_RETAINED_FRACTION = 0.75  # a file that retains a smaller fraction of its rows is considered replaced
_SUBSTANTIAL_OVERLAP = 0.25  # below this overlap, the owner may declare two datasets separate
_LOCK = ".rows.lock"  # held during comparisons, so that concurrent processes see each other's rows
_MAX_ROW_COUNT = (1 << 32) - 1


class DatasetOverlaps(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored record of a dataset whose rows were hashed, including its overlaps with other datasets.

    Attributes:
        stamp: A value that changes whenever the dataset's files change. Empty if unknown.
        shared: The fraction of this dataset's rows that each other dataset contains or once contained. Zeros are
            omitted.
        certain: The datasets that have more rows in common with this dataset than chance can explain.
        separate: The datasets that describe different people, according to the owner. Ignored for datasets in
            `certain`.
        form: The format version of the stored hashes.
        replaced: Whether most of the rows were replaced at some point, so that overlaps may refer to different
            versions.
    """

    stamp: tuple[int, ...] = ()
    shared: dict[str, float] = {}
    certain: tuple[str, ...] = ()
    separate: tuple[str, ...] = ()
    form: int = 0
    replaced: bool = False

    @property
    def has_current_format(self) -> bool:
        """Whether the row hashes are stored in the current format. Otherwise, the dataset is rehashed if possible."""
        return self.form == _FORMAT_VERSION

    @property
    def possible_overlaps(self) -> dict[str, float]:
        """The fraction of this dataset's rows found in each other dataset, excluding datasets declared separate."""
        separate = set(self.separate) - set(self.certain)
        return {name: fraction for name, fraction in self.shared.items() if name not in separate}


OverlapTable: TypeAlias = Mapping[str, DatasetOverlaps]  # keyed by dataset name


@dataclass(frozen=True)
class HashedRows:
    """The row hashes used to recognize a dataset.

    Attributes:
        exact: The hashes of the unmodified rows.
        extra: The hashes of other units of the same data, such as sentences. A match counts only if chance cannot
            explain it.
        sample: The hashes of the normalized values of a table or array.
        is_distinctive: Whether rows of different people are never equal, as is the case for images.
    """

    exact: TableSketch
    extra: Sequence[TableSketch] = ()
    sample: RowSample | None = None
    is_distinctive: bool = False


class _StoredSketch(msgspec.Struct, frozen=True, array_like=True):
    columns: bytes
    rows: bytes
    cells: bytes
    last: int
    counts: bytes = b""  # empty if unknown


class _StoredSample(msgspec.Struct, frozen=True, array_like=True):
    columns: list[tuple[int, dict[int, bytes], bool]]  # the fields of `HashedColumn`
    coverage: float


def load_overlaps(folder: Path | None = None) -> OverlapTable:
    """Load the records of all datasets whose rows were hashed. Raises UsageError if the file is damaged."""
    return _overlaps_file(folder).read() or {}


def register_rows(
    data: str,
    read_rows: Callable[[CellHasher], HashedRows | None],
    stamp: tuple[int, ...] = (),
    *,
    store_hashes: bool = True,
) -> None:
    """Hash the rows of a dataset and record its overlap with every other known dataset.

    Args:
        read_rows: Function that hashes the rows. If it returns None because they cannot be read, nothing is stored.
        stamp: A value that changes whenever the dataset's files change. The dataset is skipped as unchanged if its
            stored stamp starts with this value.
        store_hashes: Whether to store the hashes, so that datasets added later are compared with them.

    Raises:
        UsageError: The stored hashes cannot be read or written.
    """
    file = _overlaps_file()
    folder = file.path.parent
    previous = load_overlaps(folder).get(data)
    if previous is not None and previous.has_current_format and stamp and previous.stamp[: len(stamp)] == stamp:
        return
    make_private_folder(folder / "rows")
    with lock_folder(folder, _LOCK):
        key = load_or_create_key(folder)
    rows = read_rows(CellHasher(derive_key(key, b"hashes")))
    if rows is None:
        return
    with file.locked() as stored:
        known = stored or {}
        sketches, previous = _load_sketches(folder, key, data), known.get(data, DatasetOverlaps())
        replaced = previous.replaced or (
            bool(sketches) and estimate_overlap(sketches[-1], rows.exact).fraction < _MIN_RETAINED_FRACTION
        )
        for sketch in (*rows.extra, rows.exact):
            sketches = _merge_sketch(sketches, sketch)
        record = DatasetOverlaps(stamp, separate=previous.separate, form=_FORMAT_VERSION, replaced=replaced)
        for name, other_record in known.items():
            if name != data and (other_sketches := _load_sketches(folder, key, name)):
                forward, backward = _compare_datasets(rows, sketches, other_sketches, _load_samples(folder, key, name))
                certain = forward.is_certain or backward.is_certain
                record = _with_overlap(record, name, forward.fraction, certain)
                known[name] = _with_overlap(other_record, data, backward.fraction, certain)
        known[data] = record
        _add_implied_overlaps(known, data)
        if store_hashes:
            with explain_write_errors(folder):
                _store_sketches(folder, key, data, sketches)
                if rows.sample is not None:
                    _add_sample(folder, key, data, rows.sample)
        file.write(known)


def mark_separate(data: str, others: Iterable[str]) -> None:
    """Give a dataset its own privacy budget by recording that it describes different people than `others`.

    Raises:
        UsageError: The rows of one of the datasets are unknown, or too many rows match to belong to different people.
    """
    file = _overlaps_file()
    with file.locked() as stored:
        known = stored or {}
        for other in others:
            if other == data:
                raise UsageError(
                    f"{data} is listed twice. After the first dataset, list only the datasets that describe different "
                    "people."
                )
            for name in (data, other):
                if name not in known:
                    raise UsageError(
                        f"the rows of {name} are not recorded on this machine. To list the known datasets, run: p2pfl "
                        "privacy ledger"
                    )
            if other in known[data].certain:
                raise UsageError(
                    f"{data} and {other} have more identical rows than chance can explain, so they continue to share "
                    "one privacy budget. If they only have columns such as IDs or dates in common, remove those "
                    "columns from the file."
                )
            for first, second in ((data, other), (other, data)):
                names = tuple(sorted({*known[first].separate, second}))
                known[first] = msgspec.structs.replace(known[first], separate=names)
        file.write(known)


def _compare_datasets(
    rows: HashedRows,
    sketches: Sequence[TableSketch],
    other_sketches: Sequence[TableSketch],
    samples: Sequence[RowSample],
) -> tuple[RowOverlap, RowOverlap]:
    """Return the row overlap between two datasets in both directions, starting with the first dataset's.

    Args:
        rows: The current rows of the first dataset.
        sketches: All sketches of the first dataset. The last sketch holds the exact rows of the latest version.
        other_sketches: All sketches of the second dataset, in the same order.
        samples: The row samples of the second dataset.
    """
    forward_overlaps = _sketch_overlaps([*rows.extra, rows.exact], other_sketches)
    backward_overlaps = _sketch_overlaps(other_sketches, sketches)

    # Unless both datasets are known to have the same rows, also search for rows that were modified.
    full_overlap = RowOverlap(fraction=1.0, is_certain=True)
    have_same_rows = full_overlap in forward_overlaps and full_overlap in backward_overlaps
    if rows.sample is not None and not have_same_rows:
        pairs = [(rows.sample, other_sample) for other_sample in samples]
        if not pairs:
            # If the other dataset has no row samples, the exact cell hashes still match rows with a changed column.
            other_exact = other_sketches[-1]
            pairs = [(sample_from_sketch(rows.exact), sample_from_sketch(other_exact))]
        for own_sample, other_sample in pairs:
            forward, backward = link_rows(own_sample, other_sample)
            forward_overlaps.append(forward)
            backward_overlaps.append(backward)

    is_certain = any(
        (item.is_certain or rows.is_distinctive) and item.fraction >= _SUBSTANTIAL_OVERLAP
        for item in (*forward_overlaps, *backward_overlaps)
    )
    forward_fraction = max(item.fraction for item in forward_overlaps)
    backward_fraction = max(item.fraction for item in backward_overlaps)
    return RowOverlap(forward_fraction, is_certain), RowOverlap(backward_fraction, is_certain)


def _sketch_overlaps(sketches: Sequence[TableSketch], other_sketches: Sequence[TableSketch]) -> list[RowOverlap]:
    """Return the pairwise overlaps between the row sketches of two datasets.

    Overlaps that may be due to chance are included only for the last sketch in `sketches`.
    """
    extra = (estimate_overlap(item, other) for item in sketches[:-1] for other in other_sketches)
    return [
        *(item for item in extra if item.is_certain),
        *(estimate_overlap(sketches[-1], other) for other in other_sketches),
    ]


def _add_implied_overlaps(known: dict[str, DatasetOverlaps], data: str) -> None:
    """Record the overlaps between datasets that follow transitively, such as for a copy of a copy."""
    copies = known[data].certain
    paths = [(data, middle, last) for middle in copies for last in known[middle].certain]
    for first, middle, last in [*paths, *((source, data, target) for source in copies for target in copies)]:
        if (
            first == last
            or last in known[first].certain
            or known[middle].replaced
            or not known[middle].has_current_format
        ):
            continue
        # If the fractions of the middle dataset found in the other two add up to more than 1, those two must overlap.
        middle_fractions = [known[middle].shared.get(name, 0.0) for name in (first, last)]
        if (common := sum(middle_fractions) - 1) >= _SUBSTANTIAL_OVERLAP:
            for source, target, fraction in ((first, last, middle_fractions[0]), (last, first, middle_fractions[1])):
                implied = known[source].shared.get(middle, 0.0) * common / fraction
                known[source] = _with_overlap(
                    known[source], target, max(implied, known[source].shared.get(target, 0.0)), True
                )


def _with_overlap(record: DatasetOverlaps, other: str, fraction: float, certain: bool) -> DatasetOverlaps:
    fractions = {name: value for name, value in record.shared.items() if name != other} | (
        {other: fraction} if fraction else {}
    )
    names = {*record.certain, other} if certain else {*record.certain} - {other}
    return msgspec.structs.replace(record, shared=fractions, certain=tuple(sorted(names)))


def _merge_sketch(sketches: Sequence[TableSketch], rows: TableSketch) -> list[TableSketch]:
    """Merge new rows into a dataset's sketches, one per set of columns, and put the updated sketch last."""
    same_columns = [sketch for sketch in sketches if np.array_equal(sketch.columns, rows.columns)]
    others = [sketch for sketch in sketches if not np.array_equal(sketch.columns, rows.columns)]
    return [*others, merge_versions(same_columns[0], rows) if same_columns else rows]


# Files


def _overlaps_file(folder: Path | None = None) -> JsonFile[dict[str, DatasetOverlaps]]:
    return JsonFile(
        (folder or home() / "ledger") / "rows.json", dict[str, DatasetOverlaps], lock=_LOCK, layout="indented"
    )


def _sketch_path(folder: Path, key: bytes, data: str) -> Path:
    name = hashlib.blake2b(data.encode(errors="surrogateescape"), digest_size=16, key=key).hexdigest()
    return folder / "rows" / f"{name}.sealed"


def _store_sketches(folder: Path, key: bytes, data: str, sketches: Sequence[TableSketch]) -> None:
    stored = [
        _StoredSketch(
            _encode_hashes(sketch.columns),
            _encode_hashes(sketch.rows),
            _encode_hashes(sketch.cells),
            sketch.last,
            _encode_counts(sketch.counts),
        )
        for sketch in sketches
    ]
    write_encrypted(_sketch_path(folder, key, data), key, stored)


def _load_sketches(folder: Path, key: bytes, data: str) -> list[TableSketch]:
    return [
        _decode_sketch(stored) for stored in read_encrypted(_sketch_path(folder, key, data), key, list[_StoredSketch])
    ]


def _add_sample(folder: Path, key: bytes, data: str, sample: RowSample) -> None:
    columns = [
        (
            column.name,
            {level: cells.astype("<u4").tobytes() for level, cells in column.levels.items()},
            column.is_counter,
        )
        for column in sample.columns
    ]
    path, new = _sketch_path(folder, key, data).with_suffix(".samples"), _StoredSample(columns, sample.coverage)
    stored = read_encrypted(path, key, list[_StoredSample])
    if new not in stored:
        write_encrypted(path, key, [*stored[:1], *stored[1:][2 - _MAX_SAMPLES :], new])


def _load_samples(folder: Path, key: bytes, data: str) -> list[RowSample]:
    def column(name: int, levels: Mapping[int, bytes], is_counter: bool) -> HashedColumn:
        return HashedColumn(
            name, {level: np.frombuffer(cells, dtype="<u4") for level, cells in levels.items()}, is_counter
        )

    stored = read_encrypted(_sketch_path(folder, key, data).with_suffix(".samples"), key, list[_StoredSample])
    return [RowSample([column(*fields) for fields in sample.columns], sample.coverage) for sample in stored]


def _encode_hashes(words: Words) -> bytes:
    return words.astype("<u8").tobytes()


def _encode_counts(counts: Words) -> bytes:
    return np.minimum(counts, _MAX_ROW_COUNT).astype("<u4").tobytes()


def _decode_sketch(stored: _StoredSketch) -> TableSketch:
    columns, rows, cells = (
        np.frombuffer(words, dtype="<u8").astype(np.uint64) for words in (stored.columns, stored.rows, stored.cells)
    )
    counts = np.frombuffer(stored.counts, dtype="<u4").astype(np.uint64) if stored.counts else np.zeros_like(rows)
    return TableSketch(columns, rows, counts, cells.reshape(-1, len(columns)), stored.last)
