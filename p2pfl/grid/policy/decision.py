"""Decides on a request based on the owner's policy, the request's terms and the dataset's earlier releases.

The reasons are sent to the proposer, whose console recognizes them by the `ReasonCode` that they contain.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import Literal, TypeAlias

import msgspec

from p2pfl.budget.ledger import DELTA, EPSILON
from p2pfl.grid.policy.policy import DatasetPolicy, RequestKind
from p2pfl.grid.policy.reason_codes import ReasonCode, decode_reason
from p2pfl.printable import pluralize
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.types import PeerId

Verdict: TypeAlias = Literal["approved", "queued", "denied"]

NO_EPSILON_REASON = (
    "the model would state no epsilon, because the owner has trained on these rows without a guarantee and cannot "
    "verify that the initial weights are untrained: propose a built-in model and loss"
)
_MIN_PLAUSIBLE_DATE = date(2026, 1, 1)  # an earlier date means a wrong clock, as on a board without a battery


class RequestTerms(msgspec.Struct, frozen=True, kw_only=True):
    """The privacy-relevant parameters of a request, computed for one owner's dataset.

    Attributes:
        graph: The digest of the model graph, or "" if nothing is trained.
        samples: The number of samples that the owner has.
        batch: The average batch size.
        steps: The total number of training steps over all rounds.
        noise: The noise standard deviation as a multiple of `clip`, or 0 for no noise.
        clip: The norm to which per-sample gradients are clipped.
        summed: The minimum number of models in a secure sum according to the request, or 0 if models are sent unmasked.
        warnings: Descriptions of suspicious properties of the model graph.
        others: The other owners in the run, which receive this owner's models.
        delta: The delta that the request's settings name.
        has_fresh_weights: Whether the owner has verified that the initial weights are untrained.
    """

    proposer: PeerId
    kind: RequestKind = "train"
    graph: str = ""
    samples: int = 0
    batch: int = 0
    rounds: int = 0
    steps: int = 0
    noise: float = 0.0
    clip: float = 0.0
    summed: int = 0
    warnings: tuple[str, ...] = ()
    others: tuple[PeerId, ...] = ()
    delta: float = DELTA
    has_fresh_weights: bool = False

    @property
    def risks(self) -> tuple[str, ...]:
        """The warnings about the model graph, or () if noise or secure aggregation protects individual samples."""
        return () if self.noise or self.summed else self.warnings

    @property
    def spends(self) -> list[Spend]:
        """The per-sample privacy cost of the request, which is empty without noise because no guarantee applies."""
        return [Spend(self.noise, self.batch / self.samples, self.steps)] if self.noise and self.samples else []


@dataclass(frozen=True)
class ReleaseHistory:
    """What a dataset has released and what approved requests may still release, with the limits of its ledger.

    Attributes:
        proposer_spends: The privacy loss with respect to the proposer.
        total_spends: The privacy loss with respect to all recipients, assuming that they collude.
        releases: The number of updates that count toward the policy's limit (see `count_updates`).
        max_total_epsilon: The maximum epsilon that the owner allows for all recipients combined.
        delta: The delta at which the ledger computes epsilon.
        owner_spends: The privacy loss with respect to each other owner in the run.
        recipient_limits: The ledger's maximum epsilon for each approved recipient, or None if it accepts all.
        has_reservations: Whether the spends and releases include approved requests that have not finished.
        has_limit: Whether the owner has set a privacy limit, which forbids training without noise.
        has_unaccounted_training: Whether this machine has trained on the rows in a run that no epsilon covers.
    """

    proposer_spends: Sequence[Spend] = ()
    total_spends: Sequence[Spend] = ()
    releases: int = 0
    max_total_epsilon: float = EPSILON
    delta: float = DELTA
    owner_spends: Mapping[PeerId, Sequence[Spend]] = field(default_factory=dict)
    recipient_limits: Mapping[PeerId, float] | None = None
    has_reservations: bool = False
    has_limit: bool = False
    has_unaccounted_training: bool = False


def lacks_epsilon(terms: RequestTerms, history: ReleaseHistory) -> bool:
    """Return whether a private run's model will state no epsilon, as its weights may contain unaccounted training."""
    return bool(terms.noise) and history.has_unaccounted_training and not terms.has_fresh_weights


class Decision(msgspec.Struct, frozen=True):
    """The verdict on a request, with reasons that are safe to show to the proposer.

    Attributes:
        verdict: "approved", "denied", or "queued" if the owner has to decide.
        reasons: The reasons for a denial, or the issues that require the owner's decision.
    """

    verdict: Verdict
    reasons: tuple[str, ...] = ()


