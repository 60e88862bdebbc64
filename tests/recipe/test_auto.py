"""Tests for the settings that `auto` chooses."""

import msgspec
import pytest

from p2pfl.errors import RecipeError
from p2pfl.protocol.recipe_agreement import find_conflict, merge_settings
from p2pfl.recipe.auto import DataProfile, suggest_auto
from p2pfl.recipe.from_settings import RequestedSettings, build_run_recipe, recipe_to_settings, resolve_auto
from p2pfl.recipe.toml import Sweep, read_recipe, recipe_template
from p2pfl.simulation.sweeps.jobs import create_job
from p2pfl.types import RoundScores

TABLE = DataProfile("table", (12,), 2)
PROFILES = [TABLE, DataProfile("image", (1, 28, 28), 10), DataProfile("text", (16,), 2)]


def resolved(profile=TABLE, /, **settings):
    """Resolve settings after they have been stored in a recipe, which lists all defaults."""
    recipe = build_run_recipe({"model": "auto", **settings})
    return build_run_recipe(resolve_auto(recipe_to_settings(recipe), profile, settings.get("peers", 4)))


@pytest.mark.parametrize(("columns", "outputs", "has_noise"), [(300, 2, True), (20, 2, False), (300, 1, False)])
def test_wide_table_gets_gates_and_noise_only_for_classes_of_many_columns(columns, outputs, has_noise):
    model = resolved(DataProfile("table", (300,), outputs, columns=columns)).model
    assert ("gates" in model, "noise" in model) == (True, has_noise)


def test_table_gets_the_table_network_on_a_graph_that_suits_the_number_of_peers() -> None:
    recipe = resolved()
    assert (recipe.model.partition(":")[0], recipe.topology, recipe.weighting) == ("tabm", "complete", "examples")
    assert recipe.stops_early
    assert recipe.rollback
    assert (recipe.exact_average, resolved(peers=13).exact_average) == (True, False)
    assert (resolved(peers=12).topology, resolved(peers=13).topology) == ("complete", "expander:k=8")
    assert resolved(rounds="auto") == recipe


@pytest.mark.parametrize(
    "explicit",
    [{"topology": "ring"}, {"lr": 0.1}, {"optimizer": "sgd"}, {"rounds": 15}, {"batch_size": 7}, {"stop_after": 0}],
    ids=str,
)
def test_explicit_setting_stays_even_if_it_is_the_default(explicit) -> None:
    assert msgspec.structs.asdict(resolved(**explicit)).items() >= explicit.items()
    requested = RequestedSettings.from_arguments(model="auto", **explicit).settings
    assert resolve_auto(requested, TABLE, 4).items() >= explicit.items()


def test_choices_that_belong_to_an_explicit_setting_are_left_out() -> None:
    assert resolved(optimizer="sgd").lr == 0.1
    assert (resolved(epochs=1).steps, resolved(epochs=1).weighting) == (0, "peers")
    assert resolved(rounds=500).stop_after >= 500
    assert resolved(robust="median").weighting == "peers"


@pytest.mark.parametrize("data", PROFILES, ids=lambda data: data.kind)
def test_choices_never_conflict_with_other_settings(data) -> None:
    for algorithm in ("d2", "gradient-tracking", "relay", "push-sum", "pairwise", "alone", "fedavg"):
        assert resolved(data, algorithm=algorithm).algorithm == algorithm
    assert resolved(data, secure=True).stops_early
    private = resolved(data, epsilon=2.0, rounds="auto")
    assert (private.stops_early, private.rollback, private.weighting, private.rounds > 0) == (
        False,
        False,
        "peers",
        True,
    )


def test_rounds_auto_leaves_the_other_defaults_alone() -> None:
    assert build_run_recipe({"rounds": "auto"}) == build_run_recipe({"rounds": 200, "stop_after": 15, "rollback": True})
    assert build_run_recipe({"rounds": "auto", "epsilon": 1.0}) == build_run_recipe({"epsilon": 1.0})
    with pytest.raises(RecipeError, match="differential privacy"):
        build_run_recipe({"stop_after": 5, "epsilon": 1.0})


def test_auto_yields_to_the_value_that_another_peer_names() -> None:
    requests = [("a", {"model": "auto", "rounds": "auto"}), ("b", {"rounds": 7})]
    assert merge_settings(requests) == {"model": "auto", "rounds": 7}
    assert find_conflict(requests[0][1], {"model": "tabm", "rounds": 7}, requests) is None


def test_sweep_varies_a_setting_that_auto_would_choose(tmp_path) -> None:
    recipes = Sweep({"model": "auto"}, {"topology": ["ring", "star"]}).recipes()
    chosen = [resolved(**create_job(recipe, tmp_path).settings) for recipe in recipes]
    assert [(recipe.topology, recipe.stops_early) for recipe in chosen] == [("ring", True), ("star", True)]


def test_new_recipe_file_leaves_the_choices_to_auto(tmp_path) -> None:
    (tmp_path / "recipe.toml").write_text(recipe_template(), encoding="utf-8")
    assert resolved(**recipe_to_settings(read_recipe(tmp_path / "recipe.toml"))) == resolved(peers=16)


@pytest.mark.parametrize(
    ("settings", "losses", "hint"),
    [
        ({}, [2.0, 1.0, 0.8], "--model auto"),
        ({}, [0.7, 0.5, 30.0], "--model auto"),
        ({"model": "mine.py:Net"}, [2.0, 1.0, 0.8], "--rounds auto"),
        ({}, [2.0, 1.0, 1.0], None),
        ({"stop_after": 3}, [2.0, 1.0, 0.8], None),
    ],
)
def test_run_that_diverged_or_was_still_improving_suggests_auto(settings, losses, hint) -> None:
    rounds = [RoundScores(round, None, loss, None) for round, loss in enumerate(losses)]
    assert hint in suggest_auto(settings, rounds) if hint else not suggest_auto(settings, rounds)


@pytest.mark.parametrize(
    ("shape", "model"),
    [
        ((3, 32, 32), "scattering:hidden=512,dropout=0.3"),
        ((8, 64, 64), "scattering:hidden=512,dropout=0.3"),
        ((1, 64, 160), "resnet18"),
        ((3, 480, 640), "resnet18:size=160"),
    ],
    ids=str,
)
def test_image_model_depends_on_shape(shape, model) -> None:
    assert resolved(DataProfile("image", shape, 2)).model == model
    assert resolved(DataProfile("image", shape, 2), epsilon=2.0).model == "scattering"
