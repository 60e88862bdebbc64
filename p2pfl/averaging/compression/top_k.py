"""Top-k sparsification: sends the values that changed most, with their indices, and defers the rest."""

import math
from collections.abc import Iterable

import numpy as np

from p2pfl.averaging.compression.compressor import Compressor, Memory
from p2pfl.averaging.compression.huffman import (
    huffman_decode,
    huffman_encode,
    huffman_stream,
    max_huffman_bytes,
)
from p2pfl.averaging.compression.indices import (
    count_from_fraction,
    decode_indices,
    encode_index_rows,
    encode_indices,
    max_index_bytes,
)
from p2pfl.averaging.compression.rounding import (
    check_bits,
    dequantize_vector,
    quantize_rows,
    quantize_vector,
    quantized_bytes,
)
from p2pfl.averaging.compression.row_codec import Array, GpuRows, MapFunction, ReceivedRows, RowEncoder
from p2pfl.graphs.topology import Ints
from p2pfl.lazy_torch import Tensor, torch
from p2pfl.vectors.layout import ModelLayout


def top_k(layout: ModelLayout, fraction: float = 0.1, bits: int = 32) -> Compressor:
    """Send only the largest-magnitude values of a model difference, with their indices.

    `fraction` is the fraction of values to send, and `bits` is the precision of each value (4, 8 or 32). With an
    algorithm that sends models instead of differences, this is the same as change-ranked.

    Source: Stich, Cordonnier and Jaggi, "Sparsified SGD with memory", NeurIPS 2018.
    """
    return _make_top_k_compressor("top-k", layout, fraction, bits)


def change_ranked(layout: ModelLayout, fraction: float = 0.1, bits: int = 32) -> Compressor:
    """Send only the model parameters that have changed most since they were last sent.

    `fraction` is the fraction of values to send, and `bits` is the precision of each value (4, 8 or 32).

    Source: Dhasade et al., "Get more for less in decentralized learning systems" (JWINS), ICDCS 2023, section III,
        without the wavelet transform and with the same fraction in every round.
    """
    return _make_top_k_compressor("change-ranked", layout, fraction, bits)


