"""Summarizes a training request in plain language for data owners without a machine learning background.

The console and `p2pfl requests show` display the same summary. The technical information is in `details`.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from typing import Literal, TypeAlias

import msgspec

from p2pfl.budget.ledger import Ledger
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.budget.model_cost import UNACCOUNTED_NOTE, has_unaccounted_training
from p2pfl.desk.requests.risk import BudgetBar, RiskAssessment, SampleNoun, assess_risk, describe_budget, format_number
from p2pfl.desk.shared.budgets import make_epsilon_lookup
from p2pfl.desk.shared.refusals import explain_denial_to_owner
from p2pfl.desk.shared.release_summary import DisplayNames, summarize_releases
from p2pfl.grid.catalog.published_datasets import PublishedDataset, read_published_datasets
from p2pfl.grid.policy.budgets import BudgetUsage, compute_budget_usage, epsilon_spent, pending_requests
from p2pfl.grid.policy.queue import (
    MAX_QUESTIONS,
    OwnerQuestion,
    RequestQueue,
    TrainingRequest,
    approval_expiry,
    explain_closing,
)
from p2pfl.grid.policy.release_counts import count_releases
from p2pfl.grid.policy.review import will_lack_epsilon
from p2pfl.grid.training.training_records import TrainingRecord, display_reason, read_training
from p2pfl.printable import format_names, pluralize, printable
from p2pfl.storage.keys.known_peers import known_peer_names
from p2pfl.types import PeerId

RequestStage: TypeAlias = Literal[
    "waiting", "approved", "running", "done", "failed", "denied", "revoked", "expired", "closed"
]
OwnerDecision: TypeAlias = Literal["approve", "deny", "ask", "revoke"]
LabeledText: TypeAlias = tuple[str, str]  # (title, text)

OPEN_STAGES: tuple[RequestStage, ...] = ("waiting", "approved", "running")
NO_EPSILON_WARNING = (
    "The run would spend privacy budget, but its model would state no epsilon. This machine has trained on these rows "
    "without a guarantee, and the proposed initial weights may contain that training. Ask for a built-in model."
)
_MAX_LISTED_NAMES = 30  # maximum number of names in one sentence


class RequestSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The information that a data owner needs to decide on a training request, and the request's outcome.

    Attributes:
        who: The proposer's name.
        standing: A sentence that describes the request's stage.
        received: The time at which the request arrived, as a Unix timestamp.
        facts: (title, text) pairs that describe the proposer, the data used, the releases and their recipients.
        verdict: The privacy risk rating, or None if no decision is possible.
        budgets: The affected budgets, the most heavily used first. Empty if no decision is possible.
        result: (title, text) pairs with the test accuracy and the privacy cost of the training.
        inquiries: The owner's questions and the proposer's answers.
        decisions: The decisions that the owner can currently make.
        reasons: Suggested reasons for a denial.
        until: The last valid day of an approval granted now, such as "2027-03-31".
        latest: The last day that the policy allows, or "" if the policy does not expire.
        is_study: Whether the request is the plan of a study instead of a training run.
    """

    id: str
    who: str
    title: str
    purpose: str
    stage: RequestStage
    standing: str
    received: float
    facts: tuple[LabeledText, ...]
    verdict: RiskAssessment | None = None
    budgets: tuple[BudgetBar, ...] = ()
    result: tuple[LabeledText, ...] = ()
    inquiries: tuple[OwnerQuestion, ...] = ()
    decisions: tuple[OwnerDecision, ...] = ()
    reasons: tuple[str, ...] = ()
    until: str = ""
    latest: str = ""
    is_study: bool = False


@dataclass(frozen=True)
class OwnerRecords:
    """The local records needed to summarize training requests, read at the time `now`.

    `approved` contains the requests that may still spend a privacy budget.
    """

    log: Sequence[ReleaseLogEntry]
    ledger: Ledger
    published: Mapping[str, PublishedDataset]
    names: Mapping[PeerId, str]
    approved: Sequence[TrainingRequest]
    now: datetime


def load_owner_records(now: datetime) -> OwnerRecords:
    """Load the release log, privacy ledger, published datasets and member names. Raises `UsageError`."""
    log, requests = open_release_log().entries, RequestQueue().all()
    names = {request.proposer: request.proposer_name for request in requests} | known_peer_names()
    return OwnerRecords(log, Ledger(), read_published_datasets(), names, pending_requests(log, now), now)


