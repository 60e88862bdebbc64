"""Stores the study plans that need the decision of this machine's owner, in requests/studies/ID.json."""

import hashlib
from datetime import datetime
from typing import Literal

import msgspec

from p2pfl.command_lines import command_line
from p2pfl.errors import Denied, UsageError
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.grid.policy.policy import DatasetPolicy
from p2pfl.grid.policy.queue import (
    MAX_OPEN_PER_PROPOSER,
    MAX_OPEN_REQUESTS,
    PROPOSER_BANNED,
    approval_expiry,
    explain_closing,
    validate_note,
)
from p2pfl.storage.files.home import home
from p2pfl.storage.files.json_file import JsonFile, read_json_files
from p2pfl.storage.keys.network_keys import banned_peers
from p2pfl.types import PeerId


class StudyRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A plan as an owner has received it. A decision applies only to this plan, scientist and state of the data.

    Attributes:
        network: The network in which the plan was received, or "" if unknown.
        amendments: How often each owner has changed its rows since its first answer.
        policy: The dataset's policy at the time the plan was received.
        expires: The end of the approval, or None if the owner has not approved the plan.
        denied: The owner's reason for a denial, or "" if the owner has not denied the plan.
        closed: Why the plan can no longer run or be approved, as in `TrainingRequest`, or "".
    """

    plan: StudyPlan
    scientist: PeerId
    scientist_name: str
    network: str = ""
    dataset: str
    amendments: dict[PeerId, int]
    policy: DatasetPolicy
    received: datetime
    expires: datetime | None = None
    denied: str = ""
    closed: str = ""

    @property
    def id(self) -> str:
        content = msgspec.json.encode((self.plan, self.scientist, self.dataset, self.amendments), order="sorted")
        return hashlib.blake2b(content, digest_size=16).hexdigest()

    def state(self, now: datetime) -> Literal["waiting", "approved", "denied", "expired", "closed"]:
        if self.denied:
            return "denied"
        if self.closed:
            return "closed"
        return "waiting" if self.expires is None else "approved" if now < self.expires else "expired"


def read_study_requests() -> list[StudyRequest]:
    """Return all stored plans, oldest first, closed if their network has banned the sender. Raises `UsageError`."""
    stored = sorted(
        read_json_files(_file("*").path.parent.glob("*.json"), StudyRequest), key=lambda each: each.received
    )
    banned = {network: banned_peers(network) for network in {each.network for each in stored}}
    return [
        msgspec.structs.replace(each, closed=PROPOSER_BANNED) if each.scientist in banned[each.network] else each
        for each in stored
    ]


def find_study_request(prefix: str) -> StudyRequest | None:
    """Return the only plan whose ID starts with a prefix, or None."""
    matches = [request for request in read_study_requests() if prefix and request.id.startswith(prefix.lower())]
    return matches[0] if len(matches) == 1 else None


def require_approval(request: StudyRequest) -> None:
    """Raise `Denied` unless the owner has approved a plan. A new, expired or closed plan is stored for a decision."""
    with (file := _file(request.id)).locked() as stored:
        state = "expired" if stored is None else stored.state(request.received)
        if state in ("expired", "closed"):
            waiting = [each.scientist for each in read_study_requests() if each.state(request.received) == "waiting"]
            if len(waiting) >= MAX_OPEN_REQUESTS or waiting.count(request.scientist) >= MAX_OPEN_PER_PROPOSER:
                raise Denied("not allowed", "too many plans are waiting for the owner's decision")
            file.write(request)
    if stored is not None and state == "denied":
        raise Denied("not allowed", f"the owner denied the plan: {stored.denied}")
    if state != "approved":
        raise Denied("not approved", command_line("requests approve", request.id[:8]))


def approve_study(request: StudyRequest, now: datetime, expires: datetime | None = None) -> StudyRequest:
    """Let the scientist run a plan until the approval expires. Raises `UsageError` if it is denied or closed."""
    if request.denied:
        raise UsageError(f"you denied plan {request.id[:8]}, and a denial is final. Ask for a changed plan.")
    if request.closed:
        raise UsageError(f"plan {request.id[:8]} is closed, because {explain_closing(request.closed)}")
    return _store(msgspec.structs.replace(request, expires=approval_expiry(request.policy, now, expires)))


def deny_study(request: StudyRequest, reason: str = "the approval was revoked") -> StudyRequest:
    """Deny a plan permanently, also after its approval. The reason is sent to the scientist."""
    return _store(msgspec.structs.replace(request, denied=validate_note(reason, "the reason")))


def close_study(request: StudyRequest, reason: str) -> StudyRequest:
    """End a plan's wait or approval. If the scientist sends the plan again, it needs a new decision."""
    return _store(msgspec.structs.replace(request, closed=reason))


def _store(request: StudyRequest) -> StudyRequest:
    with (file := _file(request.id)).locked():
        file.write(request)
    return request


def _file(id: str) -> JsonFile[StudyRequest]:
    return JsonFile(home() / "requests" / "studies" / f"{id}.json", StudyRequest)
