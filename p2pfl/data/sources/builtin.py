"""Loads the built-in datasets by name: bundled, scikit-learn, torchvision and synthetic."""

import importlib.resources
import importlib.util
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pfl.data.examples import Data, assemble
from p2pfl.errors import DataError, UsageError
from p2pfl.printable import without_period
from p2pfl.runtime.input_paths import input_path
from p2pfl.seeds import derive_seed
from p2pfl.specs import ParsedSpec, parse, spec_has_name
from p2pfl.specs.dataset_names import CHATS, HEART, QUADRATIC, SPOKEN_DIGITS, TORCHVISION_NAMES
from p2pfl.storage.run_layout import RECIPE_FILE

_MNIST10K = "mnist10k"
_DIGITS = "digits"
_NATURALLY_PARTITIONED = (HEART, SPOKEN_DIGITS, CHATS)
BUNDLED = (_MNIST10K, _DIGITS, *_NATURALLY_PARTITIONED)  # these need no download
NAMES = (
    _MNIST10K,
    *TORCHVISION_NAMES,
    _DIGITS,
    QUADRATIC,
    *_NATURALLY_PARTITIONED,
)  # except for `_NATURALLY_PARTITIONED`, these take precedence over files; keep in sync with `recipe.relative_paths`


def is_builtin_data(data: Data) -> bool:
    """Return whether a dataset is built in. Its test set then never changes."""
    return not data.train.origin and data.name.partition(":")[0] in NAMES


def load_builtin_data(spec: str) -> Data:
    """Load a built-in dataset, even if a file has the same name. Raise `DataError` if there is no such dataset."""
    data = find_builtin_data(spec, Path("data"))
    if data is None:
        raise DataError(f"{spec} is not a built-in dataset. Use one of {', '.join(NAMES)}.")
    return data


def is_builtin_name(spec: str) -> bool:
    """Return whether a name selects a built-in dataset, and not a file, a folder or a module."""
    # These names are common, so a file, folder or module with the same name takes precedence. Project and run folders
    # do not, because they are often named after their dataset.
    if any(spec_has_name(spec, name) for name in _NATURALLY_PARTITIONED):
        return not spec.endswith(":") and (not input_path(spec).exists() or Path(spec, RECIPE_FILE).exists())
    return spec in NAMES


def is_shadowed(spec: str) -> bool:
    """Return whether a file, a folder or a module hides the built-in dataset of the same name."""
    return any(spec_has_name(spec, name) for name in _NATURALLY_PARTITIONED) and not is_builtin_name(spec)


def find_builtin_data(spec: str, root: Path) -> Data | None:
    """Load a built-in dataset, whose schema is public, or return None if the name is not in `NAMES`."""
    data = _read_builtin(spec, root)
    return None if data is None else replace(data, measured=frozenset())


def _read_builtin(spec: str, root: Path) -> Data | None:
    if spec == _MNIST10K:
        return _load_mnist10k()
    if spec == _DIGITS:
        return _load_digits()
    if spec.partition(":")[0] == QUADRATIC and not spec.endswith(":"):
        from p2pfl.data.sources import quadratic

        return quadratic.make_quadratic_dataset(quadratic.parse_options(_parse_dataset_spec(spec)), spec)
    if any(spec_has_name(spec, name) for name in _NATURALLY_PARTITIONED):
        from p2pfl.data.sources.chats import load_chats
        from p2pfl.data.sources.heart_and_voices import load_heart_or_spoken_digits

        return (load_chats if spec_has_name(spec, CHATS) else load_heart_or_spoken_digits)(_parse_dataset_spec(spec))
    if spec.partition(":")[0] in TORCHVISION_NAMES and not spec.endswith(":"):
        if ":" in spec and "=" not in spec:
            raise DataError(
                f"invalid dataset specification {spec!r}. Use the format NAME:key=value, such as emnist:split=letters."
            )
        from p2pfl.data.sources.vision import load_vision

        return load_vision(parse(spec), root)
    return None


def _load_mnist10k() -> Data:
    with (
        (importlib.resources.files("p2pfl.data.sources") / "mnist10k.npz").open("rb") as file,
        np.load(file, allow_pickle=False) as arrays,
    ):
        x, y = arrays["x"], arrays["y"]
    train, test = _fixed_fifth(len(x))
    return assemble(_MNIST10K, (x[train], y[train]), (x[test], y[test]))


def _load_digits() -> Data:
    """Load scikit-learn's digits dataset: 1,797 images of 8 × 8 pixels, scaled to [0, 1].

    The data file is read directly, because importing scikit-learn takes seconds.
    """
    module_spec = importlib.util.find_spec("sklearn")
    if module_spec is None or not module_spec.submodule_search_locations:
        raise DataError(
            "the dataset digits requires scikit-learn, which is not installed. Install it with: pip install "
            "scikit-learn"
        )
    file = Path(module_spec.submodule_search_locations[0], "datasets", "data", "digits.csv.gz")
    try:
        rows = np.loadtxt(file, delimiter=",", dtype=np.float32)
    except (OSError, ValueError) as error:
        raise DataError(
            f"cannot read scikit-learn's digits dataset: {without_period(error)}. Reinstall scikit-learn."
        ) from error
    x, y = (rows[:, :-1] / 16).reshape(-1, 1, 8, 8), rows[:, -1].astype(np.int64)
    train, test = _fixed_fifth(len(x))
    return assemble(_DIGITS, (x[train], y[train]), (x[test], y[test]))


def _parse_dataset_spec(text: str) -> ParsedSpec:
    try:
        return parse(text)
    except UsageError as error:
        raise DataError(str(error)) from error


def _fixed_fifth(n: int) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return shuffled training and test indices for a deterministic 80/20 split of `n` samples.

    Use this function only for datasets whose contents never change.
    """
    order = np.random.default_rng(derive_seed(0, "test part")).permutation(n)
    return order[: n - n // 5], order[n - n // 5 :]
