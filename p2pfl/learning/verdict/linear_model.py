"""Fits ridge or L2-regularized logistic regression, the model that a site could easily train without a network."""

from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch
from scipy import optimize, sparse, special

from p2pfl.data.examples import Examples
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
from p2pfl.data.text.encoding import CLASS
from p2pfl.data.text.vocabulary import PADDING

Predict: TypeAlias = Callable[[Examples], torch.Tensor]  # returns logits [n, classes] or values [n, outputs]
_Floats: TypeAlias = npt.NDArray[np.float64]

_PENALTIES = (1000.0, 100.0, 10.0, 1.0, 0.1)  # relative to the total loss, as `alpha` and 1 / `C` in scikit-learn
_MAX_ITERATIONS = 200


def suits_linear_model(train: Examples, preparation: Mapping[str, Any]) -> bool:
    """Return whether the samples are table rows, flat arrays or texts, with one class or one row of numbers each."""
    has_targets = train.targets.ndim == 1 or train.targets.is_floating_point()
    is_flat = preparation.get("kind") in ("table", "array") and train.first_input.ndim == 2
    return type(train) is Examples and has_targets and (is_flat or preparation.get("predicts") == CLASS)


def fit_linear_model(
    train: Examples, validation: Examples, preparation: Mapping[str, Any], classes: int, stopped: Callable[[], bool]
) -> tuple[Predict, Predict]:
    """Return the model with the lowest validation loss among several penalties, and its refit to all samples.

    Args:
        classes: The number of classes, or 0 for a regression.
    """
    both = train.followed_by(validation)
    design = _design_function(both, preparation)
    targets = np.eye(classes)[both.targets.numpy()] if classes else both.targets.double().numpy()
    inputs, n = design(both), len(train)
    weights, fits = np.zeros((inputs.shape[1], targets.shape[1])), []
    for penalty in _PENALTIES:
        weights = _minimize(inputs[:n], targets[:n], weights, penalty, bool(classes))
        fits.append((_loss(inputs[n:] @ weights, targets[n:], bool(classes))[0], penalty, weights))
        if stopped():
            break
    _, penalty, chosen = min(fits, key=lambda fit: fit[0])
    refit = _minimize(inputs, targets, chosen, penalty, bool(classes))

    def predictor(weights: _Floats) -> Predict:
        return lambda samples: torch.from_numpy(design(samples) @ weights).float()

    return predictor(chosen), predictor(refit)


def _design_function(train: Examples, preparation: Mapping[str, Any]) -> Callable[[Examples], Any]:
    """Return a function that yields a column of ones, the centered inputs, and one column per word or hash bucket."""
    is_text = preparation.get("kind") == "text"
    table = decode_table_preprocessing(preparation) if preparation.get("kind") == "table" else None
    width = train.inputs.shape[1]  # of the numeric inputs, which come first
    words = 0  # the number of word inputs that follow them
    if is_text:
        words = width
        width = 0
    elif table:
        width -= table.hashed_width
        words = table.word_width
    numbers = train.inputs[:, :width].double().numpy()
    center, scale = numbers.mean(0), numbers.std(0).clip(min=1)  # a rare category is not blown up
    tokens, counts = np.unique(train.inputs[:, width:].numpy(), return_counts=True)
    idf = 1 + np.log((1 + len(train)) / (1 + counts)).clip(min=0)
    idf[tokens == PADDING] = 0

    def design(samples: Examples) -> Any:
        inputs = samples.inputs.double().numpy()
        dense = np.c_[np.ones(len(inputs)), (inputs[:, :width] - center) / scale]
        own = inputs[:, width:]
        if not own.size:
            return dense
        columns = np.searchsorted(tokens, own).clip(max=len(tokens) - 1)
        values = (tokens[columns] == own).astype(np.float64)
        values[:, :words] *= idf[columns[:, :words]]
        values[:, :words] /= np.linalg.norm(values[:, :words], axis=1, keepdims=True).clip(min=1)
        starts = np.arange(len(own) + 1) * own.shape[1]
        bag = sparse.csr_matrix((values.ravel(), columns.ravel(), starts), (len(own), len(tokens)))
        return sparse.hstack([dense, bag], format="csr")

    return design


def _loss(outputs: _Floats, targets: _Floats, has_classes: bool) -> tuple[float, _Floats]:
    """Return the total loss, and its gradient with respect to the outputs."""
    if not has_classes:
        return float(np.square(outputs - targets).sum() / 2), outputs - targets
    log_probabilities = special.log_softmax(outputs, axis=1)
    return float(-(targets * log_probabilities).sum()), np.exp(log_probabilities) - targets


def _minimize(inputs: Any, targets: _Floats, start: _Floats, penalty: float, has_classes: bool) -> _Floats:
    penalties = np.r_[0, np.full(len(start) - 1, penalty)][:, None]  # the intercept is free

    def objective(flat: _Floats) -> tuple[float, _Floats]:
        weights = flat.reshape(start.shape)
        loss, gradient = _loss(inputs @ weights, targets, has_classes)
        return loss + float((penalties * weights**2).sum()) / 2, (inputs.T @ gradient + penalties * weights).ravel()

    options = {"maxiter": _MAX_ITERATIONS, "ftol": 1e-7}
    found: _Floats = optimize.minimize(objective, start.ravel(), jac=True, method="L-BFGS-B", options=options).x
    return found.reshape(start.shape)
