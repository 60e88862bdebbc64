"""Applies `target` and `ignore` to data that is passed as a Python object, and reports options that cannot apply."""

import warnings
from collections.abc import Collection, Mapping
from typing import Any

from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate

from p2pfl.data.examples import Data, Examples
from p2pfl.data.from_python import is_array_pair
from p2pfl.data.model_call import TARGET_NAMES
from p2pfl.errors import DataError, UnusedInput
from p2pfl.printable import format_names
from p2pfl.recipe.read_options import AUTO_OPTIONS
from p2pfl.specs.matching import find_name

_TARGET_KEY = TARGET_NAMES[0]  # takes precedence over the other names


class SelectedFields(Dataset[Any]):
    """A dataset of dicts without some of their keys, and with the key `target` renamed so that it is the target."""

    def __init__(self, samples: Any, hidden: Collection[str], target: str) -> None:
        self._samples = samples
        self._hidden = hidden
        self._target = target

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> dict[str, Any]:
        return _select(self._samples[index], self._hidden, self._target)


def select_fields(source: Any, hidden: Collection[str], target: str) -> Any:
    """Return data without the `hidden` keys or columns, and with the key `target` as its target.

    Data that has no keys or columns is returned unchanged.

    Raises:
        DataError: The samples lack the key `target`, or a DataLoader would yield other fields than those requested.
    """
    if not hidden and not target:
        return source
    if columns := _input_columns(source):
        return source[0].drop(columns=[name for name in columns if name in hidden]), source[1]
    fields = _field_names(source)
    if not fields:
        return source
    if target and target not in fields:
        raise DataError(f"the samples have no key {target!r}. Choose the target from: {format_names(fields)}.")
    if isinstance(source, Mapping):
        return _select(source, hidden, target)
    if not isinstance(source, DataLoader):
        return SelectedFields(source, hidden, target)
    default_target = next((name for name in TARGET_NAMES if name in fields), "")
    if target not in ("", default_target) or any(name in hidden for name in fields):
        raise DataError("target and ignore cannot change the batches of a DataLoader. Pass its dataset instead.")
    return source


def check_read_options(source: Any, options: Mapping[str, Any]) -> None:
    """Warn about each option of `load_data` that has no effect on a Python object, even after `select_fields`.

    Raises:
        DataError: The data would have another target or other inputs than `target` and `ignore` request.
    """
    target = options.get("target", "")
    hidden = options.get("ignore", ())
    unused = {name: value for name, value in options.items() if name not in ("target", "ignore", *AUTO_OPTIONS)}
    if isinstance(source, Data) and unused.get("task") == source.task:
        del unused["task"]
    examples = source.train if isinstance(source, Data) else source
    if isinstance(examples, Examples) and examples.rows is not None:
        _check_loaded_table(examples.rows.schema, target, hidden)
    elif target or hidden:
        fields = _field_names(source)
        columns = _input_columns(source)
        if target and target in columns and target not in hidden:
            raise DataError(
                f"the target {target!r} is a column of the inputs. Pass the pair "
                f"(frame.drop(columns={target!r}), frame[{target!r}]), or remove the target setting."
            )
        if target and not fields:
            unused["target"] = target
        if unknown := [name for name in hidden if name not in (*fields, *columns)]:
            unused["ignore"] = unknown
    for name, value in unused.items():
        reason = "p2pfl finds no such key in the data" if name in ("target", "ignore") else "the data is already loaded"
        message = f"{name}={value!r} has no effect, because {reason}. Remove it, or apply it when you load the data."
        warnings.warn(message, UnusedInput, stacklevel=5)


def sample_fields(source: Any) -> list[str]:
    """Return the keys of a dataset's first sample, or nothing if the samples are not dicts."""
    if isinstance(source, tuple | Mapping | IterableDataset) or hasattr(source, "ndim"):
        return []
    has_samples = hasattr(source, "__len__") and hasattr(source, "__getitem__") and len(source) > 0
    first = source[0] if has_samples else None
    return list(first) if isinstance(first, Mapping) else []


def _select(fields: Mapping[str, Any], hidden: Collection[str], target: str) -> dict[str, Any]:
    selected = {key: value for key, value in fields.items() if key not in hidden and key != target}
    if target:
        selected[_TARGET_KEY] = fields[target]
    return selected


def _field_names(source: Any) -> list[str]:
    """Return the keys of a dict of columns or of the samples, or nothing if they are unknown."""
    if isinstance(source, Mapping):
        return [key for key in source if isinstance(key, str)]
    if isinstance(source, DataLoader):  # a custom collate function may rename or remove keys
        return sample_fields(source.dataset) if source.collate_fn is default_collate else []
    return sample_fields(source)


def _input_columns(source: Any) -> list[str]:
    """Return the columns of the inputs if `source` is a (pandas DataFrame, targets) pair, and otherwise nothing."""
    has_pandas_inputs = is_array_pair(source) and hasattr(source[0], "iloc")
    return list(getattr(source[0], "columns", ())) if has_pandas_inputs else []


def _check_loaded_table(schema: Any, target: str, hidden: Collection[str]) -> None:
    targets = schema.names("target")
    if target and find_name(target, [schema.target, *targets]) is None:
        raise DataError(
            f"target is {target!r}, but the table was loaded with the target {format_names(targets)}. Pass target to "
            "load_data instead."
        )
    if inputs := [name for name in hidden if find_name(name, schema.names("input"))]:
        raise DataError(f"the table was loaded with the input {inputs[0]!r}. Pass ignore to load_data instead.")
