"""Creates compressors from spec strings of the form `NAME[:key=value,…]`.

The compressors in `registry` are imported only if a recipe names one.
"""

from p2pfl.averaging.compression.compressor import Compressor
from p2pfl.specs import create_from_spec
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

    return create_from_spec("compressor", spec, COMPRESSORS, disabled_name=NO_COMPRESSION, layout=layout)
