"""Maps a model's tensors to one flat vector and encodes that vector in the safetensors format.

A vector is sent and saved as a safetensors file, which consists of an 8-byte header length, a JSON header and the data.
All models with the same layout have the same header, so encoding only prepends it and decoding returns a view. The
module `wire` converts the tensors whose dtype is smaller than the vector's.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import prod
from operator import attrgetter
from typing import Literal, TypeAlias

from p2pfl.errors import ModelError, UnsharedStatistics
from p2pfl.lazy_torch import Tensor, torch
from p2pfl.types import Buffers
from p2pfl.vectors import framing
from p2pfl.vectors.gpu_copies import copy_tensors
from p2pfl.vectors.quantized import is_quantized
from p2pfl.vectors.wrappers import registered_tensors, saved_tensors

Vector: TypeAlias = Tensor  # one-dimensional, contiguous, on the CPU, and never modified once passed on
FloatName: TypeAlias = Literal["float32", "float64"]

_DTYPE_CODES = {"bfloat16": "BF16", "float16": "F16", "float32": "F32", "float64": "F64"}
REAL_PAIRS_SUFFIX = ".real_imag"  # marks a complex128 buffer, for which safetensors has no dtype
_MAX_HEADER_BYTES = framing.MAX_HEADER_BYTES * 3 // 4  # leaves room for the model's metadata


@dataclass(frozen=True)
class ModelLayout:
    """The names and shapes of a model's tensors, in the order in which they are stored in its flat vector.

    Attributes:
        tensors: Name and shape of each tensor.
        dtype: Floating-point type of the vector.
        digits: Whether the elements are digits of one large integer, as in masked shares (see
            `privacy.aggregation.additive`).
        buffers: Number of trailing tensors that are module buffers, which optimizers do not update.
        rest: Other `state_dict` entries that are needed to save the module. Each is a constant tensor or, for a tied
            weight, its name in `tensors`.
        whole: Layout that also includes the frozen parameters, or None if the vector omits no parameters.
        narrow: Name and dtype of each tensor that is sent in a smaller dtype than the vector's, such as bfloat16.
    """

    tensors: tuple[tuple[str, tuple[int, ...]], ...]
    dtype: FloatName = "float32"
    digits: bool = False
    buffers: int = 0
    rest: Mapping[str, Tensor | str] = field(default_factory=dict, compare=False, repr=False)
    whole: ModelLayout | None = field(default=None, compare=False, repr=False)
    narrow: tuple[tuple[str, str], ...] = ()

    def select(self, names: Collection[str]) -> ModelLayout:
        """Return the layout of the named tensors, without references to a module."""
        tensors = tuple(entry for entry in self.tensors if entry[0] in names)
        buffers = [name for name, _ in self.tensors[len(self.tensors) - self.buffers :] if name in names]
        narrow = tuple(entry for entry in self.narrow if entry[0] in names)
        return ModelLayout(tensors, self.dtype, buffers=len(buffers), narrow=narrow)

    def renamed(self, rename: Callable[[str], str]) -> ModelLayout:
        """Return the layout of the same vector, with other names for its tensors."""
        return replace(
            self,
            tensors=tuple((rename(name), shape) for name, shape in self.tensors),
            rest={rename(name): rename(held) if isinstance(held, str) else held for name, held in self.rest.items()},
            whole=self.whole and self.whole.renamed(rename),
            narrow=tuple((rename(name), dtype) for name, dtype in self.narrow),
        )

    def widened(self) -> ModelLayout:
        """Return the layout in which every tensor is sent in the vector's dtype."""
        return replace(self, narrow=()) if self.narrow else self

    @cached_property
    def dtypes(self) -> Mapping[str, str]:
        """The dtype in which each tensor is sent, by name."""
        narrow = dict(self.narrow)
        return {name: narrow.get(name, self.dtype) for name, _ in self.tensors}

    @cached_property
    def dtype_spans(self) -> tuple[tuple[slice, torch.dtype], ...]:
        """The longest consecutive parts of the vector that are sent in one dtype."""
        spans: list[tuple[slice, torch.dtype]] = []
        for name, _, start, end in self._spans():
            dtype = getattr(torch, self.dtypes[name])
            if spans and spans[-1][1] == dtype:
                spans[-1] = slice(spans[-1][0].start, end), dtype
            elif start < end:
                spans.append((slice(start, end), dtype))
        return tuple(spans)

    @cached_property
    def frozen(self) -> Mapping[str, Tensor]:
        """The module's frozen parameters that are omitted from the flat vector, by name and not copied."""
        names = () if self.whole is None else (name for name, _ in self.whole.tensors)
        left_out = {name: self.rest.get(name) for name in names}
        return {name: tensor for name, tensor in left_out.items() if isinstance(tensor, Tensor)}

    @cached_property
    def size(self) -> int:
        """The number of elements in the flat model vector."""
        return sum(prod(shape) for _, shape in self.tensors)

    @property
    def torch_dtype(self) -> torch.dtype:
        """The PyTorch dtype of the flat model vector."""
        return torch.float64 if self.dtype == "float64" else torch.float32

    @cached_property
    def header(self) -> bytes:
        """The safetensors header that precedes the tensor data, padded to a multiple of 8 bytes for alignment."""
        return self.framing({})

    @cached_property
    def masked_header(self) -> bytes:
        """The safetensors header for a model masked by secure aggregation, whose values are uint32."""
        return framing.encode_header([(name, "U32", shape) for name, shape in self.tensors], {})

    def framing(self, metadata: Mapping[str, str]) -> bytes:
        """Return the safetensors header for this layout, including the given metadata."""
        return framing.encode_header(self.placed, metadata)

    @property
    def placed(self) -> list[tuple[str, str, tuple[int, ...]]]:
        """The name, safetensors dtype code and shape of each tensor."""
        return [(name, _DTYPE_CODES[self.dtypes[name]], shape) for name, shape in self.tensors]

    @cached_property
    def vector_bytes(self) -> int:
        """The size of the serialized tensor data in bytes, excluding the header."""
        return sum(prod(shape) * framing.DTYPE_BYTES[code] for _, code, shape in self.placed)

    @property
    def framed_bytes(self) -> int:
        """The size in bytes of the serialized model, including the safetensors header."""
        return len(self.header) + self.vector_bytes

    @cached_property
    def digest(self) -> str:
        """A hash of the tensor names, shapes, order, dtype and `digits` flag, which peers use to compare layouts."""
        return hashlib.blake2b(self.header, digest_size=16, person=b"digits" * self.digits).hexdigest()

    def views(self, vector: Tensor) -> dict[str, Tensor]:
        """Return each named tensor as a view into a flat model vector, or into a batch of shape [..., size]."""
        batch_shape = vector.shape[:-1]
        spans = self._spans()
        return {
            name: vector.narrow(-1, start, end - start).view(batch_shape + shape) for name, shape, start, end in spans
        }

    def vector_in(self, framed: memoryview) -> Vector:
        """Return the flat model vector stored after the header in a safetensors buffer, without copying.

        The returned tensor keeps the buffer alive.
        """
        assert not self.narrow  # see `wire.decode_vector`
        return torch.frombuffer(framed, dtype=self.torch_dtype, count=self.size, offset=len(self.header))

    def words_in(self, framed: memoryview) -> Vector:
        """Return an int32 view of the masked model values stored after the header in a safetensors buffer."""
        return torch.frombuffer(framed, dtype=torch.int32, count=self.size, offset=len(self.masked_header))

    def describe(self, limit: int = 64) -> tuple[str, ...]:
        """Return the name, shape and dtype of the first `limit` tensors as strings, for reporting layout mismatches."""
        return tuple(f"{name} {list(shape)} {self.dtypes[name]}" for name, shape in self.tensors[:limit])

    def _spans(self) -> Iterator[tuple[str, tuple[int, ...], int, int]]:
        start = 0
        for name, shape in self.tensors:
            end = start + prod(shape)
            yield name, shape, start, end
            start = end


