"""Predicts, without training, how fast a topology reaches consensus and how much noise makes the models differ.

The noise floor ranks topologies in the same order as training on non-IID data. For 12 topologies of 25 peers, its rank
correlation with the measured consensus distances was 0.99.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import islice

import numpy as np
from scipy.sparse import csr_array

from p2pfl.graphs.consensus_rounds import (
    periods_from_powers,
    rounds_from_gap,
    rounds_from_powers,
    rounds_from_simulation,
)
from p2pfl.graphs.links import NUM_SAMPLED_ROUNDS, LinkStatistics, count_links, link_statistics
from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.noise import (
    Estimate,
    NoiseEstimates,
    estimate_mean,
    num_contraction_samples,
    periodic_effective_neighbors,
    periodic_noise_floor,
    remaining_variance_fraction,
    rounds_to_simulate,
    simulate_noise,
)
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.spectra import (
    MAX_DENSE_NODES,
    MAX_SYMMETRIC_NODES,
    ZERO_TOLERANCE,
    Dense,
    Eigenvalues,
    Matrix,
    effective_neighbors_from_eigenvalues,
    gap_from_eigenvalues,
    is_doubly_stochastic,
    is_normal,
    is_symmetric,
    is_translation_invariant,
    noise_floor_from_eigenvalues,
    singular_gap,
    spectral_gap,
    spectrum_if_tractable,
)
from p2pfl.graphs.topology import Topology

GAMMAS = (0.9, 0.99)  # values of γ for which the effective number of neighbors is reported
MIXING_THRESHOLD = 1e-3  # fraction of the initial distance to consensus that remains after the mixing time
CONSENSUS_THRESHOLD = 1e-2  # the same for `consensus_rounds`
_NONZERO_EIGENVALUE_THRESHOLD = 0.1  # an eigenvalue of this size cannot be a zero perturbed by rounding
_MAX_SIMULATED_MIXING_TIME = 2000  # mixing time, in rounds, above which a simulation would take minutes


@dataclass(frozen=True)
class Prediction:
    """The predicted convergence properties of gossip averaging on a topology schedule.

    Each property is computed on first access, and is None if it cannot be computed. For a schedule that is resampled
    every round, many rounds are sampled and averaged in the mean-square sense. The gaps are then 1 − √(contraction),
    the rate at which the expected distance to consensus decreases.

    Attributes:
        schedule: The topologies and their mixing weights.
        seed: Random seed for the simulations that are used when no formula applies.
    """

    schedule: Schedule
    seed: int = 0

    @property
    def estimation_method(self) -> str:
        """The method used for the gaps, contraction and mixing time: `exact`, or `monte carlo` for random rounds."""
        return "exact" if self.schedule.period else "monte carlo"

    @cached_property
    def doubly_stochastic(self) -> bool:
        """Whether the mixing matrix of every round is doubly stochastic, which preserves the network average."""
        if self.schedule.period is None:
            return self._sampled_statistics[2]
        return all(self.schedule.at(t).doubly_stochastic for t in range(self.schedule.period))

    @cached_property
    def links(self) -> LinkStatistics:
        """The number of links per round and the number of models sent over them."""
        return self._sampled_statistics[0] if self.schedule.period is None else link_statistics(self.schedule)

    @cached_property
    def _sampled_statistics(self) -> tuple[LinkStatistics, Estimate, bool]:
        """The link statistics, contraction factor and doubly stochastic flag, estimated from random rounds.

        All three use the same sampled rounds, because sampling dominates the cost.
        """
        stochastic_flags, variance_fractions = [], []

        def sample_rounds() -> Iterator[Topology]:
            for round in range(max(NUM_SAMPLED_ROUNDS, num_contraction_samples(self.schedule.nodes))):
                topology = self.schedule.at(round)
                stochastic_flags.append(topology.doubly_stochastic)
                variance_fractions.append(remaining_variance_fraction(topology))
                yield topology

        rounds = sample_rounds()
        statistics = count_links(islice(rounds, NUM_SAMPLED_ROUNDS))
        deque(rounds, maxlen=0)  # consume the remaining rounds, which the link statistics do not use
        return statistics, estimate_mean(variance_fractions), all(stochastic_flags)

    @cached_property
    def eigenvalues(self) -> Eigenvalues | None:
        """All eigenvalues of the mixing matrix, or of the product of the mixing matrices over one period.

        None if the schedule is resampled every round or the matrix is too large.
        """
        matrix = self._period_product
        return None if matrix is None else spectrum_if_tractable(matrix)

    @cached_property
    def spectral_gap(self) -> float | None:
        """One minus the second largest absolute eigenvalue of the mixing matrix, per round for a periodic schedule."""
        if self._has_closed_form:
            assert self.eigenvalues is not None
            return gap_from_eigenvalues(self.eigenvalues)
        return 1.0 if self._exact_average_power else self._gap_per_round(spectral_gap)

    @cached_property
    def singular_gap(self) -> float | None:
        """The singular value gap 1 − ‖W − J‖₂, where W is the mixing matrix and J is the exact averaging matrix.

        For a period of T rounds, it is 1 − ‖ΠW_t − J‖₂^(1/T). It is negative if a round can move the models further
        apart.
        """
        matrix = self._period_product
        gaps_are_equal = matrix is not None and is_symmetric(matrix) and is_doubly_stochastic(matrix)
        return self.spectral_gap if self._has_closed_form or gaps_are_equal else self._gap_per_round(singular_gap)

    @cached_property
    def contraction(self) -> Estimate | None:
        """The average factor by which one round of mixing multiplies the variance between the nodes' models.

        The variance is V = (1/n)Σ‖x_i − x̄‖², where x̄ is the mean before the round. For a static or periodic schedule,
        the factor is the exact worst case over all directions, as a geometric mean over one period. For a schedule that
        is resampled every round, it is the mean over all directions and many sampled rounds, and has a standard error.
        If the average drifts, as in EL-Local, the new V is still measured from the old mean, so the nodes approach each
        other faster than the factor suggests.
        """
        if self.schedule.period is None:
            return self._sampled_statistics[1]
        return None if self.singular_gap is None else Estimate((1 - self.singular_gap) ** 2, "exact")

    @cached_property
    def mixing_time(self) -> int | None:
        """The number of rounds needed to reduce the distance to consensus ‖x − x̄‖ 1,000-fold, for any initial x.

        The value is exact for normal matrices, and if the reduction occurs within the first period. Otherwise, it is an
        upper bound derived from the singular gap. If that gap is not positive, as on many directed graphs, the value is
        computed from powers of the matrix, or estimated from the spectral gap above 1,024 nodes. For a schedule that is
        resampled every round, it holds in the mean-square sense. None if the reduction is never reached.
        """
        if self.schedule.nodes == 1:
            return 0
        if self._exact_average_power:
            return self._exact_average_power
        if self.schedule.period and self.schedule.period > 1 and self._error_norms is not None:
            mixed_rounds = [round for round, norm in enumerate(self._error_norms, start=1) if norm <= MIXING_THRESHOLD]
            if mixed_rounds:
                return mixed_rounds[0]
        positive_gaps = [
            gap for gap in (self.singular_gap, self.spectral_gap) if gap is not None and gap > ZERO_TOLERANCE
        ]
        if not positive_gaps:
            return None
        period = self.schedule.period or 1
        if self._can_solve_exactly and (self.singular_gap is None or self.singular_gap <= ZERO_TOLERANCE):
            return period * (periods_from_powers(self._dense_product, MIXING_THRESHOLD)[0] + 1)
        return rounds_from_gap(positive_gaps[0], period, MIXING_THRESHOLD)

    @cached_property
    def consensus_rounds(self) -> Estimate | None:
        """The number of rounds until the distance to consensus ‖x − x̄‖ has fallen to 1 %, for the worst initial x.

        The value is exact for a normal matrix with known eigenvalues, and for any static or periodic schedule of up to
        1,024 nodes. Larger ones are estimated from the spectral gap. For a schedule that is resampled every round, it
        is a Monte Carlo estimate in the mean-square sense. None if the value is infinite or cannot be computed.
        """
        period = self.schedule.period
        if self.schedule.nodes == 1:
            return Estimate(0, "exact")
        if period is None:
            rounds = rounds_from_simulation(self.schedule, CONSENSUS_THRESHOLD, self.seed)
            known = [each for each in (rounds, self.exact_rounds) if each is not None]
            return Estimate(min(known), "monte carlo") if known else None
        gap = self.spectral_gap
        if gap is None or gap <= ZERO_TOLERANCE:
            return None if self.exact_rounds is None else Estimate(self.exact_rounds, "formula")
        if self._can_solve_exactly and not self._has_closed_form:
            return Estimate(
                rounds_from_powers(self._period_matrices, self._dense_product, CONSENSUS_THRESHOLD), "exact"
            )
        rounds = rounds_from_gap(gap, period, CONSENSUS_THRESHOLD)
        rounds = min(rounds, self.exact_rounds or rounds)
        return Estimate(rounds, "exact" if self._has_closed_form else "formula")

    @property
    def _dense_product(self) -> Dense:
        product = self._period_product
        assert product is not None  # guaranteed by the callers' node limit
        return product if isinstance(product, np.ndarray) else product.toarray()

    @cached_property
    def exact_rounds(self) -> int | None:
        """The number of rounds until all nodes have the exact average of any initial models.

        None if this never happens or cannot be determined.
        """
        if self.schedule.nodes == 1:
            return 0
        if self.schedule.settled_after is not None or self.schedule.period is None:
            return self.schedule.settled_after
        if self.schedule.period == 1:
            if self._exact_average_power:
                return self._exact_average_power
            return 1 if self.singular_gap is not None and 1 - self.singular_gap <= ZERO_TOLERANCE else None
        if self._error_norms is None:
            return self._first_exact_round
        exact = (round for round, norm in enumerate(self._error_norms, start=1) if norm <= ZERO_TOLERANCE)
        return next(exact, None)

    @cached_property
    def exact_unknown(self) -> bool:
        """Whether the matrices are too large to check for exact consensus, so `exact_rounds` is inconclusive."""
        period = self.schedule.period
        if (
            self.exact_rounds is not None
            or period is None
            or self._has_closed_form
            or self.schedule.nodes <= MAX_DENSE_NODES
        ):
            return False
        if period == 1 and not self.doubly_stochastic:
            return False
        # A nonzero eigenvalue of the product rules out exact consensus. However, rounding can turn a repeated zero
        # eigenvalue into 0.04.
        return self.spectral_gap is None or (1 - self.spectral_gap) ** period < _NONZERO_EIGENVALUE_THRESHOLD

    def effective_neighbors(self, gamma: float) -> Estimate | None:
        """Return the effective number of peers over which each model averages gradient noise.

        The value is at most the number of nodes. `gamma` is the fraction of a deviation that remains after a training
        step, and must be below 1.
        """
        if self._has_closed_form:
            assert self.eigenvalues is not None
            return Estimate(effective_neighbors_from_eigenvalues(self.eigenvalues, gamma), "formula")
        if self._can_solve_exactly:
            return Estimate(periodic_effective_neighbors(self._period_matrices, gamma), "exact")
        if not self._can_simulate:
            return None
        if gamma in GAMMAS:
            return self._noise_estimates.effective_neighbors[gamma]
        return simulate_noise(self.schedule, (gamma,), *self._simulation_rounds, self.seed).effective_neighbors[gamma]

    @cached_property
    def noise_floor(self) -> Estimate | None:
        """The steady-state consensus distance when unit-variance noise is added at every node in every round.

        A formula is used for a single normal (for example, symmetric) matrix. Other static or periodic schedules are
        solved exactly up to 1,024 nodes. All remaining cases are simulated. None if the value is infinite or cannot be
        computed.
        """
        if self._has_closed_form:
            assert self.eigenvalues is not None
            estimate = Estimate(noise_floor_from_eigenvalues(self.eigenvalues), "formula")
        elif self._can_solve_exactly:
            estimate = Estimate(periodic_noise_floor(self._period_matrices), "exact")
        elif self._can_simulate:
            estimate = self._noise_estimates.noise_floor
        else:
            return None
        return estimate if math.isfinite(estimate.value) else None

    @cached_property
    def _period_matrices(self) -> list[csr_array]:
        """The mixing matrices of one period, or an empty list if the schedule is resampled every round."""
        return [mixing_csr(self.schedule.at(t)) for t in range(self.schedule.period or 0)]

    @cached_property
    def _period_product(self) -> csr_array | Dense | None:
        if len(self._period_matrices) == 1:
            return self._period_matrices[0]
        if not self._period_matrices or self.schedule.nodes > MAX_SYMMETRIC_NODES:
            return None
        product = np.eye(self.schedule.nodes)
        for matrix in self._period_matrices:
            product = np.asarray(matrix @ product)
        return product

    @cached_property
    def _first_exact_round(self) -> int | None:
        """The first round of the period after which the product of the mixing matrices averages exactly, or None."""
        mean = 1 / self.schedule.nodes
        if (
            self._period_product is None
            or len(self._period_matrices) < 2
            or np.abs(self._period_product - mean).max() > ZERO_TOLERANCE
        ):
            return None
        product = np.eye(self.schedule.nodes)
        for round, matrix in enumerate(self._period_matrices, start=1):
            product = np.asarray(matrix @ product)
            if np.abs(product - mean).max() <= ZERO_TOLERANCE:
                return round
        return None

    @cached_property
    def _error_norms(self) -> list[float] | None:
        """The consensus error ‖(I − J) W_t … W_0‖₂ after each round of the first period.

        Values far above `MIXING_THRESHOLD` are upper bounds.
        """
        if self.schedule.nodes > MAX_DENSE_NODES:
            return None
        norms, product = [], np.eye(self.schedule.nodes)
        for matrix in self._period_matrices:
            product = np.asarray(matrix @ product)
            product -= product.mean(axis=0)
            norm = float(np.linalg.norm(product))
            # The Frobenius norm is cheap and at most √n times the spectral norm, which is only needed near
            # `MIXING_THRESHOLD`.
            is_near_threshold = ZERO_TOLERANCE < norm <= MIXING_THRESHOLD * math.sqrt(len(product))
            norms.append(float(np.linalg.norm(product, 2)) if is_near_threshold else norm)
        return norms

    @cached_property
    def _exact_average_power(self) -> int | None:
        """The smallest power at which a static mixing matrix equals the exact averaging matrix, or None.

        This occurs for de Bruijn graphs, for example. Such a matrix is not normal. Its other eigenvalues are 0, but are
        computed with large errors.
        """
        if self._has_closed_form or self.schedule.period != 1 or self.schedule.nodes > MAX_DENSE_NODES:
            return None
        if self.eigenvalues is None or gap_from_eigenvalues(self.eigenvalues) < 0.9 or not self.doubly_stochastic:
            return None
        matrix = self._period_matrices[0]
        power = np.eye(self.schedule.nodes)
        for round in range(1, self.schedule.nodes + 1):
            power = np.asarray(matrix @ power)
            if np.abs(power - 1 / self.schedule.nodes).max() <= ZERO_TOLERANCE:
                return round
        return None

    @cached_property
    def _has_closed_form(self) -> bool:
        matrix = self._period_product
        if self.schedule.period != 1 or matrix is None or self.eigenvalues is None:
            return False
        # Translation-invariant matrices are normal, so checking that first avoids the matrix products of `is_normal`.
        normal = not np.iscomplexobj(self.eigenvalues) or is_translation_invariant(matrix) or is_normal(matrix)
        return normal and self.doubly_stochastic

    @property
    def _can_solve_exactly(self) -> bool:
        return bool(self._period_matrices) and self.schedule.nodes <= MAX_DENSE_NODES

    @property
    def _can_simulate(self) -> bool:
        if self.schedule.period is None:
            return self._simulation_rounds[0] is not None
        return (self.mixing_time or math.inf) <= _MAX_SIMULATED_MIXING_TIME

    @property
    def _simulation_rounds(self) -> tuple[int | None, int | None]:
        """The `rounds` and `burn_in` arguments for `simulate_noise`, or (None, None) if too many rounds are needed."""
        if self.schedule.period is None:
            rounds = rounds_to_simulate(self.schedule.nodes, self._sampled_statistics[1].value)
            return rounds, rounds and rounds // 5
        time_scale = max(self.mixing_time or 0, 10)
        return 10 * time_scale, 2 * time_scale

    @cached_property
    def _noise_estimates(self) -> NoiseEstimates:
        return simulate_noise(self.schedule, GAMMAS, *self._simulation_rounds, self.seed)

    def _gap_per_round(self, compute_gap: Callable[[Matrix, int], float]) -> float | None:
        period, settled = self.schedule.period, self.schedule.settled_after
        if period is None and self.contraction is not None:
            return 1 - math.sqrt(max(self.contraction.value, 0.0))
        if period and period > 1 and settled is not None and settled <= period:
            return 1.0
        return None if self._period_product is None else compute_gap(self._period_product, period or 1)


def predict(schedules: Iterable[Schedule], seed: int = 0) -> list[Prediction]:
    """Return a `Prediction` for each topology schedule, sorted by noise floor from lowest (best) to highest.

    Schedules without a noise floor come last, in their original order.
    """
    return sorted((Prediction(schedule, seed) for schedule in schedules), key=_noise_floor_sort_key)


def noise_floor(schedule: Schedule, seed: int = 0) -> Estimate | None:
    """Return the steady-state consensus distance of a schedule under unit noise. See `Prediction.noise_floor`."""
    return Prediction(schedule, seed).noise_floor


def contraction(schedule: Schedule, seed: int = 0) -> Estimate | None:
    """Return the factor by which a round multiplies the variance between nodes. See `Prediction.contraction`."""
    return Prediction(schedule, seed).contraction


def exact_rounds(schedule: Schedule) -> int | None:
    """Return the number of rounds until a schedule reaches the exact average. See `Prediction.exact_rounds`."""
    return Prediction(schedule).exact_rounds


def _noise_floor_sort_key(prediction: Prediction) -> float:
    return math.inf if prediction.noise_floor is None else prediction.noise_floor.value
