"""Computes the epsilon for a noise multiplier, and the noise multiplier required for a target epsilon.

A `Spend` describes several releases with the same parameters. Each release is a sum over a Poisson sample of the
privacy units (samples or peers). Each unit's contribution is clipped to norm C, and Gaussian noise with standard
deviation `noise · C` is added. Neighboring datasets differ by adding or removing one unit. Releases with different
parameters can be composed.

Opacus provides two accountants, which both return upper bounds:

- RDP uses Rényi differential privacy (Mironov, Talwar, Zhang 2019), converted as in Balle et al. 2020, theorem 21.
- PRV composes privacy loss distributions numerically (Gopi, Lee, Wutschitz 2021). It is tighter but slower.

Gaussian differential privacy is not offered, because it provides no upper bound for subsampled mechanisms.
`max_attack_accuracy` expresses the privacy cost as the accuracy of an optimal membership inference attack.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from importlib import import_module
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from typing import Any, Literal, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.errors import MissingExtra, UsageError, quiet_import, suppress_warnings
from p2pfl.printable import pluralize
from p2pfl.types import Unit

Accountant: TypeAlias = Literal["rdp", "prv"]

ADJACENCY = "add or remove one"
_NOISE_RESOLUTION = 1000  # the noise multiplier is rounded up to a multiple of 0.001
_INTEGER_ORDERS = (*range(2, 64), 64, 80, 96, 128, 160, 192, 256, 384, 512, 768, 1024)  # integer Rényi orders
_FRACTIONAL_ORDERS = (
    *(1 + step / 20 for step in range(1, 20)),
    *(2 + step / 10 for step in range(180) if step % 10),  # finer steps in the range that often contains the best order
    *(20 + step + 0.5 for step in range(12)),
)
_PRV_ERROR = 0.01  # error tolerance of epsilon, included in the result; smaller values are slower
_MAX_NOISE = 1e4
_MIN_NOISE = 0.05
_MAX_LOSS = 12.0  # the privacy loss is discretized from -12 to 12; a wider range reduces the tail error
_LOSS_POINTS = 1 << 17  # grid size; more points tighten the bound for many steps but are slower


@dataclass(frozen=True)
class Spend:
    """The privacy cost of several noisy releases with the same noise multiplier and sampling rate.

    Attributes:
        noise: The noise multiplier, which is the standard deviation of the noise divided by the clipping norm.
        rate: The probability that a release includes a particular sample or peer, or 1 without sampling.
        steps: The number of releases.
    """

    noise: float
    rate: float
    steps: int

    def per_sample(self, unit: Unit) -> "Spend":
        """Return the cost for each sample of releases whose noise protects `unit`.

        Peer-level noise hides the peer's participation, which changes the sum by at most the clipping norm C. A single
        sample can reverse the update from C to -C, so the effective noise multiplier for a sample is halved.
        """
        return Spend(self.noise / 2, self.rate, self.steps) if unit == "peer" else self

    def __str__(self) -> str:
        sampled = f" at sampling rate {self.rate:.4g}" if self.rate < 1 else ""
        return f"noise multiplier {self.noise:g}{sampled}, {pluralize(self.steps, 'step')}"


@dataclass(frozen=True)
class Guarantee:
    """An (epsilon, delta) differential privacy guarantee and the inputs from which it was computed.

    Attributes:
        epsilon: The upper bound on the privacy loss.
        delta: The probability with which the epsilon bound may fail.
        unit: The protected unit, either "sample" or "peer".
        accountant: The accounting method, either "rdp" or "prv".
        spends: The noisy releases that the guarantee covers.
    """

    epsilon: float
    delta: float
    unit: Unit
    accountant: Accountant
    spends: tuple[Spend, ...]

    @property
    def sampling(self) -> str:
        """The method used to sample the data for each release, either "none" or "Poisson"."""
        return "none" if all(spend.rate == 1 for spend in self.spends) else "Poisson"

    def __str__(self) -> str:
        summary = f"epsilon {self.epsilon:.3f} at delta {self.delta:g} for each {self.unit} (adjacency: {ADJACENCY})"
        releases = ", ".join(map(str, self.spends))
        return f"{summary}; {releases}; sampling: {self.sampling}; accountant: {self.accountant.upper()}"


def training_spend(noise: float, batch_size: float, units: int, steps: int) -> Spend:
    """Return the privacy cost of `steps` training steps with Poisson sampling.

    Args:
        noise: The noise multiplier.
        batch_size: The expected batch size.
        units: The total number of samples or peers from which batches are drawn.

    Raises:
        UsageError: If an argument is out of range.
    """
    if not (math.isfinite(noise) and noise > 0):
        raise UsageError(
            f"the noise multiplier is {noise:g}, but computing epsilon requires a finite value greater than 0. Use a "
            "value such as 1."
        )
    if units < 1 or not 0 < batch_size <= units:
        raise UsageError(
            f"cannot draw a batch of size {batch_size:g} from {pluralize(units, 'sample')}. Use a batch size between "
            "1 and the number of samples."
        )
    if steps < 1:
        raise UsageError(f"the number of steps must be at least 1, got {steps}")
    return Spend(noise, batch_size / units, steps)


def check_privacy_parameters(delta: float, epsilon: float | None = None) -> None:
    """Raise `UsageError` unless `delta` is between 0 and 1 and `epsilon`, if set, is positive and finite."""
    if not (math.isfinite(delta) and 0 < delta < 1):
        raise UsageError(
            f"delta must be between 0 and 1, got {delta:g}. Use a value far below 1 / number of samples, such as 1e-5."
        )
    if epsilon is not None and not (math.isfinite(epsilon) and epsilon > 0):
        raise UsageError(
            f"epsilon must be finite and greater than 0, got {epsilon:g}. A value of 1 provides strong privacy, and 8 "
            "provides weak privacy."
        )


def delta_warning(delta: float, units: int) -> str:
    """Return a warning if `delta` is at least 1 / `units`, or an empty string otherwise.

    Such a delta allows a mechanism to publish all data of one sample or peer.
    """
    if delta * units < 1:
        return ""
    return (
        f"delta {delta:g} is at least 1/{units}, which allows one of the {units} protected records to be published in "
        f"full. Use a smaller delta, such as {0.1 / units:.0e}."
    )


def compute_epsilon(spends: Sequence[Spend], delta: float, accountant: Accountant = "rdp") -> float:
    """Return an upper bound on the total epsilon of the noisy releases in `spends`, or 0 if there are none.

    Raises:
        UsageError: If `delta` is out of range.
        MissingExtra: If Opacus is not installed.
    """
    check_privacy_parameters(delta)
    merged = _merge_spends(spends)
    return _cached_epsilon(merged, delta, accountant) if merged else 0.0


def max_attack_accuracy(spends: Iterable[Spend]) -> float:
    """Return an upper bound, from 0.5 to 1, on the accuracy of any membership inference attack.

    The attacker knows all other samples or peers, observes all releases, and has a prior of 0.5. The optimal accuracy
    is then (1 + d) / 2, where d is the total variation distance between the releases with and without the target. The
    result exceeds this value by less than 0.002 for up to 100,000 steps.
    """
    merged = _merge_spends(spends)
    return _cached_attack_accuracy(merged) if merged else 0.5


def gaussian_attack_accuracy(epsilon: float, delta: float) -> float:
    """Return the best membership inference accuracy against a Gaussian mechanism with this epsilon and delta.

    Use this instead of `max_attack_accuracy` for a privacy budget whose releases are not known yet. The result applies
    only to Gaussian noise. With the same guarantee, randomized response reaches e^epsilon / (1 + e^epsilon).

    Source: Balle and Wang, "Improving the Gaussian mechanism for differential privacy", ICML 2018, theorem 8.

    Raises:
        UsageError: If `delta` is out of range.
    """
    from scipy.optimize import brentq
    from scipy.special import log_ndtr, ndtr

    check_privacy_parameters(delta)

    def excess_delta(shift: float) -> float:  # `shift` is the distance between the means, in standard deviations
        above = float(ndtr(shift / 2 - epsilon / shift))
        return above - math.exp(epsilon + float(log_ndtr(-shift / 2 - epsilon / shift))) - delta

    low, high = 1e-6, 20.0  # these shifts correspond to accuracies of 0.5 and 1, up to rounding
    if math.isinf(epsilon) or excess_delta(high) <= 0:
        return 1.0
    return float(ndtr((low if excess_delta(low) >= 0 else brentq(excess_delta, low, high)) / 2))


def calibrate_noise(
    epsilon: float, delta: float, rate: float, steps: int, accountant: Accountant = "rdp", spent: Sequence[Spend] = ()
) -> float:
    """Return the smallest noise multiplier that meets a privacy budget, rounded up to a multiple of 0.001.

    Args:
        epsilon: The target epsilon.
        delta: The target delta.
        rate: The probability that a step includes a particular sample or peer.
        steps: The number of planned noisy steps.
        accountant: The method used to compute epsilon.
        spent: Earlier releases that count toward the same budget.

    Raises:
        UsageError: If `epsilon` or `delta` is out of range, or no noise multiplier meets the budget.
        MissingExtra: If Opacus is not installed.
    """
    check_privacy_parameters(delta, epsilon)

    def meets_budget(thousandths: int) -> bool:
        noise = thousandths / _NOISE_RESOLUTION
        return compute_epsilon([*spent, Spend(noise, rate, steps)], delta, accountant) <= epsilon

    low, high = int(_MIN_NOISE * _NOISE_RESOLUTION), _NOISE_RESOLUTION
    while not meets_budget(high):
        low, high = high, 2 * high
        if high > _MAX_NOISE * _NOISE_RESOLUTION:
            raise UsageError(
                f"no noise multiplier is large enough to achieve epsilon {epsilon:g} over {pluralize(steps, 'step')}. "
                "Increase epsilon, or reduce the number of steps."
            )
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if meets_budget(middle) else (middle, high)
    return high / _NOISE_RESOLUTION


def _merge_spends(spends: Iterable[Spend]) -> tuple[tuple[float, float, int], ...]:
    """Sum the steps of releases with equal noise and sampling rate, and return sorted (noise, rate, steps) tuples."""
    total_steps: dict[tuple[float, float], int] = {}
    for entry in spends:
        if entry.steps:
            total_steps[entry.noise, entry.rate] = total_steps.get((entry.noise, entry.rate), 0) + entry.steps
    return tuple(sorted((noise, rate, steps) for (noise, rate), steps in total_steps.items()))


@lru_cache(maxsize=1024)
def _cached_attack_accuracy(spends: tuple[tuple[float, float, int], ...]) -> float:
    """Bound the membership inference accuracy by composing privacy loss distributions with an FFT.

    For the total privacy loss L, 1 - total variation = E[min(1, e^-L)]. The PRV accountant of Opacus is not used,
    because it imports PyTorch and its grid grows without limit for small noise multipliers.
    """
    if any(noise <= 0 for noise, _, _ in spends):
        return 1.0
    losses = np.linspace(-_MAX_LOSS, _MAX_LOSS, _LOSS_POINTS, endpoint=False)
    # Weighting by e^(-L/2) commutes with convolution. It also makes both tails so light that the mass that wraps around
    # in the circular convolution adds at most 2 e^-_MAX_LOSS to the overlap.
    spectrum = np.ones(_LOSS_POINTS // 2 + 1, dtype=np.complex128)
    for noise, rate, steps in spends:
        weighted = _loss_distribution(noise, rate, losses) * np.exp(-losses / 2)
        spectrum *= np.fft.rfft(np.fft.ifftshift(weighted)) ** steps
    composed = np.fft.fftshift(np.fft.irfft(spectrum))
    overlap = float(np.sum(composed * np.exp(-np.abs(losses) / 2))) - 2 * math.exp(-_MAX_LOSS)
    return min(1.0, 1 - overlap / 2)


def _loss_distribution(noise: float, rate: float, losses: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    """Return the privacy loss distribution of one release on an evenly spaced grid.

    The distribution is for the dataset that contains the target. The mass between two grid points is split so that its
    probability is preserved both with and without the target, which can only favor the attacker. Mass outside the grid
    is omitted and therefore counts as a correct guess.

    Source: Doroshenko et al., "Connect the dots: tighter discrete approximations of privacy loss distributions", 2022.
    """
    from scipy.special import ndtr

    # The privacy loss of output x is log(1 - rate + rate · e^((2x - 1) / 2 noise²)). Solve this for x.
    with np.errstate(divide="ignore"):
        outputs = noise**2 * np.log(np.maximum(0.0, 1 + np.expm1(losses) / rate)) + 0.5
    absent = -np.diff(ndtr(-outputs / noise))
    present = (1 - rate) * absent - rate * np.diff(ndtr((1 - outputs) / noise))
    upper = np.clip((present - absent * np.exp(losses[:-1])) / -np.expm1(-np.diff(losses)), 0.0, present)
    masses = np.zeros_like(losses)
    masses[:-1] += present - upper
    masses[1:] += upper
    return masses


@lru_cache(maxsize=4096)
def _cached_epsilon(spends: tuple[tuple[float, float, int], ...], delta: float, accountant: Accountant) -> float:
    if accountant == "prv":
        return _prv_epsilon(spends, delta)
    rdp_module = _load_rdp_module()

    def minimize_over(orders: Sequence[float]) -> tuple[float, float]:
        costs = [sum(steps * _step_rdp(noise, rate, order) for noise, rate, steps in spends) for order in orders]
        with suppress_warnings("Optimal order is the"):  # a suboptimal order still yields an upper bound
            epsilon, order = rdp_module.get_privacy_spent(orders=list(orders), rdp=costs, delta=delta)
        return float(epsilon), float(order)

    # The bound first decreases and then increases with the order. Fractional orders are 100 times slower, so only those
    # near the best integer order are tried.
    integer_bound, best_order = minimize_over(_INTEGER_ORDERS)
    fractional_orders = [order for order in _FRACTIONAL_ORDERS if abs(order - best_order) < 1]
    return max(0.0, min(integer_bound, minimize_over(fractional_orders)[0]) if fractional_orders else integer_bound)


@lru_cache(maxsize=1 << 16)
def _step_rdp(noise: float, rate: float, order: float) -> float:
    """Return the Rényi divergence of one step at `order`, or infinity on overflow so that the order is skipped."""
    with np.errstate(all="ignore"):
        try:
            cost = float(_load_rdp_module().compute_rdp(q=rate, noise_multiplier=noise, steps=1, orders=float(order)))
        except OverflowError, ValueError:
            return math.inf
    return math.inf if math.isnan(cost) else cost


@lru_cache(maxsize=1)
def _load_rdp_module() -> Any:
    """Load only the RDP module of Opacus, because importing the package imports PyTorch and takes seconds.

    Raises:
        MissingExtra: If Opacus is not installed.
    """
    package = find_spec("opacus")
    if package is None or not package.submodule_search_locations:
        raise MissingExtra("privacy", "the packages for differential privacy accounting")
    file = f"{package.submodule_search_locations[0]}/accountants/analysis/rdp.py"
    spec = spec_from_file_location("opacus_renyi", file)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except FileNotFoundError:  # the file may have a different path in other Opacus versions
        with quiet_import():
            return import_module("opacus.accountants.analysis.rdp")
    return module


def _prv_epsilon(spends: tuple[tuple[float, float, int], ...], delta: float) -> float:
    try:
        with quiet_import():
            from opacus.accountants import PRVAccountant
    except ImportError as error:
        raise MissingExtra("privacy", "the packages for differential privacy accounting") from error
    accountant = PRVAccountant()
    accountant.history = list(spends)
    with suppress_warnings(), np.errstate(all="ignore"):  # ignore integration warnings, since the error is bounded
        return max(0.0, float(accountant.get_epsilon(delta, eps_error=_PRV_ERROR)))
