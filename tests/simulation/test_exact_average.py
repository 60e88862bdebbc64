"""Tests for the setting `exact_average`."""

import pytest

import p2pfl
from p2pfl.errors import RecipeError
from p2pfl.recipe.from_settings import build_network_recipe
from tests.support.messages import naming

EXACT = {"topology": "complete", "weighting": "examples", "exact_average": True}


@pytest.mark.system
@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_peers_of_unequal_size_get_the_model_of_fedavg(engine: str) -> None:
    common = {"data": "heart", "peers": 4, "model": "logistic", "rounds": 1, "steps": 3}
    expected = p2pfl.simulate(algorithm="fedavg", weighting="examples", **common).summary["loss"]["mean"]
    loss = p2pfl.simulate(engine=engine, **EXACT, **common).summary["loss"]
    assert [loss["mean"], loss["worst"]] == pytest.approx([expected] * 2, rel=1e-5)


@pytest.mark.parametrize("change", [{"topology": "ring"}, {"weighting": "peers"}, {"mixing": "lazy"}], ids=str)
def test_other_weights_are_rejected(change: dict[str, str]) -> None:
    with pytest.raises(RecipeError, match=naming("exact_average")):
        build_network_recipe({**EXACT, **change})
