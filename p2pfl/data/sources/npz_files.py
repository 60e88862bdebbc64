"""Loads a dataset from the arrays in an .npz file."""

import zipfile
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.data.examples import Data, assemble, hold_back
from p2pfl.data.partition import Indices
from p2pfl.errors import DataError
from p2pfl.printable import without_period


def load_npz(path: Path, whole: bool) -> Data:
    """Load an .npz file, or raise `DataError`. Unless it has its own test set, about 20% are held out."""
    try:
        with np.load(path, allow_pickle=False) as file:
            arrays = {key: file[key] for key in file.files}
    except (OSError, ValueError, EOFError, zipfile.BadZipFile) as error:
        raise DataError(
            f"cannot read {path}: {without_period(error)}. Save the file with numpy.savez, without object arrays."
        ) from error
    names = ("x_train", "y_train", "x_test", "y_test")
    if all(name in arrays for name in names):
        x_train, y_train, x_test, y_test = (arrays[name] for name in names)
        return assemble(path.stem, (x_train, y_train), (x_test, y_test))
    if "x" in arrays and "y" in arrays:
        x, y = arrays["x"], arrays["y"]
        if not x.ndim or not y.ndim or len(x) != len(y):
            raise DataError(
                f"{path.name}: x has shape {x.shape} but y has shape {y.shape}. Provide one target in y for each "
                "sample in x."
            )
        train, test = npz_split(x, y, whole)
        return assemble(path.stem, (x[train], y[train]), (x[test], y[test]))
    raise DataError(
        f"{path.name} contains the arrays {', '.join(arrays)}. Name them either x and y, or {', '.join(names)}."
    )


def npz_split(x: Any, y: Any, whole: bool = False) -> tuple[Indices, Indices]:
    """Return the training indices and the test indices for the arrays x and y of an .npz file."""
    # NumPy pads strings to the longest string in the array, so remove the padding.
    return hold_back((x[i].tobytes() + y[i].tobytes().rstrip(b"\0") for i in range(len(x))), whole=whole)
