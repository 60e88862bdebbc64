"""Records the rows that a run trains on, and recognizes them in a later export of the same data.

Table cells are hashed one by one, so that rows can be compared on the columns and decimal places that two exports have
in common. Any other sample counts as a row with one cell. An image is recorded twice: by its pixels, which are the same
in another file format, and by its file, which is the same at another input size.
"""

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
from p2pfl.data.sources.chance_matches import covers_beyond_chance, find_chance_matches, has_copies_beyond_chance
from p2pfl.data.sources.row_values import hash_column, round_at_precisions, round_half_up
from p2pfl.data.sources.similar_rows import Mask, TrainedInputs, count_among
from p2pfl.data.tables.interpreting.personal import find_group_column
from p2pfl.data.tables.splitting.split import group_keys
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


@dataclass(frozen=True)
class RowMatches:
    """Masks of shape [n] that state which samples occur in a training record.

    Attributes:
        trained: The rows that were trained on.
        held_out: The rows that were held out.
        same_group: The rows of a group that was trained on.
        ambiguous: The rows that equal or nearly equal a trained row, if as many new rows could do so by chance.
        warnings: Messages for the user about what could not be compared.
    """

    trained: Mask
    held_out: Mask
    same_group: Mask
    ambiguous: Mask
    warnings: tuple[str, ...]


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
    masks, warnings = np.zeros((4, len(examples)), dtype=np.bool_), set()
    is_certain = np.zeros(len(examples), dtype=np.bool_)  # a chance match with another split does not undo this
    with record.guarded():
        for own in (True, False):
            # Another peer's rows and group IDs may equal this peer's held-out ones by chance.
            is_open = np.True_ if own else ~masks[1]
            for split in (split for split in record.splits(own=own) if stage in split.stages):
                found = _match_split(split, examples, record.hasher, per_row) & is_open
                masks |= found
                is_certain |= found[0] & ~found[3]
                if own and split.groups and _lacks_groups(examples):
                    warnings.add(_ungrouped_warning(_find_column(examples, split.group_column, record.hasher)))
    trained, held_out, same_group, ambiguous = masks
    ambiguous &= ~is_certain
    if (groups := _groups(examples)) is not None and not per_row:
        same_group |= np.isin(groups, groups[trained & ~ambiguous])
        held_out = np.isin(groups, groups[held_out])
    return RowMatches(trained, held_out & ~trained & ~same_group, same_group & ~trained, ambiguous, tuple(warnings))


def keep_sides(
    record: TrainingRecord, train: Examples, held_out: Examples, stage: str, per_row: bool
) -> tuple[Examples, Examples, tuple[str, ...]]:
    """Put the samples of a record back on their earlier side of a split, and return both sides and a note."""
    if not record.ids or not _identities(train) or _identities(train) != _identities(held_out):
        return train, held_out, ()
    examples = train.followed_by(held_out)
    matches = match_rows(record, examples, stage, per_row)
    before = np.arange(len(examples)) >= len(train)
    after = before & ~matches.trained & ~matches.same_group
    is_by_time = examples.rows is not None and bool(examples.rows.schema.names("time"))
    if not is_by_time and not (after | matches.held_out).all():  # with --time, the held-out period moves on
        after |= matches.held_out
    notes = matches.warnings if stage == "test" else ()
    if stage == "test" and (known := int((matches.trained | matches.same_group).sum())) < len(examples) / 4:
        notes += (
            f"{known} of {len(examples)} rows are known to have been trained on. If others were too, and their values "
            "have changed since, they may now be test rows.",
        )
    if stage == "test" and (kept := int((matches.ambiguous & after).sum())):
        notes += (chance_warning(kept, int(after.sum())),)
    if (before == after).all():
        return train, held_out, notes
    to_train, back = (pluralize(int(moved.sum()), "row") for moved in (before & ~after, after & ~before))
    note = (
        f"to keep trained rows and their groups out of the {stage} set, {to_train} moved to the training set, and "
        f"{back} held out earlier moved back. The {stage} set now has {pluralize(int(after.sum()), 'row')}."
    )
    return select(examples, ~after), select(examples, after), (*notes, note)


