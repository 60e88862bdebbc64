"""Tests for partial participation, and for topologies that see the clients or each round's models."""

import networkx as nx
import numpy as np
import pytest
import torch
from scipy.stats import norm
from torch import nn

import p2pfl
from p2pfl.errors import RecipeError, TopologyError, UsageError
from p2pfl.live.processes.pool import consensus_distance_from_files
from tests.support.messages import naming

SIZES = [3, 4, 5, 6, 7, 8]
_DRAWS = torch.Generator().manual_seed(0)
CLIENTS = {f"c{size}": (torch.randn(size, 2, generator=_DRAWS), torch.arange(size) % 2) for size in SIZES}
SETTINGS = {"clients": CLIENTS, "model": "logistic", "dtype": "float64", "batch_size": 8, "lr": 0.5, "rounds": 4}
SHIFT = np.roll(np.eye(6), 1, axis=1)
RING = (np.eye(6) + SHIFT + SHIFT.T) / 3


def train_one_step(run, vectors, peers):
    """Return the models and losses after a full-batch step of plain PyTorch by the given peers."""
    vectors, losses = vectors.clone(), np.full(6, np.nan)
    for peer in peers:
        model, (x, y) = run.problem.build(), CLIENTS[run.peers[peer]]
        nn.utils.vector_to_parameters(vectors[peer], model.parameters())
        loss = nn.functional.cross_entropy(model(x.double()), y)
        gradient = nn.utils.parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()]))
        vectors[peer], losses[peer] = vectors[peer] - 0.5 * gradient, loss.item()
    return vectors.detach(), losses


def initial_vectors(run):
    return nn.utils.parameters_to_vector(run.problem.build().parameters()).detach().repeat(6, 1)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["matrix", "event"])
@pytest.mark.parametrize(
    ("settings", "weights"),
    [
        ({"topology": "ring"}, RING),
        ({"topology": (np.eye(6) + SHIFT) / 2}, (np.eye(6) + SHIFT) / 2),
        ({"topology": "ring", "weighting": "examples"}, RING * np.minimum(1, np.divide.outer(SIZES, SIZES).T)),
        ({"topology": "ring", "share": "*"}, RING),
    ],
)
def test_absent_peers_keep_their_models_and_count_as_missing_neighbors(engine, settings, weights):
    run = p2pfl.simulate(**SETTINGS, **settings, participation=0.5, engine=engine)
    vectors, drawn = initial_vectors(run), set()
    for _, rows in run.metrics.groupby("round"):
        takes_part = rows["steps"].to_numpy() > 0
        assert takes_part.sum() == 3
        drawn.add(tuple(takes_part))
        matrix = weights * np.outer(takes_part, takes_part) * (1 - np.eye(6))
        matrix += np.diag(1 - matrix.sum(axis=1))
        vectors = torch.from_numpy(matrix) @ train_one_step(run, vectors, np.flatnonzero(takes_part))[0]
    assert len(drawn) > 1
    torch.testing.assert_close(run.vectors, vectors, rtol=0, atol=1e-12)


@pytest.mark.exhaustive
def test_auto_chooses_settings_that_allow_participation():
    run = p2pfl.simulate(data="digits", model="auto", peers=4, rounds=2, participation=0.5)
    assert (run.metrics["steps"] > 0).sum() == 2 * 2


@pytest.mark.exhaustive
def test_epsilon_counts_only_the_rounds_in_which_a_peer_trained(tmp_path):
    settings = {
        **SETTINGS,
        "noise": 2.0,
        "dp_unit": "peer",
        "topology": "ring",
        "test": CLIENTS["c8"],
        "evaluate_every": 1,
    }
    epsilon_after = p2pfl.simulate(**settings).metrics.groupby("round")["epsilon"].max().to_numpy()
    p2pfl.simulate(**{**settings, "rounds": 2}, participation=0.5, out=tmp_path)
    metrics = p2pfl.simulate(**settings, participation=0.5, out=tmp_path, resume=True).metrics
    trained = metrics[metrics["steps"] > 0]
    assert len(trained) == 4 * 3
    assert trained["epsilon"].to_numpy() == pytest.approx(epsilon_after[trained.groupby("peer").cumcount()], rel=1e-5)


