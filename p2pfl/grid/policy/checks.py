"""Defines the checks that a model must pass before it is released.

Each check returns the reason for its failure, or "" if it passes.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import TypeAlias

from p2pfl.grid.policy.decision import RequestTerms
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.queue import TrainingRequest
from p2pfl.grid.policy.release_counts import ReleaseCounts
from p2pfl.printable import pluralize
from p2pfl.types import PeerId


@dataclass(frozen=True)
class ApprovedRunState:
    """The current state of a training run, together with its approved request.

    Attributes:
        proposal: The proposal being trained.
        proposer: The peer for which the model is trained.
        terms: The terms of the proposal, computed for the current data.
        released: The number of models and rounds already released for this request.
        total_updates: The number of updates released by all runs of this proposer on this dataset.
        budget_refusal: The reason why the privacy ledger forbids another round, or "" if it allows one or the run has
            no noise.
    """

    request: TrainingRequest
    proposal: Proposal
    proposer: PeerId
    terms: RequestTerms
    now: datetime
    released: ReleaseCounts
    total_updates: int
    budget_refusal: str = ""


@dataclass(frozen=True)
class LoopSettings:
    """The batch, clipping and noise settings that the owner's training loop used in a round.

    Attributes:
        samples: The number of samples from which batches were drawn.
        batch: The average batch size.
        noise: The noise standard deviation as a multiple of `clip`, or 0 if gradients were only clipped.
        clip: The norm to which per-sample gradients were clipped, or 0 for no clipping.
        lr: The learning rate.
        adaptive: Whether the optimizer scales the step of each parameter, as Adam does.
    """

    samples: int
    batch: int
    noise: float
    clip: float
    lr: float
    adaptive: bool = False


@dataclass(frozen=True)
class TrainedRound:
    """The properties of a completed training round whose model is about to be released.

    Attributes:
        applied: The training settings used, or None if no model was prepared for release in this round.
        quantization_step: The step to which the parameter update was quantized, or 0 for no quantization.
        sum_size: The number of models in the smallest secure sum that includes this model, or 0 if a peer receives it
            unmasked.
        recipients: The number of peers that receive the round's result, excluding the proposer.
        steps: The number of training steps in the round.
    """

    applied: LoopSettings | None
    quantization_step: float
    sum_size: int
    recipients: int
    steps: int = 0


Check: TypeAlias = Callable[[ApprovedRunState], str]
RoundCheck: TypeAlias = Callable[[ApprovedRunState, TrainedRound], str]


def check_approval(run: ApprovedRunState) -> str:
    """Check that the request is currently approved and belongs to the run's proposer."""
    request = run.request
    if run.proposer != request.proposer:
        return (
            f"request {request.id[:8]} belongs to peer {request.proposer[:16]}, but was presented by peer "
            f"{run.proposer[:16]}"
        )
    state = request.state(run.now)
    return "" if state == "approved" else f"request {request.id[:8]} is {_STATE_DESCRIPTIONS[state]}"


def check_proposal_unchanged(run: ApprovedRunState) -> str:
    """Check that the proposal being trained is identical to the approved proposal."""
    if run.proposal.request_id(run.proposer) == run.request.id:
        return ""
    return (
        f"the model graph or a setting changed after request {run.request.id[:8]} was approved. Submit a new proposal."
    )


def check_min_samples(run: ApprovedRunState) -> str:
    """Check that the dataset has at least the minimum number of samples that the policy requires."""
    min_samples, sample_count = run.request.policy.min_samples, run.terms.samples
    return (
        ""
        if sample_count >= min_samples
        else f"the dataset has {pluralize(sample_count, 'sample')}, but the policy requires at least {min_samples}"
    )


