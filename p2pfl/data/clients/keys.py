"""Forms one client per value of a key.

A key is the name of a column or field, such as `writer_id`. Its value for a sample is that sample's client ID.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.clients.forms import ClientData, check_names, is_flat
from p2pfl.data.examples import Data, Examples
from p2pfl.data.partition import Indices
from p2pfl.data.sources.fields import sample_fields
from p2pfl.data.sources.npz_files import npz_split
from p2pfl.errors import DataError
from p2pfl.printable import format_names, pluralize
from p2pfl.runtime.input_paths import input_path
from p2pfl.specs.matching import find_name, match_key
from p2pfl.types import seat_order

OWNER = "owner"  # the key of the natural data owners, such as the hospitals of `heart`


@dataclass(frozen=True)
class ClientIds:
    """The client ID of every training sample and, if they are known, of every test sample."""

    train: Sequence[Any]
    test: Sequence[Any] | None = None


def take_key(source: Any, key: str) -> tuple[Any, Sequence[Any] | None]:
    """Return Python data without the column `key`, and the key's value for every sample (None if there is no such key).

    Only a dict of columns or a DataFrame loses the column. A Dataset is returned unchanged, and its key may be a field
    of its samples or an attribute with one value per sample.
    """
    if isinstance(source, Mapping) and key in source:  # a dict of columns
        other_columns = {name: values for name, values in source.items() if name != key}
        return other_columns, source[key]
    if isinstance(source, tuple) and key in getattr(source[0], "columns", ()):  # a DataFrame with its targets
        frame, *targets = source
        return (frame.drop(columns=key), *targets), frame[key]
    if key in sample_fields(source):
        if hasattr(source, "column_names"):  # a Hugging Face dataset, which need not decode its images
            return source, list(source[key])
        return source, [source[index][key] for index in range(len(source))]
    attribute = getattr(source, key, None)
    if is_flat(attribute):
        return source, attribute
    return source, None


def read_client_ids(data: Data, source: str, key: str) -> ClientIds:
    """Return the values of a key for the samples of `data`, which was loaded from the file or name `source`.

    The key is a column of a table, an array of an .npz file, or `OWNER`.

    Raises:
        DataError: The dataset has no such key.
    """
    known_keys = [OWNER] if data.holders else []
    if data.train.rows is not None:
        known_keys.extend(data.train.rows.table.columns)
    elif source.lower().endswith(".npz") and not data.fold:  # a cross-validation fold has another split than the file
        with np.load(input_path(source), allow_pickle=False) as arrays:
            ids = _ids_in_npz(arrays, key)
            if ids is not None:
                return ids
            known_keys.extend(name.removesuffix("_train") for name in arrays.files if not name.endswith("_test"))

    matched_key = find_name(key, known_keys)
    has_owners_or_columns = bool(data.holders or data.train.rows)  # a usable array of an .npz file was returned above
    if matched_key is None or not has_owners_or_columns:
        choices = f"Choose a key from: {format_names(known_keys, 20)}" if known_keys else "It has no keys"
        raise DataError(
            f"clients is {key!r}, but there is no such file or folder, and {data.name} has no such key. {choices}."
        )
    train_ids = _ids_in_examples(data.train, matched_key, data.holders)
    test_ids = _ids_in_examples(data.test, matched_key, data.holders)
    if data.holders:  # the dataset defines its owners' names, whereas cells may spell one name in several ways
        return ClientIds(train_ids, test_ids)
    return _merge_spellings(train_ids, test_ids)


def group_by_client(data: Data, ids: ClientIds) -> ClientData:
    """Form one client per distinct ID of the training samples. Test samples with that ID are its own test data.

    Raises:
        DataError: The number of IDs differs from the number of samples, or the ID of a training sample is empty.
    """
    train_ids = _to_text_array(ids.train)
    test_ids = _to_text_array(() if ids.test is None else ids.test)
    if len(train_ids) != len(data.train) or len(test_ids) not in (0, len(data.test)):
        raise DataError(
            f"clients has {len(train_ids):,} entries, but there are {len(data.train):,} training samples. Pass the "
            "client of every sample, or a list of indices for every client."
        )
    empty_count = int((train_ids == "").sum())
    if empty_count:
        raise DataError(f"the client of {pluralize(empty_count, 'training sample')} is empty. Fill in or remove them.")
    names = sorted(set(train_ids.tolist()), key=seat_order)
    parts = _indices_per_client(train_ids, names)
    test_parts = _indices_per_client(test_ids, names)
    has_own_tests = any(len(part) > 0 for part in test_parts)
    return ClientData(data, check_names(names), parts, test_parts if has_own_tests else ())


def _ids_in_npz(arrays: Mapping[str, Any], key: str) -> ClientIds | None:
    """Return the client IDs in an .npz file, or None if it has no suitable array.

    They are the arrays `KEY_train` and `KEY_test`, or one array `KEY` that is split like the samples in `x`.
    """
    if f"{key}_train" in arrays:
        return ClientIds(arrays[f"{key}_train"], arrays.get(f"{key}_test", []))
    if key not in arrays or "x" not in arrays:
        return None
    ids = arrays[key]
    if len(ids) != len(arrays["x"]):
        return None
    train_indices, test_indices = npz_split(arrays["x"], arrays["y"])
    return ClientIds(ids[train_indices], ids[test_indices])


def _ids_in_examples(examples: Examples, key: str, holders: Sequence[str]) -> list[str]:
    """Return each sample's cell in the column `key`, or else the name of its data owner. Return [] without either."""
    if examples.rows is not None and key in examples.rows.table:
        cells = examples.rows.table[key].iloc[examples.rows.positions]
        filled_cells = cells.astype(object).where(cells.notna(), "")
        return [_to_text(cell) for cell in filled_cells]
    if examples.held_by is None:
        return []
    return [holders[index] for index in examples.held_by.tolist()]


def _merge_spellings(train_ids: Sequence[str], test_ids: Sequence[str]) -> ClientIds:
    """Replace all spellings of one ID, such as "North" and "north", with the spelling that sorts first."""
    spellings: dict[str, str] = {}
    for client_id in sorted({*train_ids, *test_ids} - {""}):
        spellings.setdefault(match_key(client_id), client_id)
    return ClientIds(
        train=[spellings.get(match_key(client_id), "") for client_id in train_ids],
        test=[spellings.get(match_key(client_id), "") for client_id in test_ids],
    )


def _indices_per_client(ids: npt.NDArray[np.str_], names: Sequence[str]) -> tuple[Indices, ...]:
    """Return, for each of `names`, the ascending indices at which it occurs in `ids`."""
    order = np.argsort(ids, kind="stable")  # puts each client's samples into one block, in their original order
    sorted_ids = ids[order]
    starts = np.searchsorted(sorted_ids, names, side="left")
    ends = np.searchsorted(sorted_ids, names, side="right")
    return tuple(order[start:end] for start, end in zip(starts, ends, strict=True))


def _to_text_array(ids: Sequence[Any]) -> npt.NDArray[np.str_]:
    """Return client IDs as an array of strings."""
    return np.array([_to_text(client_id) for client_id in ids], dtype=np.str_)


def _to_text(client_id: Any) -> str:
    """Return a client ID as text. The numbers 7 and 7.0 give the same text, and a missing ID gives ""."""
    if hasattr(client_id, "item"):  # a scalar of NumPy or PyTorch
        client_id = client_id.item()
    if client_id is None or client_id != client_id:  # NaN differs from itself
        return ""
    if isinstance(client_id, float) and client_id.is_integer():
        return str(int(client_id))
    return str(client_id).strip()
