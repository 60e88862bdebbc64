"""Tests for the algorithms' pure functions, driven by a minimal float64 matrix engine."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import count, cycle, islice

import numpy as np
import pytest
import torch

from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, Memory, Shares, StepCorrection, Tensor
from p2pfl.averaging.algorithms.named import ALGORITHMS, make_algorithm
from p2pfl.errors import RecipeError
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.named import build, schedule
from p2pfl.graphs.spectra import spectral_gap
from tests.support import golden_algorithms as golden
from tests.support.golden_algorithms import Array, Gradient
from tests.support.messages import naming

NODES, ROUNDS, LR = 9, 200, 0.1
Exchange = Callable[[Shares], tuple[Shares, Shares]]  # local shares → (shares as neighbors know them, mixed shares)


def mixing_matrices(spec: str) -> Array:
    """Return the mixing matrices of one period, with shape [period, n, n]."""
    topologies = schedule(spec, NODES)
    return np.stack([mixing_matrix(topologies.at(round)) for round in range(topologies.period or 1)])


def push_weights(arcs: Sequence[tuple[int, int]]) -> Array:
    """Return column-stochastic weights: each node splits its value evenly between itself and its receivers."""
    adjacency = np.eye(NODES)
    for source, target in arcs:
        adjacency[target, source] = 1
    return adjacency / adjacency.sum(axis=0)


RING = mixing_matrices("ring")[0]  # its smallest eigenvalue is −0.29, which D² tolerates
BARBELL = mixing_matrices("barbell")[0]  # nodes have 2 to 4 neighbors
DIRECTED = mixing_matrices("exponential")[0]  # doubly stochastic but not symmetric
TIME_VARYING = mixing_matrices("one-peer-exponential")
TREE = build("tree", NODES).edges
RING_AND_TREE = push_weights([*((i, (i + 1) % NODES) for i in range(NODES)), *TREE])
ALL_GRAPHS, SYMMETRIC_GRAPHS = (RING, BARBELL, DIRECTED, TIME_VARYING), (RING, BARBELL)


def averaging_exchange(w: Array) -> Exchange:
    matrices = cycle(torch.from_numpy(w.reshape(-1, NODES, NODES)))

    def exchange(shares: Shares) -> tuple[Shares, Shares]:
        matrix = next(matrices)
        return shares, tuple(matrix @ part for part in shares)

    return exchange


def relay_exchange(edges: Sequence[tuple[int, int]]) -> Exchange:
    """Send along each edge the local share plus what arrived on all other edges in the previous round."""
    received: dict[tuple[int, int], Shares] = {}

    def exchange(shares: Shares) -> tuple[Shares, Shares]:
        nonlocal received

        def gathered(node: int, excluded: int = -1) -> Shares:
            others = [share for (source, target), share in received.items() if target == node and source != excluded]
            return tuple(
                sum(parts[1:], parts[0]) for parts in zip([part[node] for part in shares], *others, strict=True)
            )

        received = {(a, b): gathered(a, excluded=b) for edge in edges for a, b in (edge, edge[::-1])}
        return shares, tuple(torch.stack(rows) for rows in zip(*map(gathered, range(NODES)), strict=True))

    return exchange


def compressed_exchange(w: Array, x: Array, compress: Callable[[Array], Array]) -> Exchange:
    replicas = torch.from_numpy(x)

    def exchange(shares: Shares) -> tuple[Shares, Shares]:
        nonlocal replicas
        replicas = replicas + torch.from_numpy(compress((shares[0] - replicas).numpy()))
        return (replicas,), (torch.from_numpy(w) @ replicas,)

    return exchange


def rounded_exchange(w: Array, digits: int) -> Exchange:
    """Send rounded shares and keep the rounding error locally, which preserves the average."""

    def exchange(shares: Shares) -> tuple[Shares, Shares]:
        sent = [part.round(decimals=digits) for part in shares]
        matrix = torch.from_numpy(w)
        return shares, tuple(
            part + (matrix @ sent_part - sent_part) for part, sent_part in zip(shares, sent, strict=True)
        )

    return exchange


def exchange_for(spec: str) -> Exchange:
    return relay_exchange(TREE) if make_algorithm(spec).exchange == "relay" else averaging_exchange(RING)


def run_rounds(
    algorithm: Algorithm, gradient: Gradient, x: Array, exchange: Exchange, local: int = 1, radius: float = 0.0
) -> Iterator[tuple[Tensor, Memory]]:
    """Yield all peers' models and memories after each round, indefinitely."""
    model = torch.from_numpy(x)
    memory = algorithm.begin(model)
    for round in count():
        after, correction = model, algorithm.steer(memory) if algorithm.steer else StepCorrection()
        for _ in range(local if algorithm.trains(round) else 0):
            step = -LR * torch.from_numpy(gradient(after.numpy()))
            if correction.velocity is not None:
                step = correction.velocity.mul_(correction.momentum).add_(step)
            after = correction.keep * (after + step) + (0 if correction.pull is None else correction.pull)
        local_result = LocalResult(model, after, local, round % algorithm.mixes, radius)
        model, memory = algorithm.update(local_result, *exchange(algorithm.send(local_result, memory)), memory)
        yield model, memory


