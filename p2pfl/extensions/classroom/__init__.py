"""Lets one member start and end a run, deals partitions of the data, and shares test scores."""

from p2pfl.recipe.extensions import ExtensionOption
from p2pfl.recipe.settings import NETWORK, OUTPUT

ALWAYS_USED = ("live",)  # any other member may hold the run or share its scores
OPTIONS = (
    ExtensionOption(
        "hold",
        bool,
        False,
        "Make all peers wait until you start the run with Enter. You can then end it for everyone.",
        NETWORK,
    ),
    ExtensionOption(
        "share_scores",
        bool,
        False,
        "Show this peer's test scores on every member's page, as in: p2pfl start --share-scores.",
        OUTPUT,
    ),
)