def request_stage(request: TrainingRequest, log: Sequence[ReleaseLogEntry], now: datetime) -> RequestStage:
    """Return the stage of a training request, based on the decisions about it and the progress of its run."""
    return _compute_stage(request, log, now, read_training(request.id))


def summarize_request(request: TrainingRequest, records: OwnerRecords) -> RequestSummary:
    """Summarize a training request for the data owner. Raises `UsageError` if a file is corrupt."""
    proposer_name = proposer_display_name(request)
    policy = request.policy
    dataset = records.published.get(request.dataset)
    training = read_training(request.id)
    stage = _compute_stage(request, records.log, records.now, training)
    summary = RequestSummary(
        id=request.id,
        who=proposer_name,
        title=f"{proposer_name} asks to train a model on {request.dataset}",
        purpose=stated_purpose(request),
        stage=stage,
        standing=_describe_stage(request, stage, training),
        received=request.received.timestamp(),
        facts=tuple(_overview_rows(request, stage, records)),
        result=tuple(_result_rows(request, training, records)) if training is not None else (),
        inquiries=tuple(
            msgspec.structs.replace(inquiry, answer=printable(inquiry.answer)) for inquiry in request.inquiries
        ),
        decisions=_available_decisions(request, stage, records.now),
    )
    if not summary.decisions:
        return summary
    budgets = compute_budget_usage(request, records.log, records.ledger, records.approved)
    return msgspec.structs.replace(
        summary,
        verdict=assess_risk(request.asked, budgets, proposer_name, _sample_noun(dataset)),
        budgets=tuple(describe_budget(budget, proposer_name) for budget in _displayed_budgets(budgets)),
        reasons=_suggested_denial_reasons(request),
        until=f"{_last_day(approval_expiry(policy, records.now)):%Y-%m-%d}",
        latest=f"{policy.expires - timedelta(days=1):%Y-%m-%d}" if policy.expires is not None else "",
    )


def _displayed_budgets(budgets: Sequence[BudgetUsage]) -> list[BudgetUsage]:
    """Select the budgets to display: the proposer's, and the combined budget if it is more heavily used."""
    return [
        budget
        for budget in budgets
        if budget.allowed is not None and (budget is budgets[0] or budget.whose == "proposer")
    ]


def proposer_display_name(request: TrainingRequest) -> str:
    """Return the name of a request's proposer, or a prefix of its ID if it has no name."""
    return printable(request.proposer_name) or f"member {request.proposer[:8]}"


def stated_purpose(request: TrainingRequest) -> str:
    """Return the purpose that the proposer stated for a request, or a warning if none was stated."""
    return printable(request.proposal.purpose) or "No purpose was stated. Ask the proposer before you decide."


def _compute_stage(
    request: TrainingRequest, log: Sequence[ReleaseLogEntry], now: datetime, training: TrainingRecord | None
) -> RequestStage:
    state = request.state(now, count_releases(log, request.id))
    if state == "closed" and training is not None and training.state == "done":
        return "done"
    return training.state if training is not None and training.has_started and state in ("approved", "done") else state


