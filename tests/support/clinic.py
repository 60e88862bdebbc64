"""Writes a small table model with known weights, for tests of prediction and export."""

from pathlib import Path
from typing import Any

import torch

from p2pfl.learning.models.named import build_model
from p2pfl.storage.models.model_files import ModelMetadata
from tests.support.saved_models import write_model

SEEN = 1.7e9  # a timestamp, which float32 rounds to a multiple of 128
COLUMNS = [
    {"kind": "number", "name": "seen", "mean": SEEN, "std": 2.0},
    {"kind": "category", "name": "ward", "categories": ["01", "Köln", "missing"]},
]


def write_clinic_model(file: Path, labels: tuple[str, ...] = ("no", "yes"), **overrides: Any) -> str:
    """Write a model whose last output is the standardized `seen`, plus 1 in Köln and -1 for an empty ward.

    Without `labels`, it predicts a price of 500,000 plus 1,000 times that output.
    """
    task, outputs = "classification" if labels else "regression", len(labels) or 1
    table = {"kind": "table", "columns": COLUMNS, "target": "ill", "task": task, "labels": [*labels]}
    table |= {} if labels else {"target_mean": 5e5, "target_std": 1e3}
    model = build_model("logistic", (4,), outputs).requires_grad_(False)
    for parameter in model.parameters():
        parameter.zero_()
    model[1].weight[-1] = torch.tensor([1.0, 0.0, 1.0, -1.0])
    fields = {"model": "logistic", "input_shape": (4,), "outputs": outputs, "task": task, "labels": labels}
    file.parent.mkdir(parents=True, exist_ok=True)
    return write_model(file, model.requires_grad_(), ModelMetadata(**fields | {"preparation": table} | overrides))


def write_image_model(file: Path, channels: int = 3) -> str:
    """Write a model with random weights for images of 8×10 pixels."""
    shape, preparation = (channels, 8, 10), {"kind": "image", "channels": channels, "height": 8, "width": 10}
    fields = {"input_shape": shape, "outputs": 2, "task": "classification", "labels": ("cat", "dog"), "data": "pets"}
    return write_model(
        file, build_model("mlp", shape, 2), ModelMetadata(model="mlp", preparation=preparation, **fields)
    )