def trajectory(
    spec: str,
    gradient: Gradient,
    x: Array,
    exchange: Exchange,
    local: int = 1,
    radius: float = 0.0,
    until: int = ROUNDS,
) -> Array:
    """Return the initial models and those after each round, with shape [until + 1, n, d]."""
    after = islice(run_rounds(make_algorithm(spec), gradient, x, exchange, local, radius), until)
    return np.stack([x, *(model.numpy() for model, _ in after)])


def problem(dim: int = 5) -> tuple[Gradient, Array, Array]:
    """Return the gradient function, the global optimum [dim], and the peers' identical initial models."""
    rng = np.random.default_rng(0)
    gradient, optimum = golden.quadratics(rng.uniform(0.5, 1.5, (NODES, dim)), rng.normal(size=(NODES, dim)))
    return gradient, optimum, np.tile(rng.normal(size=dim), (NODES, 1))


def assert_same(actual: Array, expected: Array) -> None:
    assert np.abs(expected[-1] - expected[0]).max() > 0.1  # the models changed, so the comparison is not trivial
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-10)


@pytest.mark.sampled(6)
@pytest.mark.parametrize(
    ("spec", "local", "reference", "graphs"),
    [
        ("gossip", 1, golden.d_psgd, ALL_GRAPHS),
        ("gossip", 3, partial(golden.d_psgd, local=3), ALL_GRAPHS),
        ("gradient-tracking", 1, golden.diging, ALL_GRAPHS),
        ("gradient-tracking", 3, partial(golden.k_gt, local=3), ALL_GRAPHS),
        ("d2", 1, golden.d2, SYMMETRIC_GRAPHS),
        ("exact-diffusion", 1, golden.exact_diffusion, SYMMETRIC_GRAPHS),
        ("quasi-global-momentum", 1, partial(golden.qg_dsgdm, beta=0.9, mu=0.9), ALL_GRAPHS),
        ("quasi-global-momentum:beta=.8,mu=.6", 3, partial(golden.qg_dsgdm, beta=0.8, mu=0.6, local=3), ALL_GRAPHS),
        ("momentum-tracking:beta=.7", 1, partial(golden.momentum_tracking, beta=0.7), ALL_GRAPHS),
    ],
)
def test_trajectory_matches_published_algorithm(
    spec: str, local: int, reference: Callable[..., Array], graphs: Sequence[Array]
) -> None:
    gradient, _, x = problem()
    for w in graphs:
        assert_same(
            trajectory(spec, gradient, x, averaging_exchange(w), local=local), reference(gradient, x, w, LR, ROUNDS)
        )


def test_push_sum_matches_stochastic_gradient_push() -> None:
    gradient, _, x = problem()
    expected = golden.sgp(gradient, x, RING_AND_TREE, LR, ROUNDS)
    assert_same(trajectory("push-sum", gradient, x, averaging_exchange(RING_AND_TREE)), expected)


@pytest.mark.slow
def test_relay_matches_relay_sgd() -> None:
    gradient, _, x = problem()
    assert_same(trajectory("relay", gradient, x, relay_exchange(TREE)), golden.relay_sgd(gradient, x, TREE, LR, ROUNDS))


