"""Stores the `memory` of the user's functions in checkpoints, and notes any state that a checkpoint cannot store."""

import json
from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any

import numpy as np
import torch

from p2pfl.errors import ModelError
from p2pfl.simulation.setup.engine_interface import StateTensors
from p2pfl.simulation.setup.problem import FunctionMemories
from p2pfl.vectors.state import State, pack_state, unpack_state

_PREFIX = "functions/"  # of these tensors in a checkpoint
_FACTS_KEY = f"{_PREFIX}facts"
_UNSAVED_KEY = f"{_PREFIX}unsaved"
_TENSORS_PREFIX = f"{_PREFIX}tensors/"
_COLLECTIONS = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}
_DEFAULT_FACTORIES = {kind.__name__: kind for kind in (list, set, dict, int, float)}
_GRAPHS = ("Graph", "DiGraph")  # of networkx, which is slow to import


def pack_memories(memories: FunctionMemories, unsaved: str) -> StateTensors:
    """Return the tensors for a checkpoint.

    Args:
        unsaved: The name of a variable outside `memory` that the rounds have changed, or "".
    """
    tensors = {}
    if memories:
        try:
            state = pack_state(_encode(memories))
            tensors = {_TENSORS_PREFIX + name: tensor for name, tensor in state.tensors.items()}
            tensors[_FACTS_KEY] = _text_to_tensor(json.dumps(state.facts))
        except (TypeError, ModelError, RecursionError) as error:
            unsaved = f"memory, which contains a {error}" if isinstance(error, TypeError) else "memory"
    if unsaved:
        tensors[_UNSAVED_KEY] = _text_to_tensor(unsaved)
    return tensors


def unpack_memories(tensors: StateTensors) -> FunctionMemories:
    """Return the memories in a checkpoint, or raise `ModelError` if they are damaged."""
    if _FACTS_KEY not in tensors:
        return {}
    named = {name.removeprefix(_TENSORS_PREFIX): tensor.clone() for name, tensor in tensors.items() if _is_own(name)}
    try:
        return dict(_decode(unpack_state(State(named, json.loads(_tensor_to_text(tensors[_FACTS_KEY]))))))
    except (KeyError, TypeError, ValueError) as error:
        raise ModelError("the functions' memory in the checkpoint is damaged. Start a new run.") from error


def unsaved_state(tensors: StateTensors) -> str:
    """Return a sentence about the state that a checkpoint lacks, or "" if it is complete."""
    if _UNSAVED_KEY not in tensors:
        return ""
    return f"the checkpoint does not contain the state of your code in {_tensor_to_text(tensors[_UNSAVED_KEY])}"


def without_memories(tensors: StateTensors) -> StateTensors:
    """Return the tensors of a checkpoint that belong to the engine."""
    return {name: tensor for name, tensor in tensors.items() if not _is_own(name)}


def _is_own(name: str) -> bool:
    return name.startswith(_PREFIX)


def _text_to_tensor(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)


def _tensor_to_text(tensor: torch.Tensor) -> str:
    return tensor.numpy().tobytes().decode(errors="replace")


def _encode(value: Any) -> Any:
    """Express a value in the types of `pack_state`, as a tuple that starts with its type if necessary.

    Raises:
        TypeError: The value has an unsupported type, whose name is the message.
    """
    kind = type(value)
    if value is None or kind in (bool, int, float, str) or isinstance(value, torch.Tensor):
        return value
    if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biufcU":
        content = torch.from_numpy(np.frombuffer(value.tobytes(), np.uint8).copy())
        tag = "array" if kind is np.ndarray else "scalar"
        return tag, value.dtype.str, list(value.shape), content
    if kind in _COLLECTIONS.values():
        return kind.__name__, list(map(_encode, value))
    if kind is deque:
        return "deque", _encode(list(value)), value.maxlen
    if kind in _MAPPINGS.values():
        return kind.__name__, _encode(list(value.items()))
    if kind is defaultdict and value.default_factory in _DEFAULT_FACTORIES.values():
        return "defaultdict", _encode(dict(value)), value.default_factory.__name__
    if kind.__module__.startswith("networkx.") and kind.__name__ in _GRAPHS:
        neighbors = {node: dict(edges) for node, edges in value.adjacency()}
        return kind.__name__, _encode([dict(value.nodes(data=True)), neighbors, value.graph])
    if kind is np.random.Generator and type(value.bit_generator) is np.random.PCG64:
        return "generator", json.dumps(value.bit_generator.state)  # its integers have 128 bits
    raise TypeError(kind.__name__)


def _decode(value: Any) -> Any:
    """Rebuild a value from the result of `_encode`, in which a tuple is (type name, content, *details)."""
    if not isinstance(value, tuple):
        return value
    kind, content, *details = value
    if kind in ("array", "scalar"):
        shape, raw = details
        array = np.frombuffer(raw.numpy().tobytes(), content).reshape(shape).copy()
        return array if kind == "array" else array[()]
    if kind in _COLLECTIONS:
        return _COLLECTIONS[kind](map(_decode, content))
    if kind == "deque":
        return deque(_decode(content), *details)
    if kind == "defaultdict":
        return defaultdict(_DEFAULT_FACTORIES[details[0]], _decode(content))
    if kind in _GRAPHS:
        import networkx as nx

        nodes, neighbors, attributes = _decode(content)
        graph = getattr(nx, kind)(**attributes)
        graph.add_nodes_from(nodes.items())
        graph.add_edges_from((node, *edge) for node, edges in neighbors.items() for edge in edges.items())
        return graph
    if kind == "generator":
        generator = np.random.default_rng(0)
        generator.bit_generator.state = json.loads(content)
        return generator
    return _MAPPINGS[kind](dict(_decode(content)))
