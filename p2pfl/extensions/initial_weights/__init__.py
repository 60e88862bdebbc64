"""Starts a run from the weights in one member's file, and keeps those of a module out of a private run."""

from pathlib import Path

from p2pfl.recipe.extensions import ExtensionOption

ALWAYS_USED = ("live",)  # the peer that starts the run selects the weights, whichever member has them
OPTIONS = (
    ExtensionOption(
        "init",
        Path | None,
        None,
        "File with the weights that the run starts from: a saved model, or a state_dict saved with safetensors or "
        "torch.save. Only one peer needs it.",
        metavar="FILE",
    ),
    ExtensionOption(
        "share_init",
        bool,
        False,
        "Allow the weights of --init, or those that your model's code loads, to be sent to other peers without masking "
        "or noise in a run with --secure, --epsilon or --noise.",
    ),
)
