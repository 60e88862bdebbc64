"""Tests for resolving a recipe into a problem: partitions, models, topologies and errors for invalid settings."""

from collections import Counter
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.data.sources.load import load_data
from p2pfl.errors import DataError, ModelError, RecipeError, TopologyError, UsageError
from p2pfl.graphs.topology import Topology
from p2pfl.learning.models.named import build_model
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.setup.data_split import partition_class_counts
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.resolve import resolve
from tests.support.messages import mentions, naming

CSV = "site,size,price\n" + "".join(f"{'abc'[i % 3]},{i},{2 * i}.5\n" for i in range(30))


def problem(**settings: Any) -> Problem:
    return resolve(build_run_recipe({"peers": 4, "model": "logistic", **settings}))


def class_counts(resolved: Problem, peer: int) -> Counter[int]:
    return Counter(resolved.examples(peer).targets.tolist())


@pytest.mark.parametrize("alpha", [0.0, 0.3])
def test_partitions_match_those_of_live_peers(alpha: float) -> None:
    resolved = problem(alpha=alpha, seed=3)
    for peer in range(4):
        live = load_data("mnist10k", part=(peer + 1, 4), alpha=alpha or None, seed=3)
        assert resolved.examples(peer).fingerprint() == live.train.fingerprint()


def test_data_seed_affects_only_split_and_init_seed_only_weights() -> None:
    def partition_and_weights(**seeds: int) -> tuple[list[int], float]:
        resolved = problem(seed=5, **seeds)
        return resolved.parts[0][:9].tolist(), float(next(resolved.build().parameters()).detach().sum())

    parts, weights = partition_and_weights()
    assert partition_and_weights(data_seed=5, init_seed=5, topology_seed=9) == (parts, weights)
    assert partition_and_weights(data_seed=6)[0] != parts
    assert partition_and_weights(data_seed=6)[1] == weights
    assert partition_and_weights(init_seed=6)[0] == parts
    assert partition_and_weights(init_seed=6)[1] != weights


def test_initial_weights_match_live_peers_on_every_build() -> None:
    resolved = problem(model="mlp:hidden=8", seed=7)
    live = build_model("mlp:hidden=8", (1, 28, 28), 10, seed=7)
    for built in (resolved.build(), resolved.build()):
        assert all(torch.equal(a, b) for a, b in zip(built.parameters(), live.parameters(), strict=True))


@pytest.mark.slow
def test_float64_model_has_same_initial_weights_as_float32() -> None:
    single, double = problem().build(), problem(dtype="float64").build()
    for a, b in zip(single.parameters(), double.parameters(), strict=True):
        assert b.dtype == torch.float64
        assert torch.equal(a.double(), b)


@pytest.mark.exhaustive
def test_samples_setting_supports_thousands_of_peers() -> None:
    resolved = problem(peers=2000, samples=600)
    assert {len(part) for part in resolved.parts} == {600}
    assert all(len(np.unique(part)) == 600 for part in resolved.parts)


def test_sampled_dirichlet_partitions_have_few_classes() -> None:
    resolved = problem(peers=50, samples=100, alpha=0.1)
    assert {len(part) for part in resolved.parts} == {100}
    assert np.mean([len(class_counts(resolved, peer)) for peer in range(50)]) < 6


@pytest.mark.parametrize("alpha", [0.0, 0.1])
def test_equal_parts_together_are_the_training_set(alpha: float) -> None:
    resolved = problem(peers=16, samples=500, alpha=alpha)
    assert sorted(np.concatenate(resolved.parts).tolist()) == list(range(8000))


@pytest.mark.parametrize(("split", "max_classes"), [("shards", 4), ("shards:each=1", 3), ("dirichlet:alpha=0.01", 6)])
def test_skewed_splits_give_each_peer_few_classes(split: str, max_classes: int) -> None:
    resolved = problem(split=split, peers=10)
    assert sorted(np.concatenate(resolved.parts).tolist()) == list(range(8000))
    assert np.mean([len(class_counts(resolved, peer)) for peer in range(10)]) <= max_classes


def test_quantity_split_has_uneven_sizes() -> None:
    sizes = [len(part) for part in problem(split="quantity:alpha=0.3", peers=10).parts]
    assert (sum(sizes), max(sizes) > 3 * min(sizes)) == (8000, True)