def _make_top_k_compressor(name: str, layout: ModelLayout, fraction: float, bits: int) -> Compressor:
    """Build a compressor that sends a fraction of the elements, as quantized values followed by their indices.

    It selects by the change since an element was last sent if the memory has those values, and otherwise by the values
    themselves. Elements that were not sent decode to NaN.
    """
    check_bits(name, bits)
    size = layout.size
    count = count_from_fraction(name, fraction, size)
    value_bytes = quantized_bytes(count, bits)
    max_bytes = value_bytes + max_index_bytes(count, size)

    def encode(values: Tensor, memory: Memory, key: int, common_key: int) -> tuple[Tensor, Memory]:
        last_sent = memory.get("sent")
        indices = top_k_indices(values if last_sent is None else values - last_sent, count)
        index_tensor = torch.from_numpy(indices)
        body = quantize_vector(values[index_tensor], bits, key)
        if last_sent is not None:
            decoded = dequantize_vector(body, bits, values.new_empty(count))
            memory = {"sent": last_sent.index_copy(0, index_tensor, decoded)}
        return huffman_encode(body, encode_indices(indices)), memory

    def decode(body: Tensor, out: Tensor | None = None) -> Tensor:
        raw = huffman_decode(body, max_bytes)
        indices = decode_indices(raw[value_bytes:], count, size)
        out = torch.empty(size, dtype=layout.torch_dtype) if out is None else out
        decoded = dequantize_vector(raw[:value_bytes], bits, out.new_empty(count))
        return out.fill_(math.nan).index_copy_(0, torch.from_numpy(indices), decoded)

    def transmit_rows(rows: Array, memory: Memory, keys: Iterable[int], common_key: int) -> ReceivedRows:
        """Encode and decode one vector per row at once, and update the memory in place."""
        last_sent = memory["sent"].numpy() if memory else None
        indices = _top_k_of_rows(rows if last_sent is None else rows - last_sent, count)
        index = np.arange(len(rows))[:, np.newaxis], indices
        bodies, decoded = quantize_rows(rows[index], bits, keys)
        if last_sent is not None:
            last_sent[index] = decoded
        streams = map(huffman_stream, bodies, encode_index_rows(indices), strict=False)
        return ReceivedRows(index, decoded, [len(stream) for stream in streams])

    def transmit_selected(values: Tensor, indices: Ints, key: int) -> int:
        """Replace the selected values of one share by their decoded values, and return the size of the share."""
        body = quantize_vector(values, bits, key)
        share_bytes = len(huffman_stream(body.numpy(), encode_indices(indices).numpy()))
        dequantize_vector(body, bits, values)
        return share_bytes

    def transmit_on_gpu(rows: Tensor, memory: Memory, keys: Iterable[int], parallel_map: MapFunction) -> GpuRows:
        last_sent = memory.get("sent")
        columns = _top_k_on_gpu(rows if last_sent is None else rows - last_sent, count)
        values = rows.gather(1, columns).cpu()
        sizes = list(parallel_map(transmit_selected, values, columns.cpu().numpy(), keys))
        decoded = values.to(rows.device)
        if last_sent is not None:
            last_sent.scatter_(1, columns, decoded)
        return GpuRows(columns, decoded, sizes)

    return Compressor(
        f"{name}:fraction={fraction:g},bits={bits}",
        RowEncoder(encode, decode, transmit_rows, transmit_on_gpu),
        decode,
        max_huffman_bytes(max_bytes),
        begin=lambda values: {"sent": values},
        sparse=True,
    )


def top_k_indices(values: Tensor, count: int) -> Ints:
    """Return the indices of the `count` values with the largest magnitude, in ascending order.

    Ties are broken in favor of lower indices. NaN counts as the largest value.
    """
    # Non-negative floats keep their order when reinterpreted as integers, and integers sort faster.
    magnitudes = values.abs().view(torch.int32 if values.dtype == torch.float32 else torch.int64).numpy()
    threshold = np.partition(magnitudes, len(magnitudes) - count)[len(magnitudes) - count]
    above = np.flatnonzero(magnitudes > threshold)
    ties = np.flatnonzero(magnitudes == threshold)[: count - len(above)]
    return np.sort(np.concatenate([above, ties]))


def _top_k_of_rows(rows: Array, count: int) -> Ints:
    """Return `top_k_indices` of each row, with shape [rows, count]."""
    size = rows.shape[1]
    magnitudes = np.abs(rows).view(np.int32 if rows.dtype == np.float32 else np.int64)
    thresholds = np.partition(magnitudes, size - count)[:, size - count, np.newaxis]
    positions = np.flatnonzero(magnitudes >= thresholds)
    if len(positions) > len(rows) * count:  # some row has ties
        return np.array([top_k_indices(torch.from_numpy(row), count) for row in rows])
    indices: Ints = positions.reshape(-1, count) % size
    return indices


def _top_k_on_gpu(rows: Tensor, count: int) -> Tensor:
    """Return `top_k_indices` of each finite row, with shape [rows, count]."""
    magnitudes = rows.abs()
    thresholds = magnitudes.topk(count, dim=1, sorted=False).values.amin(dim=1, keepdim=True)
    positions = (magnitudes >= thresholds).nonzero()
    if len(positions) > len(rows) * count:  # some row has ties
        is_above = magnitudes > thresholds
        is_tied = magnitudes == thresholds
        is_needed = is_tied.cumsum(dim=1) <= count - is_above.sum(dim=1, keepdim=True)
        positions = (is_above | (is_tied & is_needed)).nonzero()
    return positions[:, 1].reshape(-1, count).contiguous()