def _describe_stage(request: TrainingRequest, stage: RequestStage, training: TrainingRecord | None) -> str:
    """Describe the current stage of a training request to the owner in one or two sentences."""
    approval = request.approval
    rounds = f"{training.round if training is not None else 0} of {request.asked.rounds} rounds"
    reason_suffix = f": {display_reason(training.why).rstrip('.')}" if training is not None and training.why else ""
    match stage:
        case "waiting" if request.open_question:
            return f"{proposer_display_name(request)} has not answered your question yet. You can still decide now."
        case "waiting" if request.inquiries:
            return (
                f"{proposer_display_name(request)} has answered your question. The request is waiting for your "
                "decision."
            )
        case "waiting":
            return "The request is waiting for your decision."
        case "approved" if request.trouble:
            return f"The request is approved, but this machine cannot run the training: {printable(request.trouble)}"
        case "approved":
            approver = "You" if approval is not None and approval.by == "owner" else "Your policy"
            return (
                f"{approver} approved the request{_expiry_suffix(request)}. Training starts once enough other owners "
                "have joined."
            )
        case "running":
            return f"Training is in progress: {rounds} finished."
        case "done" if training is not None and training.never_averaged and request.asked.others:
            return (
                "Training has finished, but your machine did not average with any other owner, so its model was "
                "trained on your data only."
            )
        case "done":
            return "Training has finished."
        case "failed":
            return f"Training stopped after {rounds}{reason_suffix}."
        case "denied" if request.denied is not None:
            return f"You denied the request: {request.denied.rstrip('.')}."
        case "denied":
            return (
                f"Your policy for {request.dataset} denied the request: "
                f"{explain_denial_to_owner(request.reason).rstrip('.')}."
            )
        case "revoked":
            return "You revoked your approval. Nothing more is released for this request."
        case "closed":
            return f"The request is closed, because {explain_closing(request.closed)}."
        case "expired" if approval is not None:
            return f"Your approval was valid{_expiry_suffix(request)}. Nothing more is released for this request."
        case "expired" if request.over:
            return (
                "The run ended before you decided. Either the other owners finished the training, or too few owners "
                "took part."
            )
        case "expired":
            return (
                f"The request has expired, because your policy for {request.dataset} ended on {request.policy.expires}."
            )


def _expiry_suffix(request: TrainingRequest) -> str:
    if request.approval is None:
        return ""
    last = _last_day(request.approval.expires)
    return f" until {last.day} {last:%B %Y}"


def _last_day(end: datetime) -> date:
    """Return the local date of the last second before `end`, so that midnight gives the previous day."""
    last_second = end - timedelta(seconds=1)
    try:
        return last_second.astimezone().date()
    except OSError:  # Windows has no local time after the year 3000
        return last_second.date()


def _overview_rows(request: TrainingRequest, stage: RequestStage, records: OwnerRecords) -> Iterable[LabeledText]:
    yield (
        "Proposer",
        f"{proposer_display_name(request)} (member ID {request.proposer[:8]}). Members choose their own names.",
    )
    yield "Purpose", stated_purpose(request)
    if stage in OPEN_STAGES and will_lack_epsilon(request):
        yield "No guarantee", NO_EPSILON_WARNING
    elif (
        stage in OPEN_STAGES
        and request.asked.noise
        and has_unaccounted_training(request.data, records.ledger, records.log)
    ):
        yield "Earlier training", f"{UNACCOUNTED_NOTE} This request's model does not contain that training."
    yield from _data_usage_rows(request, records.published.get(request.dataset))
    other_owners, released = _other_owner_names(request, records.names), _describe_releases(request, records)
    if stage in OPEN_STAGES:  # for closed requests, the release summary names the actual participants
        yield "Who receives the model", _describe_model_recipients(request, other_owners)
        yield "Who sees your updates", _describe_update_recipients(request, other_owners)
        timing = f"after each of the {request.asked.rounds} rounds" if other_owners else "when training has finished"
        yield "What is released", f"The model's weights, {timing}. The data itself stays on this machine."
        yield (
            "What cannot be undone",
            ("Recipients keep everything that was released. You can stop further releases at any time."),
        )
    if released or stage not in OPEN_STAGES:
        yield "Released so far", released or "Nothing."


def _describe_releases(request: TrainingRequest, records: OwnerRecords) -> str:
    """Describe the data released for a request in the wording of the release log, or return "" if none was."""
    names = DisplayNames(records.names, {item.ledger_name: name for name, item in records.published.items()})
    entries = [item for item in records.log if item.request == request.id]
    return "".join(
        f"{str(item)[:1].upper()}{str(item)[1:]}."
        for item in summarize_releases(entries, (), names, make_epsilon_lookup(records.ledger))
    )


def _data_usage_rows(request: TrainingRequest, dataset: PublishedDataset | None) -> Iterable[LabeledText]:
    if dataset is None:
        yield "Your data", f"{request.dataset} is no longer published, so no model can be trained on it."
        return
    schema = dataset.schema
    sample_count = f"{request.asked.samples:,} {_sample_noun(dataset)}s"
    if not schema.columns:
        labels_note = " with their class labels" if schema.labels else ""
        yield "Data used", f"{sample_count}{labels_note}."
        return
    unused = [*(column.name for column in schema.columns if not column.width), *dataset.source.ignore]
    used = format_names(
        [column.name for column in schema.columns if column.width], _MAX_LISTED_NAMES, conjunction="and"
    )
    yield "Columns used", f"{used}, to predict {schema.target} ({sample_count})."
    yield (
        "Columns not used",
        f"{format_names(unused, _MAX_LISTED_NAMES, conjunction='and')}."
        if unused
        else "None. The model uses all columns.",
    )