def test_column_split_gives_each_peer_one_site(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(CSV)
    resolved = problem(data=str(file), target="price", split="column:name=site", peers=3)
    sites = [{*rows.table["site"].iloc[rows.positions]} for rows in (resolved.examples(peer).rows for peer in range(3))]
    assert [*map(len, sites), len(set().union(*sites))] == [1, 1, 1, 3]


def test_pooled_baseline_is_one_peer_with_union_of_partitions() -> None:
    assert [part.tolist() for part in problem(algorithm="pooled").parts] == [list(range(8000))]
    sampled = problem(samples=10)
    pooled = problem(samples=10, algorithm="pooled")
    assert pooled.parts[0].tolist() == sorted(set(np.concatenate(sampled.parts).tolist()))
    assert (pooled.peers, pooled.schedule.nodes, pooled.recipe.peers) == (1, 1, 4)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["alone", "fedavg"])
def test_local_only_and_fedavg_baselines_keep_partitions(algorithm: str) -> None:
    baseline, network = problem(algorithm=algorithm, alpha=0.5), problem(alpha=0.5)
    for baseline_part, network_part in zip(baseline.parts, network.parts, strict=True):
        assert baseline_part.tolist() == network_part.tolist()


@pytest.mark.slow
def test_sampled_test_set_does_not_depend_on_split() -> None:
    test = problem(test_samples=50).test
    assert test is not None
    assert len(test) == 50
    other_split_test = problem(test_samples=50, alpha=0.5).test
    assert other_split_test is not None
    assert other_split_test.fingerprint() == test.fingerprint()


def test_quadratic_data_has_known_optimum_and_one_group_per_peer() -> None:
    resolved = problem(data="quadratic:dim=3", model="mlp", seed=4, peers=5, samples=7)
    assert resolved.recipe.data == "quadratic:groups=5,seed=4,samples=7,dim=3"
    assert resolved.recipe.model == "point"
    assert [part.tolist() for part in resolved.parts[:2]] == [list(range(7)), list(range(7, 14))]
    assert resolved.loss is not None
    assert resolved.optimum is not None
    points = resolved.data.train.targets
    at_optimum = resolved.loss(points.mean(dim=0).expand(35, 3), points)
    assert float(at_optimum) == pytest.approx(resolved.optimum, rel=1e-6)
    assert resolved.objective is not None
    assert resolved.objective.lowest == resolved.optimum
    assert resolved.objective.excess(points.double().mean(dim=0).numpy()) < 1e-30


def test_optimum_is_unknown_for_uneven_partitions() -> None:
    uneven: dict[str, Any] = {"data": "quadratic:dim=3", "model": "mlp", "split": "quantity"}
    assert len({len(part) for part in problem(**uneven).parts}) > 1
    assert problem(**uneven).optimum is None
    assert problem(**uneven).objective is None
    assert problem(**uneven, algorithm="pooled").optimum is not None  # the pooled objective averages over samples


@pytest.mark.slow
def test_resolve_is_idempotent() -> None:
    for settings in ({"data": "quadratic:dim=3"}, {"alpha": 0.5}, {"topology": "complete", "samples": 10}):
        resolved = problem(**{"model": "mlp", **settings})
        resolved_twice = resolve(resolved.recipe)
        assert resolved_twice.recipe == resolved.recipe
        for second_part, first_part in zip(resolved_twice.parts, resolved.parts, strict=True):
            assert second_part.tolist() == first_part.tolist()


def test_custom_model_data_and_loss_are_used() -> None:
    inputs, targets = torch.randn(40, 3), torch.randint(0, 2, (40,))
    module = nn.Linear(3, 2)
    loss = nn.functional.cross_entropy
    resolved = resolve(Recipe(peers=4), model=module, train=(inputs, targets), loss=loss)
    built = resolved.build()
    assert built is not module
    assert torch.equal(built.weight, module.weight)
    assert (resolved.test, resolved.loss, resolved.recipe.model, resolved.recipe.data) == (None, loss, "own", "own")
    assert sum(len(part) for part in resolved.parts) == 40


def test_model_factory_builds_identical_weights_every_time() -> None:
    def build_linear(shape: tuple[int, ...], outputs: int) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(shape[1] * shape[2], outputs))

    state = torch.get_rng_state()
    resolved = resolve(Recipe(peers=2), model=build_linear)
    first, second = (next(resolved.build().parameters()) for _ in range(2))
    assert torch.equal(first, second)
    assert torch.equal(torch.get_rng_state(), state)


def test_custom_test_set_is_used_for_evaluation() -> None:
    train, test = (torch.randn(20, 3), torch.randn(20, 1)), (torch.randn(5, 3), torch.randn(5, 1))
    resolved = resolve(Recipe(peers=2, model="logistic"), train=train, test=test)
    assert resolved.test is not None
    assert (len(resolved.test), resolved.data.task) == (5, "regression")


@pytest.mark.slow
def test_custom_graph_is_stored_in_recipe() -> None:
    resolved = resolve(Recipe(peers=10), topology=nx.petersen_graph())
    assert len(resolved.schedule.at(0).edges) == 15
    from_recipe = resolve(resolved.recipe)
    assert from_recipe.schedule.at(0).edges == resolved.schedule.at(0).edges


