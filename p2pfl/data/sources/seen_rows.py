"""Records the rows that a run trains on, and recognizes them in a later export of the same data.

Table cells are hashed one by one, so that rows can be compared on the columns and decimal places that two exports have
in common. Any other sample counts as a row with one cell. An image is recorded twice: by its pixels, which are the same
in another file format, and by its file, which is the same at another input size.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import repeat
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import Examples, is_sequences
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.source_rows import SourceRows
from p2pfl.data.sources.row_pairing import Mask, RowKeys, count_among, keys_without_a_column, pair_rows, tell_rows_apart
from p2pfl.data.sources.row_values import hash_column, round_at_precisions, round_half_up
from p2pfl.data.tables.interpreting.personal import find_group_column
from p2pfl.data.tables.splitting.split import group_keys
from p2pfl.migrations.seen_rows import find_seen_rows
from p2pfl.printable import pluralize, shell_quote
from p2pfl.privacy.row_sketch import CellHasher, Words
from p2pfl.specs.matching import match_key
from p2pfl.storage.models.training_records import HashedSplit, TrainingRecord

if TYPE_CHECKING:
    import pandas as pd

_EXACT = -1000  # the precision level of cells that are not numbers
# What identifies a sample. `_INPUTS` and `_FILE` also serve as column IDs.
_CELLS = -1
_INPUTS = 0
_FILE = 1
_MAX_ROUNDED_CELLS = 1 << 18  # a larger table is recorded at its finest precision only
_MAX_CELLS, _MIN_COLUMNS = 1 << 21, 8  # a larger table is recorded by the columns with the most distinct values
_MIN_KNOWN_IDS = 10
_MIN_CONTAINED = 0.9  # the fraction of a split's trained rows that a file must contain to count as its export


@dataclass(frozen=True)
class RowMatches:
    """Masks of shape [n] that state which samples occur in a training record.

    Attributes:
        trained: The rows that are paired with a trained row.
        held_out: The rows that are paired with a held-out row.
        reused: The trained rows that are certain, because the data is an export of their training file.
        same_group: The other rows of a group that was trained on.
        copies: The other rows that equal a trained row. They may be new rows with the same values.
        warnings: Messages for the user about what could not be compared.
    """

    trained: Mask
    held_out: Mask
    reused: Mask
    same_group: Mask
    copies: Mask
    warnings: tuple[str, ...]


@dataclass(frozen=True)
class _SplitMatches:
    """The samples that are paired with the rows of one recorded split, and those that equal a trained row."""

    trained: Mask
    held_out: Mask
    equal: Mask
    is_export: bool


def record_split(
    record: TrainingRecord, train: Examples, test: Examples | None, validation: tuple[Examples, Examples] | None = None
) -> None:
    """Add a run's rows to a record. `validation` holds the two parts into which `train` is divided, if it is."""
    splits: dict[tuple[str, ...], tuple[Examples, Examples | None]] = (
        {("test",): (train, test), ("validation",): validation}
        if validation
        else {("test", "validation"): (train, test)}
    )
    for stages, (trained, held_out) in splits.items():
        parts = [part for part in (trained, held_out) if part and _identities(part)]
        if parts and parts[0] is trained:
            with record.guarded():
                for identity in _identities(trained):
                    record.add(_hash_split(stages, parts, identity, record.hasher))


