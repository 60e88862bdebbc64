"""Tests which data a `LearnerBuilder` keeps in memory."""

import gc
import weakref

import pytest
import torch

from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.recipe.from_settings import build_network_recipe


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
