"""Makes a peer attack its own network, for experiments with robust aggregation rules."""

from p2pfl.recipe.extensions import ExtensionOption
from p2pfl.recipe.settings import ATTACK

OPTIONS = (
    ExtensionOption(
        "attack_the_network",
        str | None,
        None,
        "Act as a Byzantine peer, to test --robust in your own network. The peer sends its neighbors the chosen attack "
        "(sign-flip, gaussian, alie, label-flip, …) instead of honest models. The flag must be passed on every start, "
        "and the peer's status always reports the attack.",
        ATTACK,
        "ATTACK",
        "--ATTACK-THE-NETWORK",
    ),
)
