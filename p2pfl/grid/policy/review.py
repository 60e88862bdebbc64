"""Evaluates an incoming training proposal against a data owner's policy."""

from datetime import datetime

from msgspec.structs import replace

from p2pfl.budget.ledger import Ledger
from p2pfl.budget.log import open_release_log
from p2pfl.budget.lost_entries import may_have_lost_limit, outdated_ledger_error
from p2pfl.errors import UsageError
from p2pfl.grid.policy.budgets import load_release_history, pending_requests
from p2pfl.grid.policy.decision import Decision, decide_request, lacks_epsilon
from p2pfl.grid.policy.policy import DatasetPolicy
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.queue import Approval, TrainingRequest, approval_expiry, default_release_limit
from p2pfl.grid.policy.terms import GraphSummary, compute_terms
from p2pfl.privacy.accounting import compute_epsilon
from p2pfl.storage.keys.identities import network_of_local_peer
from p2pfl.types import PeerId


def review_proposal(
    proposal: Proposal,
    proposer: PeerId,
    *,
    policy: DatasetPolicy,
    facts: GraphSummary,
    dataset: str,
    data: str,
    samples: int,
    now: datetime,
    proposer_name: str = "",
    owner_id: PeerId = "",
) -> TrainingRequest:
    """Evaluate a proposal against the policy and earlier releases, and return a request with the decision.

    The request is not stored. Use `RequestQueue.put` to store it.

    Args:
        dataset: The name under which the owner published the dataset.
        data: The name of the dataset in the privacy ledger.
        samples: The number of training samples.
        owner_id: The owner's peer ID, which determines the request's network. The policy does not have to list it.

    Raises:
        ProtocolError: If the proposal has invalid settings.
        UsageError: See `decide_now`.
    """
    terms = compute_terms(proposal, proposer, samples, facts, owner_id)
    request = TrainingRequest(
        id=proposal.request_id(proposer),
        proposer=proposer,
        proposer_name=proposer_name,
        network=network_of_local_peer(owner_id),
        proposal=proposal,
        data=data,
        dataset=dataset,
        asked=terms,
        policy=policy,
        decision=Decision("queued"),
        received=now,
        epsilon=compute_epsilon(terms.spends, policy.delta) if terms.noise else None,
        operations=dict(facts.operations),
        shapes=dict(facts.shapes),
    )
    request = replace(request, decision=decide_now(request, policy, now))
    if request.decision.verdict != "approved":
        return request
    releases = default_release_limit(terms.rounds)
    return replace(
        request, approval=Approval(by="policy", given=now, expires=approval_expiry(policy, now), releases=releases)
    )


def decide_now(request: TrainingRequest, policy: DatasetPolicy, now: datetime) -> Decision:
    """Decide on a request by the current state of the dataset's budgets.

    Raises:
        UsageError: If the privacy ledger is outdated, or if the ledger or the release log was tampered with.
    """
    log, ledger = open_release_log(), Ledger()
    needs_ledger = request.asked.noise or may_have_lost_limit(ledger, request.data)
    if needs_ledger and (error := outdated_ledger_error(ledger, log)):
        raise UsageError(error)
    history = load_release_history(request, log.entries, ledger, pending_requests(log.entries, now))
    return decide_request(policy, request.asked, history, now.date())


def check_limits(request: TrainingRequest, now: datetime) -> None:
    """Raise `UsageError` if the dataset's budgets no longer allow a request that has had none of them reserved."""
    limits = replace(request.policy, expires=None, others="ask")  # the queue checks the expiry
    decision = decide_now(request, limits, now)
    if decision.verdict == "denied":
        raise UsageError(
            f"request {request.id[:8]} no longer fits the limits of {request.dataset}: {'; '.join(decision.reasons)}. "
            "Deny it, so that the proposer can send a new one."
        )


def will_lack_epsilon(request: TrainingRequest) -> bool:
    """Return whether the model of a request with noise would state no epsilon if it were saved now."""
    return lacks_epsilon(request.asked, load_release_history(request, open_release_log().entries, Ledger()))
