"""Implements the scalars engine, in which up to a million peers each hold one number and only average.

The engine measures how fast a scheme or topology reaches consensus, and how failures slow it down. In every round, each
peer fails independently with a given probability.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pfl.errors import UsageError
from p2pfl.graphs import named
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology, check_node_limit
from p2pfl.graphs.weighting import apply_mixing_method
from p2pfl.lazy_torch import on_cpu
from p2pfl.recipe.size_limits import require_memory
from p2pfl.recipe.topology_files import TopologyLike, as_topology, load_schedule
from p2pfl.seeds import derive_seed
from p2pfl.setting_references import PYTHON
from p2pfl.simulation.scalars.schemes import AveragingScheme, Floats, Generators, build_scheme, needs_topology

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.recipe.recipe import Recipe

VARIANCE_THRESHOLDS = (1e-4, 1e-9)  # variance thresholds, as in the published table
_MAX_ROUNDS = 2 * 10**8  # total over all restarts, for which the stored variance and error take 3.2 GB
_BATCH_VALUES = 1 << 20  # values per batch of restarts, sized for one core's caches and a laptop's memory


@dataclass(frozen=True)
class Averaging:
    """The results of a scalar averaging simulation, for every restart (independent repetition) and round.

    Attributes:
        scheme: The spec string of the averaging scheme.
        topology: The spec string of the topology, or "" if the scheme uses none.
        peers: The number of peers, each of which holds one value.
        failure: The probability that a peer fails in a round.
        seed: The seed of all random draws.
        variance: The variance (1/n) Σ (x_i − x̄)² of the peers' values, which is the consensus distance Ξ². The shape
            is [restarts, rounds + 1], and column 0 is the state before the first round. Rounds after a restart stopped
            early are NaN.
        error: The mean squared error (1/n) Σ (x_i − a)², where a is the average of the initial values. The shape is
            [restarts, rounds + 1].
        values: Each peer's final estimate of the average, with shape [restarts, peers].
        wall_s: The wall-clock time in seconds, including setup.
    """

    scheme: str
    topology: str
    peers: int
    failure: float
    seed: int
    variance: Floats
    error: Floats
    values: Floats
    wall_s: float

    @property
    def restarts(self) -> int:
        """The number of independent repetitions."""
        return len(self.variance)

    @property
    def rounds(self) -> int:
        """The maximum number of rounds per restart."""
        return int(self.variance.shape[1]) - 1

    def rounds_below(self, threshold: float) -> npt.NDArray[np.int64]:
        """Return, for each restart, the number of rounds until the variance first fell below `threshold`.

        A restart that never reached the threshold counts the maximum number of rounds.
        """
        below = self.variance < threshold
        return np.where(below.any(axis=1), below.argmax(axis=1), self.rounds)

    def contraction(self, round: int = 0) -> npt.NDArray[np.float64]:
        """Return, for each restart, the ratio of the variance after a zero-based round to the variance before it.

        The ratio is NaN if the variance was already zero.
        """
        before, after = self.variance[:, round], self.variance[:, round + 1]
        ratios: npt.NDArray[np.float64] = np.divide(after, before, out=np.full(self.restarts, np.nan), where=before > 0)
        return ratios

    @cached_property
    def metrics(self) -> "pd.DataFrame":
        """A table with the columns restart, round, variance and error. Round 0 is the initial state."""
        import pandas as pd

        restart, round = np.nonzero(np.isfinite(self.variance))
        return pd.DataFrame(
            {
                "restart": restart,
                "round": round,
                "variance": self.variance[restart, round],
                "error": self.error[restart, round],
            }
        )

    @cached_property
    def summary(self) -> dict[str, Any]:
        """The summary that `--json` prints, with the standard run keys and statistics over all restarts."""
        last_rounds = np.isfinite(self.variance).sum(axis=1) - 1
        rows = np.arange(self.restarts)
        return {
            "peers": self.peers,
            "rounds": self.rounds,
            "topology": self.topology or None,
            "algorithm": self.scheme,
            "seed": self.seed,
            "wall_s": self.wall_s,
            "accuracy": None,
            "alone": None,
            "pooled": None,
            "consensus_distance": float(self.variance[rows, last_rounds].mean()),
            "bytes_sent": None,
            "bytes_received": None,
            "failures": {},
            "engine": "scalars",
            "failure": self.failure,
            "restarts": self.restarts,
            "error": float(self.error[rows, last_rounds].mean()),
            "rounds_below": {
                f"{threshold:g}": self._threshold_statistics(threshold) for threshold in VARIANCE_THRESHOLDS
            },
        }

    def _threshold_statistics(self, threshold: float) -> Mapping[str, float | None]:
        rounds = self.rounds_below(threshold)
        standard_error = float(rounds.std(ddof=1) / np.sqrt(self.restarts)) if self.restarts > 1 else None
        reached = float((self.variance < threshold).any(axis=1).mean())
        return {"mean": float(rounds.mean()), "standard_error": standard_error, "reached": reached}


@PYTHON.entry_point
def average(
    spec: str = "gossip",
    topology: TopologyLike = "ring",
    *,
    peers: int | None = None,
    rounds: int = 100,
    values: npt.ArrayLike | None = None,
    failure: float = 0.0,
    restarts: int = 1,
    seed: int = 0,
    mixing: str = "auto",
    until: float = 0.0,
    progress: Callable[[int, int], None] | None = None,
) -> Averaging:
    """Simulate distributed averaging of one number per peer.

    Args:
        spec: The averaging scheme: gossip, push-sum, groups:size=32, moshpit:size=32,dims=2 or all-reduce.
        topology: The communication graph for gossip and push-sum, as a name, a file, a networkx graph, a matrix, a
            `Topology` or a `Schedule`.
        peers: The number of peers. Defaults to the number of nodes of a custom topology.
        rounds: The maximum number of rounds.
        values: The initial values, with shape [peers] or [restarts, peers]. By default, they are drawn from N(0, 1) for
            each restart.
        failure: The probability that a peer fails in a round. In all-reduce, one failure cancels the round for all
            peers. In other schemes, a failed peer skips the round, and its neighbors add its weight to their own.
        restarts: The number of independent repetitions. The random draws of a restart do not depend on this number.
        seed: The seed of all random draws.
        mixing: The name of the mixing weights for gossip.
        until: The variance below which a restart stops early. With 0, all rounds are run.
        progress: A callback that receives the number of completed rounds and the total number of rounds.

    Raises:
        UsageError: The scheme is unknown, or a value, probability or count is invalid.
        TopologyError: The topology is unknown or does not support gossip.
    """
    start_time = time.perf_counter()
    source = as_topology(topology)
    if peers is None:
        if (isinstance(source, str) and named.is_buildable(source)) or not needs_topology(spec):
            raise UsageError("the number of peers is required. Pass peers=1000, for example.")
        source = load_schedule(source, None, seed)
        peers = source.nodes
    _check_arguments(peers, rounds, failure, restarts, until)
    schedule = _weighted_schedule(source, peers, seed, mixing) if needs_topology(spec) else None
    averaging_scheme = build_scheme(spec, peers, schedule)
    initial_values = None if values is None else _validate_initial_values(values, restarts, peers)

    # Run the restarts in batches of bounded memory. Each batch fills its rows of the result arrays.
    batch = max(1, _BATCH_VALUES // peers)
    variance = np.full((restarts, rounds + 1), np.nan)
    error = np.full((restarts, rounds + 1), np.nan)
    final_values = np.empty((restarts, peers))
    for first in range(0, restarts, batch):
        batch_restarts = range(first, min(first + batch, restarts))
        rows = slice(batch_restarts.start, batch_restarts.stop)
        if initial_values is None:
            batch_values = _draw_initial_values(batch_restarts, peers, seed)
        else:
            batch_values = initial_values[rows].copy()
        on_round = None
        if progress is not None:
            on_round = _batch_progress_callback(progress, first, len(batch_restarts), rounds, restarts)
        _run_batch(
            averaging_scheme,
            batch_values,
            batch_restarts,
            failure,
            seed,
            until,
            variance[rows],
            error[rows],
            final_values[rows],
            on_round,
        )
    return Averaging(
        scheme=averaging_scheme.name,
        topology="" if schedule is None else schedule.name,
        peers=peers,
        failure=failure,
        seed=seed,
        variance=variance,
        error=error,
        values=final_values,
        wall_s=time.perf_counter() - start_time,
    )


def run_scalars(
    recipe: "Recipe",
    scheme: str = "gossip",
    failure: float = 0.0,
    restarts: int = 1,
    progress: Callable[[int, int], None] | None = None,
) -> Averaging:
    """Run `average` with a recipe's number of peers, rounds, topology, mixing weights and seed."""
    if recipe.clients or recipe.participation < 1:
        raise UsageError("the scalars engine supports neither clients nor participation. Choose another engine.")
    topology: str | Schedule = "ring"
    if needs_topology(scheme):
        topology = _weighted_schedule(recipe.topology, recipe.peers, recipe.seed_for("topology"), recipe.mixing)
    return average(
        scheme,
        topology,
        peers=recipe.peers,
        rounds=recipe.rounds,
        failure=failure,
        restarts=restarts,
        seed=recipe.seed,
        progress=progress,
    )


