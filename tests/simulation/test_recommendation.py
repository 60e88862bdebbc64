"""Tests for recommending settings: candidates, validation folds, cost model, search and result."""

import time

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.errors import TopologyError, UsageError
from p2pfl.graphs.named import schedule
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.recommendation.recommend import RoundCostModel
from p2pfl.simulation.recommendation.search import SearchSpace, SettingsSearch
from p2pfl.simulation.recommendation.timing import TrialTiming, subsample_problem
from p2pfl.simulation.recommendation.topologies import select_topologies
from p2pfl.simulation.recommendation.trials import Trial, TrialConfig, hold_out_fold
from p2pfl.simulation.setup.resolve import resolve
from tests.support.messages import mentions

SMALL = {"data": "digits", "peers": 4, "model": "logistic", "rounds": 4, "workers": 1}


def topology_names(peers, requested=()):
    return [candidate.name for candidate in select_topologies(lambda name: schedule(name, peers, 0), peers, requested)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peers", "expected"),
    [
        (2, ["complete"]),
        (4, ["one-peer-exponential", "exponential", "complete"]),
        (16, ["one-peer-exponential", "base:k=4", "exponential-symmetric", "complete"]),
        (100, ["one-peer-exponential", "base:k=4", "exponential", "exponential-symmetric"]),
    ],
)
def test_candidate_topologies_trade_traffic_for_consensus(peers, expected):
    assert topology_names(peers) == expected


def test_only_requested_topologies_are_tried():
    assert topology_names(9, ("torus", "ring", "torus")) == ["ring", "torus"]
    with pytest.raises(TopologyError):
        topology_names(9, ("hypercube",))


def test_each_fold_holds_out_different_fifth_of_every_partition():
    problem = resolve(Recipe(**SMALL))
    held_out = []
    for fold in range(5):
        split = hold_out_fold(problem, fold)
        train_indices = np.concatenate(split.parts)
        assert [len(part) for part in problem.parts] == [360, 360, 359, 359]
        assert all(len(new) in (287, 288) for new in split.parts)
        held_out.append(np.setdiff1d(np.concatenate(problem.parts), train_indices))
        assert torch.equal(split.test.targets, problem.data.train.targets[torch.from_numpy(held_out[-1])])
    assert sorted(np.concatenate(held_out)) == list(range(1438))


@pytest.mark.slow
def test_grouped_folds_hold_out_entire_hospital():
    problem = resolve(Recipe(data="heart", peers=4, alpha=1.0, fold="1/4", model="logistic"))
    train = problem.data.train
    held_out = []
    for fold in range(3):
        split = hold_out_fold(problem, fold)
        remaining = train.held_by[torch.from_numpy(np.concatenate(split.parts))].unique()
        held_out += set(split.test.held_by.tolist())
        assert len(remaining) == 2
        assert not set(remaining.tolist()) & set(split.test.held_by.tolist())
    assert sorted(held_out) == sorted(train.held_by.unique().tolist())
    assert hold_out_fold(problem, 3) is None


@pytest.mark.slow
def test_resumed_trial_matches_uninterrupted_trial():
    problem = hold_out_fold(resolve(Recipe(**SMALL)), 0)
    choice = TrialConfig("ring", "quasi-global-momentum", "quantize:bits=8", 0.1)
    resumed, uninterrupted = Trial(choice, [problem], 4), Trial(choice, [problem], 4)
    for rounds in (1, 3, 4):
        assert resumed.train(rounds, lambda: False)
    assert uninterrupted.train(4, lambda: False)
    assert list(resumed.scores) == [1, 3, 4]
    assert resumed.score == uninterrupted.score > 0.5
    assert resumed.bytes_per_round == uninterrupted.bytes_per_round


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("choice", "busiest"),
    [
        (TrialConfig("ring", "gossip", "none", 0.1), 2),
        (TrialConfig("star", "gossip", "quantize:bits=8", 0.1), 7),
        (TrialConfig("one-peer-exponential", "quasi-global-momentum", "none", 0.1), 1),
        (TrialConfig("exponential", "gradient-tracking", "none", 0.1), 3),
    ],
)
def test_cost_model_matches_simulated_bytes_and_time(choice, busiest):
    settings = {**SMALL, "peers": 8, "steps": 3, "topology": choice.topology, "engine": "event"}
    method = {"algorithm": choice.algorithm, "compressor": choice.compressor}
    # The cost model divides a peer's bandwidth among its neighbors, but each simulated edge has its own bandwidth.
    run = p2pfl.simulate(settings, **method, latency="0.5", bandwidth=str(0.2 / busiest), progress=False)
    candidates = select_topologies(lambda name: schedule(name, 8, 0), 8, (choice.topology,))
    costs = RoundCostModel(run.layout, candidates, steps=3, step_s=0.01, bandwidth=0.2, latency=0.5)
    assert 4 * costs.round_s(choice) == pytest.approx(run.summary["simulated_s"], rel=0.01)
    assert 4 * costs.bytes_per_round(choice) == pytest.approx(run.summary["bytes_sent"], rel=0.002)