def decide_request(policy: DatasetPolicy, terms: RequestTerms, history: ReleaseHistory, today: date) -> Decision:
    """Deny a request that exceeds a policy limit, approve it if the policy covers it, or queue it for the owner."""
    if policy.expires is not None and today >= policy.expires:
        return Decision("denied", (f"{ReasonCode.EXPIRED} {policy.expires}",))
    is_kind_allowed = terms.kind in policy.kinds or (terms.kind == "train" and bool(policy.graphs))
    if not is_kind_allowed:
        allowed = " and ".join("training" if kind == "train" else kind for kind in policy.kinds)
        if allowed:
            reason = f"this kind of request is not permitted, because the owner allows only {allowed}"
        else:
            reason = f"the owner's policy {ReasonCode.LOCKED} for this dataset"
        return Decision("denied", (reason,))

    # A request that exceeds a limit is denied without asking the owner.
    violations = list(_size_violations(policy, terms))
    if terms.kind == "train":
        violations.extend(_training_violations(policy, terms, history))
    if violations and history.has_reservations and _exceeds_budget(violations):
        violations.append("unfinished requests count in full, until their runs end or the owner revokes them")
    if violations:
        return Decision("denied", tuple(violations))

    # A request within the limits is approved, unless there is a reason for the owner to review it.
    review_reasons = list(_manual_review_reasons(policy, terms))
    if lacks_epsilon(terms, history):
        review_reasons.append(NO_EPSILON_REASON)
    if review_reasons and policy.others == "deny":
        return Decision("denied", tuple(review_reasons))
    if policy.expires is not None and today < _MIN_PLAUSIBLE_DATE:
        review_reasons.append(
            f"the owner's policy expires on {policy.expires}, but the owner's clock shows {today} and must be corrected"
        )
    return Decision("queued" if review_reasons else "approved", tuple(review_reasons))


def _exceeds_budget(violations: Sequence[str]) -> bool:
    codes = {ReasonCode.EPSILON_TOO_HIGH, ReasonCode.BUDGET_EXHAUSTED, ReasonCode.TOO_MANY_RELEASES}
    return any(codes & decode_reason(violation) for violation in violations)


def _size_violations(policy: DatasetPolicy, terms: RequestTerms) -> Iterator[str]:
    """Yield a reason for each minimum, on the number of samples or the secure sum size, that a request misses."""
    if terms.samples < policy.min_samples:
        yield f"the dataset does not have the minimum of {policy.min_samples} {ReasonCode.TOO_FEW_SAMPLES}"
    if terms.summed < policy.secure:
        problem = f"the sums would cover only {terms.summed} peers" if terms.summed else "models would be sent unmasked"
        fix = f"enable secure, and choose a topology and min_peers that give each receiver {policy.secure} senders"
        yield (
            f"the policy requires secure aggregation ({ReasonCode.SUM_TOO_SMALL} at least {policy.secure} peers), "
            f"but {problem}: {fix}"
        )


def _training_violations(policy: DatasetPolicy, terms: RequestTerms, history: ReleaseHistory) -> Iterator[str]:
    """Yield a reason for each training limit of the policy that a request violates."""
    if terms.batch <= 1:
        yield f"a batch size of 1 exposes individual samples and is never allowed: {ReasonCode.BATCH_TOO_SMALL}"
    elif terms.batch < policy.min_batch:
        yield (
            f"the batch size is {terms.batch}, but the owner requires at least {policy.min_batch}: "
            f"{ReasonCode.BATCH_TOO_SMALL}"
        )
    if not terms.rounds:
        yield "the request does not limit the number of rounds: set rounds"
    elif terms.rounds > policy.rounds:
        yield (
            f"the request has {terms.rounds} rounds, but the owner allows at most {policy.rounds}: "
            f"{ReasonCode.TOO_MANY_ROUNDS}"
        )
    if terms.steps * terms.batch > policy.epochs * terms.rounds * (terms.samples + terms.batch):
        yield f"a round exceeds the owner's limit of {pluralize(policy.epochs, 'epoch')}: reduce epochs or steps"
    if history.releases + terms.rounds > policy.releases:
        remaining_releases = max(0, policy.releases - history.releases)
        yield (
            f"the request needs {terms.rounds} model releases, but only {remaining_releases} remain of the "
            f"{policy.releases} that the {ReasonCode.TOO_MANY_RELEASES}"
        )
    if not terms.noise:
        if policy.noise or history.has_limit:
            yield f"the owner requires differential privacy, but the request adds no noise: {ReasonCode.NOISE_REQUIRED}"
        elif terms.clip > policy.clip:
            yield f"the clipping norm is {terms.clip:g}, but the owner allows at most {policy.clip:g}: set clip lower"
        return
    # The second kind of reason tells the proposer something about other members, so it comes only as a last resort.
    yield from [*_epsilon_violations(policy, terms, history)] or _recipient_violations(policy, terms, history)


