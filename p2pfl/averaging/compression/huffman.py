"""Applies lossless Huffman coding to bytes, using zlib.

Quantized weights are mostly near zero. For a trained model, Huffman coding saves 10% at 8 bits and 25% at 4 bits. The
search for repeated strings in zlib is disabled, because it finds none in weights and would take most of the time.
"""

import zlib

from p2pfl.errors import ProtocolError
from p2pfl.lazy_torch import Tensor, torch

_MAX_INPUT_BYTES = 1 << 22  # larger inputs would take over 50 ms and are sent uncompressed
_RAW_DEFLATE_WBITS = -zlib.MAX_WBITS  # omit zlib's header and checksum, since shares are signed


def huffman_encode(*parts: Tensor) -> Tensor:
    """Compress uint8 tensors into a single stream, with a separate Huffman code for each tensor.

    `max_huffman_bytes` returns an upper bound on the length of the result.
    """
    should_compress = sum(map(torch.numel, parts)) <= _MAX_INPUT_BYTES
    deflater = zlib.compressobj(
        1 if should_compress else 0, zlib.DEFLATED, _RAW_DEFLATE_WBITS, strategy=zlib.Z_HUFFMAN_ONLY
    )
    stream = bytearray()
    for part in parts:
        stream += deflater.compress(part.numpy().data)
        stream += deflater.flush(zlib.Z_BLOCK)
    stream += deflater.flush()
    return torch.frombuffer(stream, dtype=torch.uint8)


def max_huffman_bytes(max_bytes: int) -> int:
    """Return an upper bound on the compressed size of an input of at most `max_bytes` bytes."""
    return max_bytes + max_bytes // 1000 + 64


def huffman_decode(body: Tensor, max_bytes: int) -> Tensor:
    """Decompress a Huffman-coded stream received from an untrusted peer.

    Raises:
        ProtocolError: If the stream is malformed or expands to more than `max_bytes` bytes.
    """
    inflater = zlib.decompressobj(_RAW_DEFLATE_WBITS)
    try:
        raw = inflater.decompress(body.numpy().data, max_bytes + 1)
    except zlib.error as error:
        raise ProtocolError("malformed share", str(error)) from error
    if not raw or len(raw) > max_bytes or not inflater.eof or inflater.unused_data:
        raise ProtocolError(
            "malformed share", "the compressed stream is empty, truncated, too long or followed by extra data"
        )
    return torch.frombuffer(bytearray(raw), dtype=torch.uint8)


def compress_if_smaller(raw: Tensor) -> Tensor:
    """Compress bytes with Huffman coding, or return them unchanged if compression would not shrink them.

    A receiver that knows the original length can detect compression from the length of the result.
    """
    if raw.numel() > _MAX_INPUT_BYTES:
        return raw
    body = huffman_encode(raw)
    return body if body.numel() < raw.numel() else raw


def decompress_if_needed(body: Tensor, length: int) -> Tensor:
    """Restore `length` bytes from the output of `compress_if_smaller`, decompressing them if necessary.

    `body` may come from an untrusted peer.

    Raises:
        ProtocolError: If `body` is malformed or the result does not have `length` bytes.
    """
    raw = body if body.numel() >= length else huffman_decode(body, length)
    if raw.numel() != length:
        raise ProtocolError("malformed share", f"expected {length} bytes after decompression, got {raw.numel()}")
    return raw