@pytest.mark.exhaustive
def test_cost_model_with_overlap_takes_longer_of_training_and_exchange():
    settings = {**SMALL, "peers": 8, "steps": 30, "topology": "ring", "engine": "event", "overlap": True}
    run = p2pfl.simulate(settings, latency="0.02", bandwidth="0.01", progress=False)
    candidates = select_topologies(lambda name: schedule(name, 8, 0), 8, ("ring",))
    costs = RoundCostModel(run.layout, candidates, steps=30, step_s=0.01, bandwidth=0.02, latency=0.02, overlap=True)
    # Four rounds take five exchanges: the initial models are sent first, and the final models are sent at the end.
    assert 5 * costs.round_s(TrialConfig("ring", "gossip", "none", 0.1)) == pytest.approx(run.summary["simulated_s"])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ring", "exponential", "one-peer-exponential"])
def test_noise_floor_matches_round_by_round_mixing(name):
    topologies, identity = schedule(name, 8, 0), np.eye(8)
    centering, covariance = identity - 1 / 8, np.zeros((8, 8))
    distances = []
    for round in range(300):
        adjacency = identity.copy()
        for sender, receiver in topologies.at(round).arc_array:
            adjacency[receiver, sender] = 1
        mixing = adjacency / adjacency.sum(axis=1, keepdims=True)  # all peers have the same degree
        covariance = mixing @ (covariance + identity) @ mixing.T
        distances.append(np.trace(centering @ covariance @ centering) / 8)
    (candidate,) = select_topologies(lambda name: schedule(name, 8, 0), 8, (name,))
    assert candidate.noise_floor == pytest.approx(np.mean(distances[-30:]), rel=1e-9)


@pytest.mark.exhaustive
def test_recommended_recipe_achieves_predicted_score_and_traffic():
    result = p2pfl.recommend(SMALL, alpha=0.1, lr=0.3)
    run = p2pfl.simulate(result.recipe, progress=False)
    assert run.summary["accuracy"]["mean"] == pytest.approx(result.score, abs=0.08)
    assert run.summary["bytes_sent"] == pytest.approx(4 * result.bytes_per_round, rel=0.05)
    assert result.trials[0]["rounds"] == result.tried_rounds == 4
    assert 0.01 < result.error < 0.05
    assert result.commands[0].startswith("p2pfl simulate --data digits --peers 4 --topology ")


@pytest.mark.slow
def test_commands_include_all_recipe_settings(tmp_path):
    file = tmp_path / "recipe.toml"
    file.write_text('data = "digits"\npeers = 4\nalpha = 0.1\nmodel = "logistic"\noverlap = true\nbatched = false\n')
    simulated, live = p2pfl.recommend(
        file, algorithm="gossip", compressor="none", lr=0.3, stopped=lambda: True
    ).commands
    assert simulated == (
        "p2pfl simulate --data digits --peers 4 --topology complete --overlap --model logistic --lr 0.3 --alpha 0.1 "
        "--no-batched"
    )
    assert live == (
        "p2pfl start --data digits --part 1/4 --min-peers 4 --topology complete --overlap --rounds 15 --model logistic "
        "--lr 0.3 --alpha 0.1"
    )


def search_space(*topologies, **overrides):
    """Build a search space for 4 peers and 4 rounds."""
    defaults = {
        "algorithms": ("gossip",),
        "compressors": ("none",),
        "learning_rates": (0.5,),
        "non_iid_algorithms": (),
        "tolerance": 0.01,
    }
    return SearchSpace(
        topologies=select_topologies(lambda name: schedule(name, 4, 0), 4, topologies),
        rounds=lambda choice: 4,
        deadline=time.monotonic() + 60,
        stopped=lambda: False,
        log=lambda text: None,
        **{**defaults, **overrides},
    )


@pytest.mark.exhaustive
def test_learning_rate_reached_from_both_sides_is_tried_once():
    problem = resolve(Recipe(**SMALL, steps=2))
    result = SettingsSearch(problem, search_space("ring", "ring", learning_rates=(0.5, 1.0, 2.0, 4.0, 8.0))).run()
    tried = [trial.choice for trial in result.trials]
    assert result.complete
    assert len(tried) == len(set(tried))


@pytest.mark.exhaustive
def test_non_iid_algorithm_is_tried_when_sparse_topology_is_worse():
    problem = resolve(Recipe(**SMALL, steps=2))
    unreachable = -1.0  # a negative tolerance that no sparser topology can meet
    result = SettingsSearch(
        problem, search_space("exponential", "chain", "complete", non_iid_algorithms=("d2",), tolerance=unreachable)
    ).run()
    tried = [(trial.choice.topology, trial.choice.algorithm) for trial in result.trials]
    assert tried == [("complete", "gossip"), ("exponential", "gossip")]
    result = SettingsSearch(
        problem, search_space("chain", "complete", non_iid_algorithms=("exact-diffusion",), tolerance=unreachable)
    ).run()
    tried = [(trial.choice.topology, trial.choice.algorithm) for trial in result.trials]
    assert tried == [("complete", "gossip"), ("chain", "gossip"), ("chain", "exact-diffusion")]
    assert result.choice.topology == "complete"


