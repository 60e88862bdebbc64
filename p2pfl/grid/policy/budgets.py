"""Computes how much of an owner's privacy budgets a training request would use or has used."""

from collections.abc import Iterable, Sequence
from typing import Literal, TypeAlias

import msgspec

from p2pfl.budget.ledger import Ledger, Limit
from p2pfl.budget.log import ReleaseLogEntry
from p2pfl.grid.policy.queue import TrainingRequest
from p2pfl.grid.policy.release_counts import count_releases, count_updates
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.privacy.release_chain import Release, release_spends, releases_visible_to

BudgetScope: TypeAlias = Literal["proposer", "everybody"]


class BudgetUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of one privacy budget of a dataset before and after a training request.

    Attributes:
        whose: The scope of the budget: "proposer" for the proposer only, or "everybody" for all recipients if they
            collude.
        unit: "epsilon", or "models" for runs without noise, where only the released models can be counted.
        before: The amount already spent, plus the amount that approved requests may still spend.
        after: The amount spent including this request.
        allowed: The limit, or None if there is no limit.
        spends: The releases from which the epsilon in `after` was computed.
    """

    whose: BudgetScope
    unit: Literal["epsilon", "models"]
    before: float
    after: float
    allowed: float | None
    spends: tuple[Spend, ...] = ()

    @property
    def is_sufficient(self) -> bool:
        """Whether the request fits within the budget."""
        return self.allowed is None or self.after <= self.allowed

    @property
    def remaining(self) -> float:
        """The budget that remains after the request, or 0 if there is no limit."""
        return 0.0 if self.allowed is None else max(0.0, self.allowed - self.after)


def compute_budget_usage(
    request: TrainingRequest, log: Sequence[ReleaseLogEntry], ledger: Ledger, approved: Iterable[TrainingRequest] = ()
) -> tuple[BudgetUsage, ...]:
    """Return the usage of each privacy budget that a request draws on, the most heavily used first.

    The amount that the request has already spent counts as part of the request, not as earlier usage.

    Args:
        approved: Approved requests that may still release models. Their full cost counts as earlier usage.
    """
    terms = request.asked
    policy = request.policy
    linked_datasets = ledger.budget_names(request.data)
    other_requests = [item for item in approved if item.id != request.id and item.data in linked_datasets]
    if not terms.noise:
        pending_models = sum(item.asked.rounds - count_releases(log, item.id).models for item in other_requests)
        before = (
            count_updates(log, request.data, None) - count_releases(log, request.id).models + max(0, pending_models)
        )
        after = before + terms.rounds
        return (BudgetUsage(whose="everybody", unit="models", before=before, after=after, allowed=policy.releases),)
    unfinished = {request.id, *(item.id for item in other_requests)}
    runs = {item.run for item in log if item.request in unfinished}
    past_releases = [release for release in ledger.releases_for(request.data) if release.run not in runs]
    visible_to_proposer = [item for item in other_requests if request.proposer in (item.proposer, *item.asked.others)]
    allowed = policy.epsilon if policy.noise else None
    usages = (
        _epsilon_usage(
            request, "proposer", releases_visible_to(past_releases, request.proposer), visible_to_proposer, allowed
        ),
        _epsilon_usage(
            request, "everybody", past_releases, other_requests, (ledger.limit(request.data) or Limit()).epsilon
        ),
    )
    return tuple(sorted(usages, key=lambda budget: -budget.after / budget.allowed if budget.allowed else 0.0))


def _epsilon_usage(
    request: TrainingRequest,
    scope: BudgetScope,
    past_releases: Sequence[Release],
    other_requests: Sequence[TrainingRequest],
    limit: float | None,
) -> BudgetUsage:
    earlier_spends, delta = (
        [*release_spends(past_releases), *(spend for other in other_requests for spend in other.asked.spends)],
        request.policy.delta,
    )
    total = (*earlier_spends, *request.asked.spends)
    before, after = compute_epsilon(earlier_spends, delta), compute_epsilon(total, delta)
    return BudgetUsage(whose=scope, unit="epsilon", before=before, after=after, allowed=limit, spends=total)


def epsilon_spent(request: TrainingRequest, log: Sequence[ReleaseLogEntry], ledger: Ledger) -> float | None:
    """Return the epsilon that a request has spent so far, or None if it uses no noise and has no guarantee."""
    if not request.asked.noise:
        return None
    runs = {record.run for record in log if record.request == request.id}
    return compute_epsilon(
        release_spends(record for record in ledger.releases_for(request.data) if record.run in runs),
        request.policy.delta,
    )
