"""Creates compressors from spec strings of the form `NAME[:key=value,…]`.

The compressors in `registry` are imported only if a recipe names one.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from typing import Any

from p2pfl.averaging.compression.compressor import Compressor
from p2pfl.specs import create_from_spec, parse_name
from p2pfl.specs.calling import seeded
from p2pfl.vectors.layout import ModelLayout

NO_COMPRESSION = "none"  # spec that disables compression


def make_compressor(spec: str, layout: ModelLayout) -> Compressor | None:
    """Create the compressor described by a spec string for the given model layout, or return None for `none`.

    Raises:
        RecipeError: If the name or an option is unknown, or an option value is invalid.
        UsageError: If the spec is malformed.
    """
    if spec == NO_COMPRESSION:
        return None
    from p2pfl.averaging.compression.registry import COMPRESSORS

    compressor = create_from_spec("compressor", spec, COMPRESSORS, disabled_name=NO_COMPRESSION, layout=layout)
    if parse_name(spec) in COMPRESSORS or not isinstance(compressor, Compressor):
        return compressor
    return replace(compressor, encode=_seeded_by_key(compressor.encode))


def _seeded_by_key(encode: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(encode)
    def call(values: object, memory: object, key: int, common: int) -> Any:
        with seeded("encode", key):  # the key differs between peers and rounds
            return encode(values, memory, key, common)

    return call