def check_release_limits(run: ApprovedRunState) -> str:
    """Check that the run is within its round and release limits. An approval covers a single run."""
    assert run.request.approval is not None  # checked by `check_approval`
    approval_limit, policy_limit = run.request.approval.releases, run.request.policy.releases
    if run.released.rounds >= run.terms.rounds:
        return f"all {run.terms.rounds} approved rounds have been released, and an approval covers only one run"
    if run.released.models >= approval_limit:
        return f"the approval allows {approval_limit} model releases, and all of them have been used"
    if run.total_updates >= policy_limit:
        return f"the policy allows {policy_limit} model releases, and all of them have been used"
    return ""


def check_privacy_budget(run: ApprovedRunState) -> str:
    """Check that the privacy ledger allows another round."""
    return run.budget_refusal


def check_clipping_and_noise(run: ApprovedRunState, outcome: TrainedRound) -> str:
    """Check that a round used the approved gradient clipping, noise, batch size and number of steps."""
    terms = run.terms
    policy = run.request.policy
    applied = outcome.applied
    if applied is None:
        return "the model of this round was not prepared for release by the release gate"
    if applied.samples < policy.min_samples or applied.batch < max(2, policy.min_batch):
        return (
            f"the model was trained with batch size {applied.batch} on {applied.samples} samples, which is below the "
            "policy's minimum"
        )
    if not 0 < applied.clip <= terms.clip:
        return f"per-sample gradients were clipped to norm {applied.clip:g}, but the approved norm is {terms.clip:g}"
    if applied.noise < terms.noise or (policy.noise and not applied.noise):
        return f"the noise multiplier was {applied.noise:g}, but the approved value is {terms.noise:g}"
    if outcome.steps * terms.rounds > terms.steps:
        return (
            f"the round took {outcome.steps} steps, but only {terms.steps} steps were approved for all {terms.rounds} "
            "rounds"
        )
    return ""


def check_quantization(run: ApprovedRunState, outcome: TrainedRound) -> str:
    """Check that the update was quantized, so that no parameter is finer than the effect of one sample."""
    return (
        ""
        if outcome.quantization_step > 0
        else "the model update is not quantized, so its low bits could carry hidden data"
    )


def check_secure_sum_size(run: ApprovedRunState, outcome: TrainedRound) -> str:
    """Check that the model is released only in secure sums of the minimum size that the policy requires."""
    min_sum_size = run.request.policy.secure
    if not outcome.recipients or outcome.sum_size >= min_sum_size:
        return ""
    protection = f"in a secure sum over {outcome.sum_size} peers" if outcome.sum_size else "unmasked"
    return (
        f"the model would be released {protection}, but the policy requires secure sums over at least {min_sum_size} "
        "peers"
    )


PRE_TRAINING_CHECKS: Mapping[str, Check] = {
    "identity": check_approval,
    "recipe": check_proposal_unchanged,
    "samples": check_min_samples,
    "counts": check_release_limits,
    "epsilon": check_privacy_budget,
}
POST_TRAINING_CHECKS: Mapping[str, RoundCheck] = {
    "clip and noise": check_clipping_and_noise,
    "quantization": check_quantization,
    "secure averaging": check_secure_sum_size,
}

_STATE_DESCRIPTIONS = {
    "waiting": "not approved yet",
    "denied": "denied",
    "revoked": "no longer approved, because the owner revoked the approval",
    "expired": "no longer approved, because the approval has expired",
    "closed": "closed, because the dataset was withdrawn or the proposer is banned",
}


def first_check_failure(run: ApprovedRunState, outcome: TrainedRound | None = None) -> str:
    """Run the release checks and return the reason for the first failure, or "" if all checks pass.

    Args:
        outcome: The completed round, or None to run only the checks that precede training.
    """
    return next(filter(None, _run_checks(run, outcome)), "")


def _run_checks(run: ApprovedRunState, outcome: TrainedRound | None) -> Iterable[str]:
    yield from (check(run) for check in PRE_TRAINING_CHECKS.values())
    if outcome is not None:
        yield from (check(run, outcome) for check in POST_TRAINING_CHECKS.values())