def _run_batch(
    scheme: AveragingScheme,
    values: Floats,
    restarts: range,
    failure: float,
    seed: int,
    until: float,
    variance: Floats,
    error: Floats,
    final_values: Floats,
    progress: Callable[[int], None] | None,
) -> None:
    """Run a batch of restarts through all rounds, writing the results into `variance`, `error` and `final_values`."""
    failures, generators = _generators(seed, "failures", restarts), _generators(seed, "scheme", restarts)
    true_means = values.mean(axis=1)
    rows = np.arange(len(restarts))  # indices of the restarts that are still running
    state = scheme.init(values, generators)
    for round in range(variance.shape[1]):
        estimates = scheme.estimate(state)
        variance[rows, round], error[rows, round] = _variance_and_error(estimates, true_means[rows])
        is_running = variance[rows, round] >= until
        if round == variance.shape[1] - 1 or not is_running.all():
            final_values[rows] = estimates
        if not is_running.all():
            state = {name: array[is_running] for name, array in state.items()}
            rows = rows[is_running]
        if progress is not None:
            progress(round)
        if round == variance.shape[1] - 1 or not len(rows):
            return
        alive = None
        if failure > 0:
            alive = np.stack([failures[row].random(values.shape[1]) >= failure for row in rows.tolist()])
        state = scheme.step(state, round, alive, [generators[row] for row in rows.tolist()])


