"""Lists the built-in Byzantine-robust aggregation rules by name.

To add a rule, write a function that returns a `Rule` and has annotated parameters with defaults, and register it here.
"""

from collections.abc import Callable, Mapping

from p2pfl.averaging.robust.balance import balance
from p2pfl.averaging.robust.clip import clip
from p2pfl.averaging.robust.geometric import geometric_median
from p2pfl.averaging.robust.krum import krum, multi_krum
from p2pfl.averaging.robust.rule import Rule
from p2pfl.averaging.robust.trimmed import median, trimmed_mean
from p2pfl.averaging.robust.ubar import ubar

RULES: Mapping[str, Callable[..., Rule]] = {
    "trimmed-mean": trimmed_mean,
    "median": median,
    "krum": krum,
    "multi-krum": multi_krum,
    "geometric-median": geometric_median,
    "clip": clip,
    "balance": balance,
    "ubar": ubar,
}