@pytest.mark.slow
def test_topology_file_is_embedded_in_recipe(tmp_path: Path) -> None:
    file = tmp_path / "kite.toml"
    file.write_text('name = "kite"\nedges = [[0, 1], [1, 2], [2, 0], [2, 3]]\n')
    resolved = problem(topology=str(file))
    file.unlink()
    assert resolve(resolved.recipe).schedule.at(0).edges == ((0, 1), (0, 2), (1, 2), (2, 3))


def test_custom_mixing_weights_are_preserved() -> None:
    third = 1 / 3
    weights = tuple((i, j, third) for i in range(3) for j in range(3))
    custom = Topology("own", 3, ((0, 1), (0, 2), (1, 2)), weights=weights)
    assert resolve(Recipe(peers=3), topology=custom).schedule.at(0).weights is not None


def test_label_counts_sum_to_dataset_size() -> None:
    labels, counts = partition_class_counts(problem(alpha=0.3))
    assert (labels, counts.shape, int(counts.sum())) == (tuple("0123456789"), (4, 10), 8000)
    labels, counts = partition_class_counts(problem(data="quadratic", model="mlp"))
    assert (labels, counts.tolist()) == (("examples",), [[100]] * 4)


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("settings", "kind", "facts"),
    [
        ({"peers": 9000}, DataError, ("mnist10k", "8000 training samples", "9000 peers", "at most 8000")),
        ({"rounds": 0}, RecipeError, ("at least 1", "rounds")),
        ({"split": "shard"}, RecipeError, ("split 'shard'", "mean 'shards'", "auto, iid")),
        ({"split": "shards:of=2"}, RecipeError, ("shards", "option 'of'", "each")),
        ({"split": "shards:each=two"}, RecipeError, ("each", "shards", "'two'", "integer")),
        ({"split": "dirichlet"}, RecipeError, ("dirichlet:alpha=0.1",)),
        ({"split": "dirichlet:alpha=x"}, RecipeError, ("alpha", "dirichlet", "'x'")),
        ({"split": "dirichlet:alpha=1", "alpha": 0.1}, RecipeError, ("0.1", "dirichlet:alpha=1")),
        ({"split": "iid", "alpha": 0.1}, RecipeError, ("alpha", "Dirichlet", "iid")),
        (
            {"split": "column:name=site"},
            RecipeError,
            ("splitting", "column", ".csv", "'mnist10k'"),
        ),
        ({"data": "quadratic", "alpha": 0.1, "model": "mlp"}, DataError, ("alpha = 0", "split = shards")),
        ({"data": "quadratic", "model": "cnn"}, RecipeError, ("no input features", "'cnn'")),
        ({"data": "quadratic:groups=3", "model": "mlp"}, DataError, ("peers (4)", "groups")),
        ({"target": "x"}, RecipeError, ("target", ".csv", "'mnist10k'")),
        ({"test_samples": 5000}, DataError, ("test_samples", "5000", "mnist10k", "2000")),
        ({"model": "mpl"}, ModelError, ("mean mlp",)),
        ({"topology": "torus", "peers": 7}, TopologyError, ("torus", "7 peers", "6 or 8")),
        ({"topology": "rnig"}, TopologyError, ("mean 'ring'",)),
        ({"mixing": "magic"}, TopologyError, ("mixing method 'magic'",)),
        ({"model": "own"}, ModelError, ("model 'own'",)),
        ({"data": "own"}, RecipeError, ("Python object", "train=", "test=")),
    ],
)
def test_invalid_settings_are_rejected_with_fix(
    settings: dict[str, Any], kind: type[UsageError], facts: tuple[str, ...]
) -> None:
    with pytest.raises(kind) as raised:
        problem(**settings)
    assert mentions(raised.value, *facts)
    assert "\n" not in str(raised.value)


@pytest.mark.slow
def test_column_split_rejects_unknown_column_and_too_few_groups(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(CSV)
    with pytest.raises(RecipeError, match=naming("column:name=site", "rows", "site, size, price")):
        problem(data=str(file), target="price", split="column:name=sites")
    with pytest.raises(DataError, match=naming("3 groups", "4 partitions", "at most 3")):
        problem(data=str(file), target="price", split="column:name=site")


@pytest.mark.slow
def test_topology_size_mismatch_and_test_without_train_are_rejected() -> None:
    with pytest.raises(TopologyError, match=naming("10 nodes", "4 peers", "peers=10")):
        resolve(Recipe(peers=4), topology=nx.petersen_graph())
    with pytest.raises(RecipeError, match="test= was passed without train="):
        resolve(Recipe(), test=(torch.zeros(2, 3), torch.zeros(2, 1)))
