"""PowerGossip: sends low-rank approximations of model differences, using one power iteration step per share."""

from collections.abc import Iterator
from math import prod

from p2pfl.averaging.compression.compressor import Compressor, Memory
from p2pfl.averaging.compression.rounding import dequantize_vector, quantize_vector, quantized_bytes
from p2pfl.averaging.mixing.kernel import is_finite
from p2pfl.errors import ProtocolError, RecipeError
from p2pfl.graphs.portable_random import PortableRandom
from p2pfl.lazy_torch import Tensor, torch
from p2pfl.vectors.layout import ModelLayout

_BITS = 32  # bits per transmitted value


def low_rank(layout: ModelLayout, rank: int = 2) -> Compressor:
    """Send a low-rank approximation of each weight matrix in a model difference (PowerGossip).

    Each matrix M is approximated as P Qᵀ with rank `rank`. P is an orthonormal basis of M Q', where Q' is the Q from
    the previous round, and Q = Mᵀ P. Tensors with more dimensions, such as convolution kernels, are flattened to
    matrices from the second dimension on. Small tensors are sent uncompressed.

    Source: Vogels, Karimireddy and Jaggi, "PowerSGD: practical low-rank gradient compression for distributed
        optimization", NeurIPS 2019, algorithm 1. Decentralized version: "Practical low-rank communication compression
        in decentralized deep learning" (PowerGossip), NeurIPS 2020.
    """
    if rank < 1:
        raise RecipeError(f"low-rank: rank must be at least 1, got {rank}. Use, for example, rank=2.")

    # View each tensor as a matrix, and factorize it only if the factors have fewer elements than the matrix.
    shapes = [(shape[0] if shape else 1, prod(shape[1:])) for _, shape in layout.tensors]
    factorized = [rank * (rows + columns) < rows * columns for rows, columns in shapes]
    count = sum(
        rank * sum(shape) if is_factorized else prod(shape)
        for shape, is_factorized in zip(shapes, factorized, strict=True)
    )
    length = quantized_bytes(count, _BITS)

    def factor_views(values: Tensor, sent: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor | None]]:
        """Yield a view of each model tensor together with views of its low-rank factors P and Q in `sent`.

        For a tensor that is sent uncompressed, the second view is the full tensor and the third item is None.
        """
        start = offset = 0
        for (rows, columns), is_factorized in zip(shapes, factorized, strict=True):
            tensor = values[start : start + rows * columns].view(rows, columns)
            start += rows * columns
            if is_factorized:
                middle = offset + rank * rows
                end = middle + rank * columns
                yield tensor, sent[offset:middle].view(rows, rank), sent[middle:end].view(columns, rank)
                offset = end
            else:
                yield tensor, sent[offset : offset + rows * columns].view(rows, columns), None
                offset += rows * columns

    def encode(values: Tensor, memory: Memory, key: int, common_key: int) -> tuple[Tensor, Memory]:
        random_factors = torch.from_numpy(PortableRandom(key, "low-rank").uniform(count)).to(values.dtype).sub_(0.5)
        previous_factors = memory.get("sent", random_factors)
        sent = torch.empty_like(random_factors)
        views = zip(
            factor_views(values, sent),
            factor_views(values, previous_factors),
            factor_views(values, random_factors),
            strict=True,
        )
        for (tensor, left, right), (_, _, previous_q), (_, _, random_q) in views:
            if right is None or previous_q is None or random_q is None:
                left.copy_(tensor)
                continue
            # Power iteration cannot recover from a zero column, so such a column restarts from random values.
            initial_q = torch.where(previous_q.any(dim=0), previous_q, random_q)
            left.copy_(torch.linalg.qr(tensor @ initial_q).Q)
            torch.mm(tensor.T, left, out=right)
        return quantize_vector(sent, _BITS, key), {"sent": sent}

    def decode(body: Tensor, out: Tensor | None = None) -> Tensor:
        out = torch.empty(layout.size, dtype=layout.torch_dtype) if out is None else out
        sent = dequantize_vector(body, _BITS, out.new_empty(count))
        for tensor, left, right in factor_views(out, sent):
            if right is None:
                tensor.copy_(left)
                continue
            # Avoid matmul, whose rounding depends on the machine. All peers must decode bit-identical values.
            torch.mul(left[:, :1], right[:, 0], out=tensor)
            for component in range(1, rank):
                tensor.add_(left[:, component : component + 1] * right[:, component])
        if not is_finite(out):
            raise ProtocolError("not finite")
        return out

    return Compressor(f"low-rank:rank={rank}", encode, decode, length, of_differences=True)