def match_rows(record: TrainingRecord, examples: Examples, stage: str = "test", per_row: bool = False) -> RowMatches:
    """Find the samples of a record in `examples`. Of equal samples, the first count as trained, the last as held out.

    Args:
        per_row: Whether a sample's result must not depend on other samples, as differential privacy requires.
    """
    trained, held_out, reused, own_test_rows, same_group, copies = np.zeros((6, len(examples)), dtype=np.bool_)
    warnings = set()
    with record.guarded():
        for own in (True, False):  # this peer's splits come before those of other peers
            # Another peer's rows and group IDs may equal this peer's held-out ones by chance.
            may_match = np.True_ if own else ~own_test_rows
            for split in record.splits(own=own):
                if stage not in split.stages:
                    continue
                groups = _hash_groups(split, examples, record.hasher)
                if len(groups):
                    same_group |= np.isin(groups, _words(split.groups)[: split.trained]) & may_match
                if own and split.groups and _lacks_groups(examples):
                    warnings.add(_ungrouped_warning(_find_column(examples, split.group_column, record.hasher)))

                found = _match_split(split, examples, groups, record.hasher, per_row)
                if found is None:
                    continue
                trained |= found.trained & may_match
                held_out |= found.held_out & may_match
                if found.is_export:
                    reused |= found.trained & may_match
                    copies |= found.equal & ~found.held_out & may_match  # more copies than the training file had
                else:
                    copies |= found.equal
                if own and found.is_export:
                    own_test_rows |= found.held_out

    # A match extends to the whole group of its row.
    if (own_groups := _groups(examples)) is not None and not per_row:
        same_group |= np.isin(own_groups, own_groups[reused])
        held_out = np.isin(own_groups, own_groups[held_out])
    held_out &= ~trained & ~same_group
    same_group &= ~reused
    return RowMatches(trained, held_out, reused, same_group, copies & ~reused & ~same_group, tuple(warnings))


def keep_sides(
    record: TrainingRecord, train: Examples, held_out: Examples, stage: str, per_row: bool
) -> tuple[Examples, Examples, tuple[str, ...]]:
    """Put the samples of a record back on their earlier side of a split, and return both sides and a note."""
    if not record.ids or not _identities(train) or _identities(train) != _identities(held_out):
        return train, held_out, ()
    examples = train.followed_by(held_out)
    matches = match_rows(record, examples, stage, per_row)

    # `before` and `after` mark the held-out samples of the given split and of the corrected one.
    before = np.arange(len(examples)) >= len(train)
    is_trained = matches.trained | matches.same_group
    if (groups := _groups(examples)) is not None and not per_row:
        is_trained = np.isin(groups, groups[is_trained])
    after = before & ~is_trained
    is_by_time = examples.rows is not None and bool(examples.rows.schema.split_column("time"))
    if not is_by_time and not (after | matches.held_out).all():  # with --time, the held-out period moves on
        after |= matches.held_out & ~is_trained

    notes = matches.warnings if stage == "test" else ()
    if stage == "test" and (known := int(is_trained.sum())) < len(examples) / 4:
        notes += (
            f"{known} of {len(examples)} rows are known to have been trained on. If others were too, and their values "
            "have changed since, they may now be test rows.",
        )
    if (before == after).all():
        return train, held_out, notes
    to_train = pluralize(int((before & ~after).sum()), "row")
    back = pluralize(int((after & ~before).sum()), "row")
    note = (
        f"to keep trained rows and their groups out of the {stage} set, {to_train} moved to the training set, and "
        f"{back} held out earlier moved back. The {stage} set now has {pluralize(int(after.sum()), 'row')}."
    )
    return select(examples, ~after), select(examples, after), (*notes, note)


def select(examples: Examples, mask: Mask) -> Examples:
    """Return the samples for which `mask` is true."""
    return examples.subset(torch.from_numpy(np.flatnonzero(mask)))


def _identities(examples: Examples) -> list[int]:
    """Return the properties by which the samples can be recognized."""
    if examples.checksums is None and examples.rows is not None:
        return [_CELLS]
    identities = []
    if not isinstance(examples, LazyExamples):
        identities.append(_INPUTS)
    if examples.checksums is not None:
        identities.append(_FILE)
    return identities


