"""Defines the MessagePack messages between a scientist's process and a worker: tensors, calls and requests."""

from typing import Annotated, TypeAlias

import msgspec
import torch
from msgspec import Meta, Struct

from p2pfl.errors import ProtocolError
from p2pfl.storage.models.tensor_files import DTYPE_CODES, DTYPES, tensor_bytes

Buffer: TypeAlias = "bytes | bytearray | memoryview"
_Id: TypeAlias = Annotated[int, Meta(ge=0, lt=1 << 62)]
_Ids: TypeAlias = Annotated[tuple[_Id, ...], Meta(max_length=1 << 16)]
_ShortString: TypeAlias = Annotated[str, Meta(max_length=64)]


class TensorSlot(Struct, frozen=True, tag="tensor"):
    """A placeholder in an operation template for a tensor that each call supplies."""


class NumberSlot(Struct, frozen=True, tag="number"):
    """A placeholder for a float that each call supplies, so a changing learning rate needs no new template."""


class TorchConstant(Struct, frozen=True, tag="torch"):
    """A PyTorch dtype or memory format, identified by its `name` without the `torch.` prefix."""

    name: _ShortString


ScalarArgument: TypeAlias = bool | int | float | _ShortString | TensorSlot | NumberSlot | TorchConstant | None
Argument: TypeAlias = ScalarArgument | Annotated[tuple[ScalarArgument, ...], Meta(max_length=1 << 16)]


class OperationTemplate(Struct, frozen=True, array_like=True):
    """An operation with its constant arguments. Each call refers to a template and supplies the tensors and floats.

    Attributes:
        number: The template ID, chosen by the scientist's process.
        operation: The ATen operation name, such as `add.Tensor`.
        arguments: The positional arguments, followed by the values of the keyword arguments.
        names: The names of the keyword arguments.
    """

    number: _Id
    operation: _ShortString
    arguments: Annotated[tuple[Argument, ...], Meta(max_length=64)]
    names: Annotated[tuple[_ShortString, ...], Meta(max_length=64)] = ()


class TemplateCall(Struct, frozen=True, array_like=True, gc=False):
    """An invocation of an operation template on a worker.

    Attributes:
        template: The template ID.
        inputs: The IDs of the input tensors.
        outputs: The IDs to assign to the results. A result with ID 0 is discarded.
        numbers: The values of the template's float placeholders.
    """

    template: _Id
    inputs: _Ids
    outputs: _Ids
    numbers: Annotated[tuple[float, ...], Meta(max_length=64)] = ()


class TensorValue(Struct, frozen=True, array_like=True):
    """A serialized tensor.

    Attributes:
        id: The tensor ID on the worker.
        dtype: The short code of the element type.
        shape: The size of each dimension.
        numbers: The elements in native byte order, which is little-endian on all platforms that PyTorch supports.
    """

    id: _Id
    dtype: Annotated[str, Meta(max_length=4)]
    shape: Annotated[tuple[_Id, ...], Meta(max_length=64)]
    numbers: memoryview


class WorkerRequest(Struct, frozen=True, array_like=True):
    """A batch of instructions for a worker, which processes the fields in the order listed.

    Attributes:
        values: The tensors to store.
        templates: The operation templates to register.
        calls: The operations to run.
        asked: The IDs of the tensors to return. The worker responds only if this is not empty.
        freed: The IDs of the tensors to delete.
    """

    values: tuple[TensorValue, ...] = ()
    templates: tuple[OperationTemplate, ...] = ()
    calls: tuple[TemplateCall, ...] = ()
    asked: tuple[_Id, ...] = ()
    freed: tuple[_Id, ...] = ()


class WorkerResponse(Struct, frozen=True, array_like=True):
    """A worker's response to a request for tensors.

    Attributes:
        values: The requested tensors, or empty after a failure.
        failure: The message of the first error since the previous response, or empty if there was none.
    """

    values: tuple[TensorValue, ...] = ()
    failure: str = ""


encode = msgspec.msgpack.Encoder().encode
_request_decoder = msgspec.msgpack.Decoder(WorkerRequest)
_response_decoder = msgspec.msgpack.Decoder(WorkerResponse)


def decode_request(message: Buffer) -> WorkerRequest:
    """Decode a worker request. Raise `ProtocolError` if the message is invalid."""
    return _decode(_request_decoder, message)


def decode_response(message: Buffer) -> WorkerResponse:
    """Decode a worker response. Raise `ProtocolError` if the message is invalid."""
    return _decode(_response_decoder, message)


def encode_tensor(id: int, tensor: torch.Tensor) -> TensorValue:
    return TensorValue(id, DTYPE_CODES[tensor.dtype], tuple(tensor.shape), tensor_bytes(tensor.contiguous()))


def decode_tensor(value: TensorValue) -> torch.Tensor:
    """Deserialize a tensor into newly allocated memory.

    Raises:
        ProtocolError: The data length does not match the shape, or the dtype is not supported.
    """
    if value.dtype not in DTYPES:
        raise ProtocolError("malformed tensor", f"unsupported dtype {value.dtype}")
    dtype = DTYPES[value.dtype]
    count = 1
    for length in value.shape:  # Python integers cannot overflow
        count *= length
    if count * dtype.itemsize != value.numbers.nbytes:
        raise ProtocolError(
            "malformed tensor", f"{value.numbers.nbytes} bytes do not match the shape {list(value.shape)}"
        )
    tensor = torch.empty(value.shape, dtype=dtype)
    if count:
        tensor_bytes(tensor)[:] = value.numbers
    return tensor


def _decode[M](decoder: "msgspec.msgpack.Decoder[M]", message: Buffer) -> M:
    try:
        return decoder.decode(message)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ProtocolError("malformed message", str(error)) from error
