"""Tests for the robust aggregation rules, on small examples and against the byzfl package."""

import numpy as np
import numpy.typing as npt
import pytest
import torch

from p2pfl.averaging.robust.apply import aggregate_rows, aggregate_vectors
from p2pfl.averaging.robust.named import make_rule
from p2pfl.averaging.robust.registry import RULES
from p2pfl.averaging.robust.rule import Rule
from p2pfl.errors import RecipeError
from p2pfl.recipe.recipe import NetworkRecipe
from tests.support.messages import mentions, naming

Array = npt.NDArray[np.float64]


def build_rule(spec: str) -> Rule:
    rule = make_rule(spec)
    assert rule is not None
    return rule


def aggregate(spec: str, *models: list[float], weights: list[float] | None = None, round: int = 0) -> list[float]:
    """Return the aggregate computed by a peer that holds the first model and receives the others."""
    local, *others = (torch.tensor(model, dtype=torch.float64) for model in models)
    local_weight, *neighbor_weights = weights or [1 / len(models)] * len(models)
    out = torch.empty_like(local)

    def loss(model: torch.Tensor) -> float:
        return float((model - 1).abs().sum())  # the optimum is 1

    aggregate_vectors(
        build_rule(spec), local, local_weight, list(zip(neighbor_weights, others, strict=True)), out, round, loss
    )
    return [round_to_9_digits(value) for value in out.tolist()]


def round_to_9_digits(value: float) -> float:
    return round(value, 9)


FOUR_MODELS = ([0.0], [1.0], [2.0], [9.0])
SIX_MODELS = ([0.0], [1.0], [1.5], [2.0], [9.0], [9.5])


@pytest.mark.parametrize(
    ("spec", "models", "expected"),
    [
        ("trimmed-mean:attackers=1", FOUR_MODELS, 1.5),
        ("median", FOUR_MODELS, 1.5),
        ("median", (*FOUR_MODELS, [1.2]), 1.2),
        ("krum:attackers=1", SIX_MODELS, 2.0),  # score of 0.25 + 1 + 4 + 49 for its four nearest; 1.5 scores 59
        ("multi-krum:attackers=1", SIX_MODELS, 2.7),  # drops 9.5, which has the worst score
        ("geometric-median", ([1.0], [1.1], [0.9], [-1000.0], [-1000.0]), 0.9),
        ("clip:attackers=1,radius=2", FOUR_MODELS, (1 + 2 + 2) / 4),
        ("clip:attackers=1", ([0.0], [3.0], [4.0], [99.0]), (2.5 * 3) / 4),  # √((9 + 16) / 4)
        ("balance:gamma=1", ([2.0], [1.0], [3.0], [9.0]), (2 * 2 + 1 + 3) / 4),
        ("ubar:attackers=1", ([0.0], [1.5], [3.0], [9.0]), 0 / 4 + 3 / 4 * 1.5),
        ("nnm+trimmed-mean:attackers=1", ([0.0], [1.0], [2.0], [9.0]), 1.0),  # means of the three nearest: 1, 1, 1, 4
    ],
)
def test_rule_matches_hand_computed_result(spec: str, models: tuple[list[float], ...], expected: float) -> None:
    assert aggregate(spec, *models) == [round_to_9_digits(expected)]


def test_trimming_is_coordinate_wise() -> None:
    assert aggregate("trimmed-mean:attackers=1", [0.0, 9.0], [1.0, 5.0], [2.0, 4.0], [9.0, 0.0]) == [1.5, 4.5]


def test_weights_are_renormalized_over_retained_models() -> None:
    weights = [0.4, 0.3, 0.2, 0.1]
    assert aggregate("trimmed-mean:attackers=1", *FOUR_MODELS, weights=weights) == [1.4]  # (0.3 · 1 + 0.2 · 2) / 0.5
    assert aggregate("multi-krum:attackers=1", *SIX_MODELS, weights=[0.5, 0.1, 0.1, 0.1, 0.1, 0.1]) == [1.5]


