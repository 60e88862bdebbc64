"""Loads the weights of a saved model into a built-in or user-provided module."""

from pathlib import Path
from typing import Any

import torch
from torch import nn

from p2pfl.errors import ModelError
from p2pfl.learning.models.named import build_model
from p2pfl.learning.modules import lazy_tensor_names
from p2pfl.specs import is_function_reference
from p2pfl.storage.models.model_files import (
    ModelMetadata,
    check_tensors_match,
    read_layout,
    read_model_metadata,
    read_vector,
    vector_spans,
)
from p2pfl.storage.models.tensor_files import open_tensor_file
from p2pfl.vectors.layout import (
    ModelLayout,
    load_constants,
    load_vector_into_module,
    module_layout,
    persistent_float_buffers,
)
from p2pfl.vectors.wrappers import find_wrapped, registered_tensors

_MAX_MODEL_NAME_LENGTH = 256


def load_model(path: str | Path, model: nn.Module | None = None) -> nn.Module:
    """Load a module from a file without a graph. `p2pfl.load_model` describes the arguments."""
    path = Path(path)
    facts = read_model_metadata(path)
    if model is None:
        if not facts.model or is_function_reference(facts.model):
            model_name = facts.model or "an unnamed module"
            raise ModelError(
                f"{path} does not contain a built-in model ({model_name}). Specify the model with --model, or with "
                "model= in Python."
            )
        _check_file_matches_model(path, facts)
        model = build_model(facts.model, facts.input_shape, facts.outputs, downloads=False)
    target = _named_as_in_file(path, model)
    _size_lazy_layers(path, target)
    layout = _layout_matching_file(path, target)
    load_vector_into_module(target, layout, read_vector(path, layout))
    load_constants(target, read_layout(path).rest)  # buffers may be initialized randomly
    return model.eval()


def _named_as_in_file(path: Path, model: nn.Module) -> nn.Module:
    """Return a module with the model's tensors, whose names have a wrapper's prefix only if the file's do."""
    with open_tensor_file(path) as file:
        prefixes = {name.partition(".")[0] for name in file.spans}
    while (child := find_wrapped(model)) and child not in prefixes:
        model = getattr(model, child)
    if "_orig_mod" in prefixes:  # torch.compile
        return nn.ModuleDict({"_orig_mod": getattr(model, "_orig_mod", model)})
    return model


def _size_lazy_layers(path: Path, model: nn.Module) -> None:
    """Give the tensors of lazy layers the shapes that they have in the file."""
    tensors: dict[str, Any] = registered_tensors(model)
    with open_tensor_file(path) as file:
        for name in lazy_tensor_names(model):
            if name not in file.spans:
                raise ModelError(f"{path} does not contain the model's tensor {name!r}. Check --model.")
            tensors[name].materialize(file.spans[name].shape)


def _layout_matching_file(path: Path, model: nn.Module) -> ModelLayout:
    """Return the module's vector layout, including its buffers only if the file contains them."""
    with open_tensor_file(path) as file:
        return module_layout(
            model, "mix" if persistent_float_buffers(model).keys() & vector_spans(file).keys() else "refuse"
        )


def _check_file_matches_model(path: Path, facts: ModelMetadata) -> None:
    """Raise `ModelError` if a file's tensors do not match the model that it names, without allocating the model."""
    if len(facts.model) > _MAX_MODEL_NAME_LENGTH:
        raise ModelError(
            f"the model name in {path} has {len(facts.model)} characters, but the maximum is {_MAX_MODEL_NAME_LENGTH}"
        )
    try:
        with torch.device("meta"):  # allocates no memory, since a file can name a model of any size
            layout = _layout_matching_file(
                path, build_model(facts.model, facts.input_shape, facts.outputs, downloads=False)
            )
    except (RuntimeError, OverflowError, TypeError) as error:
        raise ModelError(f"{path}: cannot build model {facts.model}: {str(error).partition(chr(10))[0]}") from error
    with open_tensor_file(path) as file:
        check_tensors_match(path, file, layout)
