"""Finds the value of a key, such as `writer_id`, for every sample, and forms one client per value."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.data.clients.forms import ClientData, check_names, is_flat
from p2pfl.data.examples import Data, Examples
from p2pfl.data.sources.fields import sample_fields
from p2pfl.data.sources.load import npz_split
from p2pfl.errors import DataError
from p2pfl.printable import format_names, pluralize
from p2pfl.specs.matching import find_name, match_key
from p2pfl.types import seat_order

OWNER = "owner"  # the key of the natural data owners, such as the hospitals of `heart`


def take_key(source: Any, key: str) -> tuple[Any, Sequence[Any] | None]:
    """Return the values of a key in Python data, or None if it has no such key.

    The first result is the data without a column of that name. In dicts, `select_fields` hides the key.
    """
    if isinstance(source, Mapping) and key in source:
        return {name: values for name, values in source.items() if name != key}, source[key]
    if isinstance(source, tuple) and key in getattr(source[0], "columns", ()):
        return (source[0].drop(columns=key), *source[1:]), source[0][key]
    if key in sample_fields(source):
        is_columnar = hasattr(source, "column_names")  # a Hugging Face dataset, which need not decode its images
        return source, list(source[key]) if is_columnar else [source[index][key] for index in range(len(source))]
    values = getattr(source, key, None)
    return source, values if is_flat(values) else None


def keys_in_file(data: Data, source: str, key: str) -> tuple[Sequence[Any], Sequence[Any]]:
    """Return the values of a key for the training samples and for the test samples of the dataset named `source`.

    Raises:
        DataError: The dataset has no such key.
    """
    known: list[str] = [OWNER] * bool(data.holders)
    if data.train.rows is not None:
        known.extend(data.train.rows.table.columns)
    elif source.lower().endswith(".npz") and not data.fold:
        with np.load(Path(source).expanduser(), allow_pickle=False) as arrays:
            known += (name.removesuffix("_train") for name in arrays.files if not name.endswith("_test"))
            if f"{key}_train" in arrays:
                return arrays[f"{key}_train"], arrays.get(f"{key}_test", [])
            if key in arrays and "x" in arrays and len(values := arrays[key]) == len(arrays["x"]):
                train, test = npz_split(arrays["x"], arrays["y"])
                return values[train], values[test]
    name = find_name(key, known)
    if name is None or not (data.holders or data.train.rows):
        choices = f"Choose a key from: {format_names(known, 20)}" if known else "It has no keys"
        raise DataError(
            f"clients is {key!r}, but there is no such file or folder, and {data.name} has no such key. {choices}."
        )
    train_keys, test_keys = (_column(part, name, data.holders) for part in (data.train, data.test))
    spelling: dict[str, str] = {}
    for value in sorted({*train_keys, *test_keys} - {""}):
        spelling.setdefault(match_key(value), value)
    merged = [[spelling.get(match_key(value), "") for value in values] for values in (train_keys, test_keys)]
    return (train_keys, test_keys) if data.holders else (merged[0], merged[1])


def group_by_key(data: Data, train_keys: Sequence[Any], test_keys: Sequence[Any] | None) -> ClientData:
    """Form one client per distinct key of the training samples. Test samples with that key are its own test data.

    Raises:
        DataError: A training sample has no key.
    """
    train, test = (
        np.array(_to_names(keys), dtype=np.str_) for keys in (train_keys, () if test_keys is None else test_keys)
    )
    if len(train) != len(data.train) or len(test) not in (0, len(data.test)):
        raise DataError(
            f"clients has {len(train):,} entries, but there are {len(data.train):,} training samples. Pass the client "
            "of every sample, or a list of indices for every client."
        )
    if unnamed := int((train == "").sum()):
        raise DataError(f"the client of {pluralize(unnamed, 'training sample')} is empty. Fill in or remove them.")
    names = sorted(set(train.tolist()), key=seat_order)
    parts, test_parts = (_positions(keys, names) for keys in (train, test))
    return ClientData(data, check_names(names), parts, test_parts if any(map(len, test_parts)) else ())


def _positions(keys: Any, names: Sequence[str]) -> tuple[Any, ...]:
    order = np.argsort(keys, kind="stable")
    starts, ends = (np.searchsorted(keys[order], names, side) for side in ("left", "right"))
    return tuple(order[start:end] for start, end in zip(starts, ends, strict=True))


def _column(examples: Examples, name: str, holders: Sequence[str]) -> list[str]:
    if examples.rows is not None and name in examples.rows.table:
        cells = examples.rows.table[name].iloc[examples.rows.positions]
        return _to_names(cells.astype(object).where(cells.notna(), ""))
    return [] if examples.held_by is None else [holders[index] for index in examples.held_by.tolist()]


def _to_names(keys: Any) -> list[str]:
    """Return keys as text. The numbers 7 and 7.0 give the same name, and a missing key gives ""."""
    values = (key.item() if hasattr(key, "item") else key for key in keys)
    return [
        "" if key is None or key != key else str(int(key) if isinstance(key, float) and key % 1 == 0 else key).strip()
        for key in values
    ]
