"""Stores the training requests that this machine has received on disk, together with their decisions.

    requests/ID.json           The request, which is rewritten completely on each change.
    requests/ID.safetensors    The initial weights, which are deleted when the request is denied.

The queue works with or without a running node. A node detects changes by polling `change_token`.
"""

import hashlib
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.budget.log import open_release_log
from p2pfl.command_lines import command_line
from p2pfl.errors import ProtocolError, UsageError
from p2pfl.grid.policy.decision import Decision, RequestTerms
from p2pfl.grid.policy.policy import DatasetPolicy
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.release_counts import NO_RELEASES, ReleaseCounts, count_releases
from p2pfl.printable import without_period
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import create_and_lock_folder, explain_write_errors, home
from p2pfl.storage.files.json_file import JsonFile, read_json_files
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE
from p2pfl.storage.keys.network_keys import banned_peers, ring_paths
from p2pfl.types import PeerId

RequestState: TypeAlias = Literal["waiting", "approved", "denied", "revoked", "expired", "closed", "done"]

# The reasons why a request is closed. They are stored, and the proposer's machine compares against their exact text.
DATASET_REMOVED = "the owner has removed the dataset"
PROPOSER_BANNED = "the proposer is banned from the network"

MAX_OPEN_REQUESTS = 200  # waiting or approved requests of all proposers, each with weights on disk
MAX_OPEN_PER_PROPOSER = 20
MAX_DENIED_REQUESTS = 100  # most recent requests denied by the policy, kept for the owner to review
MAX_QUESTIONS = 10  # questions from the owner per request
MAX_NOTE_LENGTH = 1000  # characters in a denial reason or a question to the proposer
_MAX_CLOCK_CORRECTION = timedelta(days=1)  # how far the clock may be set back after an approval


class Approval(msgspec.Struct, frozen=True, kw_only=True):
    """The permission to run a training request.

    An approval is bound to the request ID, and therefore to one exact proposal from one proposer.

    Attributes:
        by: Whether the policy or the owner granted the approval.
        given: The time at which the approval was granted.
        expires: The time at which the approval expires.
        releases: The total number of models that may be released, including those released before this approval.
        revoked: Whether the owner has revoked the approval.
    """

    by: Literal["policy", "owner"]
    given: datetime
    expires: datetime
    releases: Annotated[int, Meta(ge=1)]
    revoked: bool = False


def approval_expiry(policy: DatasetPolicy, now: datetime, requested: datetime | None = None) -> datetime:
    """Return the expiry time of a new approval, which is never later than the expiry of the policy.

    The expiry is `requested` if provided, and otherwise the policy's `days` after `now`.
    """
    expiry = requested or now + timedelta(days=policy.days)
    if policy.expires is None:
        return expiry
    return min(expiry, datetime(policy.expires.year, policy.expires.month, policy.expires.day, tzinfo=UTC))


def default_release_limit(rounds: int) -> int:
    """Return the default release limit for a run, with a margin for rounds that are repeated after a crash."""
    return rounds + 1 + rounds // 10


class OwnerQuestion(msgspec.Struct, frozen=True, kw_only=True):
    """A question from a data owner to the proposer of a request, together with the answer.

    Attributes:
        text: The text of the question.
        asked: The time at which the question was asked.
        answer: The proposer's answer, or "" until it has been received.
    """

    text: str
    asked: datetime
    answer: str = ""


class TrainingRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A training proposal as received by a data owner, together with the decisions made on it.

    Attributes:
        network: The network in which the request was received, or "" if unknown.
        data: The name of the dataset in the privacy ledger.
        dataset: The name under which the owner published the dataset.
        asked: The terms of the proposal, computed for this dataset.
        policy: The policy at the time the request was received. Its limits apply to the entire run.
        epsilon: The privacy loss of this request at the policy's delta, or None without noise.
        operations: The number of calls to each operation in the model graph.
        shapes: The shapes of the model's parameters.
        schema: The hash of the dataset's schema at the time the request was received, or "" if unknown.
        denied: The owner's reason for denying the request, or None if the owner has not denied it.
        inquiries: The owner's questions to the proposer, oldest first. Only the last one can be unanswered.
        over: Whether the run ended early, or ended before this owner made a decision.
        closed: Why the request can never run or continue (`DATASET_REMOVED` or `PROPOSER_BANNED`), or "".
        trouble: The reason why this machine could not run the approved request, or "" if it can.
    """

    id: str
    proposer: PeerId
    proposer_name: str = ""
    network: str = ""
    proposal: Proposal
    data: str
    dataset: str
    asked: RequestTerms
    policy: DatasetPolicy
    decision: Decision
    received: datetime
    epsilon: float | None = None
    operations: dict[str, int] = {}
    shapes: dict[str, tuple[int, ...]] = {}
    schema: str = ""
    approval: Approval | None = None
    denied: str | None = None
    inquiries: tuple[OwnerQuestion, ...] = ()
    over: bool = False
    closed: str = ""
    trouble: str = ""

    def state(self, now: datetime, released: ReleaseCounts = NO_RELEASES) -> RequestState:
        """Return the state of the request at time `now`, such as "waiting", "approved" or "expired".

        Args:
            released: The releases logged for this request, which determine whether its single run is done. By default,
                releases are ignored.
        """
        if self.denied is not None or self.decision.verdict == "denied":
            return "denied"
        if self.approval is None:
            if self.closed:
                return "closed"
            return "expired" if self.over or approval_expiry(self.policy, now) <= now else "waiting"
        if released.rounds >= self.asked.rounds or released.models >= self.approval.releases:
            return "done"
        if self.approval.revoked:
            return "revoked"
        if self.closed:
            return "closed"
        # A board without a battery boots with its clock in 1970. Until the clock is set, assume that the approval has
        # expired.
        clock_is_valid = now >= self.approval.given - _MAX_CLOCK_CORRECTION
        return "approved" if clock_is_valid and now < self.approval.expires else "expired"

    def close(self, reason: str) -> "TrainingRequest":
        """Return the request closed for a reason, or unchanged if it has already ended or was denied."""
        if self.over or self.denied is not None or self.decision.verdict == "denied":
            return self
        return msgspec.structs.replace(self, over=True, closed=reason)

    @property
    def reason(self) -> str:
        """The reason for the request's state, as reported to the proposer."""
        return self.denied if self.denied is not None else "; ".join(self.decision.reasons)

    @property
    def open_question(self) -> str:
        """The owner's unanswered question to the proposer, or "" if there is none."""
        return self.inquiries[-1].text if self.inquiries and not self.inquiries[-1].answer else ""


