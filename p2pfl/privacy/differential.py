"""Computes the noise and the per-round epsilon for differentially private training with a recipe.

Sample-level privacy adds noise in every step (DP-SGD: Abadi et al., "Deep learning with differential privacy", CCS
2016, algorithm 1). Peer-level privacy protects all of a peer's data by clipping the peer's update in each round and
adding noise to it.
"""

import math
from dataclasses import dataclass

from p2pfl.errors import UsageError
from p2pfl.lazy_torch import torch
from p2pfl.privacy.accounting import (
    Accountant,
    Guarantee,
    Spend,
    calibrate_noise,
    check_privacy_parameters,
    compute_epsilon,
    delta_warning,
)
from p2pfl.privacy.secure_random import SecureGenerator
from p2pfl.types import Unit
from p2pfl.vectors.layout import Vector


@dataclass(frozen=True)
class PrivacySettings:
    """The differential privacy settings of a recipe.

    Attributes:
        epsilon: The privacy budget for all rounds, or 0 if `noise` is set instead. If both are 0, per-sample gradients
            are clipped without adding noise.
        delta: The probability with which the epsilon bound may fail.
        clip: The norm to which each sample's gradient or each peer's update is clipped.
        noise: The standard deviation of the noise divided by `clip`, or 0 if `epsilon` is set instead.
        unit: The protected unit, either a single sample ("sample") or all of a peer's data ("peer").
    """

    epsilon: float
    delta: float
    clip: float
    noise: float
    unit: Unit


@dataclass(frozen=True)
class PrivacyPlan:
    """The differential privacy parameters that one peer trains with, derived from its number of samples.

    Attributes:
        wanted: The requested privacy settings.
        noise: The noise multiplier, which is the standard deviation of the noise divided by the clipping norm.
        rate: The probability that a step includes a particular sample, or 1 for peer-level privacy.
        steps: The number of noisy releases per round.
        rounds: The number of rounds, or 0 if training continues until it is stopped.
        units: The number of samples, or 1 for peer-level privacy.
        accountant: The method used to compute epsilon.
    """

    wanted: PrivacySettings
    noise: float
    rate: float
    steps: int
    rounds: int
    units: int
    accountant: Accountant = "rdp"

    def spent(self, steps: int) -> float:
        """Return the epsilon spent after `steps` noisy releases, or infinity if no noise is added."""
        if not self.noise:
            return math.inf
        return compute_epsilon([Spend(self.noise, self.rate, steps)], self.wanted.delta, self.accountant)

    @property
    def guarantee(self) -> Guarantee | None:
        """The privacy guarantee for the entire run, or None if the run has no round limit or adds no noise."""
        if not self.rounds or not self.noise:
            return None
        total_spend = Spend(self.noise, self.rate, self.steps * self.rounds)
        return Guarantee(
            self.spent(total_spend.steps), self.wanted.delta, self.wanted.unit, self.accountant, (total_spend,)
        )

    @property
    def warning(self) -> str:
        """A warning if delta is too large for the number of samples, or an empty string otherwise."""
        return delta_warning(self.wanted.delta, self.units) if self.wanted.unit == "sample" else ""

    def __str__(self) -> str:
        if not self.noise:
            return (
                f"per-sample gradients are clipped to norm {self.wanted.clip:g} without adding noise, which provides "
                "no privacy guarantee"
            )
        guarantee = self.guarantee
        summary = (
            str(guarantee)
            if guarantee is not None
            else f"noise multiplier {self.noise:g}; epsilon grows with every round"
        )
        return f"differential privacy: {summary}; clipping norm: {self.wanted.clip:g}"


def plan_privacy(settings: PrivacySettings, *, samples: int, batch_size: int, steps: int, rounds: int) -> PrivacyPlan:
    """Compute a peer's differential privacy parameters, calibrating the noise if a target epsilon is set.

    Args:
        samples: The number of training samples on the peer.
        batch_size: The expected batch size.
        steps: The number of training steps per round.
        rounds: The number of rounds, or 0 if training continues until it is stopped.

    Raises:
        UsageError: If the settings are invalid or cannot be met.
        MissingExtra: If Opacus is not installed.
    """
    check_privacy_parameters(settings.delta, settings.epsilon or None)
    rate, releases = (1.0, 1) if settings.unit == "peer" else (min(batch_size, samples) / samples, steps)
    if settings.noise or (not settings.epsilon and settings.unit == "sample"):
        noise = settings.noise
    elif rounds:
        noise = calibrate_noise(settings.epsilon, settings.delta, rate, releases * rounds)
    else:
        raise UsageError(
            "a target epsilon requires a fixed number of rounds, but this run has no round limit. Set --rounds, or "
            "use --noise instead."
        )
    return PrivacyPlan(settings, noise, rate, releases, rounds, samples if settings.unit == "sample" else 1)


def privatize_update(initial: Vector, trained: Vector, clip: float, noise: float, generator: SecureGenerator) -> None:
    """Clip a round's model update, `trained` - `initial`, and add Gaussian noise, modifying `trained` in place.

    This protects all of the peer's data, because adding or removing the data changes the update by at most `clip`.

    Args:
        initial: The model before the round's training.
        trained: The model after the round's training.
        clip: The maximum norm of the update.
        noise: The standard deviation of the noise divided by `clip`.
        generator: The random generator for the noise.
    """
    update = trained - initial
    update *= min(1.0, clip / max(float(torch.linalg.vector_norm(update)), 1e-12))
    sampled_noise = generator.normal(update.shape) * (noise * clip)
    trained.copy_(initial + update + sampled_noise.to(update.device, update.dtype))
