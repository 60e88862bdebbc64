"""Ends a run with one model that its members have agreed on, or else reports whether their models differ."""

from p2pfl.limits import DEFAULT_QUORUM_WAIT_S, OPTIONAL_QUORUM_WAIT_S
from p2pfl.recipe.extensions import ExtensionOption

ALWAYS_USED = ("live", "command")  # any member may request `common_model`
OPTIONS = (
    ExtensionOption(
        "quorum_wait",
        float | None,
        None,
        f"How long to wait for a majority of the members. Defaults to {OPTIONAL_QUORUM_WAIT_S:g}, or to "
        f"{DEFAULT_QUORUM_WAIT_S:g} if the run requires a common model.",
        metavar="SECONDS",
    ),
)
