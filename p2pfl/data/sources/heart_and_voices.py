"""Loads naturally partitioned datasets: heart disease patients by hospital, and spoken digits by speaker."""

import importlib.resources
from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import torch

from p2pfl.data.examples import Data, Examples, assemble, hold_back
from p2pfl.data.tables.declarations.column import ColumnDeclaration
from p2pfl.data.tables.declarations.declared_preprocessing import preprocessing_from_declarations
from p2pfl.data.tables.declarations.specification import MISSING, decode_table_preprocessing
from p2pfl.data.tables.encoding.preprocessing import encode_inputs, encode_targets
from p2pfl.data.tables.parsing.files import read_table
from p2pfl.errors import DataError
from p2pfl.specs import ParsedSpec
from p2pfl.specs.dataset_names import HEART, SPOKEN_DIGITS

HEART_COLUMNS: Mapping[str, ColumnDeclaration] = {
    "age": (20.0, 90.0),
    "sex": ("female", "male"),
    "chest pain": ("asymptomatic", "atypical angina", "non-anginal", "typical angina"),
    "blood pressure": (90.0, 180.0),
    "cholesterol": (100.0, 400.0),
    "high blood sugar": ("no", "yes", MISSING),
    "ecg": ("lv hypertrophy", "normal", "st-t abnormality", MISSING),
    "top heart rate": (60.0, 210.0),
    "exercise angina": ("no", "yes", MISSING),
    "st depression": (-2.0, 4.0),
}
_MAX_FOLD = 1000
_SPEAKER_COUNT = 6


def load_heart_or_spoken_digits(spec: ParsedSpec) -> Data:
    """Load the `heart` dataset (patients of four hospitals) or the `spoken-digits` dataset (six speakers).

    Options:
        fold: Selects the held-out test samples, starting at 0. Each value holds out different samples.
        each: The number of training recordings per speaker. The remaining recordings are used for testing. By default,
            about 80% are used for training.

    Raises:
        DataError: If an option is unknown or out of range.
    """
    valid_options = {HEART: ("fold",), SPOKEN_DIGITS: ("fold", "each")}[spec.name]
    for option in spec.options:
        if option not in valid_options:
            raise DataError(
                f"the dataset {spec.name} has no option {option!r}. Valid options: {', '.join(valid_options)}."
            )
    fold = parse_int_option(spec, "fold", 0, 0, _MAX_FOLD)
    if spec.name == HEART:
        return _load_heart(str(spec), fold)
    return _load_spoken_digits(str(spec), fold, parse_int_option(spec, "each", 0, 0, 450))


def parse_int_option(spec: ParsedSpec, option: str, default: int, low: int, high: int) -> int:
    """Parse an integer option of a dataset specification, or raise `DataError` if it is not in [low, high]."""
    text = spec.options.get(option, str(default))
    if not (text.isascii() and text.isdigit() and low <= int(text) <= high):
        raise DataError(
            f"invalid value {text!r} for the option {option}. Use an integer from {low} to {high}, such as "
            f"{spec.name}:{option}=3."
        )
    return int(text)


def _load_heart(name: str, fold: int) -> Data:
    preprocessing = preprocessing_from_declarations(HEART_COLUMNS, "ill", ("no", "yes"))
    table = decode_table_preprocessing(preprocessing)
    with importlib.resources.as_file(importlib.resources.files("p2pfl.data.sources") / "heart.csv") as path:
        file = read_table(path, cleans=False)
    split_indices = hold_back((file.rows[row] for row in range(len(file.frame))), fold)
    hospitals, held_by = np.unique(file.frame["hospital"].astype(str), return_inverse=True)
    parts = []
    for rows in split_indices:
        frame = file.frame.iloc[rows]
        x, y = torch.from_numpy(encode_inputs(frame, table, "category")), torch.from_numpy(encode_targets(frame, table))
        parts.append(Examples(x, y, held_by=torch.from_numpy(held_by[rows].astype(np.int64))))
    return Data(
        name,
        parts[0],
        parts[1],
        table.task,
        (table.width,),
        len(table.labels),
        table.labels,
        preprocessing,
        holders=tuple(hospitals.tolist()),
    )


def _load_spoken_digits(name: str, fold: int, train_per_speaker: int) -> Data:
    with (
        (importlib.resources.files("p2pfl.data.sources") / "spoken_digits.npz").open("rb") as file,
        np.load(file, allow_pickle=False) as arrays,
    ):
        x = arrays["x"].astype(np.float32)
        y = arrays["y"]
        voices = arrays["voice"]
    # Standardize the coefficients: their magnitudes differ by a factor of 20, and the first is the loudness.
    x = (x - x.mean((0, 1))) / x.std((0, 1))
    train, test = hold_back((recording.tobytes() for recording in x), fold)
    if train_per_speaker:
        # Take the first recordings of each speaker in the random order that `hold_back` returned.
        order = np.concatenate([train, test])
        chosen = np.concatenate([order[voices[order] == voice][:train_per_speaker] for voice in range(_SPEAKER_COUNT)])
        train, test = chosen, np.setdiff1d(order, chosen)
    data = assemble(name, (x[train], y[train]), (x[test], y[test]))
    for part, positions in ((data.train, train), (data.test, test)):
        part.held_by = torch.from_numpy(voices[positions].astype(np.int64))
    return replace(data, holders=tuple(f"voice {number + 1}" for number in range(_SPEAKER_COUNT)))
