"""Lists the built-in compressors by name.

To add a compressor, write a function that takes the layout of the model share as its first parameter, and register it
here. All other parameters must be annotated and have defaults.
"""

from collections.abc import Callable, Mapping

from p2pfl.averaging.compression.compressor import Compressor
from p2pfl.averaging.compression.low_rank import low_rank
from p2pfl.averaging.compression.quantize import quantize
from p2pfl.averaging.compression.random_k import random_k
from p2pfl.averaging.compression.top_k import change_ranked, top_k

COMPRESSORS: Mapping[str, Callable[..., Compressor]] = {
    "quantize": quantize,
    "top-k": top_k,
    "random-k": random_k,
    "change-ranked": change_ranked,
    "low-rank": low_rank,
}
