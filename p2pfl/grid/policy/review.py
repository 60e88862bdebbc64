"""Evaluates an incoming training proposal against a data owner's policy."""

from datetime import datetime

from p2pfl.budget.ledger import Ledger
from p2pfl.budget.log import open_release_log
from p2pfl.grid.policy.decision import decide_request
from p2pfl.grid.policy.policy import DatasetPolicy
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.queue import Approval, TrainingRequest, approval_expiry, default_release_limit
from p2pfl.grid.policy.release_counts import count_updates
from p2pfl.grid.policy.terms import GraphSummary, compute_terms, load_release_history
from p2pfl.privacy.accounting import compute_epsilon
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
        owner_id: The owner's peer ID, which does not have to be listed in the policy.

    Raises:
        ProtocolError: If the proposal has invalid settings.
        UsageError: If the privacy ledger or the release log was tampered with.
    """
    terms = compute_terms(proposal, proposer, samples, facts, owner_id)
    released_updates = count_updates(open_release_log().entries, data, proposer if terms.noise else None)
    decision = decide_request(
        policy, terms, load_release_history(data, proposer, released_updates, Ledger()), now.date()
    )
    approval = None
    if decision.verdict == "approved":
        approval = Approval(
            by="policy", given=now, expires=approval_expiry(policy, now), releases=default_release_limit(terms.rounds)
        )
    return TrainingRequest(
        id=proposal.request_id(proposer),
        proposer=proposer,
        proposer_name=proposer_name,
        proposal=proposal,
        data=data,
        dataset=dataset,
        asked=terms,
        policy=policy,
        decision=decision,
        received=now,
        epsilon=compute_epsilon(terms.spends, policy.delta) if terms.noise else None,
        operations=dict(facts.operations),
        shapes=dict(facts.shapes),
        approval=approval,
    )
