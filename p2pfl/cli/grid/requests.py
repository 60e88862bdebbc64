"""Implements `p2pfl requests`, which lists incoming training requests and plans, and records the owner's decisions."""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.printing import print_line
from p2pfl.cli.output.tables import number_column, print_key_values, print_table, text_column
from p2pfl.command_lines import command_line
from p2pfl.printable import printable
from p2pfl.telemetry.run_folder.outcome import format_score

if TYPE_CHECKING:
    from p2pfl.budget.log import ReleaseLogEntry
    from p2pfl.desk.requests.summary import RequestStage, RequestSummary
    from p2pfl.grid.policy.queue import TrainingRequest
    from p2pfl.grid.policy.study_queue import StudyRequest

app = CommandApp(
    help="List, approve or deny requests to train or to run a study on your data.",
    epilog="Examples:\n\np2pfl requests\n\np2pfl requests show ju43\n\np2pfl requests approve ju43",
    invoke_without_command=True,
)

_RequestId = Annotated[str, typer.Argument(help="ID of the request, or a unique prefix of it.", show_default=False)]


@app.callback()
def list_(
    context: typer.Context,
    all: Annotated[bool, typer.Option("--all", help="Include finished and denied requests.")] = False,
    json: options.Json = False,
) -> None:
    """List, approve or deny requests to train or to run a study on your data."""
    if context.invoked_subcommand is not None:
        return
    from p2pfl.budget.log import open_release_log
    from p2pfl.desk.requests.summary import OPEN_STAGES, request_stage
    from p2pfl.grid.policy.queue import RequestQueue
    from p2pfl.grid.policy.study_queue import read_study_requests

    log = open_release_log().entries
    now = datetime.now(UTC)
    requests = [(request, request_stage(request, log, now)) for request in RequestQueue().all()]
    shown = [(request, stage) for request, stage in requests if all or stage in OPEN_STAGES]
    all_studies = read_study_requests()
    studies = [study for study in all_studies if all or study.state(now) in OPEN_STAGES]
    if json:
        trainings = [_request_to_json(request, stage, log, now) for request, stage in shown]
        printing.print_json({"requests": trainings, "studies": [_study_to_json(study, now) for study in studies]})
        return
    console = printing.console(json)
    if studies:
        _print_study_table(console, studies, now)
    if shown:
        _print_training_table(console, shown)

    hidden_count = len(requests) + len(all_studies) - len(shown) - len(studies)
    hint = f"use --all to include finished or denied requests ({hidden_count} hidden)" if hidden_count else ""
    if not shown and not studies:
        console.print(Text("no requests are waiting for your decision" + (f"; {hint}" if hint else "")))
    elif hint:
        console.print(Text(hint))


@app.command(epilog="Example:\n\np2pfl requests show ju43")
def show(id: _RequestId, json: options.Json = False) -> None:
    """Show the proposer, purpose, privacy risk, budget cost and result of a request."""
    from p2pfl.desk.requests.details import privacy_loss_by_recipient, request_details
    from p2pfl.desk.requests.summary import load_owner_records, request_stage, summarize_request
    from p2pfl.grid.owner_decisions import find_study
    from p2pfl.grid.policy.queue import RequestQueue
    from p2pfl.grid.policy.release_counts import count_releases
    from p2pfl.grid.policy.review import will_lack_epsilon

    now = datetime.now(UTC)
    if study := find_study(id):
        _show_study(study, now, json=json)
        return
    request, records = RequestQueue().get(id), load_owner_records(now)
    learned, outcome = (
        privacy_loss_by_recipient(request, records.log, records.ledger),
        _training_outcome(request, records.log),
    )
    if json:
        details = {
            "purpose": request.proposal.purpose,
            "settings": request.proposal.settings,
            "loss": request.proposal.loss,
            "optimizer": request.proposal.optimizer,
            "graph": request.asked.graph,
            "samples": request.asked.samples,
            "operations": request.operations,
            "shapes": request.shapes,
            "warnings": request.asked.warnings,
            "lacks_epsilon": will_lack_epsilon(request),
            "released": count_releases(records.log, request.id).models,
            "learned": learned,
            "questions": request.inquiries,
            "training": outcome,
        }
        printing.print_json(
            {**_request_to_json(request, request_stage(request, records.log, now), records.log, now), **details}
        )
        return
    console, summary = printing.console(json), summarize_request(request, records)
    _print_summary(console, summary)
    if outcome:
        _print_section(console, "Result", _format_outcome(outcome))
    _print_section(console, "Details", request_details(request, records.log, learned))
    if summary.decisions:
        _print_section(console, "Available actions", _available_actions(summary))


