"""Stores the compressor state and the decoded shares of all peers in arrays that worker processes share."""

from collections.abc import Callable, Sequence

import torch

from p2pfl.averaging.compression.encoding import ShareCodec
from p2pfl.averaging.compression.row_codec import transmit_rows

_MAX_BLOCK_ELEMENTS = 1 << 16  # of the shares that are compressed together


class CompressionRows:
    """The compression state of all peers. Each share is encoded and then decoded once for all of its receivers."""

    def __init__(
        self,
        codec: ShareCodec,
        seats: Sequence[str],
        sent: torch.Tensor,
        first_round: int | None,
        zeros: Callable[[Sequence[int]], torch.Tensor],
    ) -> None:
        """Allocate the compressor state of all peers.

        Args:
            seats: Seat of each peer, which seeds the compressor's random choices.
            sent: Output [peers, share size] for the decoded shares. Elements that were not sent are NaN.
            first_round: Round of the first shares, or None if the run is resumed.
            zeros: Function that allocates zeros of a given shape in the dtype of `sent`.
        """
        self._codec = codec
        self._seats = seats
        self._sent = sent
        self._first_round = first_round
        zero_share = torch.zeros(sent.shape[1], dtype=sent.dtype)
        _, initial_state = codec.encode("0", 0, zero_share, zero_share, codec.initial_memory(zero_share))
        self.memory = {name: zeros((len(sent), *value.shape)) for name, value in initial_state.items()}

    def reset_peer(self, peer: int, model: torch.Tensor) -> None:
        """Reset a peer's compressor state, using `model` as its starting point."""
        for name, value in self._codec.initial_memory(model).items():
            self.memory[name][peer] = value

    def encode(self, round: int, begin: int, end: int, models: torch.Tensor, shares: torch.Tensor) -> list[int]:
        """Compress the shares of peers `begin` to `end`, store their decoded values, and return their sizes in bytes.

        `models` has all peers' model vectors at the start of the round.
        """
        block_rows = max(1, _MAX_BLOCK_ELEMENTS // shares.shape[1])
        sizes: list[int] = []
        for low in range(begin, end, block_rows):
            high = min(low + block_rows, end)
            block_sizes = None
            if block_rows > 1 and round != self._first_round:
                block_sizes = self._encode_block(round, slice(low, high), shares)
            if block_sizes is None:
                block_sizes = [self._encode_peer(round, peer, models[peer], shares[peer]) for peer in range(low, high)]
            sizes += block_sizes
        return sizes

    def _encode_block(self, round: int, rows: slice, shares: torch.Tensor) -> list[int] | None:
        memory = {name: values[rows] for name, values in self.memory.items()}
        replicas = self._sent.numpy()[rows]
        return transmit_rows(self._codec, self._seats[rows], round, shares.numpy()[rows], replicas, memory)

    def _encode_peer(self, round: int, peer: int, model: torch.Tensor, share: torch.Tensor) -> int:
        state = {name: rows[peer] for name, rows in self.memory.items()}
        memory = self._codec.initial_memory(model) if round == self._first_round else state
        body, new_state = self._codec.encode(self._seats[peer], round, share, self._sent[peer], memory)
        for name, value in new_state.items():
            state[name].copy_(value)
        self._codec.decode(body, self._sent[peer])
        return len(body)
