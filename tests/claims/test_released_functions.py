"""Tests that a program written for an earlier release can still call its functions, by their old argument names."""

import importlib

import pandas as pd
import pytest

from p2pfl.errors import RecipeError, TopologyError
from p2pfl.old_names import RENAMED
from p2pfl.vectors.layout import ModelLayout


def test_every_old_name_resolves():
    for module, names in RENAMED.items():
        for name in names:
            getattr(importlib.import_module(f"p2pfl.{module}"), name)


@pytest.mark.slow
def test_figures():
    from p2pfl.analysis import figures
    from p2pfl.analysis.study import Group

    curve = pd.DataFrame({"rounds": [1, 2], "bytes": [2e6, 4e6], "simulated_s": None, "wall_s": [1, 9]})
    assert figures.costs_of(curves=[curve], wall=False) == ["rounds", "bytes"]
    assert figures.steady(curves=[curve], costs=["bytes", "wall_s"]) == {"bytes": 2}
    assert figures.prediction(points={"ring": (1, 2, 0.8), "star": (2, 3, 0.7)}, lines=None).axes
    assert figures.ranking(values={"ring": (0.8, None, 0.7)}, references={"alone": 0.5}).axes
    assert figures.label_split(partition=pd.DataFrame({"peer": ["a"], "label": "x", "count": 3}), peers=["a"]).axes
    assert Group(label="ring", within=(), runs={0: "run"}).first == "run"


def test_statistics():
    from p2pfl.analysis import consensus, tables
    from p2pfl.learning.member_gains import verdict

    vectors = consensus.model_vectors(states={"a": {"w": [[0]], "b": [0]}, "b": {"w": [[6]], "b": [8]}})
    assert consensus.relative_distance(vectors=vectors) == 1
    assert consensus.contraction(before=vectors, after=vectors / 2) == 0.25
    assert consensus.distance_by_layer(vectors, layout=ModelLayout((("w", (1, 1)), ("b", (1,))))) == {"w": 9, "b": 16}
    assert (tables.cell(value=1, spread=0.5, digits=1), tables.p_value(p=0.02)) == ("1.0 ± 0.5", ".020")
    assert (verdict(gained=6, lost=0), verdict(0, 6)) == ("gains", "loses")
    assert verdict(5, 0) == verdict(0, 0) == "no clear difference"


def test_graphs():
    from p2pfl.graphs import named
    from p2pfl.graphs.schedule import each_topology, kept

    ring = kept(make=named.schedule)(4)("ring", 4)
    spec = named.inline(topology=named.fitting(topology=ring, nodes=4))
    assert (named.for_any_number(spec=spec), named.is_built_in(spec=spec), named.is_own(spec=spec)) == (
        True,
        False,
        False,
    )
    assert named.options_of(spec="ring") == {}
    assert each_topology(schedule=ring, make=lambda topology: topology.nodes)(7) == 4
    assert isinstance(named.unknown(name="rnig", names=("ring",)), TopologyError)


def test_recipes():
    from p2pfl import recipe

    assert recipe.recipe_of(settings=recipe.Asked.of(lr=0.5, rounds=None).settings).lr == 0.5
    assert "learning rate" in recipe.about(setting="lr").lower()
    assert recipe.parse_name(topology="torus:rows=2") == "torus"
    assert "attack" in recipe.idle_attackers(settings={"attackers": 1})
    assert recipe.complaint(settings={"lr": 0.1}) == recipe.idle_attackers({}) == ""
    recipe.check_attack(recipe=recipe.NetworkRecipe(), spec="sign-flip")
    with pytest.raises(RecipeError):
        recipe.check_attack(recipe.NetworkRecipe(), "nonsense")
