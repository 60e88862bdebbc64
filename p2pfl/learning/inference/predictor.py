"""Predicts from raw tables and image files, for `p2pfl predict` and for the methods of a loaded model."""

import os
import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias, Unpack

import numpy as np
import pandas as pd
import torch
from torch import nn

from p2pfl.data.images.decoding import Pixels
from p2pfl.data.tables.encoding.preprocessing import decode_table_preprocessing
from p2pfl.data.tables.interpreting.missing_values import handle_missing_values
from p2pfl.data.tables.interpreting.reading import Table, read_with_schema
from p2pfl.data.tables.parsing.decoding import TableText, is_table
from p2pfl.errors import DataError, ModelError, UnusedInput, UsageError
from p2pfl.learning.inference import predict
from p2pfl.learning.inference.predict import SavedModel, WarningCallback
from p2pfl.learning.inference.training_rules import with_training_rules
from p2pfl.learning.models import graph_files
from p2pfl.learning.models.load_for_inference import adapt_image_inputs, load_for_inference
from p2pfl.printable import format_names, pluralize, printable, shell_quote
from p2pfl.recipe.read_options import READ_SETTINGS, ReadOptions, read_options
from p2pfl.setting_references import PYTHON
from p2pfl.storage.models.model_files import ModelMetadata, read_model_metadata

Prediction: TypeAlias = dict[str, Any]  # see `predict.predict`
Array: TypeAlias = np.ndarray[Any, Any]
RawInputs: TypeAlias = pd.DataFrame | str | Path | Iterable[str | Path]


def predict_images(
    model: SavedModel, paths: Sequence[Path], invert: str, top: int, warn: WarningCallback
) -> list[Prediction]:
    """Return a prediction for each image file, with the additional keys `input` and `inverted`."""
    if invert not in ("auto", "yes", "no"):
        raise UsageError(f"--invert {invert!r} is not valid. Choose auto, yes or no.")
    image_format = predict.input_image_shape(model)
    tables = [path for path in paths if is_table(path)]
    if folder := next(filter(Path.is_dir, paths), None):
        # A POSIX shell expands only an unquoted wildcard. On Windows, p2pfl expands it.
        pattern = shell_quote(folder / "*.jpg") if os.name == "nt" else f"{shell_quote(folder)}/*.jpg"
        raise UsageError(f"{folder} is a folder. Pass the image files in it, as in {pattern}.")
    if tables:
        raise ModelError(f"{model.name} expects images, but {tables[0]} is a table. Pass image files instead.")
    prepared = predict.read_images([(str(path), path) for path in paths], image_format, warn)
    inverted = [_should_invert(*pair, model.facts.data, invert, warn) for pair in zip(paths, prepared, strict=True)]
    inputs = np.stack([255 - pixels if flag else pixels for pixels, flag in zip(prepared, inverted, strict=True)])
    predictions = predict.predict(model, torch.from_numpy(inputs), top, model.facts.task)
    return [
        {"input": str(path), "inverted": was_inverted, **item}
        for path, was_inverted, item in zip(paths, inverted, predictions, strict=True)
    ]


def _should_invert(path: Path, pixels: Pixels, data: str, invert: str, warn: WarningCallback) -> bool:
    """Return whether to invert an image's brightness, and warn if --invert auto finds a bright border."""
    if pixels.min() == pixels.max():
        warn(f"{path} contains only one color, apart from any transparent areas")
    if invert != "auto":
        return invert == "yes"
    inverted = predict.is_inverted(pixels, data)
    if inverted is None:
        warn(f"{path} has a bright border. If the training images have a dark background, add --invert yes.")
    elif inverted:
        warn(f"{path} has a bright border, so its brightness was inverted. To prevent this, add --invert no.")
    return bool(inverted)


