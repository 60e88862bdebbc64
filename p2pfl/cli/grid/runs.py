"""Implements `p2pfl runs`, which shows the status of proposed training runs and downloads their models."""

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.options.keys import lockout_message
from p2pfl.cli.options.proposals import connect_as_proposer, identity_in_use_message
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.printing import print_line
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.command_lines import command_line
from p2pfl.errors import ModelError, NetworkError, UsageError
from p2pfl.printable import pluralize, printable, shell_quote, without_period
from p2pfl.storage.files.permissions import open_private

if TYPE_CHECKING:
    from p2pfl.grid.training.proposing import ProposedRun
    from p2pfl.grid.training.run_records import OwnerReply, RunRecord
    from p2pfl.storage.models.model_metadata import ModelPrivacy

app = CommandApp(
    help="List the training runs that you proposed to data owners, and download their models.\n\nThe list shows the "
    "last reported status. Run p2pfl runs show ID to refresh it.",
    epilog="Examples:\n\np2pfl runs\n\np2pfl runs show ju43kd7a --wait",
    invoke_without_command=True,
)

_RunId = Annotated[str, typer.Argument(help="ID, unique ID prefix or name of the training run.", show_default=False)]

_POLL_INTERVAL_S = 1.0  # owners do not push status updates
_ACTIVE_STATES = ("waiting", "approved", "running")
EXIT_INCOMPLETE = 3  # exit status, also used by `p2pfl start` for a peer that never averaged


@app.callback()
def list_(context: typer.Context, json: options.Json = False) -> None:
    """List the training runs that you proposed to data owners, and download their models.

    The list shows the last reported status. Run p2pfl runs show ID to refresh it.
    """
    if context.invoked_subcommand is not None:
        return
    from p2pfl.grid.training.participation import format_owner_count
    from p2pfl.grid.training.run_records import read_run_records

    records = read_run_records()
    if json:
        printing.print_json({"runs": [run_to_json(run) for run in records]})
        return
    console = printing.console(json=False)
    if not records:
        console.print(
            Text('You have not proposed any training runs yet. To propose one, run:  p2pfl propose --data "#mnist"')
        )
        console.print(
            Text("The results of demo, start and simulate are in runs/. To inspect them, run:  p2pfl analyze runs/…")
        )
        return
    from p2pfl.grid.policy.disclosure import NOISE
    from p2pfl.grid.training.scores import format_noise
    from p2pfl.telemetry.run_folder.outcome import format_score

    rows = []
    for run in records:
        cells = (run.id[:8], run.proposal.name, run.proposal.data, run.state, format_owner_count(run))
        metric = run.outcome.metric or ""
        count = run.metric_owners.get(metric, 0)
        reporters = pluralize(count, "owner") if count else ""
        scores = (format_score(metric, run.metrics.get(name)) for name in (metric, f"trivial_{metric}"))
        noise = format_noise(run.metrics) if NOISE in run.metrics else ""
        rows.append((*map(printable, (*cells, metric)), *scores, noise, reporters))
    score_columns = ("metric", number_column("score"), number_column("trivial"), number_column("noise"))
    columns = ("id", "name", text_column("data"), "state", "owners", *score_columns, "reported by")
    print_table(console, columns, rows)
    for run in records:
        if run.state == "incomplete":
            text = (
                f"run {run.id[:8]} is incomplete. To see which owners averaged their models, run: "
                f" {command_line('runs show', run.id[:8])}"
            )
            print_line(console, text)


@app.command(
    epilog="Examples:\n\np2pfl runs show ju43kd7a\n\np2pfl runs show ju43kd7a --wait --model lungs.safetensors"
)
def show(
    id: _RunId,
    wait: Annotated[bool, typer.Option("--wait", help="Wait for the run to finish, and download its model.")] = False,
    model: Annotated[
        Path | None, typer.Option(help="Output file for the trained model (safetensors).", show_default=False)
    ] = None,
    peer: options.Peer = None,
    interface: options.Interface = None,
    json: options.Json = False,
) -> None:
    """Fetch the status of a training run from the owners, and download its model when it has finished.

    Exits with status 3 if the run is incomplete, meaning that the owners did not average their models into a common
    model.
    """
    from p2pfl.grid.training.run_records import find_run

    record = find_run(id)
    console = printing.console(json)
    if in_use_message := identity_in_use_message(record):
        if wait or model is not None:
            raise UsageError(in_use_message)
        print_run(console, record, json)
        print_line(console, f"showing the last known status, because {in_use_message}")
        raise typer.Exit(EXIT_INCOMPLETE if record.state == "incomplete" else 0)
    with console.status("requesting the status from the owners …"):
        from p2pfl.grid.training.proposing import get_proposed_run

        client = connect_as_proposer(record, peer, interface)
    with client:
        run = get_proposed_run(client, record.id)
        record = run.refresh()
        lockout = lockout_message(client) if record.state in _ACTIVE_STATES else ""
        if lockout and not wait:
            print_run(console, record, json)
            raise NetworkError(f"this is the last known status, because {lockout}")
        if lockout:  # the run may still continue, if the member that rejects the key belongs to another network
            print_line(console, printable(f"warning: {lockout}"))
        if wait:
            record = follow_run(console, run)
        if model is not None or (wait and record.state == "done"):
            path = run.fetch()
            if model is not None:
                _copy_model(path, model)
    print_run(console, record, json, model)
    if record.state == "incomplete":
        raise typer.Exit(EXIT_INCOMPLETE)
    if wait and record.state in ("denied", "failed"):
        raise typer.Exit(1)