class RequestQueue:
    """The on-disk store of the training requests that this machine has received.

    A request is returned as closed if its own network has banned the proposer, whichever process has stored the ban.
    """

    def __init__(self, folder: Path | None = None) -> None:
        """Open the request store in `folder`, which defaults to `requests` in `P2PFL_HOME`."""
        self._folder = folder or home() / "requests"

    @property
    def change_token(self) -> int:
        """A hash of the metadata of the request and ban files, which changes whenever a request changes."""
        file_stats = []
        try:
            for path in (*self._folder.glob("*.json"), *ring_paths()):
                stat = path.stat()
                file_stats.append((str(path), stat.st_ino, stat.st_mtime_ns))
        except OSError:  # a file is being replaced
            return -1
        return hash(tuple(sorted(file_stats)))

    def put(self, request: TrainingRequest, weights: bytes) -> TrainingRequest:
        """Store a new request with its initial weights, or return the stored request if it already exists.

        Raises:
            ProtocolError: If the ID or the weights do not match the proposal, or too many requests are open.
            UsageError: If the request cannot be written.
        """
        proposal = request.proposal
        if proposal.request_id(request.proposer) != request.id:
            raise ProtocolError("bad signature", "the request ID does not match the proposal and its proposer")
        digest = hashlib.blake2b(weights, digest_size=32).hexdigest()
        if (digest, len(weights)) != (proposal.weights, proposal.weights_bytes):
            raise ProtocolError("wrong payload", "the weights do not match the hash and size in the proposal")
        file = self._file(request.id)
        with file.locked() as existing:
            if existing is not None:
                return existing
            if request.decision.verdict == "denied":
                self._prune_denied([stored for stored in self.all() if stored.decision.verdict == "denied"])
                file.write(request)
                return request
            log, now = open_release_log().entries, request.received
            open_requests = [
                stored
                for stored in self.all()
                if not stored.over and stored.state(now, count_releases(log, stored.id)) in ("waiting", "approved")
            ]
            if (
                len(open_requests) >= MAX_OPEN_REQUESTS
                or sum(stored.proposer == request.proposer for stored in open_requests) >= MAX_OPEN_PER_PROPOSER
            ):
                raise ProtocolError("too many requests", "the owner has too many open requests. Try again later.")
            with explain_write_errors(self._folder):
                atomic_files.write(self.weights_path(request.id), weights, mode=PRIVATE_FILE_MODE)
            file.write(request)
        return request

    def all(self) -> list[TrainingRequest]:
        """Return all stored requests, oldest first, raising `UsageError` if they cannot be read."""
        requests = _apply_bans(read_json_files(self._folder.glob("*.json"), TrainingRequest))
        return sorted(requests, key=lambda request: (request.received, request.id))

    def get(self, id: str) -> TrainingRequest:
        """Return the request with the given ID or ID prefix, raising `UsageError` unless exactly one matches."""
        paths = [path for path in self._folder.glob("*.json") if path.stem.startswith(id.lower())] if id else []
        if len(paths) > 1 and id.lower() not in (path.stem for path in paths):
            ids = ", ".join(sorted(path.stem[: len(id) + 4] for path in paths)[:5])
            raise UsageError(f"the ID prefix {id!r} matches several requests: {ids}. Use a longer prefix.")
        request = self._file(id.lower() if len(paths) > 1 else paths[0].stem).read() if paths else None
        if request is None:
            raise UsageError(f"no request has an ID starting with {id!r}. To list the requests, run: p2pfl requests")
        return _apply_bans([request])[0]

    def weights_path(self, id: str) -> Path:
        """Return the path of a request's initial weights file, which is deleted when the request is denied."""
        return self._folder / f"{id}.safetensors"

    def approve(
        self, id: str, now: datetime, *, releases: int | None = None, expires: datetime | None = None
    ) -> TrainingRequest:
        """Approve a training request, so that a running node starts it.

        Args:
            releases: The number of additional models that may be released. The default is enough for all rounds.
            expires: The expiry time of the approval. Defaults to the policy's `days` from now, and is never later than
                the expiry of the policy.

        Raises:
            UsageError: If the request was denied, is closed or has already run, or the policy has expired.
        """

        def with_approval(old: TrainingRequest) -> TrainingRequest:
            if old.denied is not None or old.decision.verdict == "denied":
                denial = (
                    "you denied this request" if old.denied is not None else "the dataset's policy denied this request"
                )
                raise UsageError(
                    f"{denial} ({without_period(old.reason)}), and a denial is final. Change the policy if necessary, "
                    "and ask the proposer to submit a new proposal."
                )
            released = count_releases(open_release_log().entries, old.id)
            if released.rounds >= old.asked.rounds:
                raise UsageError(
                    f"request {old.id[:8]} has already run, and an approval covers only one run. Ask the proposer to "
                    "submit a new proposal."
                )
            if old.closed:
                raise UsageError(f"request {old.id[:8]} is closed, because {explain_closing(old.closed)}")
            if old.over:
                raise UsageError(
                    f"the run of request {old.id[:8]} has already ended. Ask the proposer to submit a new proposal."
                )
            expiry = approval_expiry(old.policy, now, expires)
            if expiry <= now:
                raise UsageError(
                    f"the policy of {old.dataset} expired on {old.policy.expires}. Update the policy, and ask the "
                    f"proposer to resubmit request {old.id[:8]}."
                )
            further_releases = releases or default_release_limit(old.asked.rounds)
            count = released.models + further_releases
            return msgspec.structs.replace(
                old, approval=Approval(by="owner", given=now, expires=expiry, releases=count)
            )

        return self._update(id, with_approval)

    def deny(self, id: str, reason: str) -> TrainingRequest:
        """Deny a request permanently, with a reason that is sent to the proposer.

        Raises `UsageError` if the request is currently approved, or the reason is empty or too long.
        """
        note = validate_note(reason, "the reason")

        def with_denial(old: TrainingRequest) -> TrainingRequest:
            if old.approval is not None and not old.approval.revoked:
                raise UsageError(
                    f"request {old.id[:8]} is already approved. To revoke the approval, run: "
                    f"{command_line('requests revoke', old.id[:8])}"
                )
            return msgspec.structs.replace(old, denied=note)

        request = self._update(id, with_denial)
        with explain_write_errors(self._folder):
            self.weights_path(request.id).unlink(missing_ok=True)
        return request

    def add_question(self, id: str, question: str, now: datetime) -> TrainingRequest:
        """Store the owner's question about a request, which a running node forwards to the proposer.

        Raises:
            UsageError: If the request is not waiting for a decision, or the previous question is unanswered.
        """
        note = validate_note(question, "the question")

        def with_question(old: TrainingRequest) -> TrainingRequest:
            if (state := old.state(now)) != "waiting":
                raise UsageError(
                    f"request {old.id[:8]} is {state}. You can only ask about requests that are waiting for your "
                    "decision."
                )
            if old.open_question:
                raise UsageError(
                    f"your previous question about request {old.id[:8]} has not been answered yet. Wait for the "
                    "answer, or decide without it."
                )
            if len(old.inquiries) >= MAX_QUESTIONS:
                raise UsageError(
                    f"you have reached the limit of {MAX_QUESTIONS} questions about request {old.id[:8]}. Approve or "
                    "deny the request."
                )
            return msgspec.structs.replace(old, inquiries=(*old.inquiries, OwnerQuestion(text=note, asked=now)))

        return self._update(id, with_question)

    def record_answer(self, id: str, question: str, answer: str) -> bool:
        """Store the proposer's answer to the owner's open question, and return whether the answer is recorded."""

        def with_answer(old: TrainingRequest) -> TrainingRequest:
            if not old.open_question or old.open_question != question:
                return old
            last = msgspec.structs.replace(old.inquiries[-1], answer=answer)
            return msgspec.structs.replace(old, inquiries=(*old.inquiries[:-1], last))

        return any(
            (inquiry.text, inquiry.answer) == (question, answer) for inquiry in self._update(id, with_answer).inquiries
        )

    def mark_ended(self, id: str) -> TrainingRequest:
        """Mark a request's run as ended or unable to start, raising `UsageError` if the update fails."""
        return self._update(id, lambda old: msgspec.structs.replace(old, over=True))

    def close(self, id: str, reason: str) -> TrainingRequest:
        """Close a request for good, so that it can be neither approved nor continued. Raises `UsageError`."""
        return self._update(id, lambda old: old.close(reason))

    def record_failure(self, id: str, trouble: str) -> None:
        """Record why this machine cannot run an approved request, or clear the reason by passing "".

        The reason is shown to the owner. Raises `UsageError` if the update fails.
        """
        self._update(id, lambda old: msgspec.structs.replace(old, trouble=trouble))

    def revoke(self, id: str) -> TrainingRequest:
        """Revoke a request's approval to stop further releases, raising `UsageError` if it is not approved."""

        def with_revocation(old: TrainingRequest) -> TrainingRequest:
            if old.approval is None or old.approval.revoked:
                raise UsageError(f"request {old.id[:8]} is not approved, so there is no approval to revoke")
            return msgspec.structs.replace(old, approval=msgspec.structs.replace(old.approval, revoked=True))

        return self._update(id, with_revocation)

    def _update(self, id: str, change: Callable[[TrainingRequest], TrainingRequest]) -> TrainingRequest:
        with create_and_lock_folder(self._folder):
            old = self.get(id)
            request = change(old)
            if request != old:
                self._file(request.id).write(request)
        return request

    def _prune_denied(self, denied: list[TrainingRequest]) -> None:
        """Delete the oldest requests denied by the policy, to make room for one more."""
        with explain_write_errors(self._folder):
            for request in denied[: max(0, len(denied) - MAX_DENIED_REQUESTS + 1)]:
                self._file(request.id).path.unlink(missing_ok=True)

    def _file(self, id: str) -> JsonFile[TrainingRequest]:
        return JsonFile(self._folder / f"{id}.json", TrainingRequest)


def _apply_bans(requests: list[TrainingRequest]) -> list[TrainingRequest]:
    banned = {network: banned_peers(network) for network in {request.network for request in requests}}
    return [each.close(PROPOSER_BANNED) if each.proposer in banned[each.network] else each for each in requests]


def explain_closing(reason: str) -> str:
    """Return the reason why a request is closed, worded for the owner."""
    return "you withdrew the dataset" if reason == DATASET_REMOVED else "its sender is banned from the network"


def validate_note(text: str, label: str) -> str:
    """Strip the owner's message to the proposer, raising `UsageError` if it is empty or too long."""
    text = text.strip()
    if not text:
        raise UsageError(f"{label} is empty. Write a short message for the proposer.")
    if len(text) > MAX_NOTE_LENGTH:
        raise UsageError(f"{label} has {len(text)} characters, but the limit is {MAX_NOTE_LENGTH}. Shorten the text.")
    return text
