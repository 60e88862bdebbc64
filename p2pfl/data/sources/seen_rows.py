"""Records the rows that a run trains on, and recognizes them in a later export of the same data.

Table cells are hashed one by one, so that rows can be compared on the columns and decimal places that two exports have
in common. Any other sample counts as a row with one cell. An image is recorded twice: by its pixels, which are the same
in another file format, and by its file, which is the same at another input size.
"""

from dataclasses import dataclass
from functools import reduce
from itertools import repeat
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import Examples, is_sequences
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.source_rows import SourceRows
from p2pfl.data.sources.row_values import hash_column, round_at_precisions, round_half_up
from p2pfl.data.tables.interpreting.personal import find_group_column
from p2pfl.data.tables.splitting.split import group_keys
from p2pfl.printable import pluralize, shell_quote
from p2pfl.privacy.row_sketch import CellHasher, Words
from p2pfl.specs.matching import match_key
from p2pfl.storage.models.training_records import HashedSplit, TrainingRecord

if TYPE_CHECKING:
    import pandas as pd

Mask: TypeAlias = npt.NDArray[np.bool_]

_EXACT = -1000  # the precision level of cells that are not numbers
# What identifies a sample. `_INPUTS` and `_FILE` also serve as column IDs.
_CELLS = -1
_INPUTS = 0
_FILE = 1
_MAX_ROUNDED_CELLS = 1 << 18  # a larger table is recorded at its finest precision only
_MAX_CELLS, _MIN_COLUMNS = 1 << 21, 8  # a larger table is recorded by the columns with the most distinct values
# Limits for the expected number of other people with the same inputs, and with the same inputs except for one.
_MAX_TWINS, _MAX_NEAR_TWINS = 0.2, 1e-4
_MIN_KNOWN_IDS = 10
_CHANCE_LEVEL = 1e-3  # the probability that a file of new rows has enough matches to count as reused
_MAX_DEPENDENCE = 20  # the factor by which correlated columns may make equal inputs more frequent
_MAX_NEAR_SHARE = 0.1  # a table with more nearly equal rows is taken to hold repeated visits