def _hash_split(stages: tuple[str, ...], parts: list[Examples], identity: int, hasher: CellHasher) -> HashedSplit:
    """Hash the samples of a split for the training record.

    Args:
        parts: The trained samples, followed by the held-out samples if there are any.
        identity: What identifies a sample: its table cells (`_CELLS`), its inputs (`_INPUTS`) or its file (`_FILE`).
    """
    trained = parts[0]
    rows = trained.rows
    if rows and len(parts) > 1:
        rows = rows.followed_by(parts[1].rows)
    targets = b"".join(_hash_targets(part, hasher).tobytes() for part in parts)
    groups = _hash_id_groups(rows, hasher).tobytes()
    if identity != _CELLS:
        samples = b"".join(_hash_samples(part, identity, hasher).tobytes() for part in parts)
        return HashedSplit(stages, len(trained), {identity: {_EXACT: samples}}, targets, groups)
    if rows is None:  # the held-out rows come from another table
        return _hash_split(stages, [trained], identity, hasher)

    columns = _hash_input_columns(rows.frame, hasher)
    group_column = next((hasher.column_id(match_key(name)) for name in rows.schema.names("group")), 0)
    ids = {}
    if id_name := find_group_column(rows.table, rows.schema.names("ignored"), repeated=False):
        ids[hasher.column_id(match_key(id_name))] = _hash_ids(rows, id_name, hasher).tobytes()
    reading = msgspec.to_builtins(rows.rules)
    return HashedSplit(stages, len(trained), columns, targets, groups, group_column, ids, reading, excludes_chance=True)