@pytest.mark.exhaustive
def test_explicit_settings_are_preserved():
    result = p2pfl.recommend(
        SMALL, algorithm="exact-diffusion", lr=0.2, compressor="none", topologies=["ring"], limit_s=20
    )
    assert result.settings == {
        "topology": "ring",
        "algorithm": "exact-diffusion",
        "compressor": "none",
        "lr": 0.2,
        "rounds": 4,
    }


@pytest.mark.exhaustive
def test_algorithm_with_built_in_topology_keeps_it():
    result = p2pfl.recommend(SMALL, algorithm="moshpit", lr=0.3, compressor="none", limit_s=5)
    assert result.settings["topology"] == "moshpit:dims=2"


@pytest.mark.exhaustive
def test_recommend_supports_custom_algorithm(tmp_path):
    (tmp_path / "mine.py").write_text("from p2pfl.averaging.algorithms.gossip import gossip as mine\n")
    result = p2pfl.recommend(SMALL, algorithm=f"{tmp_path}/mine.py:mine", lr=0.3, topologies=["ring"], limit_s=5)
    assert result.settings["algorithm"].endswith("mine.py:mine")
    assert result.score > 0.5


@pytest.mark.exhaustive
def test_requested_engine_is_preserved():
    result = p2pfl.recommend(SMALL, engine="event", algorithm="gossip", compressor="none", lr=0.3, topologies=["ring"])
    assert result.score > 0.5
    assert result.recipe.engine == "event"


@pytest.mark.exhaustive
def test_learning_rate_candidates_depend_on_optimizer():
    result = p2pfl.recommend(SMALL, optimizer="adam", algorithm="gossip", topologies=["ring"], limit_s=10)
    assert result.score > 0.4
    assert {trial["lr"] for trial in result.trials} >= {0.0003, 0.001, 0.003, 0.01}
    assert "--optimizer adam" in result.commands[0]


@pytest.mark.exhaustive
def test_recommend_does_not_need_test_set():
    data = p2pfl.load_data("digits").train
    result = p2pfl.recommend(train=(data.inputs, data.targets), peers=2, rounds=2, lr=0.3, model="logistic", limit_s=10)
    assert result.score > 0.5
    assert result.commands == ()


@pytest.mark.slow
def test_immediate_stop_returns_theory_based_recommendation():
    start_time = time.monotonic()
    result = p2pfl.recommend(SMALL, peers=16, stopped=lambda: True)
    assert time.monotonic() - start_time < 30
    assert (result.score, result.complete, result.trials) == (None, False, ())
    assert result.settings["topology"] == "complete"


def test_too_few_samples_explains_why_no_trial_ran():
    result = p2pfl.recommend(train=(torch.randn(12, 3), torch.arange(12) % 2), peers=4, rounds=2, limit_s=5)
    assert result.score is None
    assert mentions(result.reasons[0], "5 or more samples")


@pytest.mark.exhaustive
def test_rounds_fit_time_budget_on_slow_links():
    result = p2pfl.recommend(SMALL, peers=8, lr=0.3, seconds=10, bandwidth=0.01, latency=0.1, limit_s=15)
    assert result.recipe.rounds <= 4
    assert result.round_s * result.recipe.rounds <= 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({"peers": 1}, "at least 2 peers"),
        ({"algorithm": "pooled"}, "pooled is a baseline.*Remove the algorithm"),
        ({"limit_s": 0}, "limit_s .*positive.*got 0"),
        ({"bandwidth": -1.0}, "bandwidth .*non-negative"),
        ({"latency": float("inf")}, "latency .*got inf"),
        ({"latency": "0.1"}, "latency .*number, got '0.1'"),
        ({"seconds": 1.0, "latency": 0.5}, "a round takes at least 1.6 s"),
        ({"algorithm": "d2", "topologies": ["ring"]}, "d2 diverges on topology ring"),
    ],
)
def test_invalid_requests_are_rejected(settings, pattern):
    with pytest.raises(UsageError, match=pattern):
        p2pfl.recommend(Recipe(**SMALL), **settings)


def test_subsampling_reduces_trial_data():
    problem = subsample_problem(hold_out_fold(resolve(Recipe(**SMALL)), 0), 0.25)
    assert [len(part) for part in problem.parts] == [72, 72, 72, 72]
    assert len(problem.test) == 200


def test_search_time_estimate_sums_startups_and_rounds():
    assert TrialTiming(start_s=0.1, round_s=0.5).estimate_search_s(10) == pytest.approx(25 * 0.1 + 9 * 10 * 0.5)
