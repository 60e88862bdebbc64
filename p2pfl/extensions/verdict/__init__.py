"""Personalizes the final model, and compares it with a trivial baseline and with training alone."""

from typing import Literal

from p2pfl.recipe.extensions import ExtensionOption
from p2pfl.recipe.settings import OUTPUT

MAX_AUTO_ALONE_S = 30.0  # a baseline that is expected to take longer is only trained on request

ALWAYS_USED = ("live", "command")  # every run ends with a verdict, and any member may request `personalize`
OPTIONS = (
    ExtensionOption(
        "alone",
        Literal["auto", "yes", "no", "only"],
        "auto",
        "Whether to train a model on this peer's data only, for comparison: auto (if that takes less than about "
        f"{MAX_AUTO_ALONE_S:g} s), yes, no, or only (for the saved run in --out, without other peers).",
        OUTPUT,
        "WHEN",
    ),
)
