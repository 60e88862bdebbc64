"""Stores the compressor state and the decoded shares of all peers in arrays that worker processes share."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property

import torch

from p2pfl.averaging.compression.encoding import ShareCodec
from p2pfl.averaging.compression.row_codec import MapFunction, find_row_function, transmit_on_gpu, transmit_rows
from p2pfl.runtime.resources import available_cores
from p2pfl.vectors.chunks import chunk_size_on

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
        block_rows = max(1, chunk_size_on(shares.device, _MAX_BLOCK_ELEMENTS) // shares.shape[1])
        sizes: list[int] = []
        for low in range(begin, end, block_rows):
            rows = slice(low, min(low + block_rows, end))
            block_sizes = None if round == self._first_round else self._encode_block(round, rows, shares)
            sizes += self._encode_each(round, rows, models, shares) if block_sizes is None else block_sizes
        return sizes

    @cached_property
    def _map(self) -> MapFunction:
        """A `map` with threads for a built-in compressor beside a GPU, where no worker processes use the cores."""
        if self._sent.is_cpu or find_row_function(self._codec.compressor) is None:
            return map
        return ThreadPoolExecutor(available_cores(), "p2pfl-compression").map  # they end when it is collected

    def _encode_block(self, round: int, rows: slice, shares: torch.Tensor) -> list[int] | None:
        memory = {name: values[rows] for name, values in self.memory.items()}
        if not shares.is_cpu:
            return transmit_on_gpu(
                self._codec, self._seats[rows], round, shares[rows], self._sent[rows], memory, self._map
            )
        if 2 * shares.shape[1] > _MAX_BLOCK_ELEMENTS:
            return None
        replicas = self._sent.numpy()[rows]
        return transmit_rows(self._codec, self._seats[rows], round, shares.numpy()[rows], replicas, memory)

    def _encode_each(self, round: int, rows: slice, models: torch.Tensor, shares: torch.Tensor) -> list[int]:
        """Encode and decode each share on the CPU, as a live peer does."""
        seats = self._seats[rows]
        exact = shares[rows].cpu()
        replicas = self._sent[rows].cpu()
        states = {name: values[rows].cpu() for name, values in self.memory.items()}
        initial_models = models[rows].cpu() if round == self._first_round else None

        def encode(index: int) -> int:
            state = {name: values[index] for name, values in states.items()}
            memory = state if initial_models is None else self._codec.initial_memory(initial_models[index])
            body, new_state = self._codec.encode(seats[index], round, exact[index], replicas[index], memory)
            for name, value in new_state.items():
                state[name].copy_(value)
            self._codec.decode(body, replicas[index])
            return len(body)

        sizes = list(self._map(encode, range(len(seats))))
        if not shares.is_cpu:
            self._sent[rows] = replicas
            for name, values in states.items():
                self.memory[name][rows] = values
        return sizes