@app.command(epilog='Example:\n\np2pfl runs answer ju43kd7a "The ethics committee has approved it: EK 12/2027"')
def answer(
    id: _RunId,
    text: Annotated[str, typer.Argument(help="Text of your answer.", show_default=False)],
    owner: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT",
            help="Owner to reply to, if several owners have questions.",
            show_default="the only owner with a question",
        ),
    ] = None,
    peer: options.Peer = None,
    interface: options.Interface = None,
    json: options.Json = False,
) -> None:
    """Answer an owner's question about your proposal. To read the question, run p2pfl runs show ID."""
    from p2pfl.grid.training.run_records import find_run

    record = find_run(id)
    console = printing.console(json)
    if in_use_message := identity_in_use_message(record):
        raise UsageError(in_use_message)
    with console.status("connecting to the owner …"):
        from p2pfl.grid.training.proposing import get_proposed_run

        with connect_as_proposer(record, peer, interface) as client:
            run = get_proposed_run(client, record.id)
            run.answer(text, owner)
            record = run.refresh()
    print_run(console, record, json)


def follow_run(console: Console, run: "ProposedRun", poll_interval_s: float = _POLL_INTERVAL_S) -> "RunRecord":
    """Display the progress of a training run until it ends, then download its model.

    Ctrl-C stops the display but not the run. If the output is not a terminal, one line is printed for each state change
    and for each tenth of the rounds.
    """
    try:
        return _poll_until_finished(console, run, poll_interval_s)
    except KeyboardInterrupt:
        console.print(
            Text(
                "the owners continue training. To follow the run again, run: "
                f"{command_line('runs show', run.id[:8], '--wait')}"
            )
        )
        raise


