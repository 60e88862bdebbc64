"""Ends a run with one model that its members have agreed on, or else reports whether their models differ."""

from p2pfl.limits import DEFAULT_QUORUM_WAIT_S
from p2pfl.recipe.extensions import ExtensionOption

ALWAYS_USED = ("live", "command")  # any member may request `common_model`
OPTIONS = (
    ExtensionOption(
        "quorum_wait",
        float,
        DEFAULT_QUORUM_WAIT_S,
        "In a run with a common model, how long to wait for a majority of the members before saving and exiting with "
        "status 3.",
        metavar="SECONDS",
    ),
)