@pytest.mark.parametrize("mixes", [1, 4])
def test_chebyshev_matches_d_psgd_with_fast_mix(mixes: int) -> None:
    gradient, _, x = problem()
    for w in SYMMETRIC_GRAPHS:
        actual = trajectory(f"chebyshev:mixes={mixes}", gradient, x, averaging_exchange(w), radius=1 - spectral_gap(w))
        assert_same(actual[::mixes], golden.d_psgd_fast_mix(gradient, x, w, LR, ROUNDS // mixes, mixes))


def test_choco_matches_choco_sgd() -> None:
    def largest_two(rows: Array) -> Array:
        return np.where(np.abs(rows) >= np.sort(np.abs(rows), axis=1)[:, -2:-1], rows, 0.0)

    gradient, _, x = problem()
    for w in SYMMETRIC_GRAPHS:
        actual = trajectory("choco:gamma=.2", gradient, x, compressed_exchange(w, x, largest_two))
        assert_same(actual, golden.choco_sgd(gradient, x, w, LR, ROUNDS, 0.2, largest_two))


def test_fedavg_and_moshpit_are_gossip_on_dedicated_topologies() -> None:
    gradient, _, x = problem()
    for spec, exact_after in (("fedavg", 1), ("moshpit:dims=2", 2)):
        w = mixing_matrices(make_algorithm(spec).topology)
        assert len(w) == exact_after
        mixed = trajectory(spec, lambda x: 0 * x, np.diag(np.arange(9.0)), averaging_exchange(w))[exact_after]
        np.testing.assert_allclose(mixed, np.tile(np.arange(9) / 9, (NODES, 1)), rtol=0, atol=1e-14)
        assert_same(trajectory(spec, gradient, x, averaging_exchange(w)), golden.d_psgd(gradient, x, w, LR, ROUNDS))


def test_gossip_does_not_reach_consensus_on_skewed_data() -> None:
    """The fixed point is x = η (I − (1 − η) W)⁻¹ W b, here on a chain of three peers with optima −3, 0 and 3."""
    chain, b = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3, np.array([[-3.0], [0.0], [3.0]])
    gradient, _ = golden.quadratics(np.ones((3, 1)), b)
    last = golden.d_psgd(gradient, np.zeros((3, 1)), chain, 0.5, ROUNDS)[-1]
    assert last.ravel() == pytest.approx([-1.5, 0, 1.5], abs=1e-12)
    assert last == pytest.approx(0.5 * np.linalg.inv(np.eye(3) - 0.5 * chain) @ chain @ b, abs=1e-12)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("spec", "local"),
    [
        ("gradient-tracking", 1),
        ("gradient-tracking", 3),
        ("d2", 1),
        ("exact-diffusion", 1),
        ("momentum-tracking:beta=.5", 1),
        ("momentum-tracking:beta=.5", 3),
        ("relay", 1),
    ],
)
def test_corrected_algorithms_reach_optimum_on_skewed_data(spec: str, local: int) -> None:
    gradient, optimum, x = problem()
    last = trajectory(spec, gradient, x, exchange_for(spec), local=local, until=1000)[-1]
    np.testing.assert_allclose(last, np.tile(optimum, (NODES, 1)), rtol=0, atol=1e-8)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("spec", ["d2", "exact-diffusion", "relay"])
def test_per_round_corrections_are_biased_with_several_local_steps(spec: str) -> None:
    """Three steps on f_i cover the fraction 1 − (1 − η a_i)³ of the distance to b_i.

    Steep functions therefore have less influence than their gradients suggest.
    """
    a, b = np.linspace(0.5, 1.5, NODES)[:, None], np.linspace(-1, 1, NODES)[:, None]
    gradient, optimum = golden.quadratics(a, b)
    last = trajectory(spec, gradient, np.zeros_like(b), exchange_for(spec), local=3, until=600)[-1]
    progress = 1 - (1 - LR * a) ** 3
    np.testing.assert_allclose(last, np.full_like(b, (progress * b).sum() / progress.sum()), rtol=0, atol=1e-8)
    assert abs(last[0] - optimum) > 0.01


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["gradient-tracking", "momentum-tracking:beta=.5", "d2", "exact-diffusion"])
def test_rounding_errors_do_not_accumulate_if_average_is_preserved(spec: str) -> None:
    gradient, optimum, x = problem()
    last = trajectory(spec, gradient, x, rounded_exchange(RING, digits=2), until=1000)[-1]
    np.testing.assert_allclose(last.mean(axis=0), optimum, rtol=0, atol=5e-3)


@pytest.mark.parametrize("spec", ["gradient-tracking", "momentum-tracking"])
def test_corrections_sum_to_zero(spec: str) -> None:
    gradient, _, x = problem()
    for _, memory in islice(
        run_rounds(make_algorithm(spec), gradient, x, averaging_exchange(TIME_VARYING), local=2), ROUNDS
    ):
        assert memory["correction"].abs().max() > 1e-3
        assert memory["correction"].sum(dim=0).abs().max() < 1e-13


