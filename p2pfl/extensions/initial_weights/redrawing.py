"""Draws new initial weights for a module without changing it, for a run that may not send the module's own weights."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from p2pfl.learning.learner import DEFAULT_RNG_LOCK
from p2pfl.vectors.layout import ModelLayout, Vector
from p2pfl.vectors.wrappers import plain_name, wrapped_paths

_RESET_METHODS = ("reset_parameters", "_reset_parameters")  # attention layers have the second
_MIN_COMPARED_VALUES = 64  # the size of a smaller tensor varies too much between draws
_MAX_SIZE_RATIO = 1.5  # between the norms of two draws


@dataclass(frozen=True)
class Redrawn:
    """A model with new weights.

    Attributes:
        kept: The names of the tensors that still have the module's values, because their layers cannot draw new ones.
        loses_training: Whether the module's weights are unlike new ones, so that the user may miss them.
    """

    vector: Vector
    kept: tuple[str, ...]
    loses_training: bool


def redraw_weights(module: nn.Module, layout: ModelLayout, own: Vector, names: Collection[str], seed: int) -> Redrawn:
    """Return the vector `own` with the named tensors drawn again, as their layers do when they are created.

    A tensor of only zeros or only ones stays, because it has learned nothing and a model such as LoRA relies on it.
    """
    vector = own.clone()
    kept = []
    loses_training = False
    drawn = _draw_tensors(module, names, seed)
    for name, values in layout.views(vector).items():
        if name not in names or not values.any() or bool((values == 1).all()):
            continue
        new = drawn.get(name)
        if new is not None and new.shape == values.shape:
            loses_training |= _has_other_size(values, new)
            values.copy_(new)
        elif values.numel() == 1 or not is_constant(values):
            kept.append(name)
    return Redrawn(vector, tuple(kept), loses_training)


def is_constant(values: Tensor) -> bool:
    """Return whether all elements of a tensor are equal."""
    return bool((values == values.flatten()[:1]).all()) if values.ndim else True


def _has_other_size(own: Tensor, new: Tensor) -> bool:
    if own.numel() < _MIN_COMPARED_VALUES:
        return False
    smaller, larger = sorted(float(values.float().norm()) for values in (own, new))
    return larger > _MAX_SIZE_RATIO * smaller or is_constant(new)


def _draw_tensors(module: nn.Module, names: Collection[str], seed: int) -> dict[str, Tensor]:
    """Return new values for those of the named tensors that are not frozen, and that their layers initialize."""
    paths = wrapped_paths(module)
    drawn: dict[str, Tensor] = {}
    with DEFAULT_RNG_LOCK, torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.default_generator.manual_seed(seed)
        for path, layer in module.named_modules():
            wanted = {}
            for attribute, tensor in _own_tensors(layer).items():
                name = f"{path}.{attribute}" if path else attribute
                name = name if name in names else plain_name(name, paths=paths)
                if name in names and (tensor.requires_grad or not isinstance(tensor, nn.Parameter)):
                    wanted[attribute] = name
            if wanted:
                new = _draw_layer(layer)
                drawn |= {name: new[attribute] for attribute, name in wanted.items() if attribute in new}
    return drawn


def _draw_layer(layer: nn.Module) -> Mapping[str, Tensor]:
    """Return the tensors that a layer initializes itself, by attribute."""
    for method in _RESET_METHODS:
        if hasattr(layer, method):
            with suppress(Exception):  # the user's method may not work on a copy
                blank = _blank_copy(layer)
                getattr(blank, method)()
                return {name: tensor for name, tensor in _own_tensors(blank).items() if tensor.isfinite().all()}
    return {}


def _own_tensors(layer: nn.Module) -> dict[str, Tensor]:
    return dict(layer.named_buffers(recurse=False)) | dict(layer.named_parameters(recurse=False))


def _blank_copy(layer: nn.Module) -> nn.Module:
    """Return a copy of a layer on the CPU whose values are NaN, so that none of the original ones can survive."""
    blank = object.__new__(type(layer))
    state = vars(blank)
    state.update(vars(layer))
    for kind in ("_parameters", "_buffers"):
        state[kind] = {name: None if tensor is None else _blank_tensor(tensor) for name, tensor in state[kind].items()}
    state["_modules"] = {name: None if part is None else _blank_copy(part) for name, part in state["_modules"].items()}
    return blank


def _blank_tensor(tensor: Tensor) -> Tensor:
    return torch.full(tensor.shape, torch.nan if tensor.is_floating_point() else 0, dtype=tensor.dtype, device="cpu")