def test_balance_threshold_decays_over_rounds() -> None:
    models = ([2.0], [3.5], [2.5], [2.0])
    assert aggregate("balance:gamma=1,kappa=1,rounds=10", *models, round=0) == [2.5]
    assert aggregate("balance:gamma=1,kappa=1,rounds=10", *models, round=10) == [2.125]  # 2 / e < 1.5
    # a distance of 0.5 is still accepted
    assert aggregate("balance:gamma=1,kappa=1,rounds=10", *models, round=99) == [2.125]


def test_balance_threshold_decay_defaults_to_run_length() -> None:
    models = ([2.0], [3.5], [2.5], [2.0])
    for spec, rounds, expected in (
        ("balance:gamma=1", 10, [2.125]),
        ("balance:gamma=1", 20, [2.5]),  # 2 / √e < 1.5 < 2 / √√e
        ("balance:gamma=1,rounds=10", 20, [2.125]),
        ("balance:gamma=1", 0, [2.5]),  # unlimited rounds
    ):
        recipe = NetworkRecipe(robust=spec, rounds=rounds, topology="complete")
        assert recipe.method.rule is not None
        local, *others = (torch.tensor(model, dtype=torch.float64) for model in models)
        out = torch.empty_like(local)
        aggregate_vectors(recipe.method.rule, local, 0.25, [(0.25, other) for other in others], out, 5)
        assert out.tolist() == expected, (spec, rounds)


def test_balance_resists_two_colluding_neighbors_with_or_without_nnm() -> None:
    assert aggregate("balance", [1.0], [50.0], [50.0]) == [1.0]
    assert aggregate("nnm+balance", [1.0], [50.0], [50.0]) == [1.0]


def test_ubar_uses_best_neighbor_if_none_beats_local_model() -> None:
    assert aggregate("ubar:attackers=1", [1.0], [2.0], [3.0], [9.0]) == [0.25 + 0.75 * 2]


def test_ubar_keeps_local_model_if_all_neighbor_losses_are_nan() -> None:
    local, out = torch.tensor([1.0]), torch.empty(1)
    others = [(0.25, torch.tensor([value])) for value in (2.0, 3.0, 4.0)]
    aggregate_vectors(
        build_rule("ubar"), local, 0.25, others, out, 0, lambda model: 0.0 if model == 1 else float("nan")
    )
    assert out.tolist() == [1.0]


NO_ATTACKER_SPECS = [f"{before}{name}:attackers=0" for name in RULES if name != "balance" for before in ("", "nnm+")]