def _variance_and_error(values: Floats, true_means: npt.NDArray[np.float64]) -> tuple[Floats, Floats]:
    """Return each row's variance and its mean squared error with respect to `true_means`.

    The mean squared error about a equals the variance plus (x̄ − a)².
    """
    means = values.mean(axis=1)
    deviations = values - means[:, None]
    variance = np.einsum("ij,ij->i", deviations, deviations) / values.shape[1]
    return variance, variance + (means - true_means) ** 2


def _generators(seed: int, purpose: str, restarts: range) -> Generators:
    return [np.random.default_rng(derive_seed(seed, f"averaging {purpose}", restart)) for restart in restarts]


def _draw_initial_values(restarts: range, peers: int, seed: int) -> Floats:
    return np.stack([rng.standard_normal(peers) for rng in _generators(seed, "values", restarts)])


def _batch_progress_callback(
    progress: Callable[[int, int], None], first: int, batch_size: int, rounds: int, restarts: int
) -> Callable[[int], None]:
    return lambda round: progress(first * rounds + batch_size * round, restarts * rounds)


def _weighted_schedule(topology: str | Topology | Schedule, peers: int, seed: int, mixing: str) -> Schedule:
    return apply_mixing_method(load_schedule(topology, peers, seed), mixing)


def _validate_initial_values(values: npt.ArrayLike, restarts: int, peers: int) -> Floats:
    """Validate the initial values and return them as a read-only array of shape [restarts, peers]."""
    array = np.asarray(on_cpu(values), dtype=np.float64)
    if array.shape not in ((peers,), (restarts, peers)):
        raise UsageError(f"values must have shape [{peers}] or [{restarts}, {peers}], got {list(array.shape)}")
    if not np.isfinite(array).all():
        raise UsageError("values must contain only finite numbers")
    return np.broadcast_to(array, (restarts, peers))


def _check_arguments(peers: int, rounds: int, failure: float, restarts: int, until: float) -> None:
    for name, count in (("peers", peers), ("rounds", rounds), ("restarts", restarts)):
        if count < 1:
            raise UsageError(f"{name} must be at least 1, got {count}")
    check_node_limit(peers)
    if restarts * rounds > _MAX_ROUNDS:
        raise UsageError(
            f"rounds × restarts is {restarts * rounds:,}, but the limit is {_MAX_ROUNDS:,}. Use fewer rounds or "
            "restarts."
        )
    require_memory(f"{restarts} restarts of {peers} peers", 8 * restarts * peers, "Use fewer restarts.")
    if not 0 <= failure <= 1:
        raise UsageError(f"failure must be a probability between 0 and 1, got {failure:g}")
    if not until >= 0:
        raise UsageError(f"the variance threshold 'until' must be at least 0, got {until:g}")
