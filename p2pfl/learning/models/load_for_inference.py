"""Loads any kind of saved model for inference without importing code named in the file."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from p2pfl.data.examples import UINT8_SHAPE
from p2pfl.errors import ModelError
from p2pfl.learning.models.graph_files import load_model, read_graph
from p2pfl.learning.models.named import build_model
from p2pfl.migrations.transposed_images import was_trained_on_transposed_images
from p2pfl.printable import printable
from p2pfl.specs import is_function_reference
from p2pfl.storage.models.model_files import ModelMetadata


def load_for_inference(
    file: Path, facts: ModelMetadata, spec: str | None, input_shape: Sequence[int], outputs: int
) -> nn.Module:
    """Load a saved model for inference, without importing any code named in the file.

    Args:
        spec: The model name specified by the local user, if any.
        input_shape: The shape of one input, used for a custom model whose file does not record it.
        outputs: The number of outputs, used for a custom model whose file does not record it.

    Raises:
        ModelError: The file does not exist or does not match the model.
    """
    custom = None
    if spec is not None:
        custom = build_model(spec, facts.input_shape or input_shape, facts.outputs or outputs, downloads=False)
    elif (not facts.model or is_function_reference(facts.model)) and read_graph(file) is None:
        model_name = printable(facts.model)[:128] or "package.module:function"
        raise ModelError(f"{file} contains a custom model. If you have its code and trust it, add --model {model_name}")
    return adapt_image_inputs(load_model(file, custom), facts)


def adapt_image_inputs(model: nn.Module, facts: ModelMetadata) -> nn.Module:
    """Make a model accept upright images with values from 0 to 1 if it was trained on another form, and return it."""
    if was_trained_on_transposed_images(facts.data, facts.preparation):
        model.register_forward_pre_hook(lambda _, inputs: (inputs[0].mT, *inputs[1:]))
    if isinstance(shape := facts.preparation.get(UINT8_SHAPE), list):
        model.register_forward_pre_hook(lambda _, inputs: (_as_uint8(inputs[0], shape), *inputs[1:]))
    return model


def _as_uint8(inputs: torch.Tensor, shape: Sequence[Any]) -> torch.Tensor:
    """Undo the scaling of pixels, and any move of their channel dimension, for a model that does both itself."""
    has_channels_last = len(shape) == 3 and list(inputs.shape[1:]) != shape
    return (255 * (inputs.movedim(1, -1) if has_channels_last else inputs)).round().byte().reshape(-1, *shape)