@pytest.mark.parametrize("spec", [*NO_ATTACKER_SPECS, "balance:gamma=1e9", "clip:radius=1e9"])
@pytest.mark.parametrize("seed", range(5))
def test_rule_without_attackers_equals_weighted_mean(spec: str, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    models = torch.randn((4 + seed * 2, 7), generator=generator, dtype=torch.float64)
    weights = torch.rand(len(models), generator=generator, dtype=torch.float64)
    weights /= weights.sum()
    mixed = aggregate(spec, *models.tolist(), weights=weights.tolist())
    assert mixed == pytest.approx((weights @ models).tolist(), abs=1e-8)


def is_krum_tie(models: Array, attackers: int, selected: int) -> bool:
    """Return whether Krum's last selected model ties with the next one, so that either choice is valid."""
    squares = ((models[:, None] - models[None]) ** 2).sum(axis=2)
    scores = np.sort(np.sort(squares, axis=1)[:, : len(models) - attackers].sum(axis=1))
    return bool(np.isclose(scores[selected - 1], scores[selected], rtol=1e-9, atol=0))


@pytest.mark.exhaustive
@pytest.mark.parametrize("mixed_before", [False, True])
@pytest.mark.parametrize("name", ["trimmed-mean", "median", "krum", "multi-krum", "geometric-median"])
def test_rule_matches_byzfl_on_1000_random_inputs(name: str, mixed_before: bool) -> None:
    import byzfl  # imported here because it takes seconds

    rng = np.random.default_rng(len(name))
    for _ in range(100):
        attackers = int(rng.integers(1, 5))
        count = 1 + 2 * attackers + 2 + int(rng.integers(0, 6))
        size, scale = int(rng.integers(2, 40)), rng.choice([0.01, 1, 100])
        inputs = scale * rng.standard_normal((10, count, size)) + rng.standard_normal(size)
        reference = {
            "trimmed-mean": byzfl.TrMean(attackers),
            "median": byzfl.Median(),
            "krum": byzfl.Krum(attackers),
            "multi-krum": byzfl.MultiKrum(attackers),
            "geometric-median": byzfl.GeometricMedian(nu=1e-6, T=32),
        }[name]
        out = torch.empty((10, size), dtype=torch.float64)
        vectors, sources = torch.from_numpy(inputs).flatten(0, 1), torch.arange(10 * count).view(10, count)
        rule = build_rule(f"{'nnm+' * mixed_before}{name}:attackers={attackers}")
        aggregate_rows(rule, vectors, sources, torch.full((10, count), 1 / count), out)
        for models, actual in zip(inputs, out.numpy(), strict=True):
            premixed = byzfl.NNM(attackers)(models) if mixed_before else models
            start = premixed.mean(axis=0) if name == "geometric-median" else 0.0  # byzfl starts iterating at 0
            expected = reference(premixed - start) + start
            if np.abs(actual - expected).max() > 1e-6:
                assert mixed_before
                assert "krum" in name
                assert is_krum_tie(premixed, attackers, 1 if name == "krum" else count - attackers)


@pytest.mark.parametrize(
    ("spec", "neighbors", "facts"),
    [
        (
            "trimmed-mean",
            2,
            ("trimmed-mean", "1 attacker", "3 neighbors", "only 2", "more edges", "robust mean"),
        ),
        (
            "krum:attackers=3",
            7,
            ("krum", "3 attackers", "8 neighbors", "only 7", "more edges", "fewer attackers", "robust mean"),
        ),
        ("krum:attackers=3", 8, ()),
        ("krum", 3, ("krum", "1 attacker", "4")),
        ("nnm+median:attackers=2", 3, ("median", "2 attackers", "4")),
        ("median:attackers=0", 2, ()),
        ("trimmed-mean", 0, ()),
        ("balance", 2, ()),
        ("nnm+balance", 2, ("nnm+balance", "1 attacker", "3 neighbors", "only 2")),
        ("nnm+balance", 3, ()),
    ],
)
def test_too_few_neighbors_error_suggests_fix(spec: str, neighbors: int, facts: tuple[str, ...]) -> None:
    message = build_rule(spec).objection(neighbors)
    assert mentions(message, *facts)
    assert bool(message) == bool(facts)


@pytest.mark.parametrize(("spec", "neighbors", "least"), [("median", 2, 4), ("krum", 3, 5), ("krum:attackers=3", 7, 9)])
def test_error_suggests_more_peers_if_graph_is_complete(spec: str, neighbors: int, least: int) -> None:
    rule = build_rule(spec)
    assert mentions(rule.objection(neighbors, neighbors + 1), f"{least} peers", "topology complete")
    assert not rule.objection(least - 1, least)
    assert mentions(rule.objection(neighbors, least), "more edges")


@pytest.mark.parametrize("name", RULES)
def test_rule_assumes_max_tolerable_attackers_by_default(name: str) -> None:
    assert build_rule(name).attackers(8) == (3 if "krum" in name else 4)
    assert [neighbors for neighbors in range(4, 30) if build_rule(name).objection(neighbors)] == []


@pytest.mark.parametrize(
    ("spec", "facts"),
    [
        ("krumm", ("mean 'krum'",)),
        ("nnm+mean", ("rule 'mean'",)),
        ("trimmed-mean:attackers=-1", ("attackers", "negative", "got -1")),
        ("clip:radius=-1", ("radius", "negative", "got -1")),
        ("balance:gamma=0", ("gamma=0",)),
        ("geometric-median:steps=0", ("steps=0",)),
    ],
)
def test_invalid_rule_spec_is_rejected(spec: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError, match=naming(*facts)):
        make_rule(spec)


def test_mean_spec_returns_no_rule() -> None:
    assert make_rule("mean") is None
