"""Defines the safe graph: a model as a list of calls to allowed operations, which a data owner can review.

In JSON, a call looks like `["conv2d", ["#0", "@0.weight", "@0.bias", [1, 1]]]`. `#0` is the first input, `@0.weight` is
a tensor in the weights file, `%3` is the result of the fourth call, and `%3.1` is the second element of a result with
several tensors. A call can refer only to earlier calls, so a graph has no loops. Every value must be used.

Decoding does not need PyTorch, and takes time and memory proportional to the length of the JSON. The `cost` module
estimates the sizes of the tensors.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.errors import ProtocolError
from p2pfl.safe_graph.operations import DTYPES, OPERATIONS, ArgumentSpec
from p2pfl.safe_graph.replacements import suggest_replacement

MAX_GRAPH_BYTES = 1 << 20  # JSON size; more allows larger models but makes malicious ones costlier to check
MAX_CALLS = 10_000  # a 100-layer transformer needs about a third of this
MAX_WEIGHTS = 5_000  # the number of tensors that fit in a safetensors header
_MAX_INT = 1 << 48  # limit on any integer, so that products of a few do not overflow in C

_Size: TypeAlias = Annotated[int, Meta(ge=0, le=_MAX_INT)]
_Name: TypeAlias = Annotated[
    str, Meta(max_length=256, pattern=r"^[^\x00-\x20.\x7f-\xa0]+(\.[^\x00-\x20.\x7f-\xa0]+)*$")
]
_ShortString: TypeAlias = Annotated[str, Meta(max_length=260)]
_ListItem: TypeAlias = int | float | _ShortString | None
Value: TypeAlias = bool | int | float | _ShortString | tuple[_ListItem, ...] | None


class GraphInput(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The dtype and shape of a graph input. None in the shape marks the batch size or another variable size."""

    dtype: Literal["float32", "float64", "int64", "int32", "uint8", "bool"]
    shape: Annotated[tuple[_Size | None, ...], Meta(max_length=8)]


