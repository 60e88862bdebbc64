"""Hashes the module that the user's model function builds, wherever its weights and options come from."""

import warnings
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from torch import nn
from torch.utils.hooks import RemovableHandle

from p2pfl.budget.module_origin import ORIGIN_ATTRIBUTE
from p2pfl.learning.models.named import Builder, build_model
from p2pfl.recipe.user_code.fresh_state import isolated, without_traces
from p2pfl.runtime.opened_files import watch_calls
from p2pfl.runtime.random_state import fork_global_rngs
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.simulation.identity.code import ObjectHasher
from p2pfl.simulation.identity.files import FileHasher, hash_parts


@dataclass(frozen=True)
class ModelCall:
    """A call of a model function.

    Attributes:
        function: A name that identifies the function's code.
    """

    function: str
    input_shape: tuple[int, ...]
    outputs: int
    seed: int


def hash_model(function: Builder, call: ModelCall) -> str:
    """Return the hash of the layers, weights and attributes that a function builds, or "" if it fails."""
    with isolated(function), without_traces():
        return _build_and_hash(function, call)


def is_repeatable(function: Builder, call: ModelCall) -> bool:
    """Return whether two calls in a row build the same model."""
    with isolated(function), without_traces():
        return _build_and_hash(function, call) == _build_and_hash(function, call)


def _build_and_hash(function: Builder, call: ModelCall) -> str:
    """Build the model with seeded generators on one thread, and return its hash, or "" if that fails."""
    try:
        with single_threaded(), fork_global_rngs(seed=0), warnings.catch_warnings(action="ignore"):
            with watch_calls():
                model = build_model(function, call.input_shape, call.outputs, call.seed)
            return hash_parts(_describe_layers(model))
    except Exception, SystemExit:  # the run reports the errors of the user's code
        return ""


def _bookkeeping_attributes() -> set[str]:
    """Return the attributes of every module, such as hooks, whose IDs vary, except those that contain its tensors."""
    probe = nn.Module()
    probe.register_parameter("parameter", None)
    probe.register_buffer("buffer", None)
    return {name for name, value in vars(probe).items() if value not in ({"parameter": None}, {"buffer": None})}


def _describe_layers(model: nn.Module) -> Iterator[object]:
    """Yield each layer's name and class, and then the name and hash of each of its attributes, including the weights.

    PyTorch's own bookkeeping and attributes that cannot be hashed are left out.
    """
    hasher = ObjectHasher(FileHasher())
    bookkeeping = _bookkeeping_attributes() | {ORIGIN_ATTRIBUTE}
    for layer_name, layer in model.named_modules():
        yield layer_name, type(layer).__qualname__
        for name, value in vars(layer).items():
            if name not in bookkeeping and not isinstance(value, RemovableHandle):
                with suppress(Exception):  # such as an open file
                    yield name, hasher(value)