def gaussian_delta(epsilon, noise, releases):
    """Return the exact delta of composed Gaussian mechanisms with sensitivity 1 (Balle and Wang, 2018, theorem 8)."""
    shift = releases**0.5 / noise
    return norm.cdf(shift / 2 - epsilon / shift) - np.exp(epsilon) * norm.cdf(-shift / 2 - epsilon / shift)


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [{}, {"common_model": True}, {"test": None}, {"participation": 0.2, "seed": 1}])
def test_reported_epsilon_is_that_of_the_peer_with_the_most_rounds(settings, tmp_path):
    private = {"noise": 2.0, "steps": 1, "test": CLIENTS["c8"], "participation": 0.5, "rounds": 6}
    settings = SETTINGS | private | settings  # each step uses all of a peer's samples
    frame = p2pfl.sweep(settings, {"topology": ["ring"]}, out=tmp_path / "sweep", workers=1)
    p2pfl.simulate(**settings | {"rounds": 5}, out=tmp_path / "run")
    run = p2pfl.simulate(**settings, out=tmp_path / "run", resume=True)
    rounds = (run.metrics["steps"] > 0).groupby(run.metrics["peer"]).sum()
    assert rounds.min() < rounds.max()
    epsilon = run.summary["metrics"]["epsilon"]
    assert frame["epsilon"].tolist() == [epsilon]
    assert gaussian_delta(epsilon, 2.0, rounds.max()) <= run.recipe.delta
    every_round = p2pfl.simulate(**settings | {"participation": 1.0, "rounds": int(rounds.max())})
    assert epsilon == every_round.summary["metrics"]["epsilon"]


@pytest.mark.exhaustive
def test_tracker_gets_the_largest_epsilon():
    logged = {}
    private = {"noise": 2.0, "dp_unit": "peer", "test": CLIENTS["c8"], "participation": 0.5}
    run = p2pfl.simulate(**SETTINGS | private, track=lambda run: logged.__setitem__)
    assert logged[4]["epsilon"] == pytest.approx(run.summary["metrics"]["epsilon"])


@pytest.mark.slow
def test_participants_depend_only_on_the_seed():
    def steps(**settings):
        return p2pfl.simulate(**SETTINGS, participation=0.3, **settings).metrics["steps"].tolist()

    assert steps(topology="ring") == steps(topology="star", compressor="quantize") != steps(seed=1)


@pytest.mark.parametrize("setting", [{"algorithm": "gradient-tracking"}, {"robust": "median"}, {"overlap": True}])
def test_participation_rejects_methods_that_need_every_peer(setting):
    with pytest.raises(RecipeError, match=naming("participation", *setting)):
        p2pfl.simulate(**SETTINGS, participation=0.5, **setting)


