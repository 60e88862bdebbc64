"""Builds the status report that a data owner sends to the proposer of a training."""

from datetime import datetime

import msgspec

from p2pfl.budget.log import open_release_log
from p2pfl.command_lines import command_line
from p2pfl.grid.messages.training import MAX_TEXT_LENGTH, ProposalStatus
from p2pfl.grid.policy.disclosure import round_up_epsilon
from p2pfl.grid.policy.queue import TrainingRequest
from p2pfl.grid.policy.release_counts import NO_RELEASES, count_releases
from p2pfl.grid.policy.review import will_lack_epsilon
from p2pfl.grid.training.training_records import (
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
    rounds, approval = request.asked.rounds, request.approval
    shared = request.policy.model == "members" and approval is not None and not approval.revoked
    model_epsilon = _model_epsilon(request) if shared and training is not None else None
    lacks_epsilon = _lacks_epsilon(request, training)
    if training is None or training.state == "running":
        released = count_releases(open_release_log().entries, request.id) if training is None else NO_RELEASES
        state = request.state(now, released)
        # An owner always reports the rounds it took part in, because its data was used for the other owners' model.
        round, members = (released.rounds, ()) if training is None else (training.round, training.members)
        averaged = None if training is None else training.averaged
        status = ProposalStatus(
            state="failed",
            round=round,
            rounds=rounds,
            members=members,
            shared=shared,
            averaged=averaged,
            model_epsilon=model_epsilon,
            lacks_epsilon=lacks_epsilon,
        )
        if state == "closed":
            return msgspec.structs.replace(status, why=request.closed)
        if state == "expired" and approval is None:
            why = ENDED_BEFORE_DECISION if request.over else "the owner's policy has expired"
            return msgspec.structs.replace(status, why=why)
        if state == "revoked" or state == "expired" or state == "done":  # "done" here means that the result was deleted
            return msgspec.structs.replace(status, why=_END_REASONS[state])
        if training is None or state != "approved":
            question = request.open_question if state == "waiting" else ""
            # an approval resolves the earlier objections
            why = "" if state == "approved" else request.reason[:MAX_TEXT_LENGTH]
            return msgspec.structs.replace(status, state=state, why=why, question=question)
    model = trained_model_file(request.id) if training.state == "done" and request.policy.model != "owners" else None
    return ProposalStatus(
        state=training.state,
        why=_disclosed_reason(request, training),
        round=training.round,
        rounds=rounds,
        members=training.members,
        metrics=training.told,
        model_bytes=model.stat().st_size if model is not None else 0,
        epsilon=round_up_epsilon(request.epsilon),
        delta=request.policy.delta if request.epsilon else 0.0,
        shared=shared,
        averaged=training.averaged,
        model_epsilon=model_epsilon,
        lacks_epsilon=lacks_epsilon,
    )


def _disclosed_reason(request: TrainingRequest, training: TrainingRecord) -> str:
    """Return why a training has ended, unless the reason may contain file paths or other owners' results."""
    if request.closed and training.state == "failed":
        return request.closed
    if training.why in ("", FINISHED_ELSEWHERE, ENDED_BEFORE_JOINING, OWNERS_BANNED):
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