def is_half(dtype: torch.dtype) -> bool:
    """Return whether a dtype has half precision. Frozen tensors may have it, because float32 stores them exactly."""
    return dtype in (torch.bfloat16, torch.float16)


def find_tensor(module: torch.nn.Module, name: str) -> torch.Tensor:
    """Return a parameter or buffer by its full name. TorchScript modules lack `get_parameter` and `get_buffer`."""
    tensor = attrgetter(name)(module)
    if not isinstance(tensor, torch.Tensor):
        raise AttributeError(f"{name} is not a tensor")
    return tensor


def submodule(module: torch.nn.Module, path: str) -> torch.nn.Module:
    """Return `module.get_submodule(path)`, which TorchScript modules lack."""
    for name in filter(None, path.split(".")):
        module = getattr(module, name)
    return module


def module_layout(
    model: torch.nn.Module, buffers: Buffers = "refuse", *, include_frozen: bool = True, any_dtype: bool = False
) -> ModelLayout:
    """Return the flat vector layout of a module: its parameters in order, optionally followed by its buffers.

    Tied parameters appear once. Only persistent floating-point buffers are included. `averaging.shares.shared_tensors`
    decides separately whether peers average them.

    Args:
        buffers: How to treat buffers. `refuse` omits them and raises an error if training would change them.
        include_frozen: Whether the vector includes parameters with `requires_grad=False`. If false, they are available
            in `ModelLayout.frozen`. They are always included if the module has no trainable parameters.
        any_dtype: Whether the caller copies values between the vector and the module, so that their dtypes may differ.
            Quantized parameters are then left out.

    Raises:
        ModelError: If the module has no parameters, if it has unsupported dtypes, or if it has running statistics (such
            as BatchNorm) and `buffers` is `refuse`.
    """
    parameters = _float_parameters(model, allows_quantized=any_dtype)
    if not parameters or not sum(p.numel() for p in parameters.values()):
        raise ModelError("the model has no parameters, so there is nothing to train or average")
    if buffers == "refuse":
        for name, module in model.named_modules():
            if getattr(module, "track_running_stats", False) and getattr(module, "running_mean", None) is not None:
                kind = getattr(module, "original_name", type(module).__name__)  # TorchScript replaces the class
                raise UnsharedStatistics(
                    f"{name or 'the model'} is a {kind}, whose running statistics change during training. "
                    "Use --buffers mix to average them or --buffers local to keep them separate on each peer. With "
                    "differential privacy, replace the layer with GroupNorm."
                ).fixed_by("buffers")
    included_buffers = {} if buffers == "refuse" else persistent_float_buffers(model)
    included = {**parameters, **included_buffers}
    dtype, narrow = _choose_dtypes(included, allows_narrow=any_dtype)
    tensors = tuple((name, tuple(tensor.shape)) for name, tensor in included.items())
    rest = _remaining_state(model, included)
    layout = ModelLayout(tensors, dtype, buffers=len(included_buffers), rest=rest, narrow=narrow)
    if len(layout.header) > _MAX_HEADER_BYTES:
        raise ModelError(
            f"the model has {len(tensors)} tensors, which is too many to list in a safetensors header. Merge some of "
            "them into larger tensors."
        )
    trainable = {name: parameter for name, parameter in parameters.items() if parameter.requires_grad}
    if include_frozen or len(trainable) in (0, len(parameters)):
        return layout
    mutable_tensors = {**trainable, **included_buffers}
    return replace(layout.select(mutable_tensors), rest=_remaining_state(model, mutable_tensors), whole=layout)