def _epsilon_violations(policy: DatasetPolicy, terms: RequestTerms, history: ReleaseHistory) -> Iterator[str]:
    """Yield a reason if a request exceeds the budget of its proposer, and one if it exceeds the dataset's budget."""
    proposer_epsilon = compute_epsilon([*history.proposer_spends, *terms.spends], policy.delta)
    if policy.noise and proposer_epsilon > policy.epsilon:
        spent_epsilon = compute_epsilon(history.proposer_spends, policy.delta)
        spent_note = f" (including {spent_epsilon:.2f} from earlier or approved runs)" if spent_epsilon else ""
        yield (
            f"the total privacy loss to the proposer would be epsilon {proposer_epsilon:.2f}{spent_note}, but the "
            f"owner allows {policy.epsilon:g} per recipient: {_epsilon_hint(policy.epsilon - spent_epsilon)}"
        )
    # Recipients may collude. A combined budget also means that a second identity gains nothing.
    total_epsilon = compute_epsilon([*history.total_spends, *terms.spends], history.delta)
    if total_epsilon > history.max_total_epsilon:
        remaining_epsilon = history.max_total_epsilon - compute_epsilon(history.total_spends, history.delta)
        yield (
            f"the combined privacy loss to all recipients would be epsilon {total_epsilon:.2f}, but the owner allows "
            f"{history.max_total_epsilon:g}: {_epsilon_hint(remaining_epsilon)}"
        )


def _recipient_violations(policy: DatasetPolicy, terms: RequestTerms, history: ReleaseHistory) -> Iterator[str]:
    """Yield a reason if the release gate would withhold the model from the proposer or from another owner."""

    def exceeds_ledger_limit(peer: PeerId, spends: Sequence[Spend]) -> bool:
        limits = history.recipient_limits
        return limits is not None and compute_epsilon([*spends, *terms.spends], history.delta) > limits.get(peer, 0.0)

    def exceeds_policy(spends: Sequence[Spend]) -> bool:
        if not policy.noise or not spends:  # without earlier runs, the proposer's budget is at least as strict
            return False
        return compute_epsilon([*spends, *terms.spends], policy.delta) > policy.epsilon

    if policy.model != "owners" and exceeds_ledger_limit(terms.proposer, history.proposer_spends):
        yield f"the owner has not approved this much privacy loss to the proposer, and {ReasonCode.BUDGET_EXHAUSTED}"
    owners = history.owner_spends.items()
    if any(exceeds_ledger_limit(peer, spends) or exceeds_policy(spends) for peer, spends in owners):
        yield (
            "the privacy loss to another owner would exceed the limit per recipient: select other owners, or "
            f"{ReasonCode.EPSILON_TOO_HIGH}"
        )


def _epsilon_hint(remaining: float) -> str:
    """Suggest the largest epsilon that still fits into the remaining privacy budget.

    The suggestion is safe because the combined epsilon of several runs never exceeds the sum of their epsilons.
    """
    tenths = math.floor(10 * remaining)
    if tenths < 1:
        return f"the budget is exhausted, and {ReasonCode.BUDGET_EXHAUSTED}"
    return f"{ReasonCode.EPSILON_TOO_HIGH} (at most {tenths / 10:g})"


def _manual_review_reasons(policy: DatasetPolicy, terms: RequestTerms) -> Iterator[str]:
    """Yield the reasons why a request needs the owner's manual approval."""
    if not policy.auto_approves(terms.proposer):
        yield ReasonCode.UNLISTED_PROPOSER.value
    # A proposer that controls fake owners could obtain a model that a secure sum should hide, or that only owners may
    # receive. In those cases, the policy must also list the other owners.
    trusted = (
        policy.who
        if policy.secure or policy.model == "owners"
        else (*policy.who, *terms.others * policy.allows_all_members)
    )
    if unlisted_count := len(set(terms.others) - set(trusted)):
        yield f"{unlisted_count} of the {len(terms.others)} other owners in this run are not listed in the policy"
    if terms.kind == "train" and not terms.noise and not terms.summed and terms.graph not in policy.graphs:
        yield (
            "the model graph is not listed in the policy, and without noise or secure aggregation a malicious model "
            "could leak samples"
        )
    if terms.kind not in policy.kinds and terms.graph not in policy.graphs:
        yield "the model graph is not listed in the policy"
    yield from terms.risks
