"""Runs a saved model on images and table rows, using the training preprocessing and labeling the predictions."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, BinaryIO, Literal, TypeAlias

import msgspec
import numpy as np
import torch
from torch import nn

from p2pfl.data.examples import Examples
from p2pfl.data.images.decoding import Decoding, Pixels, read_pixels
from p2pfl.data.schema.drift_check import drift_warnings
from p2pfl.data.tables.encoding import preprocessing
from p2pfl.data.tables.interpreting.missing_values import empty_cell_treatments
from p2pfl.errors import DataError, ModelError
from p2pfl.learning.decision import decide
from p2pfl.learning.inference.unknown_codes import unknown_code_warnings
from p2pfl.printable import format_names, pluralize, printable, without_period
from p2pfl.storage.models.model_files import ModelMetadata
from p2pfl.types import Missing

if TYPE_CHECKING:
    import pandas as pd

WarningCallback: TypeAlias = Callable[[str], None]  # receives each warning for the user as one sentence

_BATCH_SIZE = 1000
_BRIGHTNESS_THRESHOLD = 128
_MAX_SIDE_PIXELS = 1 << 13  # limits the image height and width that an untrusted file can request
_MAX_LISTED_FILES = 3  # maximum number of unreadable files listed in a message
# Datasets of bright strokes on black, the inverse of ink on paper. "" is for model files that name no dataset.
_BLACK_BACKGROUND_DATASETS = ("", "mnist10k", "mnist", "fashion-mnist", "kmnist", "emnist", "qmnist")


class InputImageShape(Decoding, frozen=True):
    """The shape to which input images are converted, as stored in `Data.preparation` of an image dataset."""

    channels: Literal[1, 3]
    height: Annotated[int, msgspec.Meta(ge=1, le=_MAX_SIDE_PIXELS)]
    width: Annotated[int, msgspec.Meta(ge=1, le=_MAX_SIDE_PIXELS)]


@dataclass(frozen=True)
class SavedModel:
    """A saved model's metadata, together with a function that builds the module.

    Attributes:
        name: The file name, used in messages.
        facts: The metadata stored in the file.
        build: A function that returns the module with its weights loaded. It receives the shape of one input and the
            number of outputs, which are used if the file does not record them.
    """

    name: str
    facts: ModelMetadata
    build: Callable[[Sequence[int], int], nn.Module]


def input_image_shape(model: SavedModel) -> InputImageShape:
    """Return the image shape that a saved model expects, or raise `ModelError` if its file does not record one."""
    try:
        return msgspec.convert(model.facts.preparation, InputImageShape)
    except msgspec.ValidationError as error:
        raise ModelError(
            f"{model.name} has no valid image preprocessing settings ({without_period(error)}). Use a model file "
            "written by p2pfl."
        ) from error


def read_images(
    files: Sequence[tuple[str, Path | BinaryIO]], shape: InputImageShape, warn: WarningCallback
) -> list[Pixels]:
    """Read images from (name, file) pairs and convert each to an array of shape [channels, height, width].

    Raises:
        DataError: Some files are not readable images. The message lists the first few.
    """
    images, unreadable = [], []
    for name, file in files:
        remarks: list[str] = []
        try:
            images.append(read_pixels(file, (shape.channels, shape.height, shape.width), shape, remarks.append))
        except DataError as error:
            unreadable.append(f"{name} ({error})")
        for remark in remarks:
            warn(f"{name}: {remark}")
    if unreadable:
        raise DataError(
            f"cannot read these files as images: {format_names(unreadable, _MAX_LISTED_FILES)}. Check the files, "
            "convert them to another format, or omit them."
        )
    return images


def has_bright_border(pixels: Pixels) -> bool:
    """Return whether the median border pixel of an image of shape [height, width] is bright."""
    border = np.concatenate([pixels[0], pixels[-1], pixels[1:-1, 0], pixels[1:-1, -1]])
    return bool(np.median(border) >= _BRIGHTNESS_THRESHOLD)


def is_inverted(pixels: Pixels, dataset_name: str) -> bool | None:
    """Return whether an image is dark on a bright background although the model was trained on the inverse.

    The result is None if the image has a bright background and the style of the training images is unknown.

    Args:
        pixels: The image, of shape [channels, height, width].
        dataset_name: The name of the dataset that the model was trained on.
    """
    if len(pixels) != 1 or not has_bright_border(pixels[0]):
        return False
    return True if dataset_name.partition(":")[0] in _BLACK_BACKGROUND_DATASETS else None


def preprocess_rows(
    frame: "pd.DataFrame",
    table: preprocessing.TablePreprocessing,
    missing: Missing,
    warn: WarningCallback,
    *,
    check_drift: bool = True,
) -> torch.Tensor:
    """Convert table rows to model inputs, and warn about empty cells and differences from the training data.

    Args:
        frame: The rows. Columns that the model does not use are ignored.
        table: The preprocessing stored in the model file.
        missing: The policy for missing columns. With "mean", a missing column is treated as empty.

    Raises:
        DataError: A column is missing or contains text instead of numbers.
    """
    rows = preprocessing.encode_inputs(frame, table, missing)
    for warning in drift_warnings(rows, table, frame) if check_drift else ():
        warn(printable(warning))
    if num_empty := int(frame.isna().sum().sum()):
        treatments = empty_cell_treatments(frame, table)
        parts = (f"{treatment} in {format_names([*map(repr, names)])}" for treatment, names in treatments.items())
        warn(f"{pluralize(num_empty, 'empty cell')} {'was' if num_empty == 1 else 'were'} {', and '.join(parts)}")
    gaps = [each.name for each in table.columns if getattr(each, "marks_gaps", False) and each.name in frame]
    if gaps := [repr(name) for name in gaps if frame[name].hasnans]:
        warn(f"the model has also learned what an empty cell means in {format_names(gaps)}")
    return torch.from_numpy(rows)


def check_codes(
    model: SavedModel, frame: "pd.DataFrame", table: preprocessing.TablePreprocessing, warn: WarningCallback
) -> None:
    """Warn about hashed codes in table rows that the model has not learned."""
    if table.code_width:
        for warning in unknown_code_warnings(model.build((table.width,), len(table.labels) or 1), frame, table):
            warn(printable(warning))


def predict(model: SavedModel, inputs: torch.Tensor, top: int, task: str) -> list[dict[str, Any]]:
    """Run a saved model and return one prediction per input.

    A classification result has the keys `label`, `probability` and `top`, which lists the predicted class and then
    the most likely others. A regression result has the key `value`.

    Args:
        inputs: A tensor of shape [n, …], preprocessed in the same way as the training data.
        top: The number of most likely classes to list.
        task: "regression" to predict values. Any other string selects classification.

    Raises:
        ModelError: The model does not accept the inputs, or its outputs are invalid.
    """
    name, labels = model.name, model.facts.labels
    module = model.build(inputs.shape[1:], len(labels) or 1)
    outputs = compute_outputs(name, module, Examples(inputs, torch.zeros(len(inputs), dtype=torch.int64))).double()
    if not outputs.isfinite().all():
        raise ModelError(
            f"{name} produces NaN or infinite outputs, which means that its training diverged. Use a model from an "
            "earlier round."
        )
    if task == "regression":
        values = outputs.reshape(len(inputs), -1)
        return [{"value": row[0] if len(row) == 1 else row} for row in values.tolist()]
    if outputs.ndim != 2:
        raise ModelError(f"{name} does not produce one output per class. Check the --model option.")
    if labels and model.facts.preparation and not model.facts.model:
        # The user has chosen the outputs before the peers agreed on the classes.
        is_one_logit = outputs.shape[1] == 1 and len(labels) == 2
        outputs = torch.cat([torch.zeros_like(outputs), outputs], 1) if is_one_logit else outputs[:, : len(labels)]
    names = list(labels) or [str(index) for index in range(outputs.shape[1])]
    if len(names) != outputs.shape[1]:
        raise ModelError(
            f"{name} lists {len(names)} classes but produces {pluralize(outputs.shape[1], 'output')}. Check the "
            "--model option."
        )
    softmax = outputs.softmax(1)
    ranks = softmax.scatter(1, decide(softmax, model.facts.decision_weights)[:, None], 2.0)
    top_indices = ranks.topk(min(top, len(names))).indices
    predictions = []
    for probabilities, indices in zip(softmax.gather(1, top_indices).tolist(), top_indices.tolist(), strict=True):
        top_classes = [{"label": names[i], "probability": p} for i, p in zip(indices, probabilities, strict=True)]
        predictions.append({**top_classes[0], "top": top_classes})
    return predictions


def predict_rows(
    model: SavedModel, inputs: torch.Tensor, top: int, table: preprocessing.TablePreprocessing
) -> list[dict[str, Any]]:
    """Run a saved model on preprocessed table rows and return one prediction per row.

    Classification results are the same as in `predict`. A regression result has the keys `target` and `value`, with the
    value in the original unit of the target column.
    """
    predictions = predict(model, inputs, top, table.task)
    for index, prediction in enumerate(predictions):
        if isinstance(prediction.get("value"), list):
            raise ModelError(
                f"{model.name} produces several values per row for the target column {table.target!r}. Check the "
                "--model option."
            )
        if "value" in prediction:
            predictions[index] = {
                "target": table.target,
                "value": prediction["value"] * table.target_std + table.target_mean,
            }
    return predictions


def compute_outputs(name: str, model: nn.Module, samples: Examples) -> torch.Tensor:
    """Run the model in batches and return its outputs on the CPU, in the order of the inputs.

    Args:
        name: The name of the model file, used in messages.

    Raises:
        ModelError: The model does not accept inputs of this shape.
    """
    parameter = next(model.parameters())
    batch_outputs = []
    try:
        with torch.inference_mode():
            for positions in torch.split(torch.arange(len(samples)), _BATCH_SIZE):
                batch_outputs.append(model(samples.batch(positions)[0].to(parameter)))
            outputs = torch.cat(batch_outputs).cpu()
    except (RuntimeError, ValueError, TypeError, IndexError) as error:
        shape = "×".join(map(str, samples.first_input.shape[1:])) or "1 (a scalar)"
        reason = (str(error).strip().splitlines() or [type(error).__name__])[0]
        raise ModelError(
            f"{name} does not accept inputs of size {shape}: {without_period(reason)}. Check the --model option."
        ) from error
    if len(outputs) != len(samples):
        raise ModelError(
            f"{name} produces {pluralize(len(outputs), 'output')} for {pluralize(len(samples), 'input')}. Check the "
            "--model option."
        )
    return outputs
