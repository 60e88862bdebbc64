"""Applies an owner's decision to a training request or to the plan of a study, given its ID or a prefix of it."""

from datetime import datetime

from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.policy.study_queue import StudyRequest, approve_study, deny_study, find_study_request


def find_study(id: str) -> StudyRequest | None:
    """Return the plan that an ID refers to, or None if it may refer to a training request."""
    is_training = any(request.id.startswith(id.lower()) for request in RequestQueue().all())
    return None if is_training else find_study_request(id)


def approve_request(
    id: str, now: datetime, *, releases: int | None = None, expires: datetime | None = None
) -> TrainingRequest | StudyRequest:
    """Approve a request. See `RequestQueue.approve`."""
    study = find_study(id)
    return (
        approve_study(study, now, expires)
        if study
        else RequestQueue().approve(id, now, releases=releases, expires=expires)
    )


def deny_request(id: str, reason: str) -> TrainingRequest | StudyRequest:
    return deny_study(study, reason) if (study := find_study(id)) else RequestQueue().deny(id, reason)


def revoke_request(id: str) -> TrainingRequest | StudyRequest:
    return deny_study(study) if (study := find_study(id)) else RequestQueue().revoke(id)