def predict_table(
    model: SavedModel, source: Path | TableText, top: int, settings: Mapping[str, Any], warn: WarningCallback
) -> tuple[Table, dict[int, Prediction]]:
    """Read a table, and return it with the predictions by row number. Skipped and dropped rows have no prediction.

    Args:
        settings: The settings for reading the table that the user has specified.
    """
    table = decode_table_preprocessing(model.facts.preparation)
    names = [column.name for column in table.columns]
    if isinstance(source, Path) and not is_table(source, table.target):
        columns = printable(", ".join(names[:8])) + (" …" if len(names) > 8 else "")
        raise ModelError(
            f"{model.name} expects table rows, but {source} is not a table. Pass a .csv file with the columns "
            f"{columns}, or one row as {shell_quote(f'{names[0]}=…')} …"
        )
    notes: list[str] = []
    completed = with_training_rules(settings, source, Path(model.name), model.facts, notes.append)
    missing = completed.get("missing", "mean")
    read = read_with_schema(source, read_options(completed), table, version=model.facts.reading_version.for_new_files)
    table = read.rules.without_kept_codes(table)
    place = source if isinstance(source, Path) else read.file.name
    read.check_numbers([name for name in table.numeric_columns if name != table.target], required=True)
    frame = read.frame[[*read.schema.names("input")]]
    if missing != "mean":
        frame = handle_missing_values(frame, "", missing, read)
    if len(frame) < len(read.frame) and "missing" not in settings:
        notes.append(
            f"no prediction for {pluralize(len(read.frame) - len(frame), 'row')} with empty cells, because such rows "
            "were dropped in training. To fill the cells instead, add --missing mean."
        )
        if not len(frame):
            raise DataError(f"{place}: {notes[-1]}")
    if not len(frame):
        raise DataError(f"{place} has no data rows. Add at least one row below the header line.")
    notes += [printable(note) for note in read.notes]
    try:
        rows = predict.preprocess_rows(frame, table, settings.get("missing", "refuse"), notes.append)
    except DataError as error:
        raise DataError(f"{place}: {error}") from error
    predict.check_codes(model, frame, table, notes.append)
    for note in notes:
        warn(f"{place}: {note}")
    row_numbers = map(read.file.rows.file_row_number, frame.index.tolist())
    return read, dict(zip(row_numbers, predict.predict_rows(model, rows, top, table), strict=True))


def open_saved_model(file: Path, spec: str | None) -> SavedModel:
    """Read a model file's metadata. `spec` is the model that the user has specified, if any."""
    metadata = read_model_metadata(file)
    return SavedModel(str(file), metadata, partial(load_for_inference, file, metadata, spec))


@PYTHON.entry_point
def load_model(path: str | Path, model: nn.Module | None = None) -> nn.Module:
    """Load a model that was saved by a run or published by a peer, and return it in evaluation mode.

    The module also has `predict`, `predict_proba` and `classes_`, as in scikit-learn. The two methods take a raw
    DataFrame, table files or image files, and preprocess them like `p2pfl predict`.

    Args:
        path: A file in `runs/…/models/`, or a file downloaded with `p2pfl model get`.
        model: The module to load the weights into. Required if the model is not built in and the file contains no
            graph. A custom model is never imported by the name stored in the file, because the file may be untrusted
            and importing runs code.

    Raises:
        ModelError: The file cannot be read or does not match the module.
    """
    module = graph_files.load_model(path, model)
    predictor = Predictor(str(path), read_model_metadata(Path(path)), module)
    is_reloaded = isinstance(getattr(vars(module).get("predict_proba"), "__self__", None), Predictor)
    for name in ("predict", "predict_proba", "classes_"):
        if not hasattr(module, name) or (is_reloaded and name in vars(module)):  # a custom module keeps its own
            setattr(module, name, getattr(predictor, name))
    return module


