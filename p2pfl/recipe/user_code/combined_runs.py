"""Combines what successive runs have written to a variable, although each of them has started from its fresh state."""

from typing import Any

import numpy as np

from p2pfl.recipe.user_code.variables import ARRAY, DICT, SEQUENCE, SET, TENSOR, Access, is_same_item, is_same_sequence


def with_earlier_changes(access: Access, shown: Any, before: Any, after: Any) -> Any:
    """Apply a run's changes, from the state `before` to `after`, to the state `shown` that earlier runs have left."""
    if access.is_same(shown, before):
        return after
    if access is SEQUENCE:
        return _combine_sequences(shown, before, after)
    if access is SET:
        return (shown - before) | after
    if access is DICT:
        return _combine_dicts(shown, before, after)
    if access in (ARRAY, TENSOR):
        return _combine_arrays(shown, before, after)
    return after


def _combine_sequences(shown: list[Any], before: list[Any], after: list[Any]) -> list[Any]:
    if is_same_sequence(before, after[: len(before)]):
        return shown + after[len(before) :]
    if not len(shown) == len(before) == len(after):
        return after
    return [kept if is_same_item(old, new) else new for kept, old, new in zip(shown, before, after, strict=True)]


def _combine_dicts(shown: dict[Any, Any], before: dict[Any, Any], after: dict[Any, Any]) -> dict[Any, Any]:
    kept = {key: value for key, value in shown.items() if key in after or key not in before}
    written = {key: value for key, value in after.items() if key not in before or not is_same_item(before[key], value)}
    return kept | written


def _combine_arrays(shown: tuple[Any, ...], before: tuple[Any, ...], after: tuple[Any, ...]) -> tuple[Any, ...]:
    """Replace the block of rows and columns that a run has changed, because it may have written old values too.

    Each state ends with the array's shape and its bytes.
    """
    if not shown[:-1] == before[:-1] == after[:-1]:
        return after
    combined, old, new = (np.frombuffer(each[-1], np.uint8).reshape(*after[-2], -1) for each in (shown, before, after))
    changed_indices = np.nonzero(old != new)[:-1]  # the last axis has the bytes of one element
    block = np.ix_(*map(np.unique, changed_indices))
    combined = combined.copy()
    combined[block] = new[block]
    return *after[:-1], combined.tobytes()