def _hash_input_columns(frame: "pd.DataFrame", hasher: CellHasher) -> dict[int, dict[int, bytes]]:
    """Return the hashes of a table's input cells, by column ID and precision level."""
    inputs = frame.iloc[:, :-1]  # the last column is the target
    max_columns = max(_MIN_COLUMNS, _MAX_CELLS // len(frame))
    if inputs.shape[1] > max_columns:
        inputs = inputs[inputs.nunique().nlargest(max_columns).index]
    columns = {}
    for column, cells in _columns_by_id(inputs, hasher).items():
        levels = _precision_levels(cells)
        if frame.size > _MAX_ROUNDED_CELLS:
            levels = levels[-1:]  # only the finest
        columns[column] = {level: _hash_cells(cells, column, level, hasher).tobytes() for level in levels}
    return columns


def _hash_groups(split: HashedSplit, examples: Examples, hasher: CellHasher) -> Words:
    """Hash each sample's group, which may be in the split's group column. The result is empty without groups."""
    if examples.rows and _lacks_groups(examples) and (name := _find_column(examples, split.group_column, hasher)):
        return _hash_ids(examples.rows, name, hasher)
    return _hash_id_groups(examples.rows, hasher)


def _hash_id_groups(rows: SourceRows | None, hasher: CellHasher) -> Words:
    """Hash each row's value in the column with the role of the group. The result is empty without that column.

    A column that only splits the rows may be a product's name, whose other rows are new to the model.
    """
    names = () if rows is None else rows.schema.names("group")
    if rows is None or not names:
        return _hash_integers(None, hasher)
    if rows.schema.split_column("group") == names[0]:
        return _hash_integers(rows.groups, hasher)
    return _hash_ids(rows, names[0], hasher)


def _match_split(
    split: HashedSplit, examples: Examples, groups: Words, hasher: CellHasher, per_row: bool
) -> _SplitMatches | None:
    """Pair the samples with the rows of a recorded split, or return None if they have no input in common."""
    inputs = _comparable_columns(split, examples, hasher, per_row)
    if not inputs:
        return None

    # A row's key is the sum of its cell hashes. Keys that omit one column also find a row with one corrected cell.
    columns = [*inputs, RowKeys(_words(split.targets), _hash_targets(examples, hasher))]
    if len(groups) and split.groups:
        columns.append(RowKeys(_words(split.groups), groups))
    recorded = np.array([column.recorded for column in columns])
    new = np.array([column.new for column in columns])
    exact = RowKeys(recorded.sum(axis=0, dtype=np.uint64), new.sum(axis=0, dtype=np.uint64))
    may_change = range(1 if len(inputs) == 1 else 0, len(columns))  # a single input is the sample itself
    corrected = [*keys_without_a_column(recorded, new, may_change)]
    n = split.trained  # the first n recorded rows were trained on, and the others were held out
    equal = np.isin(exact.new, exact.recorded[:n])
    if per_row:  # a row that was on both sides stays where the split puts it
        was_held_out = np.isin(exact.new, exact.recorded[n:])
        similar = np.any([equal, *(np.isin(keys.new, keys.recorded[:n]) for keys in corrected)], axis=0)
        return _SplitMatches(similar & ~was_held_out, was_held_out & ~equal, equal, is_export=True)

    ids = [*_confirmed_ids(split, examples, inputs, hasher)]
    if _CELLS in _identities(examples) and not split.excludes_chance:
        trained, held_out = pair_rows([exact, *ids], n)
        is_certain = bool(trained.sum() >= _MIN_CONTAINED * n or len(columns) > len(inputs) + 1)  # or rows have groups
        cells = recorded[: len(inputs), :n], new[: len(inputs)]
        seen = find_seen_rows(*cells, trained, held_out, are_pairs_certain=is_certain)
        return _SplitMatches(seen, held_out, equal, is_export=True)
    trained, held_out = pair_rows([exact, *corrected, *ids], n)
    if _CELLS not in _identities(examples) and tell_rows_apart(inputs[0].recorded):  # an equal image is a copy
        trained |= np.isin(inputs[0].new, inputs[0].recorded[:n]) & ~held_out
        return _SplitMatches(trained, held_out, equal, is_export=True)
    return _SplitMatches(trained, held_out, equal, is_export=bool(trained.sum() >= _MIN_CONTAINED * n))


def _confirmed_ids(
    split: HashedSplit, examples: Examples, inputs: list[RowKeys], hasher: CellHasher
) -> Iterator[RowKeys]:
    """Yield the IDs of the rows, if equal IDs mean the same person in both exports.

    Row numbers also look like IDs. The IDs therefore count only if a column agrees far more often than by chance.
    """
    for column, stored in split.ids.items():
        if examples.rows is not None and (name := _find_column(examples, column, hasher)):
            ids = _hash_ids(examples.rows, name, hasher)
            by_id = {key: position for position, key in enumerate(_words(stored).tolist()) if key}
            positions = np.array([by_id.get(key, -1) for key in ids.tolist()])
            known = np.flatnonzero(positions >= 0)
            for old, new in inputs if len(known) >= _MIN_KNOWN_IDS else ():
                chance = count_among(new[known], old).mean() / len(old)
                if (old[positions[known]] == new[known]).mean() > 0.5 + chance:
                    yield RowKeys(_words(stored), np.where(ids == 0, np.uint64(1), ids))  # empty cells are no pair
                    break


def _find_column(examples: Examples, column: int, hasher: CellHasher) -> str:
    """Return the name of the table column that has a recorded column ID, or "" if there is none."""
    names = examples.rows.table.columns if column and examples.rows is not None else ()
    return next((name for name in names if hasher.column_id(match_key(name)) == column), "")


def _hash_ids(rows: SourceRows, name: str, hasher: CellHasher) -> Words:
    """Hash a column as the groups are hashed, except that empty cells become 0."""
    cells = rows.table[name].iloc[rows.positions]
    hashes = _hash_integers(group_keys(cells, repeat(b"", len(cells))), hasher)
    return np.where(cells.isna(), np.uint64(0), hashes)


def _ungrouped_warning(name: str) -> str:
    if name:
        return f"the model was trained with --group {shell_quote(name)}, so all rows of its groups count as trained on"
    return (
        "the model was trained with --group, but this data has no group column. If it has other rows of the same "
        "groups, the test scores may be too high."
    )


def _comparable_columns(split: HashedSplit, examples: Examples, hasher: CellHasher, per_row: bool) -> list[RowKeys]:
    """Return the recorded and the new cell hashes of each common input column, at their common precision."""
    if examples.rows is None or _CELLS not in _identities(examples):
        common = split.columns.keys() & _identities(examples)
        return [RowKeys(_words(split.columns[key][_EXACT]), _hash_samples(examples, key, hasher)) for key in common]
    pairs = []
    for column, cells in _columns_by_id(examples.rows.frame.iloc[:, :-1], hasher).items():
        if (stored := split.columns.get(column)) and (per_row or cells.notna().any()):
            level = max(stored)
            if not per_row:  # the new export may have fewer decimal places
                numbers = _numbers(cells)
                exact = (places for places in sorted(stored) if places != _EXACT and _has_places(numbers, places))
                level = next(exact, level)
            pairs.append(RowKeys(_words(stored[level]), _hash_cells(cells, column, level, hasher)))
    return pairs


def _has_places(numbers: npt.NDArray[np.float64], places: int) -> bool:
    return bool(np.allclose(numbers * 10.0**places, round_half_up(numbers, places), 3e-7, 0, equal_nan=True))


def _columns_by_id(frame: "pd.DataFrame", hasher: CellHasher) -> "dict[int, pd.Series[Any]]":
    return dict(sorted({hasher.column_id(match_key(str(name))): cells for name, cells in frame.items()}.items()))


def _numbers(cells: "pd.Series[Any]") -> npt.NDArray[np.float64]:
    import pandas as pd

    return pd.to_numeric(cells, errors="coerce").to_numpy(dtype=np.float64, na_value=np.nan)


def _precision_levels(cells: "pd.Series[Any]") -> list[int]:
    """Return the numbers of decimal places at which a column is recorded, in ascending order."""
    is_numeric = cells.dtype.kind in "iuf" and cells.nunique() > 2
    return list(round_at_precisions(_numbers(cells))) if is_numeric else [_EXACT]


def _hash_cells(cells: "pd.Series[Any]", column: int, level: int, hasher: CellHasher) -> Words:
    if level == _EXACT:
        return hash_column(cells, column, hasher)
    return hasher.hash_numbers(column, round_half_up(_numbers(cells), level))


def _hash_samples(examples: Examples, identity: int, hasher: CellHasher) -> Words:
    """Hash each file, or each input without the zeros that pad a text. A sentence's last word is only a target."""
    if identity == _FILE and examples.checksums is not None:
        return _hash_integers(examples.checksums.numpy(), hasher)
    chunks = (inputs.float() if inputs.is_floating_point() else inputs for inputs in examples.input_chunks())
    rows = (row for inputs in chunks for row in inputs.numpy(force=True))
    hashes = hasher.hash_bytes(0, (row.tobytes().rstrip(b"\0") for row in rows))
    if is_sequences(examples.targets):
        hashes += hasher.hash_bytes(1, (row[row >= 0].tobytes() for row in examples.targets.numpy()))
    return hashes


def _hash_targets(examples: Examples, hasher: CellHasher) -> Words:
    if examples.rows is not None and examples.checksums is None:
        return hash_column(examples.rows.frame.iloc[:, -1], 2, hasher)
    first_values = examples.targets.detach().cpu().float().reshape(len(examples), -1)[:, 0]
    return hasher.hash_numbers(2, first_values.double().numpy())


def _hash_integers(keys: npt.NDArray[np.int64] | None, hasher: CellHasher) -> Words:
    return hasher.hash_bytes(3, (b"%d" % key for key in ([] if keys is None else keys.tolist())))


def _groups(examples: Examples) -> npt.NDArray[np.int64] | None:
    return None if examples.rows is None else examples.rows.groups


def _lacks_groups(examples: Examples) -> bool:
    """Return whether table rows have no groups, although the user has not asked for that with --group none."""
    return examples.rows is not None and examples.rows.groups is None and examples.rows.schema.detect_group


def _words(stored: bytes) -> Words:
    return np.frombuffer(stored, dtype=np.uint64)