@dataclass(frozen=True)
class RowMatches:
    """Masks of shape [n] that state which samples occur in a training record.

    Attributes:
        trained: The rows that were trained on.
        held_out: The rows that were held out.
        same_group: The rows of a group that was trained on.
        ambiguous: The rows that equal a trained row, if as many new rows could do so by chance.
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
    if (before == after).all():
        return train, held_out, notes
    to_train, back = (pluralize(int(moved.sum()), "row") for moved in (before & ~after, after & ~before))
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
    old_inputs, new_inputs = (reduce(np.add, side) for side in zip(*pairs, strict=True))
    old, new = old_inputs + _words(split.targets), new_inputs + _hash_targets(examples, hasher)
    if is_grouped := bool(len(groups) and split.groups):
        old, new = old + _words(split.groups), new + groups
    in_trained, in_held_out = _count(new, old[:n]), _count(new, old[n:])
    if per_row:  # a row that was on both sides stays where the split puts it
        trained, held_out = (in_trained > 0) & (in_held_out == 0), (in_held_out > 0) & (in_trained == 0)
    else:
        trained = _occurrence(new) < in_trained
        held_out = ~trained & (_occurrence(new[::-1])[::-1] < in_held_out)
    # A changed row is recognized if chance would rarely give another row the same cells, taken as independent.
    counts = np.array([_count(cells[:n], cells[:n]) for cells, _ in pairs])
    twins = n * np.prod((counts - 1) / n, axis=0)
    is_distinctive = twins < _MAX_TWINS
    similar = np.isin(new_inputs, old_inputs[:n][is_distinctive])
    log_fractions = np.log(counts / n)
    log_twins = np.log(n) + log_fractions.sum(axis=0)
    is_equal = np.isin(new_inputs, old_inputs[:n])
    repeats = _count(old_inputs[:n], old_inputs[:n])
    near_twins: list[Mask] = []
    near_matches: list[Mask] = []
    for (old_cells, new_cells), log_fraction in zip(pairs, log_fractions, strict=True):
        old_rest, new_rest = (old_inputs - old_cells)[:n], new_inputs - new_cells
        is_rare = log_twins - log_fraction < np.log(_MAX_NEAR_TWINS)
        rest_repeats = _count(old_rest, old_rest)
        near_twins.append(is_rare & (rest_repeats > repeats))
        if (
            not per_row
            and (rest_repeats == 1).mean() > 1 - _MAX_TWINS
            and np.isin(old_rest, new_rest).mean() > 0.5 > trained.sum() / n
        ):
            is_rare[:] = True  # the column has changed in most rows, as an age does from year to year
        is_near = np.isin(new_rest, old_rest[is_rare])
        near_matches.append(is_near & ~is_equal)
        similar |= is_near
    has_most_rows = trained.sum() >= 0.9 * n
    may_be_chance = split.excludes_chance and len(pairs) > 1 and not (per_row or has_most_rows)
    by_chance, near_by_chance = (
        _chance_limits(repeats > 1, near_twins, twins, near_matches) if may_be_chance else (-1, 0)
    )
    unexplained_near = max(0, int((similar & ~is_equal).sum()) - near_by_chance)
    is_chance = int(is_equal.sum()) + unexplained_near <= by_chance
    if is_chance:
        similar[:] = False
        held_out &= held_out.sum() > by_chance
    if not per_row and (positions := _positions_by_id(split, examples, pairs, hasher)) is not None:
        similar |= (positions >= 0) & (positions < n)
        held_out |= (positions >= n) & ~trained
    similar &= (in_held_out == 0) if per_row else ~held_out
    has_few_distinct_rows = is_distinctive.mean() < 0.5 and not has_most_rows
    masks[0], masks[1] = trained | similar, held_out
    masks[3] = trained & ~similar & ((has_few_distinct_rows or is_chance) and not is_grouped)
    return masks


def _chance_limits(
    is_repeated: Mask, near_twins: list[Mask], twins: npt.NDArray[np.float64], near_matches: list[Mask]
) -> tuple[int, int]:
    """Return how many rows of a file may equal a trained row, and how many may nearly do so, although all are new.

    New rows match as often as the trained rows match each other. Duplicated records would raise that rate, so it needs
    other evidence: columns with few values, or some rows that are nearly equal.

    Args:
        is_repeated: The trained rows that have the inputs of another one.
        near_twins: For each column, the trained rows that differ from another one only in that column.
        twins: For each trained row, the number of equal rows that independent columns would give it.
        near_matches: For each column, the file's rows that differ from a trained row only in that column.
    """
    from scipy.stats import binom

    def upper_rate(rows: int) -> float:
        return float(rows + 3 * np.sqrt(2 * rows) + 1) / len(twins)  # three standard errors above

    def limit(rate: float) -> int:
        return int(binom.isf(_CHANCE_LEVEL, len(near_matches[0]), min(1.0, rate)))

    repeated = int(is_repeated.sum())
    rate = min(upper_rate(repeated), _MAX_DEPENDENCE * float(twins.mean()))
    other_columns = sorted(near_twins, key=np.count_nonzero)[:-1]  # second visits often differ only in the age
    near = int(np.any(other_columns, axis=0).sum())
    if not near or np.any(near_twins, axis=0).mean() > _MAX_NEAR_SHARE:
        return limit(rate), 0
    explained_by_column = [  # chance affects the same columns as among the trained rows
        min(int(matches.sum()), limit(upper_rate(int(trained.sum()))))
        for matches, trained in zip(near_matches, near_twins, strict=True)
    ]
    return limit(max(rate, upper_rate(min(repeated, near)))), min(limit(upper_rate(near)), sum(explained_by_column))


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
                chance = _count(new[known], old).mean() / len(old)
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


def _count(values: Words, among: Words) -> npt.NDArray[np.int64]:
    """Return how often each value occurs in `among`."""
    among = np.sort(among)
    return np.searchsorted(among, values, "right") - np.searchsorted(among, values, "left")


def _occurrence(values: Words) -> npt.NDArray[np.int64]:
    """Return the number of earlier values that equal each value."""
    order = np.argsort(values, kind="stable")
    return (np.arange(len(values)) - np.searchsorted(values[order], values[order]))[np.argsort(order)]
