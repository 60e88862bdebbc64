"""Gives a pandas DataFrame a path in `P2PFL_HOME`, so that it can be used wherever a table's path can.

Recipes and the privacy ledger name a table by its path. The path depends only on the content, so equal frames are one
dataset. The rows stay in memory (see `storage.files.memory_files`).
"""

import hashlib
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypeGuard

from p2pfl.errors import DataError
from p2pfl.storage.files.home import explain_write_errors, home, make_private_folder
from p2pfl.storage.files.memory_files import keep_in_memory

if TYPE_CHECKING:
    import pandas as pd

_DATA_ARGUMENTS = ("data", "train")


def is_frame(value: object) -> "TypeGuard[pd.DataFrame]":
    """Return whether a value is a pandas DataFrame, without importing pandas."""
    return isinstance(value, getattr(sys.modules.get("pandas"), "DataFrame", ()))


def frame_as_file(value: Any) -> Any:
    """Return a path from which this process reads the rows of a DataFrame, with its index if that is named.

    Any other value is returned unchanged.

    Raises:
        DataError: The columns have several levels of names.
        UsageError: The file cannot be written.
    """
    if not is_frame(value):
        return value
    from p2pfl.data.tables.parsing.decoding import frame_as_csv
    from p2pfl.storage.keys.row_key import load_or_create_key

    if value.columns.nlevels > 1:
        raise DataError("the columns of the DataFrame have several levels of names. Give each column a single name.")
    content = frame_as_csv(value)
    folder = home() / "frames"
    make_private_folder(folder)
    key = load_or_create_key(folder)  # a model file states the name, which must not confirm a guessed table
    path = folder / f"frame-{hashlib.blake2b(content, digest_size=10, key=key).hexdigest()}.csv"
    with explain_write_errors(path):
        keep_in_memory(path, content)
    return str(path.resolve())


def with_frames_as_files(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings or arguments in which a DataFrame that is the dataset is replaced by a path."""
    return {key: frame_as_file(value) if key in _DATA_ARGUMENTS else value for key, value in arguments.items()}
