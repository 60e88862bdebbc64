"""Merges the tensors that peers exchange with the model's frozen parameters, and splits them again.

Frozen parameters are never part of a model share. They are sent once, with the first model, and only to a joining peer
whose values of them differ from the network's.
"""

import hashlib
from collections.abc import Collection, Mapping

import torch
from torch import nn

from p2pfl.vectors.layout import ModelLayout, Vector, submodule
from p2pfl.vectors.wrappers import saved_tensors


def complete_layout(shared: ModelLayout, model_layout: ModelLayout, omitted: Collection[str] = ()) -> ModelLayout:
    """Return the layout that contains both the shared tensors and the frozen parameters, in model order.

    Args:
        shared: Layout of the tensors that peers exchange.
        model_layout: Layout of this peer's model (see `ModelLayout.frozen`).
        omitted: Frozen parameters to leave out.
    """
    if model_layout.whole is None:
        return shared
    names = {name for name, _ in shared.tensors} | (model_layout.frozen.keys() - omitted)
    return model_layout.whole.select(names)


def complete_tensors(
    shared: ModelLayout, model_layout: ModelLayout, vector: Vector, omitted: Collection[str] = ()
) -> list[torch.Tensor]:
    """Return the shared tensors and the frozen parameters in model order, without copying contiguous CPU tensors.

    Args:
        shared: Layout of the tensors that peers exchange.
        model_layout: Layout of this peer's model.
        vector: Flat vector of the shared tensors.
        omitted: Frozen parameters to leave out.
    """
    tensors_by_name = {**model_layout.frozen, **shared.views(vector)}
    dtypes = complete_layout(shared, model_layout, omitted).dtypes
    return [tensors_by_name[name].to("cpu", getattr(torch, dtype)).contiguous() for name, dtype in dtypes.items()]


def split_off_frozen(
    shared: ModelLayout, model_layout: ModelLayout, views: Mapping[str, torch.Tensor]
) -> tuple[Vector, dict[str, torch.Tensor]]:
    """Split a model into a new vector of the shared tensors and the frozen parameters, which default to the own."""
    vector = torch.cat([views[name].reshape(-1) for name, _ in shared.tensors])
    return vector, {name: views.get(name, tensor).to(tensor.dtype) for name, tensor in model_layout.frozen.items()}


def complete_vector(model_layout: ModelLayout, vector: torch.Tensor) -> torch.Tensor:
    """Insert the frozen parameters into flat model vectors of shape [..., size], in the order of `ModelLayout.whole`.

    Returns `vector` itself if the layout omits no parameters.
    """
    if model_layout.whole is None:
        return vector
    batch_shape = vector.shape[:-1]
    tensors_by_name = {
        **{name: tensor.expand(*batch_shape, *tensor.shape) for name, tensor in model_layout.frozen.items()},
        **model_layout.views(vector),
    }
    return torch.cat(
        [
            tensors_by_name[name].reshape(*batch_shape, -1).to("cpu", vector.dtype)
            for name, _ in model_layout.whole.tensors
        ],
        dim=-1,
    )


def replace_frozen(model_layout: ModelLayout, replacements: Mapping[str, torch.Tensor]) -> None:
    """Overwrite the module's frozen parameters in place with the tensors of the same names in `replacements`."""
    for name, tensor in model_layout.frozen.items():
        tensor.copy_(replacements[name])


def without_frozen(model_layout: ModelLayout, state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Remove the entries for frozen parameters from an algorithm state that was saved for the full model."""
    if model_layout.whole is None:
        return dict(state)
    names = [name for name, _ in model_layout.tensors]

    def select_trainable(values: torch.Tensor) -> torch.Tensor:
        if model_layout.whole is None or values.shape[-1:] != (model_layout.whole.size,):
            return values
        views = model_layout.whole.views(values)
        return torch.cat([views[name].reshape(*values.shape[:-1], -1) for name in names], dim=-1)

    return {name: select_trainable(values) for name, values in state.items()}


def frozen_parameters_digest(tensors: Mapping[str, torch.Tensor]) -> str:
    """Return a hash of the names, shapes and contents of the frozen tensors, or an empty string if there are none."""
    if not tensors:
        return ""
    digest = hashlib.blake2b(digest_size=16)
    for name, tensor in tensors.items():
        digest.update(f"{name} {list(tensor.shape)} {tensor.dtype}\n".encode())
        digest.update(tensor.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


def frozen_buffers(model: nn.Module, shared: ModelLayout, model_layout: ModelLayout) -> dict[str, torch.Tensor]:
    """Return the buffers that are never sent but belong to weights that all peers have in common, without copying.

    These are the constant buffers of frozen layers, and fixed BatchNorm statistics. A layer without parameters counts
    as part of its parent. Other buffers, such as a site's input scales or a step counter, may differ between peers.
    """
    sent = dict(shared.tensors)
    in_vector = dict(model_layout.tensors)
    saved = saved_tensors(model)
    local = {id(saved[name]) for name in in_vector if name not in sent and name in saved}
    found = {}
    for name, buffer in model.named_buffers():
        is_counter = not buffer.is_floating_point() and buffer.numel() == 1
        if name in sent or name not in saved or is_counter or buffer.layout != torch.strided:
            continue
        layer = submodule(model, path := name.rpartition(".")[0])
        if name in in_vector and getattr(layer, "track_running_stats", True):
            continue  # a local buffer that training may change
        while not (parameters := list(submodule(model, path).parameters())):
            path = path.rpartition(".")[0]
        is_fixed = hasattr(layer, "running_var") or not any(parameter.requires_grad for parameter in parameters)
        if is_fixed and local.isdisjoint(map(id, parameters)):
            found[name] = buffer.detach()
    return found


def frozen_buffers_digest(buffers: Mapping[str, torch.Tensor]) -> str:
    """Return a hash of the buffers' names and a hash of their contents, joined by a colon, or "" if there are none."""
    names = hashlib.blake2b(" ".join(buffers).encode(), digest_size=8).hexdigest()
    return f"{names}:{frozen_parameters_digest(buffers)}" if buffers else ""
