"""Fuzz target for compressed model shares. The first byte selects the compressor."""

from contextlib import suppress

import torch

from p2pfl.averaging.compression.registry import COMPRESSORS
from p2pfl.errors import ProtocolError
from p2pfl.vectors.layout import ModelLayout

LAYOUT = ModelLayout((("0.weight", (30, 20)), ("0.bias", (30,))))
ALL_COMPRESSORS = [make(LAYOUT) for make in COMPRESSORS.values()] + [COMPRESSORS["quantize"](LAYOUT, bits=4)]


def feed_share(data: bytes) -> None:
    if len(data) < 2:
        return
    with suppress(ProtocolError):
        vector = ALL_COMPRESSORS[data[0] % len(ALL_COMPRESSORS)].decode(
            torch.frombuffer(bytearray(data[1:]), dtype=torch.uint8)
        )
        if vector.shape != (LAYOUT.size,) or vector.isinf().any():
            raise AssertionError("the decoded vector has the wrong shape or infinite values")


def share_seeds() -> list[bytes]:
    vector = torch.linspace(-1, 1, LAYOUT.size)
    bodies = [compressor.encode(vector, {}, 1, 2)[0].numpy().tobytes() for compressor in ALL_COMPRESSORS]
    return [bytes([index]) + body for index, body in enumerate(bodies)]
