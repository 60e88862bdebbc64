"""Applies an owner's decision to a training request or to the plan of a study, given its ID or a prefix of it."""

from datetime import datetime

from p2pfl.budget.refusals import totals_refusal_reason
from p2pfl.errors import Denied, UsageError
from p2pfl.grid.catalog.published_datasets import get_published_dataset
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.policy.review import check_limits
from p2pfl.grid.policy.study_queue import StudyRequest, approve_study, deny_study, find_study_request
from p2pfl.grid.training.approved_dataset import get_approved_dataset


def find_study(id: str) -> StudyRequest | None:
    """Return the plan that an ID refers to, or None if it may refer to a training request."""
    is_training = any(request.id.startswith(id.lower()) for request in RequestQueue().all())
    return None if is_training else find_study_request(id)


def approve_request(
    id: str, now: datetime, *, releases: int | None = None, expires: datetime | None = None
) -> TrainingRequest | StudyRequest:
    """Approve a request, or raise `UsageError` if this machine would refuse to run it. See `RequestQueue.approve`."""
    if study := find_study(id):
        if not study.closed and (reason := totals_refusal_reason(get_published_dataset(study.dataset).ledger_name)):
            raise UsageError(f"plan {study.id[:8]} can no longer run: {reason}")
        return approve_study(study, now, expires)
    queue = RequestQueue()
    request = queue.get(id)
    if request.state(now) != "denied" and not request.over:  # the queue explains these cases
        _check_can_run(request, now)
    return queue.approve(id, now, releases=releases, expires=expires)


def _check_can_run(request: TrainingRequest, now: datetime) -> None:
    """Raise `UsageError` if the data or its budgets have changed too much since a request was received."""
    try:
        get_approved_dataset(request)
    except Denied as error:
        raise UsageError(error.detail) from error
    check_limits(request, now)


def deny_request(id: str, reason: str) -> TrainingRequest | StudyRequest:
    return deny_study(study, reason) if (study := find_study(id)) else RequestQueue().deny(id, reason)


def revoke_request(id: str) -> TrainingRequest | StudyRequest:
    return deny_study(study) if (study := find_study(id)) else RequestQueue().revoke(id)
