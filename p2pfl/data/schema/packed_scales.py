"""Packs the scales of a table whose columns are too many to list in a schema. They are identified by position."""

import base64
import hashlib
import zlib
from collections.abc import Sequence
from math import isfinite

import msgspec

from p2pfl.data.scales import Scale
from p2pfl.data.schema.schema import MAX_COLUMNS_BYTES
from p2pfl.data.tables.declarations.specification import InputColumn, NumericColumn
from p2pfl.errors import DataError

_DIGEST_PREFIX = "#"  # not a character of Base64
_MAX_BYTES_PER_SCALE = 52  # two numbers in JSON


def pack_scales(disclosed: Sequence[Scale], columns: Sequence[InputColumn]) -> str:
    """Return the disclosed scales of the numeric columns as text or, if they are too many, a digest of the columns."""
    means_and_stds = msgspec.json.encode([[mean for mean, _ in disclosed], [std for _, std in disclosed]])
    packed = base64.b64encode(zlib.compress(means_and_stds, 9)).decode()
    return packed if len(packed) <= MAX_COLUMNS_BYTES else _digest(columns)


def with_packed_scales(columns: Sequence[InputColumn], packed: str) -> tuple[InputColumn, ...]:
    """Return the columns with the scales that `pack_scales` has packed.

    Raises:
        DataError: The scales are malformed, or were too many to send and differ from those of `columns`.
    """
    if packed.startswith(_DIGEST_PREFIX):
        if packed != _digest(columns):
            raise DataError(
                f"the scales of {len(columns):,} columns are too many to send, and differ between the peers. Declare "
                "the same scales for all peers in a --preparation file, or use fewer columns."
            )
        return tuple(columns)
    positions = [index for index, column in enumerate(columns) if isinstance(column, NumericColumn)]
    scaled = list(columns)
    try:
        text = zlib.decompressobj().decompress(base64.b64decode(packed), _MAX_BYTES_PER_SCALE * (len(positions) + 1))
        means, stds = msgspec.json.decode(text, type=tuple[list[float], list[float]])
        for index, mean, std in zip(positions, means, stds, strict=True):
            if not (isfinite(mean) and isfinite(std) and std > 0):
                raise ValueError("invalid mean or standard deviation")
            scaled[index] = msgspec.structs.replace(columns[index], mean=mean, std=std)
    except (ValueError, zlib.error, msgspec.MsgspecError) as error:
        raise DataError(f"the network's column scales are malformed ({error}). Start a new run.") from error
    return tuple(scaled)


def _digest(columns: Sequence[InputColumn]) -> str:
    return _DIGEST_PREFIX + hashlib.blake2b(msgspec.json.encode(columns), digest_size=16).hexdigest()
