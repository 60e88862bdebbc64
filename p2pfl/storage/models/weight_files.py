"""Reads the user's own weights from a safetensors or `torch.save` file, and matches them to a model by name.

Never use this module for a file from another peer, because it calls `torch.load`.
"""

import os
from collections.abc import Collection, Mapping
from pathlib import Path

import torch

from p2pfl.errors import ModelError, suppress_warnings
from p2pfl.storage.models.legacy_torch_files import convert_to_zip, is_legacy_file
from p2pfl.storage.models.model_files import EXTRA_TENSOR_PREFIX, allocate_tensors, constant_buffers
from p2pfl.storage.models.tensor_files import open_tensor_file
from p2pfl.vectors.layout import ModelLayout

_CHECKPOINT_KEYS = ("state_dict", "model_state_dict", "model")  # keys under which checkpoints store the weights
_WRAPPER_PREFIXES = ("module.", "model.")  # added by DataParallel and by training frameworks such as Lightning
_OTHER_FORMAT_ERRORS = ("Unsupported operand", "Invalid magic number", "not in the zipfile format")  # from PyTorch
_SAVE_ADVICE = "Save only the weights, with torch.save(model.state_dict(), FILE)."


def read_weights(path: Path, layout: ModelLayout) -> dict[str, torch.Tensor]:
    """Return the file's values for the tensors of a model, with the model's names and dtypes.

    The result contains every parameter and every buffer of the flat vector. Constant buffers are optional.

    Raises:
        ModelError: The file is unreadable, contains NaN or infinite weights, or belongs to another model.
    """
    stored = _read_state_dict(path)
    constants = constant_buffers(layout)
    expected = {**layout.views(torch.empty(layout.size, dtype=layout.torch_dtype, device="meta")), **layout.frozen}
    expected |= constants
    stored_names = _without_wrappers(stored)
    model_names = _as_saved(_without_wrappers([*expected, *layout.rest]), stored_names)
    weights: dict[str, torch.Tensor] = {}
    for bare_name, stored_name in stored_names.items():
        name = model_names.get(bare_name)
        tensor = stored[stored_name]
        if name is None and tensor.is_floating_point():
            raise ModelError(f"{path} contains the tensor {stored_name[:64]!r}, but the model does not. Check --model.")
        tied_to = layout.rest.get(name or "")
        if isinstance(tied_to, str):  # the model has the same tensor under another name
            name = tied_to
        if name not in expected:
            continue  # a counter, such as that of BatchNorm

        target = expected[name]
        if tensor.shape != target.shape or tensor.is_floating_point() != target.is_floating_point():
            raise ModelError(
                f"{path}: tensor {stored_name} is {list(tensor.shape)} {tensor.dtype}, but the model expects "
                f"{list(target.shape)} {target.dtype}. Check --model."
            )
        tensor = tensor.detach().to_dense().to(target.dtype)
        if name not in constants and (tensor.is_meta or not tensor.isfinite().all()):
            raise ModelError(f"{path}: tensor {stored_name} has missing, NaN or infinite values. Use another file.")
        if name in weights and not torch.equal(weights[name], tensor):
            raise ModelError(f"{path}: the model ties {stored_name} to a tensor with other values. Untie the two.")
        weights[name] = tensor
    if missing := [name for name in expected if name not in weights and name not in constants]:
        raise ModelError(f"{path} does not contain the model's tensor {missing[0]!r}. Check --model.")
    return weights


def _without_wrappers(names: Collection[str]) -> dict[str, str]:
    """Map each tensor name, stripped of the parts that `torch.compile` and wrapper modules add, to the full name."""
    bare = {name.replace("_orig_mod.", ""): name for name in names}
    while bare and any(all(name.startswith(prefix) for name in bare) for prefix in _WRAPPER_PREFIXES):
        bare = {name.partition(".")[2]: full_name for name, full_name in bare.items()}
    return bare


def _as_saved(model_names: dict[str, str], stored: Collection[str]) -> dict[str, str]:
    """Remove the prefix of a wrapper that saves the `state_dict` of the model inside it, if a file lacks it."""
    inner = model_names
    while inner.keys().isdisjoint(stored):
        if len({name.partition(".")[0] for name in inner}) != 1 or not all("." in name for name in inner):
            return model_names
        inner = {name.partition(".")[2]: full_name for name, full_name in inner.items()}
    return inner


def _read_state_dict(path: Path) -> dict[str, torch.Tensor]:
    """Read the named tensors of a file, whose format is recognized by its first bytes."""
    if not _is_torch_file(path):
        with open_tensor_file(path) as file:
            tensors = allocate_tensors(
                {name: span for name, span in file.spans.items() if name[:1] != EXTRA_TENSOR_PREFIX}
            )
            file.read(tensors)
        return tensors
    content = _load_torch_file(path)
    while isinstance(content, Mapping) and (
        nested := [content[key] for key in _CHECKPOINT_KEYS if isinstance(content.get(key), Mapping)]
    ):
        content = nested[0]
    entries = content.items() if isinstance(content, Mapping) else ()
    if not (tensors := {str(name): value for name, value in entries if isinstance(value, torch.Tensor)}):
        raise ModelError(f"{path} has no state_dict at the top or under {', '.join(_CHECKPOINT_KEYS)}. {_SAVE_ADVICE}")
    return tensors


def _load_torch_file(path: Path) -> object:
    """Return the object in a `torch.save` file, without running any code from the file."""
    try:
        with path.open("rb") as file, suppress_warnings():  # given a path, PyTorch would go by the suffix
            archive = convert_to_zip(file) if is_legacy_file(file) else file
            return torch.load(archive, map_location="cpu", weights_only=True)
    except Exception as error:  # a damaged file can cause almost any exception
        if any(word in str(error) for word in ("GLOBAL", "TorchScript")):
            problem = "contains a whole module or other objects that could run code"
        elif any(words in str(error) for words in _OTHER_FORMAT_ERRORS):
            problem = "is not in a format that PyTorch loads safely, as happens with pickle.dump or pickle_protocol"
        else:
            problem = "is damaged or cut off"
        raise ModelError(f"{path} {problem}. {_SAVE_ADVICE}") from error


def _is_torch_file(path: Path) -> bool:
    """Return whether a file is a zip archive or a pickle, the two formats that `torch.save` writes."""
    if not path.is_file() or not os.access(path, os.R_OK):
        return False  # `open_tensor_file` reports the cause
    with path.open("rb") as file:
        start = file.read(9)
    return start.startswith((b"PK\x03\x04", b"\x80")) and start[8:] != b"{"  # where a safetensors header begins
