"""Evaluates models on the held-out test samples of the built-in demo datasets."""

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch

from p2pfl.data.examples import Data, Examples
from p2pfl.data.sources.load import load_data
from p2pfl.data.tables.encoding import preprocessing
from p2pfl.errors import DataError
from p2pfl.learning.inference.predict import SavedModel, compute_outputs
from p2pfl.printable import printable
from p2pfl.specs import spec_has_name
from p2pfl.specs.dataset_names import HEART, SPOKEN_DIGITS


def sample_test_row(model: SavedModel, seed: Any) -> tuple[torch.Tensor, dict[str, Any]]:
    """Pick a random row from the test set of a model's dataset.

    Args:
        seed: The seed that selects the row.

    Returns:
        The input tensor of shape [1, k], and a dict for the page. In the dict, `row` contains the cell values as
        strings, `truth` is the true class, and `holder` is the data owner's name, or empty if unknown.

    Raises:
        DataError: No test rows are available for the model's dataset.
    """
    if not spec_has_name(model.facts.data, HEART) or not isinstance(seed, int):
        raise DataError("no test samples are available for this model")
    test_set, owner = _load_test_set(model.facts.data, model.facts.peer)
    table = preprocessing.decode_table_preprocessing(model.facts.preparation)
    index = int(np.random.default_rng(abs(seed)).integers(len(test_set)))
    inputs, targets = test_set.batch(torch.tensor([index]))
    truth = printable(table.labels[int(targets[0])])
    return inputs, {"row": _decode_row(inputs[0].tolist(), table), "truth": truth, "holder": owner}


def confusion_matrices(models: Mapping[str, SavedModel], labels: Sequence[str]) -> dict[str, Any]:
    """Compute the accuracy and confusion matrix of a peer's models on that peer's test samples.

    Args:
        models: The peer's models, keyed by training mode, such as "together".

    Returns:
        A dict with `tested` (the number of samples), `holder` (their owner, or empty for the samples of all owners) and
        `labels`. Each key of `models` maps to {right: accuracy, counts: confusion matrix}. Matrix rows are true
        classes, and columns are predicted classes.

    Raises:
        DataError: No test samples are available for the models' dataset.
    """
    metadata = next(iter(models.values())).facts
    if not spec_has_name(metadata.data, SPOKEN_DIGITS):
        raise DataError("no test samples are available for this model")
    test_set, owner = _load_test_set(metadata.data, metadata.peer)
    result: dict[str, Any] = {
        "tested": len(test_set),
        "holder": owner,
        "labels": [printable(label) for label in labels],
    }
    for name, model in models.items():
        module = model.build(test_set.first_input.shape[1:], len(labels))
        predictions = compute_outputs(model.name, module, test_set).argmax(1)
        pairs = torch.bincount(test_set.targets * len(labels) + predictions, minlength=len(labels) ** 2)
        accuracy = float((predictions == test_set.targets).double().mean())
        result[name] = {"right": accuracy, "counts": pairs.reshape(len(labels), -1).tolist()}
    return result


@lru_cache(maxsize=8)
def _load_test_set(data: str, peer: str) -> tuple[Examples, str]:
    """Return the test samples and name of the data owner that a peer is named after.

    If no owner matches, return the full test set and an empty name.
    """
    loaded: Data = load_data(data)
    for owner in loaded.holders:
        if re.sub(r"\W+", "-", owner.lower()) == peer:
            return loaded.for_owner(owner).test, owner
    return loaded.test, ""


def _decode_row(inputs: Sequence[float], table: preprocessing.TablePreprocessing) -> dict[str, str]:
    """Convert a preprocessed row back to its cell values. Missing numbers keep their imputed value, the mean."""
    cells = preprocessing.decode_inputs(np.array([inputs]), table).iloc[0].replace(preprocessing.MISSING, "")
    return {str(name): cell if isinstance(cell, str) else f"{round(cell, 3) + 0.0:g}" for name, cell in cells.items()}
