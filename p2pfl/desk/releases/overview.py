"""Collects the released data, active training runs and remaining privacy budgets for the owner's console."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import asdict

from p2pfl.budget.ledger import Ledger, limits
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.budget.runs import summarize_sent_models
from p2pfl.desk.requests.summary import RequestStage, request_stage
from p2pfl.desk.shared.budgets import budget_usage, format_remaining_budget, make_epsilon_lookup
from p2pfl.desk.shared.refusals import explain_denial_to_owner
from p2pfl.desk.shared.release_summary import DisplayNames, ReleaseSummary, load_display_names, summarize_releases
from p2pfl.errors import UsageError
from p2pfl.grid.catalog.published_datasets import PublishedDataset, read_published_datasets
from p2pfl.grid.policy.explanations import explain_epsilon
from p2pfl.grid.policy.policy import DatasetPolicy, parse_policy
from p2pfl.grid.policy.queue import RequestQueue, RequestState, TrainingRequest, explain_closing
from p2pfl.grid.policy.release_counts import count_releases
from p2pfl.grid.training.training_records import read_training
from p2pfl.printable import printable
from p2pfl.privacy.release_chain import release_spends
from p2pfl.storage.files.home import home
from p2pfl.storage.files.signed_log import SignedLog

_MAX_LISTED = 100  # items per list, newest first
_MAX_RECIPIENTS = 20  # recipients listed per dataset, highest epsilon first


class ReleaseOverview:
    """A reader that summarizes the release log and the privacy ledger for the console.

    Both files can be long, so each call reads only the new entries.
    """

    def __init__(self) -> None:
        self._log_and_ledger: tuple[SignedLog[ReleaseLogEntry], Ledger] | None = None
        self._file_sizes = (0, 0)  # file sizes in bytes at the last read

    def read(self) -> Mapping[str, Any]:
        """Return the active training runs, past releases and privacy budgets as JSON values.

        Returns:
            A dict with these keys:

            - "running": The active training runs of other members, as a list of {id, what, round, rounds}.
            - "left": The releases (see `release_summary.ReleaseSummary`), newest first, each with "open": whether more
              releases can follow.
            - "more": The number of older releases that are not listed.
            - "kept": One sentence for each request that has released nothing, newest first.
            - "budgets": The result of `_budget_status` for each dataset, with the "bars" for `desk/web/budget.js`
              and the names under which the data is "published".

        Raises:
            UsageError: If a file is corrupt.
        """
        log, ledger = self._load_log_and_ledger()
        cost = make_epsilon_lookup(ledger)
        requests = RequestQueue().all()
        runs = summarize_sent_models(log.entries, cost)
        datasets = read_published_datasets()
        names = load_display_names(requests, log.entries, runs)
        states = _request_states(requests, log.entries)
        releases = summarize_releases(log.entries, runs, names, cost)

        # Explain each request that has released nothing.
        released_ids = {item.id for item in releases}
        now = datetime.now(UTC)
        unreleased_requests = [item for item in reversed(requests) if item.id not in released_ids]
        unreleased_notes = [
            _explain_no_release(item, request_stage(item, (), now), names) for item in unreleased_requests[:_MAX_LISTED]
        ]

        # Describe the budget of all data that has a release or a limit, or that is published.
        published_as: dict[str, list[PublishedDataset]] = defaultdict(list)
        for item in datasets.values():
            published_as[item.ledger_name].append(item)
        updates = Counter(entry.data for entry in log.entries if entry.request and entry.what == "update")
        budget_limits = limits()
        ledger_names = dict.fromkeys([*(release.data for release in ledger.releases), *budget_limits, *published_as])

        def describe_budget(data: str) -> dict[str, Any]:
            published = published_as.get(data, ())
            status = _budget_status(ledger, data, names, releases)
            bars = list(_budget_bars(ledger, data, updates, published, data in budget_limits))
            return {**status, "bars": bars, "published": [item.name for item in published]}

        return {
            "running": list(_active_runs(requests, states, names)),
            "left": [{**asdict(item), "open": states.get(item.id) == "approved"} for item in releases[:_MAX_LISTED]],
            "more": max(0, len(releases) - _MAX_LISTED),
            "kept": unreleased_notes,
            "budgets": [describe_budget(data) for data in ledger_names],
        }

    def _load_log_and_ledger(self) -> tuple[SignedLog[ReleaseLogEntry], Ledger]:
        """Return the current release log and privacy ledger, reading only new entries. Raises `UsageError`."""
        previous_sizes = self._file_sizes
        sizes = self._file_sizes = _file_size("log/releases.jsonl"), _file_size("ledger/releases.jsonl")
        if self._log_and_ledger is None or any(
            size < previous_size for size, previous_size in zip(sizes, previous_sizes, strict=True)
        ):
            self._log_and_ledger = open_release_log(), Ledger()  # a shorter file means that an older copy was restored
        else:
            for store in self._log_and_ledger:
                store.refresh()
        return self._log_and_ledger


def _file_size(name: str) -> int:
    try:
        return (home() / name).stat().st_size
    except OSError:
        return 0


def _request_states(requests: Sequence[TrainingRequest], entries: Sequence[ReleaseLogEntry]) -> dict[str, RequestState]:
    """Return the current state of each training request, by request ID."""
    by_request: dict[str, list[ReleaseLogEntry]] = defaultdict(list)
    for entry in entries:
        by_request[entry.request].append(entry)
    now = datetime.now(UTC)
    return {request.id: request.state(now, count_releases(by_request[request.id], request.id)) for request in requests}


def _active_runs(
    requests: Sequence[TrainingRequest], states: Mapping[str, RequestState], names: DisplayNames
) -> Iterator[dict[str, Any]]:
    """Yield the progress of each active training run that another member requested."""
    for request in requests:
        training = read_training(request.id) if states[request.id] == "approved" else None
        if training is not None and training.state == "running":
            description = f"{names.peer(request.proposer)}'s model is training on {printable(request.dataset)}"
            yield {"id": request.id, "what": description, "round": training.round, "rounds": training.rounds}


def _explain_no_release(request: TrainingRequest, stage: RequestStage, names: DisplayNames) -> str:
    """Return a sentence that explains why no data has been released for a training request."""
    denial_reason = (
        printable(request.reason) if request.denied is not None else explain_denial_to_owner(printable(request.reason))
    )
    reason_suffix = f" ({denial_reason.rstrip('.')})" if denial_reason else ""
    explanations = {
        "waiting": "the request is waiting for your decision",
        "approved": "the request is approved, but training has not started",
        "running": "training has started, but the first round has not finished",
        "failed": "training ended before the first round finished",
        "denied": f"{'you' if request.denied is not None else 'your policy'} denied the request{reason_suffix}",
        "revoked": "you revoked your approval before training started",
        "expired": "your approval expired before training started",
        "closed": f"the request is closed, because {explain_closing(request.closed)}",
        "done": "the training run has ended",
    }
    return f"{names.peer(request.proposer)} requested training on {printable(request.dataset)}: {explanations[stage]}"


def _budget_status(
    ledger: Ledger, data: str, names: DisplayNames, releases: Sequence[ReleaseSummary]
) -> dict[str, Any]:
    """Return the status of a dataset's privacy budget as JSON values for the console.

    Returns:
        A dict with these keys:

        - "data", "name": The dataset's name in the ledger, and its display name.
        - "epsilon", "limit", "delta": The epsilon spent, its limit, and the delta at which both apply.
        - "meaning": A sentence that explains what recipients can infer about a single row.
        - "unprotected": The number of training runs that released models without noise.
        - "shared": A sentence that names the other datasets that use the same budget, or "".
        - "peers": The privacy loss to each recipient, as a list of {name, epsilon, limit}.
    """
    budget = budget_usage(ledger, data, {})
    spent = budget["epsilon"]
    peers = sorted(budget["recipients"], key=lambda item: item["epsilon"], reverse=True)[:_MAX_RECIPIENTS]
    linked_datasets = ledger.budget_names(data)
    return {
        "data": data,
        "name": names.data(data),
        "epsilon": spent,
        "limit": budget["limit"],
        "delta": budget["delta"],
        "meaning": explain_epsilon(spent, budget["delta"], release_spends(ledger.releases_for(data))) if spent else "",
        "unprotected": sum(item.is_unprotected_model and item.data in linked_datasets for item in releases),
        "shared": printable(ledger.shared_budget_note(data)),
        "peers": [{**item, "name": names.peer(item["peer"])} for item in peers],
    }


def _budget_bars(
    ledger: Ledger, data: str, updates: Mapping[str, int], published_as: Sequence[PublishedDataset], has_limit: bool
) -> Iterator[dict[str, Any]]:
    """Yield progress bars for a dataset's privacy budget and for its limit on models released without noise.

    Args:
        updates: The number of models released for other members' training runs, by dataset.
        published_as: The published datasets that use this data.
        has_limit: Whether the owner has set a privacy budget explicitly.
    """
    training_policies = [
        policy for dataset in published_as if (policy := _load_policy(dataset)).graphs or "train" in policy.kinds
    ]
    budget = budget_usage(ledger, data, {})
    if has_limit or budget["runs"] or any(policy.noise for policy in training_policies):
        text = f"{format_remaining_budget(budget)} remains."
        yield {
            "title": "Privacy budget (epsilon)",
            "text": text,
            "before": budget["epsilon"],
            "allowed": budget["limit"],
        }
    if allowed := min((policy.releases for policy in training_policies if not policy.noise), default=0):
        num_released = sum(updates[name] for name in ledger.budget_names(data) if name in updates)
        text = f"{max(0, allowed - num_released)} of {allowed} models can still be released."
        yield {"title": "Model release limit", "text": text, "before": num_released, "allowed": allowed}


def _load_policy(published: PublishedDataset) -> DatasetPolicy:
    """Return a published dataset's policy, or a policy that releases nothing if it cannot be parsed."""
    try:
        return parse_policy(published.policy, str(published.policy_path))
    except UsageError:
        return DatasetPolicy()
