"""The console tab that lists training requests and study plans, and applies the data owner's decisions."""

import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec

from p2pfl.desk.requests.audits import AuditRunner
from p2pfl.desk.requests.details import privacy_loss_by_recipient, request_details
from p2pfl.desk.requests.studies import summarize_study
from p2pfl.desk.requests.summary import OPEN_STAGES, OwnerRecords, load_owner_records, request_stage, summarize_request
from p2pfl.desk.shared.cached_loader import CachedLoader
from p2pfl.desk.shared.console_tab import ConsoleContext, TabAction
from p2pfl.errors import UsageError
from p2pfl.grid.owner_decisions import approve_request, deny_request, revoke_request
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.policy.study_queue import StudyRequest, read_study_requests
from p2pfl.printable import printable
from p2pfl.storage.files.home import home

_MAX_CLOSED_REQUESTS = 50  # maximum number of closed requests listed, newest first
# The files that request summaries depend on.
_WATCHED_FILES = (
    "log/*.jsonl",
    "ledger/*.json*",
    "trainings/*/training.json",
    "catalog/*/dataset.json",
    "requests/studies/*.json",
)


class _DecisionPayload(msgspec.Struct, frozen=True):
    """The payload of an action on a training request. `text` is the reason for a denial, or a question."""

    id: str
    text: str = ""
    until: str = ""


class RequestsTab:
    """The console tab in which a data owner reviews, audits, approves and denies training requests."""

    def __init__(self, context: ConsoleContext) -> None:
        self.actions: Mapping[str, TabAction] = {
            "approve": _decision_action(_approve),
            "deny": _decision_action(lambda decision: deny_request(decision.id, decision.text)),
            "ask": _decision_action(
                lambda decision: RequestQueue().add_question(decision.id, decision.text, datetime.now(UTC))
            ),
            "revoke": _decision_action(lambda decision: revoke_request(decision.id)),
            "audit": self._start_audit,
            "stop-audit": self._stop_audit,
        }
        self._audits = AuditRunner()
        self._loader = CachedLoader(lambda: _read_requests(datetime.now(UTC)), _cache_key)

    def state(self) -> Mapping[str, Any]:
        """Return the training requests and the states of their audits, or {} until they have been loaded.

        The keys are "requests", "more" (the number of unlisted requests), "published" (the number of datasets) and
        "audits" (the result of `AuditRunner.state` by request ID). If loading failed, the only key is "trouble".
        """
        state = self._loader.state()
        if "requests" not in state:
            return state
        audits = {request["id"]: self._audits.state(request["id"]) for request in state["requests"]}
        return {**state, "audits": {request_id: audit for request_id, audit in audits.items() if audit is not None}}

    def close(self) -> None:
        self._audits.close()

    def _start_audit(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        self._audits.start(msgspec.convert(payload, _DecisionPayload).id)
        return {}

    def _stop_audit(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        self._audits.stop(msgspec.convert(payload, _DecisionPayload).id)
        return {}


def parse_expiry(text: str, now: datetime) -> datetime:
    """Parse an ISO date or datetime as an expiry time. A date such as 2027-03-31 means the end of that day.

    Raises:
        UsageError: If the string is not a valid date, or the time is not after `now`.
    """
    try:
        expiry = datetime.fromisoformat(text)
        if expiry.time() == datetime.min.time():
            expiry = expiry.replace(hour=23, minute=59, second=59)
        expiry = expiry if expiry.tzinfo is not None else expiry.astimezone()
    except (ValueError, OverflowError, OSError) as error:  # years 1 and 9999 overflow; Windows knows 1970 to 3000
        raise UsageError(f"{text!r} is not a valid date. Use the format YYYY-MM-DD, such as {now:%Y-%m-%d}.") from error
    if expiry <= now:
        raise UsageError(f"the date {text} is in the past. Enter a later date.")
    return expiry


def _decision_action(decide: Callable[[_DecisionPayload], TrainingRequest | StudyRequest]) -> TabAction:
    """Wrap a decision function as a console action that returns the updated request for immediate display."""

    def act(payload: Mapping[str, Any]) -> Mapping[str, Any]:
        request = decide(msgspec.convert(payload, _DecisionPayload))
        return {"request": _request_state(request, load_owner_records(datetime.now(UTC)))}

    return act


def _approve(decision: _DecisionPayload) -> TrainingRequest | StudyRequest:
    now = datetime.now(UTC)
    return approve_request(decision.id, now, expires=parse_expiry(decision.until, now) if decision.until else None)


def _read_requests(now: datetime) -> Mapping[str, Any]:
    records = load_owner_records(now)
    staged: list[tuple[TrainingRequest | StudyRequest, str]] = [
        *((request, request_stage(request, records.log, now)) for request in RequestQueue().all()),
        *((request, request.state(now)) for request in read_study_requests()),
    ]
    open_requests = [request for request, stage in staged if stage in OPEN_STAGES]
    closed_requests = [request for request, stage in reversed(staged) if stage not in OPEN_STAGES]
    return {
        "requests": [
            _request_state(request, records) for request in (*open_requests, *closed_requests[:_MAX_CLOSED_REQUESTS])
        ],
        "more": max(0, len(closed_requests) - _MAX_CLOSED_REQUESTS),
        "published": len(records.published),
    }


def _request_state(request: TrainingRequest | StudyRequest, records: OwnerRecords) -> Mapping[str, Any]:
    if isinstance(request, StudyRequest):
        return {**msgspec.to_builtins(summarize_study(request, records)), "details": [("Plan ID", request.id)]}
    summary = summarize_request(request, records)
    privacy_losses = privacy_loss_by_recipient(request, records.log, records.ledger) if summary.decisions else ()
    details = [(title, printable(text)) for title, text in request_details(request, records.log, privacy_losses)]
    return {**msgspec.to_builtins(summary), "details": details}


def _cache_key() -> object:
    """Return a cache key that changes when a relevant file changes, and every minute since approvals expire."""
    files = []
    for path in (path for pattern in _WATCHED_FILES for path in home().glob(pattern)):
        try:
            files.append((str(path), path.stat().st_mtime_ns))
        except OSError:  # the file is being replaced
            continue
    return RequestQueue().change_token, sorted(files), int(time.time() // 60)
