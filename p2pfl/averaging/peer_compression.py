"""Compresses one peer's model shares and decodes those of its neighbors, keeping the state between rounds."""

from collections.abc import Mapping, Sequence

import torch

from p2pfl.averaging.algorithms.algorithm import (
    Memory,
)
from p2pfl.averaging.compression.encoding import ShareCodec
from p2pfl.averaging.compression.named import make_compressor
from p2pfl.averaging.method import Method
from p2pfl.averaging.mixing.kernel import is_finite
from p2pfl.averaging.shares.replicas import Replicas
from p2pfl.averaging.shares.share import CollectedShares, ModelShare
from p2pfl.errors import ProtocolError, TrainingDiverged
from p2pfl.types import Seat
from p2pfl.vectors.layout import ModelLayout, Vector


class PeerCompression:
    """One peer's instance of a compressor. If the method has none, shares pass through unchanged.

    Attributes:
        memory: The compressor state. If it is None, the next share initializes it.
        replicas: The models as the neighbors know them, if the algorithm sends differences.
        quantized_share: The quantized local share, as the neighbors have received it.
    """

    def __init__(self, method: Method, shares: ModelLayout, seat: Seat, seed: int) -> None:
        self._shares = shares
        self._seat = seat
        self._sends_differences = method.algorithm.own_as_sent
        self.compressor = make_compressor(method.compressor, shares)
        self._codec: ShareCodec | None = None
        if self.compressor is not None:
            self._codec = ShareCodec(self.compressor, self._sends_differences, seed)
        self.memory: Memory | None = None
        self.replicas: Replicas | None = None
        self.quantized_share: Vector | None = None

    @property
    def is_sparse(self) -> bool:
        """Whether the compressor omits some elements of the model shares."""
        return self.compressor is not None and self.compressor.sparse

    def encode(self, round: int, start_model: Vector, local_share: Vector, include_full_model: bool) -> ModelShare:
        """Return the local share together with the form in which it is sent. See `PeerAverager.make_share`."""
        if self._codec is None:
            return ModelShare(local_share, local_share)
        try:
            return self._compress(self._codec, round, start_model, local_share, include_full_model)
        except ProtocolError as error:  # the sender also decodes its own share
            if is_finite(local_share):
                raise
            raise TrainingDiverged(
                f"the model contains NaN or infinite values in round {round + 1}, which the compressor cannot encode. "
                "Lower the learning rate, or check this peer's data."
            ) from error

    def _compress(
        self, codec: ShareCodec, round: int, start_model: Vector, local_share: Vector, include_full_model: bool
    ) -> ModelShare:
        if codec.sends_differences and self.replicas is None:
            self.replicas = Replicas(start_model)
        replica = self.quantized_share if self.replicas is None else self.replicas.local
        if self.memory is None:
            self.memory = codec.initial_memory(start_model)
        body, self.memory = codec.encode(self._seat, round, local_share, replica, self.memory)
        if self.replicas is not None:
            codec.decode(body, self.replicas.local)
            full_model = self.replicas.local.clone().view(torch.uint8) if include_full_model else None
            return ModelShare(self.replicas.local, body, full_model)
        self.quantized_share = None if codec.compressor.sparse else codec.decode(body, replica)
        return ModelShare(local_share, body)

    def decode(self, body: Vector, is_full_model: bool) -> Vector:
        """Decode the bytes of a neighbor's share. See `PeerAverager.decode_share`."""
        assert self.compressor is not None  # shares are encoded only if there is a compressor
        if not is_full_model or not self._sends_differences:
            return self.compressor.decode(body)
        if body.shape[0] != self._shares.vector_bytes:
            raise ProtocolError(
                "malformed share",
                f"the full model has the wrong size: expected {self._shares.vector_bytes} bytes, got {body.shape[0]}",
            )
        return body.view(self._shares.torch_dtype)

    def reconstruct_shares(self, round_shares: CollectedShares) -> Sequence[tuple[float, Vector]]:
        """Return the weight and values of each received share, after adding differences to the senders' replicas."""
        if self.replicas is None:
            return round_shares.received
        self.replicas.retain_neighbors(round_shares.neighbors)
        shares = []
        for peer, (weight, sent) in zip(round_shares.parties, round_shares.received, strict=True):
            shares.append((weight, self.replicas.update(peer, sent, peer in round_shares.whole)))
        return shares

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the compressor state and the replicas as named tensors, for checkpoints."""
        tensors = {f"sender/{name}": value for name, value in (self.memory or {}).items()}
        if self.replicas is not None:
            tensors["replica"] = self.replicas.local
            tensors |= {f"replica of {peer}": value for peer, value in self.replicas.by_neighbor.items()}
        return tensors

    def load_state_dict(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Restore the compressor state and the replicas from a checkpoint."""
        self.memory = tensors_with_prefix("sender/", tensors) or None
        if "replica" in tensors:
            self.replicas = Replicas(tensors["replica"])
            self.replicas.by_neighbor = tensors_with_prefix("replica of ", tensors)


def tensors_with_prefix(prefix: str, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return copies of the tensors whose names have the prefix `prefix`, with the prefix removed from the names."""
    return {name.removeprefix(prefix): value.clone() for name, value in tensors.items() if name.startswith(prefix)}
