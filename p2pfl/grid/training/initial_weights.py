"""Encodes the initial weights of a proposal, and lets an owner verify that they are untrained.

The weights file names the built-in model that it was made from. The owner builds that model itself, and compares the
graph and every weight.
"""

from collections.abc import Mapping

import msgspec
import torch
from safetensors.torch import load, save

from p2pfl.errors import P2pflError
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.learning.models.named import build_model, starts_untrained
from p2pfl.safe_graph.export import export
from p2pfl.safe_graph.graph import SafeGraph
from p2pfl.specs import parse

_MODEL_KEY = "built-in model"
_MAX_NAME_LENGTH = 128
_LENGTH_BYTES = 8  # a safetensors file starts with the length of its header


class _Header(msgspec.Struct):
    metadata: dict[str, str] | None = msgspec.field(name="__metadata__", default=None)


def encode_weights(weights: Mapping[str, torch.Tensor], model_name: str = "") -> bytes:
    """Return the safetensors file of a proposal. `model_name` is the name that the model was built from, if any."""
    metadata = {_MODEL_KEY: model_name} if starts_untrained(model_name) else None
    return save({key: tensor.contiguous() for key, tensor in weights.items()}, metadata)


def are_untrained(file: bytes, graph: SafeGraph, schema: Schema, seed: int) -> bool:
    """Return whether a valid weights file and its graph are exactly a built-in model as this machine builds it."""
    length = int.from_bytes(file[:_LENGTH_BYTES], "little")
    header = msgspec.json.decode(file[_LENGTH_BYTES : _LENGTH_BYTES + length], type=_Header)
    name = (header.metadata or {}).get(_MODEL_KEY, "")
    if len(name) > _MAX_NAME_LENGTH or not starts_untrained(name):
        return False
    try:
        layers = parse(name).options.get("layers", "0")
        if not layers.isdecimal() or int(layers) > len(graph.parameters):  # even a meta device builds every layer
            return False
        with torch.device("meta"):  # the name is untrusted, and may denote a much larger model than the checked graph
            size = sum(each.nbytes for each in build_model(name, schema.shape, schema.outputs).parameters())
        if size > len(file):
            return False
        model = build_model(name, schema.shape, schema.outputs, seed)
        own_graph, own_weights = export(model, torch.zeros(2, *schema.shape))
    except P2pflError:  # the name is not that of a model for this schema
        return False
    weights = load(file)
    return own_graph.digest == graph.digest and all(torch.equal(own_weights[key], weights[key]) for key in weights)