def dtype_name(tensor: Tensor) -> str:
    """Return the name of a tensor's dtype, such as "bfloat16"."""
    return str(tensor.dtype).removeprefix("torch.")


def _float_parameters(model: torch.nn.Module, *, allows_quantized: bool) -> dict[str, Tensor]:
    """Return the parameters that a vector can hold, or raise `ModelError` if another one cannot be left out."""
    parameters: dict[str, Tensor] = {}
    for name, parameter in model.named_parameters():
        if parameter.is_complex():
            raise ModelError(
                "the model has complex parameters, which cannot be averaged. Store them with torch.view_as_real, and "
                "call torch.view_as_complex in forward()."
            )
        if not is_quantized(parameter):
            parameters[name] = parameter
        elif parameter.requires_grad:
            raise ModelError(
                f"the trainable parameter {name!r} is {dtype_name(parameter)}, which is too coarse to hold an average. "
                "Freeze it, or convert the model with model.float()."
            )
        elif not allows_quantized:
            raise ModelError(
                f"the parameter {name!r} holds integer or quantized values ({dtype_name(parameter)}), which p2pfl's "
                "built-in training does not support. Train the model in your own loop with p2pfl.gossip."
            )
    return parameters


def _choose_dtypes(
    tensors: Mapping[str, Tensor], *, allows_narrow: bool
) -> tuple[FloatName, tuple[tuple[str, str], ...]]:
    """Return `ModelLayout.dtype` and `ModelLayout.narrow`, or raise `ModelError`."""
    # A frozen half-precision base has no say, so that the built-in training accepts it beside float32 adapters.
    deciding = [tensor for tensor in tensors.values() if tensor.requires_grad or not is_half(tensor.dtype)]
    dtypes = {dtype_name(tensor) for tensor in deciding or tensors.values()}
    dtype: FloatName = "float64" if "float64" in dtypes else "float32"
    if dtypes == {dtype}:
        return dtype, ()
    if not allows_narrow:
        raise ModelError(
            f"the model has {' and '.join(sorted(dtypes))} parameters, but p2pfl's built-in training needs all float32 "
            "or all float64. Convert the model with model.float(), or train it in your own loop with p2pfl.gossip. "
            "Frozen parameters may stay in bfloat16 or float16."
        )
    return dtype, tuple((name, dtype_name(tensor)) for name, tensor in tensors.items() if dtype_name(tensor) != dtype)


