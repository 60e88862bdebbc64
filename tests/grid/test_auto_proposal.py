"""Tests for the settings that `auto` chooses for a proposal."""

from datetime import date

import pytest

from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from p2pfl.grid.policy.decision import ReleaseHistory, decide_request
from p2pfl.grid.policy.policy import read_policy
from p2pfl.grid.policy.terms import GraphSummary, compute_terms
from p2pfl.grid.training.auto_proposal import DEFAULT_ROUNDS, choose_for_proposal
from p2pfl.grid.training.losses_and_optimizers import default_optimizer_and_settings
from tests.support.proposals import proposal

CLASSES = {"task": "classification", "outputs": 2, "labels": ("ill", "well")}
TABLE = Schema(shape=(1,), columns=(ColumnSchema(name="age", low=0, high=120),), target="state", **CLASSES)
IMAGES = Schema(shape=(1, 28, 28), dtype="uint8", **CLASSES)


def choose(schema, *policies, optimizer=None, **settings):
    cards = [DatasetCard(owner=name, name="data", schema=schema, samples=100, policy=name) for name in policies]
    return choose_for_proposal(schema, cards, optimizer, settings)


@pytest.mark.exhaustive
@pytest.mark.parametrize("schema", [TABLE, IMAGES], ids=["table", "images"])
@pytest.mark.parametrize("preset", ["train-clip", "research", "train-dp", "train-ask"])
def test_choices_are_within_each_preset_for_smallest_dataset(schema, preset):
    _, optimizer, settings = choose(schema, preset)
    if optimizer is None:
        _, settings = default_optimizer_and_settings(schema, settings)
    terms = compute_terms(proposal(**settings, rounds=DEFAULT_ROUNDS), "proposer", 100, GraphSummary("graph"))
    assert decide_request(read_policy(preset), terms, ReleaseHistory(), date(2027, 1, 1)).verdict != "denied"


def test_noise_is_added_only_if_an_owner_requires_it():
    assert choose(TABLE, "train-clip", "train-dp") == ("logistic", None, {"topology": "complete", "epsilon": 4.0})
    assert "epsilon" not in choose(TABLE, "train-clip", "custom", "locked")[2]


def test_explicit_values_are_kept():
    _, optimizer, settings = choose(TABLE, "train-clip", lr=0.3, epochs=2, topology="ring")
    assert (optimizer, settings) == (None, {"lr": 0.3, "epochs": 2, "topology": "ring", "batch_size": 64})
    assert choose(TABLE, "train-dp", optimizer="sgd", noise=2.0)[1:] == ("sgd", {"topology": "complete", "noise": 2.0})
