"""Turns a live peer into a Byzantine peer, for experiments with robust aggregation rules.

The attack is reported in a warning and in the peer's status. A recipe or a saved network can never enable it. The
peer's user must request it for every run.
"""

from collections.abc import Mapping

from p2pfl.averaging.attacks.live import ByzantinePeer
from p2pfl.averaging.attacks.named import make_attack
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.errors import RecipeError
from p2pfl.events import ATTACKS
from p2pfl.learning.learner import Learner
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.computation import device_lock
from p2pfl.live.extension import LiveExtension, RunState
from p2pfl.live.state.config import PeerConfig
from p2pfl.protocol.prepared import Prepared
from p2pfl.recipe.checks import check_attack
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.types import Seat, Setting


def check_and_describe(spec: str, settings: Mapping[str, Setting]) -> str:
    """Return the warning that describes the attack that this peer performs.

    Raises:
        RecipeError: If `spec` does not name a known attack, or the attack cannot be used with the settings.
    """
    recipe = build_network_recipe(settings)
    check_attack(recipe, recipe.method, spec)
    selected = make_attack(spec)
    action = (
        "trains on corrupted labels"
        if selected.poison_labels is not None
        else ("sends manipulated models instead of its trained models")
    )
    source_note = (
        ", computed from the models that its neighbors sent in the previous round"
        if selected.needs_other_models
        else ""
    )
    target_note = ", crafted for one neighbor at a time but sent to all neighbors" if selected.is_per_receiver else ""
    return f"THIS PEER ATTACKS ITS NETWORK, as requested by its user: it {action}{source_note}{target_note} ({spec})"


def _make_attacker(
    spec: str, recipe: NetworkRecipe, learner: Learner, averaging: PeerAverager, seat: Seat
) -> ByzantinePeer:
    """Create the object that replaces this peer's outgoing models according to the attack `spec`.

    A label attack corrupts the labels of `learner` instead.

    Raises:
        RecipeError: If the recipe does not support the attack, or a label attack is requested without labels.
    """
    check_attack(recipe, recipe.method, spec)
    selected = make_attack(spec)
    if selected.poison_labels is not None:
        if not isinstance(learner, TorchLearner) or learner.only_mixes:
            raise RecipeError(
                f"attack {spec} corrupts training labels, so it needs a TorchLearner that trains on data. Use the "
                "sign-flip attack instead."
            )
        learner.mislead(selected.poison_labels)
    return ByzantinePeer(selected, averaging.shares, recipe.compressor, seed=recipe.seed, seat=seat)


class AttackMode(LiveExtension):
    """The live part of the attack mode."""

    def __init__(self, run: RunState) -> None:
        super().__init__(run)
        self._spec: str = self.options["attack_the_network"]
        run.warn(check_and_describe(self._spec, run.proposed_settings), ATTACKS)

    @classmethod
    def configure(cls, config: PeerConfig) -> PeerConfig:
        make_attack(config.options["attack_the_network"])  # raises if the attack is unknown
        return config

    def on_learner_built(self, prepared: Prepared, learner: Learner, recipe: NetworkRecipe) -> Prepared:
        assert prepared.averaging is not None
        with device_lock(learner):
            attacker = _make_attacker(self._spec, recipe, learner, prepared.averaging, self.run.config.training.seat)
        self.run.driver.forge_shares(attacker)
        return prepared


EXTENSION = AttackMode