@dataclass(frozen=True, eq=False)
class Predictor:
    """The methods that a loaded module offers in the manner of scikit-learn. They use the module's current weights."""

    name: str
    facts: ModelMetadata
    module: nn.Module

    @property
    def classes_(self) -> Array:
        """The classes in the order of `predict_proba`: integers or booleans if all labels are, and else strings."""
        labels = self.facts.labels
        if all(re.fullmatch(r"0|-?[1-9][0-9]{0,17}", label) for label in labels):
            return np.array([int(label) for label in labels])
        return np.array(labels) == "True" if {*labels} == {"False", "True"} else np.array(labels, dtype=object)

    @PYTHON.entry_point
    def predict(self, inputs: RawInputs, invert: str = "auto", **options: Unpack[ReadOptions]) -> Array:
        """Return the class or value for each row or image, or None or NaN for a skipped row of a file.

        `invert` applies to images as in `p2pfl predict`, and `options` apply to tables as in `p2pfl.load_data`.
        """
        predictions = self._run(inputs, 1, invert, options)
        if self.facts.task == "regression":
            return np.array([each.get("value", np.nan) for each in predictions])
        classes = dict(zip(self.facts.labels, self.classes_.tolist(), strict=True))
        labels = [classes.get(each["label"], each["label"]) if each else None for each in predictions]
        return np.array(labels, dtype=self.classes_.dtype if classes and all(predictions) else object)

    @PYTHON.entry_point
    def predict_proba(self, inputs: RawInputs, invert: str = "auto", **options: Unpack[ReadOptions]) -> Array:
        """Return the probabilities [inputs, classes] in the order of `classes_`. The arguments are as in `predict`."""
        if not (labels := self.facts.labels):
            raise ModelError(f"{self.name} records no classes, so it has no probabilities. Use predict instead.")
        return np.array([class_probabilities(each, labels) for each in self._run(inputs, len(labels), invert, options)])

    def _run(self, inputs: Any, top: int, invert: str, options: Mapping[str, Any]) -> list[Prediction]:
        """Return one prediction per input, which is empty for a skipped row, and issue the notes as warnings."""
        kind = self.facts.preparation.get("kind")
        if kind not in ("table", "image"):
            raise ModelError(f"{self.name} was not trained on a table or on image files. Call the module on a tensor.")
        if unknown := [name for name in options if kind == "image" or name not in READ_SETTINGS]:
            raise UsageError(f"there is no option {format_names(unknown)} for {kind}s. Remove it, or check its name.")
        sources = self._list_sources(inputs, kind)
        notes: list[str] = []
        modes = {layer: layer.training for layer in self.module.modules()}
        adapted = adapt_image_inputs(nn.Sequential(self.module), self.facts).eval()
        model = SavedModel(self.name, self.facts, lambda *_: adapted)
        try:
            if kind == "image":
                predictions = predict_images(model, sources, invert, top, notes.append)
            else:
                predictions = []
                for source in sources:
                    table, by_row = predict_table(model, source, top, options, notes.append)
                    predictions += [by_row.get(number, {}) for number in table.file.rows.row_numbers()]
        finally:
            for layer, is_training in modes.items():
                layer.training = is_training
        for note in notes:
            warnings.warn(note, UnusedInput, stacklevel=4)
        return predictions

    def _list_sources(self, inputs: Any, kind: str) -> list[Any]:
        """Return the inputs as paths and tables, or raise `DataError` if the model cannot predict from them."""
        is_collection = np.iterable(inputs) and not isinstance(inputs, str | pd.DataFrame)
        sources = list(inputs) if is_collection else [inputs]
        accepted = (str, Path, pd.DataFrame) if kind == "table" else (str, Path)
        if isinstance(inputs, Mapping) or not sources or not all(isinstance(each, accepted) for each in sources):
            expected = "a DataFrame or the path of a table" if kind == "table" else "the paths of image files"
            raise DataError(f"{self.name} cannot predict from this {type(inputs).__name__}. Pass {expected}.")
        return [TableText.of_frame(each) if isinstance(each, pd.DataFrame) else Path(each) for each in sources]


def class_probabilities(prediction: Prediction, labels: Sequence[str]) -> list[float]:
    """Return the probability of each of `labels`, or NaN if the prediction does not list it."""
    listed = {each["label"]: each["probability"] for each in prediction.get("top", ())}
    return [listed.get(label, np.nan) for label in labels]
