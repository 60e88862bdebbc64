"""Implements the budget commands of `p2pfl privacy`: `ledger`, `limit`, `separate`, `approve` and `rebuild`."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table
from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.printable import printable
from p2pfl.storage.keys.known_peers import resolve_peer_id

if TYPE_CHECKING:
    from p2pfl.budget.ledger import Ledger, Limit

_DatasetArgument = Annotated[
    str, typer.Argument(help="The dataset, as passed to --data or as named in the privacy ledger.", show_default=False)
]


def register_commands(app: typer.Typer) -> None:
    """Register the privacy budget commands with the `p2pfl privacy` command group."""
    app.command(epilog="Examples:\n\np2pfl privacy ledger\n\np2pfl privacy ledger --json")(ledger)
    app.command(
        epilog="Examples:\n\np2pfl privacy limit scans/ --epsilon 4\n\np2pfl privacy limit mnist10k --epsilon 20"
    )(limit)
    app.command(
        epilog="Examples:\n\np2pfl privacy approve bob scans/ --epsilon 2\n\n"
        "p2pfl privacy approve bob scans/ --epsilon 0"
    )(approve)
    app.command(epilog="Examples:\n\np2pfl privacy separate survey_2026.csv survey_2025.csv")(separate)
    app.command(epilog="Example:\n\np2pfl privacy rebuild")(rebuild)


def ledger(json: options.Json = False) -> None:
    """Show the privacy budget that each dataset has spent over all differentially private runs."""
    from p2pfl.budget.ledger import Ledger, limits
    from p2pfl.budget.log import open_release_log
    from p2pfl.budget.lost_entries import outdated_ledger_error
    from p2pfl.budget.model_cost import UNACCOUNTED_NOTE, has_unaccounted_training
    from p2pfl.budget.shared_budgets import strip_reader_options
    from p2pfl.desk.shared.budgets import budget_usage, format_remaining_budget
    from p2pfl.storage.keys.known_peers import known_peer_names

    privacy_ledger = Ledger()
    if problem := _problem_message(lambda: outdated_ledger_error(privacy_ledger)):
        typer.echo(f"warning: {printable(problem)}", err=True)
    budget_limits = limits()
    peers = known_peer_names()
    recorded_data = [*(release.data for release in privacy_ledger.releases), *budget_limits]
    names = dict.fromkeys(map(strip_reader_options, recorded_data))
    budgets = [budget_usage(privacy_ledger, name, peers) for name in names]
    if json:
        printing.print_json(
            {"path": str(privacy_ledger.path), "releases": len(privacy_ledger.releases), "data": budgets}
        )
        return
    console = printing.console(json=False)
    if not budgets:
        console.print(
            "no differentially private training has been recorded yet. Runs without noise are not counted. To train "
            "with differential privacy, run: p2pfl start --epsilon 4"
        )
        return
    rows = []
    for budget in budgets:
        spent = f"{budget['epsilon']:.2f}"
        limit_text = f"{budget['limit']:g}"
        delta = f"{budget['delta']:g}"
        rows.append((printable(budget["data"]), spent, limit_text, delta, str(budget["runs"]), str(budget["rounds"])))
    console.print(Text("epsilon spent per sample (Rényi accounting, neighboring datasets: add or remove one)"))
    print_table(console, ("data", *map(number_column, ("spent", "limit", "delta", "runs", "rounds"))), rows)
    for budget in budgets:
        console.print(
            Text(printable(f"{budget['data']}: {format_remaining_budget(budget)} of the privacy budget remains"))
        )
    for budget in budgets:
        for recipient in budget["recipients"] or ():
            console.print(Text(printable(_describe_recipient_spending(budget["data"], recipient))))
    for budget in budgets:
        _print_shared_budgets(privacy_ledger, budget["data"])
        if not problem and has_unaccounted_training(budget["data"], privacy_ledger, open_release_log().entries):
            printing.print_line(console, printable(f"{budget['data']}: {UNACCOUNTED_NOTE}"))
    printing.print_line(console, f"ledger file (verified as unmodified): {privacy_ledger.path}")


def limit(
    data: _DatasetArgument,
    epsilon: Annotated[
        float, typer.Option(help="Maximum total epsilon to spend. 1 is strong protection, and 8 is weak.")
    ],
    delta: Annotated[
        float | None,
        typer.Option(
            help="Delta for this epsilon \\[default: smallest of all runs, at most 1e-5].", show_default=False
        ),
    ] = None,
) -> None:
    """Set the privacy budget of a dataset. Peers on this machine stop before exceeding it."""
    from p2pfl.budget.ledger import name_of
    from p2pfl.desk.shared.budgets import set_privacy_budget
    from p2pfl.privacy.accounting import check_privacy_parameters

    check_privacy_parameters(delta if delta is not None else 1e-5, epsilon)
    name = _resolve_ledger_name(data, name_of(data))
    _load_limit(name)
    printing.print_line(printing.console(json=False), printable(set_privacy_budget(name, epsilon, delta)))


def approve(
    peer: Annotated[str, typer.Argument(help="Name of the peer, or a prefix of its ID.", show_default=False)],
    data: _DatasetArgument,
    epsilon: Annotated[
        float, typer.Option(help="Maximum total epsilon for releases to this peer. Use 0 to block further releases.")
    ],
    network: Annotated[
        str | None,
        typer.Option(help="Network in which to look up the peer \\[default: all networks].", show_default=False),
    ] = None,
) -> None:
    """Allow a peer to receive models trained on a dataset. Unapproved peers then receive none."""
    import msgspec

    from p2pfl.budget.ledger import Ledger, name_of, set_limit
    from p2pfl.privacy.accounting import check_privacy_parameters

    if epsilon:
        check_privacy_parameters(1e-5, epsilon)
    name = _resolve_ledger_name(data, name_of(data))
    peer_id = resolve_peer_id(peer, network)
    current_limit = _load_limit(name)
    set_limit(
        name, msgspec.structs.replace(current_limit, recipients={**(current_limit.recipients or {}), peer_id: epsilon})
    )
    message = (
        f"{peer} ({peer_id[:16]}) may receive models trained on {name} up to epsilon {epsilon:g}, within the dataset's "
        f"total budget of {current_limit.epsilon:g}"
    )
    printing.print_line(printing.console(json=False), printable(message))
    for other, other_limit in Ledger().limits_for(name).items():
        if other_limit.recipients is not None and (allowed := other_limit.recipients.get(peer_id, 0.0)) < epsilon:
            command = command_line("privacy approve", peer, other, "--epsilon", f"{epsilon:g}")
            note = (
                f"{other} contains the same rows and limits {peer} to epsilon {allowed:g}. To raise that limit, run: "
                f"{command}"
            )
            printing.print_line(printing.console(json=False), printable(note))


def separate(
    data: _DatasetArgument,
    others: Annotated[
        list[str],
        typer.Argument(help="Datasets that share its privacy budget although they describe different people."),
    ],
) -> None:
    """Give a dataset a separate privacy budget if its rows match those of another dataset only by chance.

    The command fails if too many rows match, because the datasets then describe the same people.
    """
    from p2pfl.budget.ledger import Ledger, name_of
    from p2pfl.budget.row_hashes import store_row_hashes
    from p2pfl.budget.row_overlaps import mark_separate as separate_rows

    name = _resolve_ledger_name(data, name_of(data))
    names = [_resolve_ledger_name(other, name_of(other)) for other in others]
    with printing.console(json=False).status("reading the data …"):
        store_row_hashes(name, spends=False, others=names)
    separate_rows(name, names)
    privacy_ledger = Ledger()
    if privacy_ledger.shared_budget_note(name):
        _print_shared_budgets(privacy_ledger, name)
    else:
        printing.print_line(printing.console(json=False), printable(f"{name} now has a separate privacy budget"))


def _print_shared_budgets(privacy_ledger: "Ledger", name: str) -> None:
    """Print which datasets share a privacy budget with a dataset, and how to separate them if possible."""
    for line in filter(None, (privacy_ledger.shared_budget_note(name), privacy_ledger.separate_budget_hint(name))):
        printing.print_line(printing.console(json=False), printable(line))


def _load_limit(name: str) -> "Limit":
    """Record the row hashes of a dataset, report any shared budget, and return its privacy limits."""
    with printing.console(json=False).status("reading the data …"):
        from p2pfl.budget.ledger import Ledger
        from p2pfl.budget.row_hashes import store_row_hashes

        store_row_hashes(name)
    ledger = Ledger()
    _print_shared_budgets(ledger, name)
    return ledger.limit_to_edit(name)


def _resolve_ledger_name(data: str, name: str) -> str:
    """Return the name of a dataset in the privacy ledger, raising `UsageError` if the dataset is unknown."""
    from p2pfl.budget.ledger import counted
    from p2pfl.budget.shared_budgets import strip_reader_options

    names = set(map(strip_reader_options, counted()))
    for candidate in (strip_reader_options(data), str(Path(name).absolute())):  # the file may have been renamed since
        if candidate in names and not (Path(name).exists() and name in names):
            return candidate
    is_path = ":" not in name and (Path(name).name != name or Path(name).suffix or data.endswith(os.sep))
    if is_path and not Path(name).exists():
        raise UsageError(
            f"{data} does not exist and is not in the privacy ledger. To list the known datasets, run: p2pfl privacy "
            "ledger"
        )
    return name


def rebuild() -> None:
    """Rebuild a privacy ledger or release log that has lost entries. Prefer restoring a backup.

    All readable entries are kept. Unless the release log describes all lost releases, the privacy budget of every
    dataset is marked as spent.
    """
    from p2pfl.budget.ledger import Ledger
    from p2pfl.budget.ledger_rebuild import rebuild_ledger, rebuild_log
    from p2pfl.budget.log import ReleaseLogEntry, open_release_log
    from p2pfl.budget.lost_entries import outdated_ledger_error
    from p2pfl.grid.catalog.published_datasets import read_published_datasets
    from p2pfl.grid.policy.ledger_recovery import recover_releases
    from p2pfl.grid.policy.queue import RequestQueue
    from p2pfl.storage.files.home import home

    console = printing.console(json=False)
    log_problem = _problem_message(open_release_log)
    if log_problem:
        printing.print_line(console, printable(log_problem))
        rebuild_log(home() / "log", ReleaseLogEntry)
        console.print(Text("rebuilt the release log from all entries that were still readable"))
    was_outdated = bool(_problem_message(lambda: outdated_ledger_error(Ledger())))
    if not (was_outdated or log_problem):
        raise UsageError(
            "the privacy ledger and the release log are not damaged, and no entry is known to be missing, so there is "
            "nothing to rebuild"
        )
    _problem_message(lambda: recover_releases(RequestQueue()))  # a damaged ledger is reported next
    ledger_problem = _problem_message(lambda: outdated_ledger_error(Ledger()))
    if ledger_problem:
        printing.print_line(console, printable(ledger_problem))
        with console.status("rebuilding the ledger …"):
            names = rebuild_ledger(dataset.ledger_name for dataset in read_published_datasets().values())
            recover_releases(RequestQueue())
        console.print(Text("rebuilt the ledger. The privacy budgets of these datasets are marked as spent:"))
        for name in names:
            printing.print_line(console, printable(f"  {name}"))
        console.print(Text("to raise a budget, run:  p2pfl privacy limit DATA --epsilon N"))
    elif was_outdated:
        console.print(Text("restored all missing entries of the ledger from the release log"))


def _describe_recipient_spending(data: str, recipient: dict[str, Any]) -> str:
    """Return the line that states how much of a dataset's privacy budget was spent on one recipient."""
    limit_text = f" of {recipient['limit']:g}" if recipient["limit"] is not None else ""
    label = f"{recipient['name']} ({recipient['peer'][:8]})" if recipient["name"] else recipient["peer"][:16]
    return f"{data}, spent on releases to {label}: {recipient['epsilon']:.2f}{limit_text}"


def _problem_message(probe: Callable[[], object]) -> str:
    """Call `probe` and return its string result or the message of its `UsageError`, or "" if there is neither."""
    try:
        result = probe()
    except UsageError as error:
        return str(error)
    return result if isinstance(result, str) else ""
