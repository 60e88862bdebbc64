"""Lets models with embedding layers train on datasets that store token ids as floats.

Datasets store all inputs except pixels as floats.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from p2pfl.learning.modules import copy_module
from p2pfl.torch_fallbacks import forward_pre_hooks

_EMBEDDING_LAYERS = (nn.Embedding, nn.EmbeddingBag)


def register_token_id_cast(model: nn.Module, shape: Sequence[int]) -> nn.Module:
    """Register a forward pre-hook that casts float inputs to integers if the model only accepts token ids.

    Args:
        model: The model, which is modified in place and returned.
        shape: The shape of one input, without the batch dimension.
    """
    if any(isinstance(layer, _EMBEDDING_LAYERS) for layer in model.modules()):
        model_copy = copy_module(model).eval()
        floats = torch.zeros(2, *shape, device=next(model.parameters()).device)
        if not _accepts_inputs(model_copy, floats) and _accepts_inputs(model_copy, floats.long()):
            model.register_forward_pre_hook(_cast_to_token_ids)
    return model


def has_token_id_cast(model: nn.Module) -> bool:
    """Return whether `register_token_id_cast` has added its hook that casts the model's inputs to token ids."""
    return _cast_to_token_ids in forward_pre_hooks(model)


def _cast_to_token_ids(model: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    return (inputs[0].long(), *inputs[1:]) if inputs and isinstance(inputs[0], torch.Tensor) else inputs


def _accepts_inputs(model: nn.Module, inputs: torch.Tensor) -> bool:
    try:
        with torch.no_grad():
            model(inputs)
    except Exception:  # a custom module can raise any exception
        return False
    return True
