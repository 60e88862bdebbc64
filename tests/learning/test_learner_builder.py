"""Tests which samples a `LearnerBuilder` gives to its learner, and which it keeps in memory."""

import gc
import weakref

import pytest
import torch

import p2pfl
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.recipe.from_settings import build_network_recipe


def build_learner(part=(1, 2), seat="0", **settings):
    builder = LearnerBuilder(data="digits", part=part, seat=seat, validation=0.25, device="cpu")
    builder.apply_schema(b"")
    return builder(build_network_recipe({"model": "logistic", "steps": 1, **settings}))


def rows_of(examples):
    return {row.numpy().tobytes() for row in examples.inputs}


def test_parts_and_their_validation_samples_divide_the_training_set() -> None:
    data = p2pfl.load_data("digits")
    learners = [build_learner((number, 2)) for number in (1, 2)]
    sets = [rows_of(rows) for each in learners for rows in (each.training_examples, each.validation_examples)]
    assert set().union(*sets) == rows_of(data.train)
    assert sum(map(len, sets)) == len(data.train)
    assert [len(rows) / len(data.train) for rows in sets] == pytest.approx([3 / 8, 1 / 8] * 2, abs=0.03)
    assert rows_of(learners[0].test_examples) == rows_of(data.test)


def test_seed_chooses_the_initial_weights_and_seat_chooses_the_batches() -> None:
    learners = [build_learner(), build_learner(), build_learner(seat="1"), build_learner(init_seed=1)]

    def equal_to_first():
        return [
            all(map(torch.equal, each.model.parameters(), learners[0].model.parameters(), strict=False))
            for each in learners
        ]

    assert equal_to_first() == [True, True, True, False]
    for learner in learners:
        learner.train(0, None, lambda: False)
    assert equal_to_first() == [True, True, False, False]


@pytest.mark.exhaustive
def test_builder_releases_other_partitions_and_builds_the_same_partition_again() -> None:
    builder, recipe = LearnerBuilder(part=(1, 5)), build_network_recipe({})
    all_inputs = weakref.ref(builder.read().train.inputs)
    builder.apply_schema(b"")
    first = builder(recipe).training_examples
    builder.facts()
    gc.collect()
    assert all_inputs() is None

    second = builder(recipe).training_examples
    assert first is not None
    assert second is not None
    assert torch.equal(first.inputs, second.inputs)
    assert (len(second), len(builder.read().train)) == (1600, 8000)