def test_push_sum_conserves_mass_and_converges_to_average() -> None:
    x = np.random.default_rng(1).normal(size=(NODES, 5))
    for _, memory in islice(
        run_rounds(make_algorithm("push-sum"), lambda x: 0 * x, x, averaging_exchange(RING_AND_TREE)), ROUNDS
    ):
        np.testing.assert_allclose(memory["sum"].sum(dim=0), x.sum(axis=0), rtol=0, atol=1e-13)
        assert float(memory["mass"].sum()) == pytest.approx(NODES, abs=1e-13)
    assert np.ptp(memory["mass"].numpy()) > 0.5  # the masses differ, so a plain average would be far off
    np.testing.assert_allclose(memory["sum"] / memory["mass"], np.tile(x.mean(axis=0), (NODES, 1)), rtol=0, atol=1e-13)


@pytest.mark.parametrize("spec", ALGORITHMS)
def test_functions_are_pure_and_agree_on_batches_peers_and_slices(spec: str) -> None:
    algorithm, random = make_algorithm(spec), torch.Generator().manual_seed(0)

    def random_like(like: Tensor) -> Tensor:
        return torch.rand(like.shape, generator=random, dtype=torch.float64) + 0.5

    def run_round(local_result: LocalResult, memory: Memory, mixed: Shares) -> list[Tensor]:
        shares = algorithm.send(local_result, memory)
        model, state = algorithm.update(local_result, shares, mixed, memory)
        return [*shares, model, *state.values()]

    before, after = random_like(torch.empty(4, 6)), random_like(torch.empty(4, 6))
    local_result = LocalResult(before, after, torch.tensor([[1], [2], [3], [4]]), phase=1, radius=0.5)
    memory = {name: random_like(part) for name, part in algorithm.begin(before).items()}
    mixed = tuple(map(random_like, algorithm.send(local_result, memory)))
    inputs = [before, after, *memory.values(), *mixed]
    copies = [part.clone() for part in inputs]
    results = run_round(local_result, memory, mixed)
    assert all(map(torch.equal, inputs, copies, strict=False))
    for select in (lambda stack: stack[2], lambda stack: stack[..., :3]):
        part = LocalResult(
            select(before), select(after), select(local_result.steps), local_result.phase, local_result.radius
        )
        actual = run_round(part, {name: select(state) for name, state in memory.items()}, tuple(map(select, mixed)))
        assert all(map(torch.equal, actual, map(select, results), strict=False))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "facts"),
    [
        ("gosip", ("mean 'gossip'",)),
        ("D-PSGD", ("'D-PSGD'", "named 'gossip'")),
        ("d-psgd", ("one of: gossip",)),
        ("gossip:beta=.9", ("no options",)),
        ("gradient-tracking:beta=.9", ("no options",)),
        ("d2:gamma=1", ("no options",)),
        ("exact-diffusion:gamma=1", ("no options",)),
        ("relay:root=1", ("no options",)),
        ("push-sum:mass=1", ("no options",)),
        ("fedavg:peers=3", ("no options",)),
        ("quasi-global-momentum:nu=.9", ("options", "beta, mu")),
        ("quasi-global-momentum:beta=1", ("beta", "got 1", "at least 0", "less than 1")),
        ("quasi-global-momentum:mu=-.1", ("mu", "got -0.1", "at least 0", "less than 1")),
        ("momentum-tracking:beta=1", ("beta", "got 1", "at least 0", "less than 1")),
        ("momentum-tracking:beta=nan", ("finite",)),
        ("chebyshev:mixes=0", ("mixes", "at least 1")),
        ("chebyshev:mixes=2.5", ("'2.5'", "integer")),
        ("choco:gamma=0", ("greater than 0", "at most 1")),
        ("choco:gamma=1.1", ("greater than 0", "at most 1")),
        ("moshpit:dims=0", ("dims", "between 1 and 30")),
        ("moshpit:dims=31", ("dims", "between 1 and 30")),
    ],
)
def test_invalid_spec_is_rejected_with_fix(spec: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError, match=naming(*facts)):
        make_algorithm(spec)


def test_algorithm_name_round_trips() -> None:
    assert make_algorithm("choco:gamma=.123456789").name == "choco:gamma=0.123456789"
    assert make_algorithm("quasi-global-momentum:beta=.8").name == "quasi-global-momentum:beta=0.8,mu=0.8"
    for spec in ALGORITHMS:
        name = make_algorithm(spec).name
        assert name.partition(":")[0] == spec
        assert make_algorithm(name).name == name