def persistent_float_buffers(model: torch.nn.Module) -> dict[str, Tensor]:
    """Return the module's persistent, dense floating-point buffers, by name."""
    saved = dense_state_names(model)
    floats = {name: buffer for name, buffer in model.named_buffers() if dtype_name(buffer) in _DTYPE_CODES}
    return {name: buffer for name, buffer in floats.items() if name in saved}


def dense_state_names(model: torch.nn.Module) -> set[str]:
    """Return the names of a module's `saved_tensors`, without sparse buffers, which are neither sent nor saved."""
    return {name for name, tensor in saved_tensors(model).items() if tensor.layout == torch.strided}


def _remaining_state(model: torch.nn.Module, in_vector: Mapping[str, Tensor]) -> dict[str, Tensor | str]:
    """Return the module's `state_dict` entries that are not stored in its flat vector (see `ModelLayout.rest`)."""
    names = {id(tensor): name for name, tensor in (*model.named_parameters(), *in_vector.items())}
    all_tensors = registered_tensors(model)
    if all_tensors.keys() == in_vector.keys():
        return {}
    saved = dense_state_names(model) - in_vector.keys()
    canonical_names = {name: names.get(id(tensor), name) for name, tensor in all_tensors.items() if name in saved}
    rest: dict[str, Tensor | str] = {}
    for name, canonical_name in canonical_names.items():
        if all_tensors[name].dtype == torch.complex128:
            rest[name + REAL_PAIRS_SUFFIX] = torch.view_as_real(all_tensors[name].detach().resolve_conj())
        else:
            rest[name] = all_tensors[name].detach() if canonical_name == name else canonical_name
    return rest


def module_tensors(model: torch.nn.Module, layout: ModelLayout) -> dict[str, Tensor]:
    """Return the module's parameters and buffers that are listed in the layout, in layout order and without copying."""
    tensors_by_name = {**dict(model.named_buffers()), **dict(model.named_parameters())}
    return {name: tensors_by_name[name] for name, _ in layout.tensors}


def module_to_vector(model: torch.nn.Module, layout: ModelLayout) -> Vector:
    """Copy the module's parameters and buffers into a new flat vector, in layout order."""
    tensors = module_tensors(model, layout).values()
    return torch.cat([tensor.detach().reshape(-1).to(layout.torch_dtype) for tensor in tensors])


def load_vector_into_module(model: torch.nn.Module, layout: ModelLayout, vector: Tensor) -> None:
    """Copy the values of a flat vector into the module's parameters and buffers."""
    views = layout.views(vector)
    copy_tensors((tensor.detach(), views[name]) for name, tensor in module_tensors(model, layout).items())
    clamp_running_variances(model)


def load_constants(model: torch.nn.Module, constants: Mapping[str, Tensor | str]) -> None:
    """Copy the entries of `ModelLayout.rest` that are buffers of the same shape into the module."""
    buffers = dict(model.named_buffers())
    for name, constant in constants.items():
        buffer = buffers.get(name.removesuffix(REAL_PAIRS_SUFFIX))
        if buffer is not None and isinstance(constant, Tensor):
            values = torch.view_as_complex(constant) if name.endswith(REAL_PAIRS_SUFFIX) else constant
            if values.shape == buffer.shape:
                buffer.detach().copy_(values)


def clamp_running_variances(model: torch.nn.Module) -> None:
    """Clamp negative running variances to zero, since averaging quantized or corrected models can produce them."""
    for name, buffer in model.named_buffers():
        if name.endswith("running_var"):
            buffer.clamp_(min=0)


def describe_layout_mismatch(local_layout: ModelLayout, remote_descriptions: tuple[str, ...]) -> str:
    """Return a message that describes the first tensor that differs between the local and a remote model layout."""
    for local, remote in zip(local_layout.describe(len(remote_descriptions)), remote_descriptions, strict=False):
        if local != remote:
            return f"this peer has tensor {local}, but the network has {remote}"
    return (
        f"this peer's model has {len(local_layout.tensors)} tensors, and the network's model has a different number of "
        "tensors or differs in a later tensor"
    )


def vector_digest(vector: Vector) -> str:
    """Return a hash of the vector's bytes, which is the same for bit-identical vectors."""
    return hashlib.blake2b(vector.numpy().view("uint8").data, digest_size=16).hexdigest()