class GraphWeight(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The name, dtype and shape of a tensor in the weights file."""

    name: _Name
    dtype: Literal["float32", "float64", "int64", "int32", "uint8", "bool"]
    shape: Annotated[tuple[_Size, ...], Meta(max_length=8)]


class GraphCall(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A call to an allowed operation: the operation's name and its literal or reference arguments."""

    operation: Annotated[str, Meta(max_length=64)]
    arguments: Annotated[tuple[Value, ...], Meta(max_length=16)]


class SafeGraph(msgspec.Struct, frozen=True, forbid_unknown_fields=True, dict=True):
    """The computation graph of a model or loss function, without the values of its weights.

    Attributes:
        inputs: The dtype and shape of each input.
        trained: The trainable tensors.
        constants: The tensors that never change, such as frozen layers, masks and positional encodings.
        calls: The operation calls, in execution order.
        output: A reference to the result, such as `%3`.
        version: The version of the graph format.
    """

    inputs: Annotated[tuple[GraphInput, ...], Meta(min_length=1, max_length=2)]
    trained: Annotated[tuple[GraphWeight, ...], Meta(max_length=MAX_WEIGHTS)]
    constants: Annotated[tuple[GraphWeight, ...], Meta(max_length=MAX_WEIGHTS)]
    calls: Annotated[tuple[GraphCall, ...], Meta(min_length=1, max_length=MAX_CALLS)]
    output: _ShortString
    version: Literal[1] = 1

    @staticmethod
    def of_json(text: bytes) -> "SafeGraph":
        """Decode and validate a JSON graph received from another peer.

        Raises:
            ProtocolError: The graph is malformed or too large, or contains a call that is not allowed.
        """
        if len(text) > MAX_GRAPH_BYTES:
            raise ProtocolError(
                "graph too large", f"the JSON has {len(text)} bytes, but the limit is {MAX_GRAPH_BYTES}"
            )
        if text.count(b'["') > 2 * (MAX_CALLS + 2 * MAX_WEIGHTS):  # checked before any object is allocated
            raise ProtocolError("graph too large", f"a graph can have at most {MAX_CALLS} operations")
        try:
            graph = _DECODER.decode(text)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise ProtocolError("malformed graph", str(error)[:200]) from None
        graph.check()
        return graph

    def to_json(self) -> bytes:
        """Encode the graph as JSON. Equal graphs produce identical bytes."""
        return msgspec.json.encode(self)

    @cached_property
    def digest(self) -> str:
        """The hexadecimal hash of the graph, which is independent of the whitespace in its source JSON."""
        return hashlib.blake2b(self.to_json(), digest_size=16, person=b"p2pfl graph").hexdigest()

    @cached_property
    def operations(self) -> Mapping[str, int]:
        """The number of calls to each operation, in descending order of frequency."""
        return dict(Counter(call.operation for call in self.calls).most_common())

    @cached_property
    def parameters(self) -> Mapping[str, GraphWeight]:
        """The descriptions of the trainable tensors, keyed by name."""
        return {weight.name: weight for weight in self.trained}

    @cached_property
    def weights(self) -> Mapping[str, GraphWeight]:
        """The descriptions of all tensors in the weights file (trainable and constant), keyed by name."""
        return {weight.name: weight for weight in (*self.trained, *self.constants)}

    def check(self) -> None:
        """Raise `ProtocolError` unless every call is allowed and has valid arguments, and every value is used."""
        if len(self.weights) != len(self.trained) + len(self.constants):
            duplicates = [
                name for name, count in Counter(w.name for w in self.trained + self.constants).items() if count > 1
            ]
            raise ProtocolError("duplicate name", f"two tensors are named {duplicates[0]!r}")
        for weight in self.trained:
            if weight.dtype not in ("float32", "float64"):
                raise ProtocolError(
                    "malformed graph", f"{weight.name} has dtype {weight.dtype}, which cannot be trained"
                )
        used: set[str] = set()
        for index, call in enumerate(self.calls):
            self._check_call(index, call, used)
        used.add(self._check_reference(self.output, len(self.calls), "the output"))
        for name in self.weights:
            if f"@{name}" not in used:
                raise ProtocolError("unused tensor", f"no operation uses the tensor {name!r}")
        for index, call in enumerate(self.calls):
            if f"%{index}" not in used:
                raise ProtocolError("unused operation", f"the result of {_describe_call(index, call)} is never used")

    def _check_call(self, index: int, call: GraphCall, used: set[str]) -> None:
        operation = OPERATIONS.get(call.operation)
        if operation is None:
            raise ProtocolError(
                "operation not allowed",
                f"{call.operation!r} is not on the list of allowed operations. {suggest_replacement(call.operation)}",
            )
        if not operation.num_required <= len(call.arguments) <= len(operation.arguments):
            raise ProtocolError(
                "wrong arguments",
                f"{_describe_call(index, call)} has {len(call.arguments)} arguments, but takes "
                f"{operation.num_required} to {len(operation.arguments)}",
            )
        for argument, value in zip(operation.arguments, call.arguments, strict=False):
            where = f"argument {argument.name!r} of {_describe_call(index, call)}"
            for reference in _iter_references(argument, value, where):
                is_size = argument.kind in ("size", "sizes")
                used.add(self._check_reference(reference, index, where, is_size=is_size))

    def _check_reference(self, reference: str, num_earlier_calls: int, where: str, *, is_size: bool = False) -> str:
        """Validate a reference to an input, weight or earlier result, and return it without its element index.

        Raises `ProtocolError` if it does not refer to a value of the expected kind (tensor or size).
        """
        kind, rest = reference[:1], reference[1:]
        if kind == "@" and rest in self.weights and not is_size:
            return reference
        if kind == "#" and not is_size and _parse_index(rest, len(self.inputs)) is not None:
            return reference
        if kind == "%":
            number, dot, part = rest.partition(".")
            index = _parse_index(number, num_earlier_calls)
            if index is not None:
                returns = OPERATIONS[self.calls[index].operation].returns
                expected_kind = "size" if is_size else "tensors" if dot else "tensor"
                if returns == expected_kind and (not dot or _parse_index(part, MAX_CALLS) is not None):
                    return f"%{index}"
        raise ProtocolError(
            "unknown value",
            f"{where} refers to {reference[:80]!r}, which is not a previously defined "
            f"{'size' if is_size else 'tensor'}",
        )


_DECODER = msgspec.json.Decoder(SafeGraph)


def _describe_call(index: int, call: GraphCall) -> str:
    return f"call %{index} ({call.operation})"


def _parse_index(text: str, limit: int) -> int | None:
    """Parse a canonical decimal integer from 0 to `limit` - 1. Return None for any other string."""
    if not text.isascii() or not text.isdigit() or len(text) > 6:
        return None
    if text[0] == "0" and len(text) > 1:
        return None
    return int(text) if int(text) < limit else None


def _iter_references(argument: ArgumentSpec, value: Value, where: str) -> Iterator[str]:
    """Yield the value references in an argument. Raise `ProtocolError` if the argument has the wrong type."""
    if value is None:
        is_valid = argument.is_nullable
    elif isinstance(value, tuple):
        is_valid = argument.kind in _LIST_KINDS and len(value) <= _LIST_KINDS[argument.kind][1]
        item_argument = ArgumentSpec(argument.name, _LIST_KINDS[argument.kind][0]) if is_valid else argument
        if is_valid:
            for item in value:
                yield from _iter_references(item_argument, item, where)
    elif argument.kind == "tensor" or (argument.kind == "size" and isinstance(value, str)):
        is_valid = isinstance(value, str)
        if isinstance(value, str):
            yield value
    elif argument.kind in ("whole", "size"):
        is_valid = type(value) is int and abs(value) <= _MAX_INT
    elif argument.kind == "number":
        is_valid = (type(value) is int and abs(value) <= _MAX_INT) or (type(value) is float and math.isfinite(value))
    elif argument.kind == "flag":
        is_valid = type(value) is bool
    elif argument.kind == "dtype":
        is_valid = value in DTYPES
    else:
        is_valid = value in argument.choices
    if not is_valid:
        value_repr = repr(value)
        raise ProtocolError(
            "wrong arguments", f"{where} is {value_repr[:60]}, which is not a valid value of kind {argument.kind!r}"
        )


_LIST_KINDS: Mapping[str, tuple[str, int]] = {  # element kind and maximum length of each list kind
    "tensors": ("tensor", 1024),
    "numbers": ("number", 8),
    "wholes": ("whole", 1024),
    "sizes": ("size", 8),
}
