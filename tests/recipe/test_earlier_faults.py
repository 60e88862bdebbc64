"""Tests for which recipes a live peer warns about members with an earlier release."""

import pytest

from p2pfl.recipe.protocol_rules import build_protocol_rules
from p2pfl.recipe.recipe import NetworkRecipe


@pytest.mark.parametrize(
    ("settings", "effect"),
    [
        ({"prox": 0.1, "optimizer": "sgd:momentum=0.9"}, "too weak"),
        ({"prox": 0.1, "algorithm": "momentum-tracking"}, "too weak"),
        ({"algorithm": "chebyshev", "buffers": "mix"}, "variance"),
    ],
)
def test_miscalculated_recipe_names_the_effect(settings, effect):
    assert effect in build_protocol_rules(NetworkRecipe(**settings)).earlier_faults


@pytest.mark.parametrize(
    "settings",
    [
        {"prox": 0.1},
        {"prox": 0.1, "optimizer": "adam"},
        {"optimizer": "sgd:momentum=0.9", "buffers": "mix"},
        {"algorithm": "chebyshev", "buffers": "local"},
    ],
)
def test_other_recipes_have_no_fault(settings):
    assert not build_protocol_rules(NetworkRecipe(**settings)).earlier_faults
