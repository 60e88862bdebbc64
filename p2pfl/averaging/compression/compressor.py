"""Defines the interface of a compressor, which encodes a model share as bytes and decodes it again."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from p2pfl.lazy_torch import Tensor

Memory: TypeAlias = Mapping[str, Tensor]  # sender's compressor state between shares, by name


class DecodeFunction(Protocol):
    """A function that decodes compressed bytes into a vector."""

    def __call__(self, body: Tensor, out: Tensor | None = None) -> Tensor:
        """Decode a compressed uint8 payload into a vector of shape [size], with NaN for elements that were not sent.

        The payload comes from another peer, so its content must not be able to increase the time or memory that
        decoding needs.

        Args:
            body: Compressed payload.
            out: Optional output tensor. For a large model, allocating the output takes longer than decoding.

        Raises:
            ProtocolError: If the payload is malformed or contains a non-finite value.
        """


def _empty_memory(numbers: Tensor) -> Memory:
    """Return an empty initial state, for compressors that are stateless."""
    return {}


@dataclass(frozen=True)
class Compressor:
    """A compressor for the model shares that peers exchange, configured for one model layout.

    Attributes:
        name: Spec string that creates this compressor, including its options.
        encode: Function that takes a vector of shape [size], the compressor state and two random seeds, and returns a
            uint8 tensor and the next state. The first seed is unique to this share. The second is the same for all
            senders in a round. The function must not modify its arguments.
        decode: Function that reconstructs the vector from the bytes, with NaN for elements that were not sent.
        most_bytes: Maximum size of an encoded share, in bytes.
        begin: Function that returns a sender's initial state, given the initial model common to all peers. Algorithms
            that send differences, such as `choco`, start with an empty state instead, because the next difference
            includes any omitted values.
        sparse: Whether some elements are omitted. The receiver substitutes its local values, or zeros in a difference.
        of_differences: Whether the compressor works only on model differences, where the compression error is sent in
            later rounds.
    """

    name: str
    encode: Callable[[Tensor, Memory, int, int], tuple[Tensor, Memory]]
    decode: DecodeFunction
    most_bytes: int
    begin: Callable[[Tensor], Memory] = _empty_memory
    sparse: bool = False
    of_differences: bool = False