def chance_warning(count: int, rows: int) -> str:
    """Return the message for ambiguous rows that are evaluated."""
    return (
        f"{count} of {rows} test rows equal a training row or differ from one in a single column. They are used, "
        "because this many matches can occur by chance. If they were trained on, the scores may be too high."
    )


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
    rows = parts[0].rows if len(parts) == 1 else parts[0].rows and parts[0].rows.followed_by(parts[1].rows)
    targets = b"".join(_hash_targets(part, hasher).tobytes() for part in parts)
    groups = _hash_integers(None if rows is None else rows.groups, hasher).tobytes()
    if identity != _CELLS:
        samples = b"".join(_hash_samples(part, identity, hasher).tobytes() for part in parts)
        return HashedSplit(stages, len(parts[0]), {identity: {_EXACT: samples}}, targets, groups)
    if rows is None:  # the held-out rows come from another table
        return _hash_split(stages, parts[:1], identity, hasher)
    frame = rows.frame
    inputs, limit = frame.iloc[:, :-1], max(_MIN_COLUMNS, _MAX_CELLS // len(frame))
    if inputs.shape[1] > limit:
        inputs = inputs[inputs.nunique().nlargest(limit).index]
    columns = {}
    for column, cells in _columns_by_id(inputs, hasher).items():
        levels = _precision_levels(cells)[0 if frame.size <= _MAX_ROUNDED_CELLS else -1 :]
        columns[column] = {level: _hash_cells(cells, column, level, hasher).tobytes() for level in levels}
    group_column = next((hasher.column_id(match_key(name)) for name in rows.schema.names("group")), 0)
    id_name = find_group_column(rows.table, rows.schema.names("ignored"), repeated=False)
    ids = {
        hasher.column_id(match_key(name)): _hash_ids(rows, name, hasher).tobytes() for name in filter(None, [id_name])
    }
    reading = msgspec.to_builtins(rows.rules)
    return HashedSplit(
        stages, len(parts[0]), columns, targets, groups, group_column, ids, reading, excludes_chance=True
    )


def _match_split(split: HashedSplit, examples: Examples, hasher: CellHasher, per_row: bool) -> Mask:
    """Return the four masks of `RowMatches` for one recorded split, shape [4, n]."""
    masks, n = np.zeros((4, len(examples)), dtype=np.bool_), split.trained
    pairs = _comparable_columns(split, examples, hasher, per_row)
    groups = _hash_integers(_groups(examples), hasher)
    if examples.rows and _lacks_groups(examples) and (name := _find_column(examples, split.group_column, hasher)):
        groups = _hash_ids(examples.rows, name, hasher)
    if len(groups):
        masks[2] = np.isin(groups, _words(split.groups)[:n])
    if not pairs:
        return masks
    old_cells, new_cells = (np.array(side) for side in zip(*pairs, strict=True))
    old, new = old_cells.sum(axis=0) + _words(split.targets), new_cells.sum(axis=0) + _hash_targets(examples, hasher)
    if is_grouped := bool(len(groups) and split.groups):
        old, new = old + _words(split.groups), new + groups
    in_trained, in_held_out = count_among(new, old[:n]), count_among(new, old[n:])
    if per_row:  # a row that was on both sides stays where the split puts it
        trained, held_out = (in_trained > 0) & (in_held_out == 0), (in_held_out > 0) & (in_trained == 0)
    else:
        trained = _occurrence(new) < in_trained
        held_out = ~trained & (_occurrence(new[::-1])[::-1] < in_held_out)
    inputs = TrainedInputs(old_cells[:, :n])
    near = inputs.equal_without_column(new_cells, detect_changed_column=not per_row and trained.sum() < n / 2)
    similar = inputs.equal(new_cells, inputs.is_distinctive) | near.any(axis=0)
    is_reused = bool(trained.sum() >= 0.9 * n)
    by_chance = np.zeros_like(similar)
    if split.excludes_chance and _can_match_by_chance(split, len(pairs)) and not per_row:
        is_export = is_reused and (
            not inputs.has_few_distinct_rows or covers_beyond_chance(old, new) or covers_beyond_chance(old[:n], new)
        )
        is_reused = is_export or has_copies_beyond_chance(old[:n], new)
        is_known = (trained | held_out) & is_reused
        if is_export:  # a row that resembles a missing row is its correction
            is_known |= inputs.resembles(new_cells, among=~np.isin(old[:n], new))
        is_equal = inputs.equal(new_cells)
        by_chance[~is_known] = find_chance_matches(inputs, is_equal[~is_known], (near & ~is_equal)[:, ~is_known])
        if not is_reused and by_chance[is_equal].all():
            held_out &= ~find_chance_matches(inputs, held_out, np.zeros_like(near))
    chance_similar, similar = similar & by_chance, similar & ~by_chance
    if not per_row and (positions := _positions_by_id(split, examples, pairs, hasher)) is not None:
        similar |= (positions >= 0) & (positions < n)
        held_out |= (positions >= n) & ~trained
    similar &= (in_held_out == 0) if per_row else ~held_out
    may_be_new = by_chance | (inputs.has_few_distinct_rows and not is_reused)
    chance_copies = trained & may_be_new & (not is_grouped)
    masks[0], masks[1] = trained | similar, held_out
    masks[3] = (chance_copies | (chance_similar & ~trained & ~held_out)) & ~similar
    return masks


def _can_match_by_chance(split: HashedSplit, common_columns: int) -> bool:
    """Return whether the samples are table rows with several inputs or a number. Equal texts or images are copies."""
    return common_columns > 1 or any(_EXACT not in levels for levels in split.columns.values())


def _positions_by_id(
    split: HashedSplit, examples: Examples, pairs: list[tuple[Words, Words]], hasher: CellHasher
) -> npt.NDArray[np.int64] | None:
    """Return the position of each row's ID in a split or -1, if equal IDs mean the same person in both exports.

    Row numbers also look like IDs. The IDs therefore count only if a column agrees far more often than by chance.
    """
    for column, stored in split.ids.items():
        if examples.rows is not None and (name := _find_column(examples, column, hasher)):
            by_id = {key: position for position, key in enumerate(_words(stored).tolist()) if key}
            positions = np.array([by_id.get(key, -1) for key in _hash_ids(examples.rows, name, hasher).tolist()])
            known = np.flatnonzero(positions >= 0)
            for old, new in pairs if len(known) >= _MIN_KNOWN_IDS else ():
                chance = count_among(new[known], old).mean() / len(old)
                if (old[positions[known]] == new[known]).mean() > 0.5 + chance:
                    return positions
    return None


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


def _comparable_columns(
    split: HashedSplit, examples: Examples, hasher: CellHasher, per_row: bool
) -> list[tuple[Words, Words]]:
    """Return the recorded and the new cell hashes of each common input column, at their common precision."""
    if examples.rows is None or _CELLS not in _identities(examples):
        common = split.columns.keys() & _identities(examples)
        return [(_words(split.columns[key][_EXACT]), _hash_samples(examples, key, hasher)) for key in common]
    pairs = []
    for column, cells in _columns_by_id(examples.rows.frame.iloc[:, :-1], hasher).items():
        if (stored := split.columns.get(column)) and (per_row or cells.notna().any()):
            level = max(stored)
            if not per_row:  # the new export may have fewer decimal places
                numbers = _numbers(cells)
                exact = (places for places in sorted(stored) if places != _EXACT and _has_places(numbers, places))
                level = next(exact, level)
            pairs.append((_words(stored[level]), _hash_cells(cells, column, level, hasher)))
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
    inputs = examples.inputs.detach().cpu()
    rows = (inputs.float() if inputs.is_floating_point() else inputs).numpy()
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


def _occurrence(values: Words) -> npt.NDArray[np.int64]:
    """Return the number of earlier values that equal each value."""
    order = np.argsort(values, kind="stable")
    return (np.arange(len(values)) - np.searchsorted(values[order], values[order]))[np.argsort(order)]