def _sample_noun(dataset: PublishedDataset | None) -> SampleNoun:
    if dataset is None:
        return "sample"
    return "row" if dataset.schema.columns else "picture" if dataset.schema.is_image else "sample"


def _other_owner_names(request: TrainingRequest, names: Mapping[PeerId, str]) -> list[str]:
    """Return the names of the other owners in a request, with unknown owners combined into one count."""
    owner_ids = request.asked.others
    known_names = [printable(names[peer]) for peer in owner_ids if names.get(peer)]
    num_unknown = len(owner_ids) - len(known_names)
    return [*known_names, *([pluralize(num_unknown, "other owner")] if num_unknown else [])]


def _describe_model_recipients(request: TrainingRequest, other_owners: Sequence[str]) -> str:
    trainers = f"participating owners ({format_names(['you', *other_owners], _MAX_LISTED_NAMES, conjunction='and')})"
    return {
        "owners": f"Only the {trainers}. {proposer_display_name(request)} does not receive it.",
        "proposer": f"{proposer_display_name(request)} and the {trainers}.",
        "members": "Every member of the network may receive it.",
    }[request.policy.model]


def _describe_update_recipients(request: TrainingRequest, other_owners: Sequence[str]) -> str:
    if not other_owners:
        return "No one sees them during training, because you are the only participating owner."
    if request.asked.summed:
        return f"No one. Secure aggregation hides them in sums over at least {request.asked.summed} owners."
    noise = "with added noise" if request.asked.noise else "without noise"
    return (
        f"Your model is sent to {format_names(other_owners, _MAX_LISTED_NAMES, conjunction='and')} after each round, "
        f"{noise}."
    )


def _result_rows(request: TrainingRequest, training: TrainingRecord, records: OwnerRecords) -> Iterable[LabeledText]:
    joint_accuracy, local_only_accuracy = training.metrics.get("accuracy"), training.alone.get("accuracy")
    if joint_accuracy is not None:
        comparison = (
            ""
            if local_only_accuracy is None
            else f", compared with {100 * local_only_accuracy:.0f} % for a model trained on your data alone"
        )
        model = "Your model" if training.never_averaged else "The joint model"
        yield "Test accuracy", f"{model} is correct on {100 * joint_accuracy:.0f} % of your test samples{comparison}."
    spent = epsilon_spent(request, records.log, records.ledger)
    cost = "Unknown. Training without noise is not counted against the privacy budget."
    if spent is not None:
        caveat = ", or less when combined with other training runs" if spent else ""
        cost = f"{format_number(spent)} of your privacy budget (epsilon){caveat}."
    yield "Privacy cost", cost


def _available_decisions(request: TrainingRequest, stage: RequestStage, now: datetime) -> tuple[OwnerDecision, ...]:
    match stage:
        case "waiting":
            can_ask = not request.open_question and len(request.inquiries) < MAX_QUESTIONS
            return ("approve", "deny", "ask") if can_ask else ("approve", "deny")
        case "approved" | "running":
            return ("revoke",)
        case "revoked" if not request.over and approval_expiry(request.policy, now) > now:
            return ("approve", "deny")
        case "expired" if request.approval and not request.over and approval_expiry(request.policy, now) > now:
            return ("approve",)
    return ()


def _suggested_denial_reasons(request: TrainingRequest) -> tuple[str, ...]:
    """Return suggested reasons for denying a request, with advice for the proposer where applicable."""
    advice = (
        "Propose it again with a lower epsilon"
        if request.asked.noise
        else ("Propose it again with differential privacy (an epsilon)")
    )
    return (
        "The people in the dataset have not consented to this purpose.",
        "The purpose is unclear. Explain what the model is for, and propose it again.",
        f"The model would reveal too much about individuals. {advice}.",
        "We have no agreement with you. Please contact us first.",
    )