@pytest.mark.slow
def test_function_sees_names_sizes_and_label_counts(tmp_path):
    seen = {}

    def around_largest(label_counts, sizes, names):
        seen.update(counts=label_counts.tolist(), sizes=sizes.tolist())
        return nx.star_graph([names[sizes.argmax()], *names[:-1]])

    run = p2pfl.simulate(**SETTINGS, topology=around_largest, out=tmp_path)
    assert seen == {"counts": [[-(-size // 2), size // 2] for size in SIZES], "sizes": SIZES}
    assert run.edges["to"].mode()[0] == "c8"
    assert p2pfl.load_topology(tmp_path / "topology.toml").degree(5) == 5


@pytest.mark.slow
def test_parameter_with_a_default_stays_an_option():
    run = p2pfl.simulate(**SETTINGS, topology=lambda n, sizes=2: nx.circulant_graph(n, [1, sizes]))
    assert run.metrics["neighbors"].unique().tolist() == [4]


HALVES = p2pfl.Topology("halves", 6, [(0, 1), (2, 3), (3, 4), (4, 5)])
BRIDGE = p2pfl.Topology("bridge", 6, [(1, 2)])


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "count"),
    [
        (HALVES, 1),
        (HALVES.to_networkx(), 1),
        (np.eye(6), 1),
        (lambda sizes: HALVES, 1),
        (lambda round: HALVES, 1),
        (lambda round: np.eye(6), 1),
        (p2pfl.Schedule("turns", 6, 2, lambda round: HALVES), 1),
        (p2pfl.Schedule("turns", 6, None, lambda round: HALVES), 1),
        (p2pfl.Schedule("turns", 6, 2, lambda round: BRIDGE if round else HALVES), 0),
        (lambda round: BRIDGE if round else HALVES, 0),
        ("ring", 0),
    ],
)
def test_graphs_that_never_connect_all_peers_get_one_warning(topology, count, caplog):
    run = p2pfl.simulate(**SETTINGS, topology=topology, references=["alone"])
    assert sum("disconnected" in text for text in caplog.messages) == count
    assert sum("disconnected" in text for text in run.summary["warnings"]) == count


def pair_extremes(losses):
    """Return the matrix that averages only the peers with the lowest and the highest loss."""
    matrix, pair = np.eye(6), [np.argmin(losses), np.argmax(losses)]
    matrix[np.ix_(pair, pair)] = 0.5
    return matrix


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"share": "*"}, pytest.param({"workers": 2}, marks=pytest.mark.exhaustive)])
def test_adaptive_function_sees_the_trained_models_and_losses_of_its_round(settings):
    seen = []

    def adaptive(round, vectors, models, losses):
        assert torch.equal(vectors[2], nn.utils.parameters_to_vector(models[2].parameters()))
        seen.append((round, vectors, losses))
        return pair_extremes(losses)

    run = p2pfl.simulate(**SETTINGS, **settings, topology=adaptive)
    vectors = initial_vectors(run)
    assert [round for round, *_ in seen] == [0, 1, 2, 3]
    for _, seen_vectors, seen_losses in seen:
        vectors, losses = train_one_step(run, vectors, range(6))
        torch.testing.assert_close(seen_vectors, vectors, rtol=0, atol=1e-12)
        assert seen_losses == pytest.approx(losses)
        vectors = torch.from_numpy(pair_extremes(losses)) @ vectors
    torch.testing.assert_close(run.vectors, vectors, rtol=0, atol=1e-12)
    assert len(run.edges) == 2 * 4


@pytest.mark.slow
def test_adaptive_run_resumes_exactly(tmp_path):
    whole = p2pfl.simulate(**SETTINGS, topology=pair_extremes)
    p2pfl.simulate(**{**SETTINGS, "rounds": 2}, topology=pair_extremes, out=tmp_path)
    resumed = p2pfl.simulate(**SETTINGS, topology=pair_extremes, out=tmp_path, resume=True)
    assert torch.equal(whole.vectors, resumed.vectors)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"latency": 1}, ("all peers", "matrix")),
        ({"algorithm": "d2"}, ("d2", "static")),
        ({"overlap": True}, ("overlap",)),
    ],
)
def test_adaptive_topology_is_rejected_where_it_has_no_meaning(settings, facts):
    with pytest.raises(UsageError, match=naming(*facts)):
        p2pfl.simulate(**SETTINGS, topology=pair_extremes, **settings)


@pytest.mark.parametrize(("topology", "fact"), [("stl-fw:k=3", "topology save"), (pair_extremes, "simulation")])
def test_live_peers_reject_topologies_that_need_all_data(topology, fact):
    with pytest.raises(TopologyError, match=fact):
        p2pfl.Peer("alice", nn.Linear(2, 2), CLIENTS["c4"], topology=topology)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_consensus_distance_covers_only_parameters(engine, tmp_path):
    def normalized():
        return nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))

    run = p2pfl.simulate(**SETTINGS | {"model": normalized}, buffers="mix", engine=engine, out=tmp_path)
    weights = torch.stack([nn.utils.parameters_to_vector(run.model(peer).parameters()).detach() for peer in run.peers])
    expected = pytest.approx(float((weights - weights.mean(0)).square().sum(1).mean()))
    assert run.summary["consensus_distance"] == expected
    assert (
        consensus_distance_from_files([tmp_path / "models" / f"{name}.safetensors" for name in run.peers]) == expected
    )
