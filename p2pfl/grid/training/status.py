"""Builds the status report that a data owner sends to the proposer of a training."""

from datetime import datetime

from msgspec.structs import replace

from p2pfl.budget.log import open_release_log
from p2pfl.command_lines import command_line
from p2pfl.grid.messages.training import MAX_TEXT_LENGTH, ProposalStatus
from p2pfl.grid.policy.disclosure import round_up_epsilon
from p2pfl.grid.policy.queue import RequestState, TrainingRequest
from p2pfl.grid.policy.release_counts import NO_RELEASES, count_releases
from p2pfl.grid.policy.review import will_lack_epsilon
from p2pfl.grid.training.training_records import (
    DIVERGED,
    ENDED_BEFORE_DECISION,
    ENDED_BEFORE_JOINING,
    FINISHED_ELSEWHERE,
    OWNERS_BANNED,
    TrainingRecord,
    trained_model_file,
    trained_model_metadata,
)


def build_proposal_status(request: TrainingRequest, training: TrainingRecord | None, now: datetime) -> ProposalStatus:
    """Return the status of a training request for its proposer, disclosing only what the policy allows.

    Raises:
        UsageError: If the release log is corrupt.
    """
    approval = request.approval
    shared = request.policy.model == "members" and approval is not None and not approval.revoked
    status = ProposalStatus(
        state="failed", rounds=request.asked.rounds, shared=shared, lacks_epsilon=_lacks_epsilon(request, training)
    )
    # An owner always reports the rounds it took part in, because its data was used for the other owners' model.
    if training is None:
        released = count_releases(open_release_log().entries, request.id)
        status = replace(status, round=released.rounds)
        return _with_request_state(status, request, request.state(now, released))

    status = replace(status, round=training.round, members=training.members, averaged=training.averaged)
    if shared:
        status = replace(status, model_epsilon=_model_epsilon(request))
    if training.state == "running":
        state = request.state(now, NO_RELEASES)
        if state != "approved":
            return _with_request_state(status, request, state)
    return replace(
        status,
        state=training.state,
        why=_disclosed_reason(request, training),
        metrics=training.told,
        model_bytes=_downloadable_bytes(request, training),
        epsilon=round_up_epsilon(request.epsilon),
        delta=request.policy.delta if request.epsilon else 0.0,
    )


def _with_request_state(status: ProposalStatus, request: TrainingRequest, state: RequestState) -> ProposalStatus:
    """Add the state and its reason to the status of a request that is not being trained."""
    if state == "closed":
        return replace(status, state="failed", why=request.closed)
    if state == "expired" and request.approval is None:
        why = ENDED_BEFORE_DECISION if request.over else "the owner's policy has expired"
        return replace(status, state="failed", why=why)
    if state in _END_REASONS:  # "done" here means that the result was deleted
        return replace(status, state="failed", why=_END_REASONS[state])
    if state == "approved":  # an approval resolves the earlier objections
        return replace(status, state=state)
    question = request.open_question if state == "waiting" else ""
    return replace(status, state=state, why=request.reason[:MAX_TEXT_LENGTH], question=question)


def _downloadable_bytes(request: TrainingRequest, training: TrainingRecord) -> int:
    """Return the size of the trained model's file if the proposer may download it, or else 0."""
    if training.state != "done" or request.policy.model == "owners":
        return 0
    model = trained_model_file(request.id)
    return 0 if model is None else model.stat().st_size


def _disclosed_reason(request: TrainingRequest, training: TrainingRecord) -> str:
    """Return why a training has ended, unless the reason may contain file paths or other owners' results."""
    if request.closed and training.state == "failed":
        return request.closed
    if training.why in ("", FINISHED_ELSEWHERE, ENDED_BEFORE_JOINING, OWNERS_BANNED, DIVERGED):
        return training.why
    return f"only the owner can see the reason, by running {command_line('requests show', request.id[:8])}"


def _lacks_epsilon(request: TrainingRequest, training: TrainingRecord | None) -> bool:
    if not request.asked.noise or request.decision.verdict == "denied":
        return False
    if training is not None and training.state == "done":
        return not _model_epsilon(request)
    return will_lack_epsilon(request)


def _model_epsilon(request: TrainingRequest) -> float | None:
    if not request.asked.noise:
        return None
    privacy = trained_model_metadata(request.id).protection
    return 0.0 if privacy is None else round_up_epsilon(privacy.epsilon)


_END_REASONS = {
    "revoked": "the owner revoked the approval",
    "expired": "the owner's approval has expired",
    "done": "the owner deleted the results of the training",
}
