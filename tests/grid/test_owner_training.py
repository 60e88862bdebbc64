"""Tests that an owner requests exactly the approved settings from the other owners."""

import msgspec
import pytest
import torch

from p2pfl.errors import RecipeError, UsageError
from p2pfl.grid.training.owner_loop import run_settings
from p2pfl.grid.training.owner_training import check_recipe_approved
from p2pfl.grid.training.proposing import fewest_secure_owners
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.recipe.from_settings import RequestedSettings, build_network_recipe
from p2pfl.recipe.recipe import NetworkRecipe
from tests.support.messages import naming
from tests.support.proposals import NO_NOISE_POLICY, proposal, request


def test_approved_settings_are_complete() -> None:
    settings = run_settings(proposal(steps=7, lr=0.5), "ab" * 32)
    assert (settings["steps"], settings["lr"], settings["model"]) == (7, 0.5, f"graph-{'ab' * 16}")
    unspecified = set(NetworkRecipe.__struct_fields__) - set(settings)
    # Steps override epochs, and the classes come from the proposal.
    assert unspecified == {"epochs", "min_peers", "classes"}
    assert dict(RequestedSettings.from_recipe(settings).settings) == settings  # a peer can request all of them


def test_secure_proposal_waits_for_the_four_owners_that_it_needs() -> None:
    settings = {"secure": True, "topology": "complete", "min_peers": 2}
    assert fewest_secure_owners(settings, most_owners=6) == 4
    with pytest.raises(UsageError, match="at least 4"):
        fewest_secure_owners(settings, most_owners=3)


def test_approved_secure_run_builds_its_learner() -> None:
    approved = request(NO_NOISE_POLICY, proposal(secure=True, topology="complete", min_peers=3))

    def build(recipe: NetworkRecipe) -> TorchLearner:
        check_recipe_approved(recipe, approved)
        return TorchLearner(torch.nn.Linear(2, 1), None)

    prepared, _ = LearnerSetup(build, has_real_data=True).build(run_settings(approved.proposal, approved.asked.graph))
    assert prepared.rules.secure


@pytest.mark.parametrize(
    ("name", "value"),
    [("class_weight", "yes=5"), ("stop_after", 3), ("max_grad_norm", 0.5), ("reset_optimizer", True), ("noise", 1.0)]
    + [(name, True) for name in ("overlap", "personalize", "rollback", "common_model", "wait_for_all")],
)
def test_unapproved_setting_is_rejected(name: str, value: object) -> None:
    approved = request(NO_NOISE_POLICY, proposal(steps=7, lr=0.5))
    recipe = build_network_recipe(run_settings(approved.proposal, approved.asked.graph) | {"classes": "no,yes"})
    assert check_recipe_approved(recipe, approved) is recipe
    with pytest.raises(RecipeError, match=naming(f"{name} = {value}", "approved")):
        check_recipe_approved(msgspec.structs.replace(recipe, **{name: value}), approved)
