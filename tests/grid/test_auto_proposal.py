"""Tests for the settings that `auto` chooses for a proposal."""

from datetime import date

import pytest

from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from p2pfl.grid.policy.decision import ReleaseHistory, decide_request
from p2pfl.grid.policy.policy import read_policy
from p2pfl.grid.policy.terms import GraphSummary, compute_terms
from p2pfl.grid.training.auto_proposal import DEFAULT_ROUNDS, choose_for_proposal, clip_to_recommend, clipping_defaults
from p2pfl.recipe.auto import DataProfile
from p2pfl.recipe.from_settings import build_network_recipe, resolve_auto
from tests.support.entry_points import intended_differences, recipe_differences
from tests.support.proposals import proposal

CLASSES = {"task": "classification", "outputs": 2, "labels": ("ill", "well")}
TABLE = Schema(shape=(1,), columns=(ColumnSchema(name="age", low=0, high=120),), target="state", **CLASSES)
GRADES = tuple(ColumnSchema(name=f"grade{i}", kind="category", values=("a", "b", "c")) for i in range(30))
WIDE_TABLE = Schema(shape=(90,), columns=(*GRADES, ColumnSchema(name="note", kind="text")), target="state", **CLASSES)
REGRESSION = Schema(task="regression", shape=(1,), columns=TABLE.columns, target="days")
IMAGES = Schema(shape=(1, 28, 28), dtype="uint8", **CLASSES)


def choose(schema, *policies, optimizer=None, samples=100, **settings):
    cards = [DatasetCard(owner=name, name="data", schema=schema, samples=samples, policy=name) for name in policies]
    return choose_for_proposal(schema, cards, optimizer, settings)


@pytest.mark.exhaustive
@pytest.mark.parametrize("schema", [TABLE, WIDE_TABLE, IMAGES], ids=["table", "wide", "images"])
@pytest.mark.parametrize("preset", ["train-clip", "research", "train-dp", "train-ask"])
def test_choices_are_within_each_preset_for_smallest_dataset(schema, preset):
    _, _, settings = choose(schema, preset)
    terms = compute_terms(proposal(**settings, rounds=DEFAULT_ROUNDS), "proposer", 100, GraphSummary("graph"))
    assert decide_request(read_policy(preset), terms, ReleaseHistory(), date(2027, 1, 1)).verdict != "denied"


def test_noise_is_added_only_if_an_owner_requires_it():
    assert choose(TABLE, "train-clip", "train-dp")[2]["epsilon"] == 4.0
    assert "epsilon" not in choose(TABLE, "train-clip", "custom", "locked")[2]


def test_explicit_values_are_kept():
    _, optimizer, settings = choose(TABLE, "train-clip", lr=0.3, epochs=2, topology="ring")
    assert (optimizer, settings) == ("sgd", {"lr": 0.3, "epochs": 2, "topology": "ring", "batch_size": 64})
    _, optimizer, settings = choose(TABLE, "train-dp", optimizer="adam:beta1=.8", noise=2.0, clip=1.0, steps=4)
    assert (optimizer, settings["lr"]) == ("adam:beta1=.8", 0.001)
    assert (settings["noise"], settings["clip"], settings["steps"]) == (2.0, 1.0, 4)
    assert not settings.keys() & {"epsilon", "epochs"}


@pytest.mark.parametrize("privacy", [{}, {"epsilon": 2.0}], ids=["plain", "private"])
@pytest.mark.parametrize(
    ("schema", "profile"),
    [
        (TABLE, DataProfile("table", (1,), 2, columns=1)),
        (WIDE_TABLE, DataProfile("table", (90,), 2, columns=30)),
        (REGRESSION, DataProfile("table", (1,), 1, columns=1)),
        (IMAGES, DataProfile("image", (1, 28, 28), 2)),
    ],
    ids=["table", "wide", "regression", "images"],
)
def test_proposal_differs_from_a_peer_only_as_intended(schema, profile, privacy):
    model, optimizer, settings = choose(schema, "custom", "custom", **privacy)
    proposed = build_network_recipe({**settings, "model": model, "optimizer": optimizer})
    started = build_network_recipe(resolve_auto({"model": "auto", **privacy}, profile, 2))
    assert recipe_differences(proposed, started) <= intended_differences(is_private=bool(privacy))
    if privacy and schema.columns:  # a momentum of 0.9 multiplies each step by 10
        assert (optimizer, 10 * proposed.lr) == ("sgd:momentum=.9", pytest.approx(started.lr))


@pytest.mark.parametrize(("samples", "epochs"), [(0, 3), (200, 3), (700, 2), (2000, 1)])
def test_small_table_gets_more_epochs_with_noise(samples, epochs):
    assert choose(TABLE, "research", samples=samples)[2].get("epochs", 1) == epochs


def test_many_owners_get_a_topology_of_the_first_release():
    assert choose(TABLE, *["research"] * 13)[2]["topology"] == "expander:k=8"


def test_any_model_on_a_private_table_gets_the_clip_of_auto():
    assert clipping_defaults(TABLE, "adam", {"epsilon": 4.0}) == {"clip": 5}
    assert clipping_defaults(TABLE, "sgd", {"epsilon": 4.0}) == {"clip": 5, "lr": 0.3}
    assert not clipping_defaults(TABLE, "sgd", {"epsilon": 4.0, "clip": 1.0})
    assert not clipping_defaults(TABLE, "sgd", {})  # the owners' policies limit the norm
    assert not clipping_defaults(IMAGES, "sgd", {"epsilon": 4.0})


def test_larger_clip_is_recommended_only_for_a_clipped_table():
    assert clip_to_recommend(TABLE, {"epsilon": 4.0}) == 5
    assert clip_to_recommend(WIDE_TABLE, {"epsilon": 4.0, "clip": 5.0}) == 9
    assert clip_to_recommend(TABLE, choose(TABLE, "train-clip")[2]) == 5
    assert not clip_to_recommend(WIDE_TABLE, choose(WIDE_TABLE, "research")[2])
    assert clip_to_recommend(REGRESSION, {}) == 8
    assert not clip_to_recommend(REGRESSION, choose(REGRESSION, "research")[2])
    assert not clip_to_recommend(IMAGES, {})