@app.command(
    epilog="Examples:\n\np2pfl requests approve ju43\n\np2pfl requests approve ju43 --expires 2027-03-31 --releases 20"
)
def approve(
    id: _RequestId,
    expires: Annotated[
        str | None,
        typer.Option(
            metavar="DATE",
            help="Last day on which models may be released, such as 2027-03-31 \\[default: set by your policy].",
        ),
    ] = None,
    releases: Annotated[
        int | None,
        typer.Option(min=1, help="Maximum number of models to release \\[default: enough for the requested rounds]."),
    ] = None,
) -> None:
    """Approve a request, allowing its model to be trained or its study to be run, for this proposer only."""
    from p2pfl.desk.requests.summary import NO_EPSILON_WARNING
    from p2pfl.desk.requests.tab import parse_expiry
    from p2pfl.grid.owner_decisions import approve_request
    from p2pfl.grid.policy.review import will_lack_epsilon
    from p2pfl.grid.policy.study_queue import StudyRequest

    now = datetime.now(UTC)
    until = parse_expiry(expires, now) if expires is not None else None
    request = approve_request(id, now, releases=releases, expires=until)
    if isinstance(request, StudyRequest):
        until = request.expires
    else:
        assert request.approval is not None
        until = request.approval.expires
        warnings = list(request.asked.risks)
        if will_lack_epsilon(request):
            warnings.append(f"{NO_EPSILON_WARNING} To withdraw, run: {command_line('requests revoke', request.id[:8])}")
        for warning in warnings:
            print_line(printing.console(json=False), printable(f"warning: {warning}"))
    message = f"request {request.id[:8]} is approved until {until:%Y-%m-%d}. To see what is released, run: p2pfl log"
    print_line(printing.console(json=False), message)


@app.command(epilog='Example:\n\np2pfl requests deny ju43 --reason "the consent does not cover it"')
def deny(
    id: _RequestId,
    reason: Annotated[
        str, typer.Option(help="Reason for the denial, which is sent to the proposer.", show_default=False)
    ],
) -> None:
    """Deny a request permanently."""
    from p2pfl.grid.owner_decisions import deny_request

    print_line(printing.console(json=False), f"request {deny_request(id, reason).id[:8]} is denied")


@app.command(epilog='Example:\n\np2pfl requests ask ju43 "Has an ethics committee approved the study?"')
def ask(
    id: _RequestId,
    question: Annotated[str, typer.Argument(help="Question to send to the proposer.", show_default=False)],
) -> None:
    """Send a question to the proposer of a request. The request stays pending until you decide."""
    from p2pfl.desk.requests.summary import proposer_display_name
    from p2pfl.grid.policy.queue import RequestQueue

    request = RequestQueue().add_question(id, question, datetime.now(UTC))
    hint = f"To check for an answer, run: {command_line('requests show', request.id[:8])}"
    print_line(
        printing.console(json=False),
        printable(f"your question is sent to {proposer_display_name(request)} while p2pfl serve is running. {hint}"),
    )


@app.command(epilog="Example:\n\np2pfl requests revoke ju43")
def revoke(id: _RequestId) -> None:
    """Revoke the approval of a request, so that nothing is released from the next round on.

    Recipients keep the models that were already released.
    """
    from p2pfl.grid.owner_decisions import revoke_request

    revoked = revoke_request(id)
    print_line(
        printing.console(json=False),
        f"revoked the approval of request {revoked.id[:8]}. Nothing more will be released for it.",
    )


def _show_study(study: "StudyRequest", now: datetime, *, json: bool) -> None:
    from p2pfl.desk.requests.studies import summarize_study
    from p2pfl.desk.requests.summary import load_owner_records

    if json:
        printing.print_json(_study_to_json(study, now))
        return
    console, summary = printing.console(json), summarize_study(study, load_owner_records(now))
    _print_summary(console, summary)
    if summary.decisions:
        _print_section(console, "Available actions", _available_actions(summary))


def _study_to_json(study: "StudyRequest", now: datetime) -> dict[str, Any]:
    import msgspec

    return {"id": study.id, "state": study.state(now), **msgspec.to_builtins(study)}


def _print_summary(console: Console, summary: "RequestSummary") -> None:
    """Print the summary of a request, using the same wording as the web console."""
    print_line(console, printable(summary.title), style="bold")
    print_line(console, printable(summary.standing))
    lines = list(summary.facts)
    if summary.verdict is not None:
        lines.insert(0, ("Risk", f"{summary.verdict.title}. {summary.verdict.text}"))
    lines += [(budget.title, budget.text) for budget in summary.budgets]
    for inquiry in summary.inquiries:
        lines += [("You asked", inquiry.text), ("Answer", inquiry.answer or "not received yet")]
    console.print()
    print_key_values(console, [(title, printable(text)) for title, text in lines])


def _print_section(console: Console, heading: str, fields: Iterable[tuple[str, str]]) -> None:
    """Print a heading and labeled values, each on one unwrapped line so that it can be searched and copied."""
    lines = list(fields)
    width = max(len(title) for title, _ in lines) + 1
    console.print(Text(f"\n{heading}", style="bold"))
    for title, text in lines:
        print_line(console, f"{title:<{width}}{printable(text)}")


