"""Writes and reads model files that embed a safe graph, so the model can run without its author's code.

To other safetensors readers, such a file is an ordinary file of trained tensors. The graph and the constants are stored
as additional tensors under names that no parameter can have.
"""

from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import nn

from p2pfl.budget.module_origin import add_origin, file_origin
from p2pfl.errors import ModelError, ProtocolError
from p2pfl.learning.models import load
from p2pfl.safe_graph.cost import check_cost
from p2pfl.safe_graph.graph import MAX_GRAPH_BYTES, SafeGraph
from p2pfl.safe_graph.module import SafeModule, validate_and_copy_weights
from p2pfl.storage.files import atomic_files
from p2pfl.storage.models.model_files import EXTRA_TENSOR_PREFIX, ModelMetadata, encode_metadata, read_model_metadata
from p2pfl.storage.models.model_metadata import GRAPH_TENSOR as _GRAPH
from p2pfl.storage.models.tensor_files import DTYPE_CODES, DTYPES, TensorFile, open_tensor_file, tensor_bytes
from p2pfl.vectors import framing

_CONSTANT_PREFIX = f"{EXTRA_TENSOR_PREFIX}constant."
_COST_CHECK_BATCH_SIZE = 32  # batch size at which the graph's cost is checked
_PRIVATE_FILE_MODE = 0o600


def write_model(path: Path, graph: SafeGraph, weights: Mapping[str, torch.Tensor], facts: ModelMetadata) -> None:
    """Write a model's weights, safe graph and metadata to a safetensors file, atomically and durably.

    Args:
        path: The file to write.
        graph: The model's safe graph, which describes its computation as data instead of code.
        weights: All tensors that the graph needs, by name.
        facts: The metadata to store with the model.

    Raises:
        ModelError: The tensor names do not fit in the file header.
        OSError: The file cannot be written.
    """
    tensors = {_stored_tensor_name(graph, name): weights[name].detach().cpu().contiguous() for name in graph.weights}
    tensors[_GRAPH] = torch.frombuffer(bytearray(graph.to_json()), dtype=torch.uint8)
    ordered = sorted(tensors.items(), key=lambda item: -item[1].element_size())  # keeps every tensor aligned
    header = framing.encode_header(
        [(name, DTYPE_CODES[tensor.dtype], tuple(tensor.shape)) for name, tensor in ordered], encode_metadata(facts)
    )
    if len(header) > framing.MAX_HEADER_BYTES:
        raise ModelError(
            f"cannot save the model because the names of its {len(graph.weights)} tensors do not fit in the file header"
        )
    atomic_files.write(path, header, *(tensor_bytes(tensor) for _, tensor in ordered), mode=_PRIVATE_FILE_MODE)


def join_weights(trained: Path, graph: SafeGraph, first: Path) -> dict[str, torch.Tensor]:
    """Return all tensors that a graph needs by merging trained weights with the constants from the initial weights.

    Args:
        trained: The safetensors file with the trained tensors.
        graph: The model's safe graph.
        first: The safetensors file with the initial weights, which is the only file that contains the constants.

    Raises:
        ModelError: A tensor is missing.
    """
    try:
        tensors = {**(load_file(first) if graph.constants else {}), **load_file(trained)}
        return validate_and_copy_weights(graph, {name: tensors[name] for name in graph.weights})
    except (OSError, SafetensorError, KeyError) as error:
        raise ModelError(f"cannot load the tensors that the model graph needs from {trained}: {error}") from error


def read_graph(path: Path) -> SafeGraph | None:
    """Return the safe graph stored in a model file, or None if the file contains no graph.

    Raises:
        ModelError: The file cannot be read, or its graph is invalid.
    """
    with open_tensor_file(path) as file:
        return _parse_graph(path, file)


def load_model(path: str | Path, model: nn.Module | None = None) -> nn.Module:
    """Load a module from a file with or without a graph. `p2pfl.load_model` describes the arguments."""
    path = Path(path)
    with open_tensor_file(path) as file:
        graph = _parse_graph(path, file) if model is None else None
        module = None if graph is None else SafeModule(graph, _read_weights(path, file, graph)).eval()
    loaded = load.load_model(path, model) if module is None else module
    add_origin(loaded, file_origin(path, read_model_metadata(path)))
    return loaded


def _parse_graph(path: Path, file: TensorFile) -> SafeGraph | None:
    span = file.spans.get(_GRAPH)
    if span is None:
        return None
    if span.dtype != "U8" or len(span.shape) != 1 or span.shape[0] > MAX_GRAPH_BYTES:
        raise ModelError(f"{path} contains an invalid model graph")
    json_bytes = torch.empty(span.shape, dtype=torch.uint8)
    file.read({_GRAPH: json_bytes})
    try:
        graph = SafeGraph.of_json(json_bytes.numpy().tobytes())
        # The file is untrusted, so its graph could require any amount of memory.
        check_cost(graph, read_model_metadata(path).input_shape, _COST_CHECK_BATCH_SIZE)
    except ProtocolError as error:
        raise ModelError(f"the model graph in {path} was rejected: {error}") from error
    return graph


def _read_weights(path: Path, file: TensorFile, graph: SafeGraph) -> dict[str, torch.Tensor]:
    """Read the tensors that a graph needs, checking that the file contains them before allocating any memory."""
    for name, weight in graph.weights.items():
        span = file.spans.get(_stored_tensor_name(graph, name))
        if span is None or (DTYPES.get(span.dtype), span.shape) != (getattr(torch, weight.dtype), weight.shape):
            raise ModelError(
                f"tensor {name!r} in {path} is missing or does not have the shape and dtype that the model graph "
                "requires"
            )
    tensors = {
        name: torch.empty(weight.shape, dtype=getattr(torch, weight.dtype)) for name, weight in graph.weights.items()
    }
    file.read({_stored_tensor_name(graph, name): tensor for name, tensor in tensors.items()})
    return tensors


def _stored_tensor_name(graph: SafeGraph, name: str) -> str:
    return name if name in graph.parameters else f"{_CONSTANT_PREFIX}{name}"
