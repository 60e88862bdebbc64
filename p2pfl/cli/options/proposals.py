"""Reaches a proposal that a command names by its ID: connects as its proposer, and finds its trained model."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.printable import printable

if TYPE_CHECKING:
    from p2pfl.grid.client import Network
    from p2pfl.grid.training.run_records import RunRecord


def find_proposal_model(id: str) -> Path | None:
    """Return the trained model of a proposal, downloading it if necessary, or None if there is no such proposal.

    Raises:
        UsageError: The run has not finished, or no owner sends the model.
    """
    from p2pfl.grid.training.participation import incomplete_report
    from p2pfl.grid.training.proposing import get_proposed_run
    from p2pfl.grid.training.run_records import TRAINED_STATES, find_run, matching_runs

    if not matching_runs(id):
        return None
    record = find_run(id)
    if not record.model_path.exists():
        if in_use_message := identity_in_use_message(record):
            raise UsageError(in_use_message)
        typer.echo(f"requesting the model of run {record.id[:8]} from the owners", err=True)
        with connect_as_proposer(record, None, None) as client:
            run = get_proposed_run(client, record.id)
            record = run.refresh()
            if record.state not in TRAINED_STATES:
                raise UsageError(
                    f"run {record.id[:8]} has no model, because its state is {record.state}. To follow it, run: "
                    f"{command_line('runs show', record.id[:8], '--wait')}"
                )
            run.fetch()
    if record.state == "incomplete":
        typer.echo(printable(f"p2pfl: {incomplete_report(record)}"), err=True)
    typer.echo(printable(f"using {record.model_path}"), err=True)
    return record.model_path


def connect_as_proposer(run: "RunRecord", peers: Sequence[str] | None, interface: str | None) -> "Network":
    """Connect to the network with the identity that proposed a training run."""
    from p2pfl.grid.client import connect

    return connect(run.network, name=run.scientist, peers=tuple(peers or ()), interface=interface, wait_s=3.0)


def identity_in_use_message(run: "RunRecord") -> str:
    """Return an error message if another process is using the proposer's identity, or "" otherwise."""
    from p2pfl.storage.keys.identities import find_running_peer

    holder = find_running_peer(run.network, run.scientist)
    if holder is None:
        return ""
    return (
        f"another of your processes (PID {holder.pid}) is connected to the network as {run.scientist}, and only that "
        "process can contact the owners. Follow the run in that process, or stop it first."
    )
