"""Computes how much of an owner's privacy budgets a training request would use or has used."""

from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Literal, TypeAlias

import msgspec

from p2pfl.budget.ledger import Ledger, Limit, delta_for
from p2pfl.budget.log import ReleaseLogEntry
from p2pfl.budget.model_cost import has_unaccounted_training
from p2pfl.grid.policy.decision import ReleaseHistory
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.policy.release_counts import count_releases, count_updates
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.privacy.release_chain import release_spends, releases_visible_to
from p2pfl.types import PeerId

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


def pending_requests(log: Sequence[ReleaseLogEntry], now: datetime) -> list[TrainingRequest]:
    """Return the approved requests that may still release models."""
    requests = (request for request in RequestQueue().all() if not (request.over or request.trouble))
    return [request for request in requests if request.state(now, count_releases(log, request.id)) == "approved"]


def load_release_history(
    request: TrainingRequest, log: Sequence[ReleaseLogEntry], ledger: Ledger, approved: Iterable[TrainingRequest] = ()
) -> ReleaseHistory:
    """Return the history of a request's dataset, without what the request itself has released.

    Args:
        approved: Approved requests that may still release models. Their full cost counts as earlier usage.
    """
    terms = request.asked
    linked_datasets = ledger.budget_names(request.data)
    pending = [item for item in approved if item.id != request.id and item.data in linked_datasets]

    # Leave out what unfinished requests have released, so that it is not counted in addition to their full cost.
    unfinished = {request.id, *(item.id for item in pending)}
    unfinished_runs = {entry.run for entry in log if entry.request in unfinished}
    releases = ledger.releases_for(request.data)
    past_releases = [release for release in releases if release.run not in unfinished_runs]

    def spends_toward(peer: PeerId) -> list[Spend]:
        """Return what the past releases and the pending requests reveal to a peer."""
        spends = release_spends(releases_visible_to(past_releases, peer))
        for item in pending:
            if peer in (item.proposer, *item.asked.others):
                spends += item.asked.spends
        return spends

    total_spends = release_spends(past_releases)
    for item in pending:
        total_spends += item.asked.spends

    # With noise, only the model updates for this proposer count. Without noise, those for all proposers do.
    counted_proposer = request.proposer if terms.noise else None
    finished_entries = [entry for entry in log if entry.request not in unfinished]
    past_updates = count_updates(finished_entries, request.data, counted_proposer)
    pending_updates = 0
    for item in pending:
        if counted_proposer is None or item.proposer == counted_proposer:
            pending_updates += item.asked.rounds

    own_limit = ledger.limit(request.data)
    limit = own_limit or Limit()
    return ReleaseHistory(
        proposer_spends=spends_toward(request.proposer),
        total_spends=total_spends,
        releases=past_updates + pending_updates,
        max_total_epsilon=limit.epsilon,
        delta=delta_for(limit, [terms.delta, *(release.delta for release in releases)]),
        owner_spends={peer: spends_toward(peer) for peer in terms.others},
        recipient_limits=limit.recipients,
        has_reservations=bool(pending),
        has_limit=own_limit is not None,
        has_unaccounted_training=has_unaccounted_training(request.data, ledger, log),
    )


def compute_budget_usage(
    request: TrainingRequest, log: Sequence[ReleaseLogEntry], ledger: Ledger, approved: Iterable[TrainingRequest] = ()
) -> tuple[BudgetUsage, ...]:
    """Return the usage of each privacy budget that a request draws on, the most heavily used first.

    The arguments are those of `load_release_history`.
    """
    terms, policy = request.asked, request.policy
    history = load_release_history(request, log, ledger, approved)
    if not terms.noise:
        before = history.releases
        after = before + terms.rounds
        return (BudgetUsage(whose="everybody", unit="models", before=before, after=after, allowed=policy.releases),)

    def usage(scope: BudgetScope, earlier: Sequence[Spend], delta: float, limit: float | None) -> BudgetUsage:
        total = (*earlier, *terms.spends)
        before, after = compute_epsilon(earlier, delta), compute_epsilon(total, delta)
        return BudgetUsage(whose=scope, unit="epsilon", before=before, after=after, allowed=limit, spends=total)

    usages = (
        usage("proposer", history.proposer_spends, policy.delta, policy.epsilon if policy.noise else None),
        usage("everybody", history.total_spends, history.delta, history.max_total_epsilon),
    )
    return tuple(sorted(usages, key=lambda budget: -budget.after / budget.allowed if budget.allowed else 0.0))


def epsilon_spent(request: TrainingRequest, log: Sequence[ReleaseLogEntry], ledger: Ledger) -> float | None:
    """Return the epsilon that a request has spent so far, or None if it uses no noise and has no guarantee."""
    if not request.asked.noise:
        return None
    runs = {record.run for record in log if record.request == request.id}
    return compute_epsilon(
        release_spends(record for record in ledger.releases_for(request.data) if record.run in runs),
        request.policy.delta,
    )