def _poll_until_finished(console: Console, run: "ProposedRun", poll_interval_s: float) -> "RunRecord":
    """Show a run's progress until it ends, download its model if there is one, and return its final record."""
    from p2pfl.grid.training.participation import describe_participation
    from p2pfl.grid.training.run_records import TRAINED_STATES

    last_printed: tuple[str, str, int] | None = None
    questions: dict[str, str] = {}
    warning = ""
    with console.status("") as status:
        while (record := run.refresh()).state in _ACTIVE_STATES:
            running = [answer.standing for answer in record.answers if answer.standing.state == "running"]
            progress: str = record.state
            if running:
                rounds_done = max(owner_status.round for owner_status in running)
                progress = f"{rounds_done} of {running[0].rounds} rounds done"
            participants = describe_participation(record)
            line = f"run {record.id[:8]}: {progress}{_score_suffix(record)}"
            if participants:
                line += f"; {participants}"
            status.update(Text(printable(f"{line} (Ctrl-C stops this display, but training continues)")))

            # Without a terminal, print a line after each tenth of the rounds, and when the state or owners change.
            tenth = max((10 * owner_status.round // max(1, owner_status.rounds) for owner_status in running), default=0)
            if not console.is_terminal and last_printed != (record.state, participants, tenth):
                print_line(console, printable(line))
            last_printed = record.state, participants, tenth

            # Print warnings and questions only when they change.
            if record.epsilon_warning not in ("", warning):
                warning = record.epsilon_warning
                print_line(console, printable(f"warning: {warning}"))
            if record.questions != questions:
                questions = record.questions
                _print_questions(console, record, "press Ctrl-C and ")
            time.sleep(poll_interval_s)
        record = run.wait_for_last_reports()
        if record.state in TRAINED_STATES and any(answer.standing.model_bytes for answer in record.answers):
            run.fetch()
    return record


def print_run(console: Console, run: "RunRecord", json: bool, model: Path | None = None) -> None:
    """Print the status of a training run for each data owner.

    Args:
        model: Path that the model was written to, if the user specified one.
    """
    from p2pfl.grid.training.participation import INCOMPLETE_ADVICE, describe_averaging, describe_participation

    if json:
        printing.print_json(run_to_json(run))
        return
    print_line(
        console, printable(f"run {run.id[:8]} ({run.proposal.name}): {run.state}{_score_suffix(run)}"), style="bold"
    )
    if participants := describe_participation(run):
        print_line(console, printable(participants))
    for answer in run.answers:
        text = f"  {answer.name}, {answer.dataset}: {_describe_status(answer)}"
        if averaging := describe_averaging(run, answer):
            text += f"; {averaging}"
        print_line(console, printable(text))
    if run.state == "incomplete":
        print_line(console, INCOMPLETE_ADVICE)
    if run.epsilon_warning:
        print_line(console, printable(f"warning: {run.epsilon_warning}"))
    _print_questions(console, run)
    if not run.model_path.exists():
        return
    if not run.epsilon_warning and (privacy := _model_privacy(run)) is not None:
        print_line(console, f"privacy: {_describe_privacy(run, privacy)}")
    print_line(console, f"model: {model or run.model_path}")


def _describe_status(answer: "OwnerReply") -> str:
    """Describe the state of a run at one owner, with its progress or the reason for it."""
    from p2pfl.grid.training.training_records import display_reason

    status = answer.standing
    if not answer.asked and answer.unheard:
        return f"proposal not delivered yet: {answer.unheard}"
    text: str = status.state
    if status.state == "running":
        text += f" ({status.round} of {status.rounds} rounds done)"
    elif status.why:
        text += f" ({without_period(display_reason(status.why))})"
    if answer.unheard:
        text += f"; currently unreachable: {answer.unheard}"
    return text


def _describe_privacy(run: "RunRecord", privacy: "ModelPrivacy") -> str:
    """Describe the guarantee of the whole study if it is known. A model file states only that of one owner."""
    statuses = [answer.standing for answer in run.answers]
    # An owner whose last report has not arrived may also have trained.
    trained = [status for status in statuses if status.round or status.state in ("approved", "running")]
    is_known = all(status.epsilon and status.delta for status in trained)
    if not (privacy.covers_origin and is_known):  # with other weights, each owner's earlier runs may count
        return str(privacy)
    epsilon = max([privacy.epsilon, *(status.epsilon for status in trained)])
    delta = max([privacy.delta, *(status.delta for status in trained)])
    return f"epsilon {epsilon:g}, delta {delta:g}, for one row of any owner"


def _model_privacy(run: "RunRecord") -> "ModelPrivacy | None":
    """Return the protection that the downloaded model states, or None if it was trained without noise."""
    from p2pfl.storage.models.model_metadata import peek_model_metadata

    with suppress(ModelError, OSError):  # a damaged file is reported when it is used
        if (metadata := peek_model_metadata(run.model_path)) is not None:
            return metadata.protection
    return None


def _score_suffix(run: "RunRecord") -> str:
    """Format a run's scores and the number of owners reporting them as a line suffix, or "" if there are none."""
    from p2pfl.grid.training.participation import describe_accuracy_source
    from p2pfl.grid.training.scores import describe_scores

    scores = describe_scores(run.metrics)
    return scores and f", {scores} ({describe_accuracy_source(run)})"


def _print_questions(console: Console, run: "RunRecord", first_step: str = "") -> None:
    """Print the owners' open questions about a run, and the command that answers them.

    Args:
        first_step: Instruction to follow before running the command, since only one process at a time can use the
            proposer's identity.
    """
    for name, question in run.questions.items():
        print_line(console, printable(f"{name} asks: {question}"))
    if run.questions:
        owner_flag = f" --owner {shell_quote(next(iter(run.questions)))}" if len(run.questions) > 1 else ""
        command = f'{command_line("runs answer", run.id[:8])} "…"{owner_flag}'
        print_line(console, printable(f"to answer, {first_step}run: {command}"))


def run_to_json(run: "RunRecord") -> dict[str, Any]:
    """Convert the record of a training run to a JSON-serializable dict."""
    from p2pfl.grid.training.participation import describe_participation, model_contributors

    has_model = run.model_path.exists()
    return {
        "id": run.id,
        "name": run.proposal.name,
        "network": run.network,
        "data": run.proposal.data,
        "state": run.state,
        "participation": describe_participation(run),
        "metrics": run.metrics,
        "metric_owners": run.metric_owners,
        "outcome": run.outcome,
        "model": str(run.model_path) if has_model else None,
        "model_from": run.model_owner,
        "model_contributors": sorted(model_contributors(run)) if has_model else None,
        "owners": [
            {
                "id": answer.owner,
                "name": answer.name,
                "dataset": answer.dataset,
                "state": answer.standing.state,
                "why": answer.standing.why,
                "round": answer.standing.round,
                "rounds": answer.standing.rounds,
                "metrics": answer.standing.metrics,
                "averaged_with": run.averaged_with(answer),
                "question": answer.standing.question,
                "lacks_epsilon": answer.lacks_epsilon,
                "unheard": answer.unheard,
                "asked": answer.asked,
            }
            for answer in run.answers
        ],
    }


def _copy_model(path: Path, destination: Path) -> None:
    try:
        model = path.read_bytes()
        with open(destination, "wb", opener=open_private) as file:
            file.write(model)
    except OSError as error:
        raise UsageError(f"cannot write {destination}: {error.strerror}. The model is available at {path}.") from error