def _available_actions(summary: "RequestSummary") -> Iterable[tuple[str, str]]:
    """Yield a (label, command) pair for each action that the owner can take on a request."""
    id = summary.id[:8]
    if summary.stage == "waiting" and not summary.is_study:
        yield "audit the privacy risk", command_line("audit", id)
    commands = {
        "approve": ("approve", command_line("requests approve", id)),
        "deny": ("deny permanently", f'{command_line("requests deny", id)} --reason "…"'),
        "ask": ("ask the proposer", f'{command_line("requests ask", id)} "…"'),
        "revoke": ("revoke the approval", command_line("requests revoke", id)),
    }
    for decision in summary.decisions:
        yield commands[decision]


def _state_label(request: "TrainingRequest", stage: "RequestStage") -> str:
    if stage != "waiting" or not request.inquiries:
        return stage
    return "question sent" if request.open_question else "answered"


def _proposer_label(request: "TrainingRequest") -> str:
    return f"{request.proposer_name} ({request.proposer[:8]})" if request.proposer_name else request.proposer[:16]


def _format_epsilon(value: float | None) -> str:
    return "no noise" if value is None else f"{value:.2f}"


def _request_to_json(
    request: "TrainingRequest", stage: "RequestStage", log: "Sequence[ReleaseLogEntry]", now: datetime
) -> dict[str, Any]:
    from p2pfl.grid.policy.release_counts import count_releases

    return {
        "id": request.id,
        "state": request.state(now, count_releases(log, request.id)),
        "stage": stage,
        "reasons": [request.denied] if request.denied is not None else request.decision.reasons,
        "proposer": request.proposer,
        "proposer_name": request.proposer_name,
        "name": request.proposal.name,
        "dataset": request.dataset,
        "received": request.received,
        "epsilon": request.epsilon,
        "weights_bytes": request.proposal.weights_bytes,
        "approval": request.approval,
    }


def _training_outcome(request: "TrainingRequest", log: "Sequence[ReleaseLogEntry]") -> dict[str, Any] | None:
    """Return the training status of a request as a JSON-serializable dict, or None if it has not started.

    Raises `UsageError` if the stored records cannot be read.
    """
    import msgspec

    from p2pfl.budget.ledger import Ledger
    from p2pfl.grid.policy.budgets import epsilon_spent
    from p2pfl.grid.training.training_records import read_training

    training = read_training(request.id)
    if training is None:
        return None
    return {**msgspec.to_builtins(training), "epsilon": epsilon_spent(request, log, Ledger())}


def _print_study_table(console: Console, studies: Sequence["StudyRequest"], now: datetime) -> None:
    """Print one row per request to run a study."""
    rows = []
    for study in studies:
        cells = (study.id[:8], study.state(now), study.scientist_name, study.dataset, study.plan.title)
        rows.append(tuple(map(printable, cells)))
    print_table(console, ("id", "state", "scientist", "data", text_column("study")), rows)


def _print_training_table(console: Console, requests: Sequence[tuple["TrainingRequest", "RequestStage"]]) -> None:
    """Print one row per request to train."""
    columns = (
        "id",
        "state",
        "proposer",
        "data",
        text_column("purpose"),
        number_column("epsilon"),
        number_column("model"),
    )
    rows = []
    for request, stage in requests:
        cells = (
            request.id[:8],
            _state_label(request, stage),
            _proposer_label(request),
            request.dataset,
            request.proposal.purpose or request.proposal.name,
            _format_epsilon(request.epsilon),
            printing.format_bytes(request.proposal.weights_bytes),
        )
        rows.append(tuple(map(printable, cells)))
    print_table(console, columns, rows)


def _format_outcome(outcome: dict[str, Any]) -> list[tuple[str, str]]:
    """Format the training status of a request as (label, text) pairs."""
    from p2pfl.grid.training.training_records import display_reason

    members_note = f" with {', '.join(outcome['members'])}" if outcome["members"] else ""
    reason = f": {display_reason(outcome['why'])}" if outcome["why"] else ""
    lines = [("trained", f"{outcome['round']} of {outcome['rounds']} rounds{members_note}; {outcome['state']}{reason}")]

    joint_metrics, local_metrics = outcome["metrics"], outcome["alone"]
    for name, value in joint_metrics.items():
        if name.startswith("epsilon"):
            continue  # the epsilon spent is added below
        local_value = format_score(name, local_metrics[name]) if name in local_metrics else "not yet measured"
        test_size_note = f", on {outcome['tested']:,} test samples" if outcome["tested"] else ""
        label = "test loss" if name == "loss" else name
        lines.append((label, f"{format_score(name, value)} trained together, {local_value} alone{test_size_note}"))

    if outcome["epsilon"] is None:
        lines.append(("spent", "unbounded, because the run does not use differential privacy"))
    else:
        lines.append(("spent", f"epsilon {outcome['epsilon']:.2f}"))
    return lines
