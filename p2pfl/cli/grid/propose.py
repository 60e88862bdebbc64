"""Implements `p2pfl propose`, which asks data owners to train a model without sharing their samples."""

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.cli.options import common as options
from p2pfl.cli.options.checks import check_finite_rounds
from p2pfl.cli.options.keys import resolve_key_ring
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.output import printing
from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.printable import printable
from p2pfl.recipe.settings import DATA, TRAINING
from p2pfl.types import AUTO

if TYPE_CHECKING:
    from p2pfl.grid.training.run_records import RunRecord

PROPOSAL_PANEL = "Proposal"
EXAMPLES = """Examples:

p2pfl propose --data "#mnist" --model auto --wait
p2pfl propose --data "#xray" --model mymodels:lungs --rounds 30 --epsilon 4 --purpose "a study of pneumonia"
p2pfl propose recipe.toml --data "#mnist #train" """.rstrip()


@with_settings("propose", rounds="20")
def command(
    *,
    recipe: options.Recipe = None,
    data: Annotated[
        str,
        typer.Option(
            metavar="TEXT",
            help="Tags and keywords that select the datasets, as in p2pfl search.",
            show_default=False,
            rich_help_panel=DATA,
        ),
    ],
    range: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN=LOW:HIGH",
            help="Value range of a column for which the owners have not declared one. Repeat for each column.",
            hidden=True,
            show_default="required with noise, otherwise the mean is computed",
            rich_help_panel=DATA,
        ),
    ] = None,
    settings: Settings,
    loss: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT",
            help="Loss function: cross-entropy, mean-squared-error or binary-cross-entropy.",
            show_default="depends on the data",
            hidden=True,
            rich_help_panel=TRAINING,
        ),
    ] = None,
    optimizer: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT",
            help="Optimizer: sgd, sgd:momentum=.9 or adam.",
            show_default="depends on the data and the noise",
            hidden=True,
            rich_help_panel=TRAINING,
        ),
    ] = None,
    purpose: Annotated[
        str,
        typer.Option(metavar="TEXT", help="Purpose of the run, shown to the owners.", rich_help_panel=PROPOSAL_PANEL),
    ] = "",
    name: Annotated[
        str,
        typer.Option(
            metavar="TEXT", help="Name of the run.", show_default="the model name", rich_help_panel=PROPOSAL_PANEL
        ),
    ] = "",
    owners: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="Start when this many owners have approved and are online.",
            show_default="2, or the fewest that --secure needs",
            rich_help_panel=PROPOSAL_PANEL,
        ),
    ] = None,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait", help="Wait for the run to finish, and download the model.", rich_help_panel=PROPOSAL_PANEL
        ),
    ] = False,
    network: options.Network = None,
    peer: options.Peer = None,
    interface: options.Interface = None,
    json: options.Json = False,
) -> None:
    """Propose a training run to data owners. Owners that approve train together without sharing samples.

    The model is sent as a graph of allowed operations, so owners never execute your code. Manual approval can take
    days. Use p2pfl runs to check the status, even after a restart.
    """
    check_finite_rounds(settings)
    key_ring = resolve_key_ring(network, None)
    console = printing.console(json)
    with console.status("loading PyTorch …"):
        from p2pfl.cli.grid.runs import EXIT_INCOMPLETE, follow_run, print_run
        from p2pfl.grid.client import connect
        from p2pfl.recipe.from_settings import build_network_recipe

    if owners is not None:
        settings["min_peers"] = owners
    settings = {**_read_recipe_settings(recipe), **settings}
    resolved_recipe = build_network_recipe(settings)  # reject invalid settings before contacting any owner

    # These settings are separate arguments of `propose`.
    model = str(settings.pop("model", resolved_recipe.model))
    rounds = settings.pop("rounds", 0)
    recipe_optimizer = str(settings.pop("optimizer", "")) or None

    with connect(key_ring.name, peers=tuple(peer or ()), interface=interface) as client:
        with console.status(f"sending the proposal to the owners of {data!r} …"):
            run = client.propose(
                model,
                loss,
                data=data,
                rounds=rounds if isinstance(rounds, int) and rounds else AUTO,
                name=name,
                purpose=purpose,
                optimizer=optimizer or recipe_optimizer,
                ranges=_parse_ranges(range or ()),
                **settings,
            )
        if run.choices:
            choices = ", ".join(f"{setting} {value}" for setting, value in run.choices.items())
            printing.print_line(console, printable(f"The proposal uses {choices}."))
        record = follow_run(console, run) if wait else run.refresh()

    print_run(console, record, json)
    if record.state == "incomplete":
        raise typer.Exit(EXIT_INCOMPLETE)
    if not json and not wait and record.state not in ("denied", "failed"):
        printing.print_line(console, printable(_next_step_hint(record)))
    if record.state in ("denied", "failed"):
        raise typer.Exit(1)


def _parse_ranges(values: Iterable[str]) -> dict[str, tuple[float, float]]:
    """Parse the COLUMN=LOW:HIGH values of --range, raising `UsageError` if a value is invalid."""
    ranges = {}
    for text in values:
        name, _, bounds = text.rpartition("=")
        low, _, high = bounds.partition(":")
        try:
            ranges[name] = float(low), float(high)
        except ValueError:
            ranges[name] = 0.0, 0.0
        if not name or not ranges[name][0] < ranges[name][1]:
            raise UsageError(
                f"invalid --range {text!r}. Use COLUMN=LOW:HIGH with LOW less than HIGH, such as age=0:120."
            )
    return ranges


def _read_recipe_settings(recipe: Path | None) -> dict[str, Any]:
    """Read the non-default training settings from a recipe file, ignoring simulation settings.

    Raises `RecipeError` if the file is invalid.
    """
    if recipe is None:
        return {}
    import msgspec

    from p2pfl.recipe.auto import AUTOMATIC_SETTINGS, explicit_settings, is_auto
    from p2pfl.recipe.recipe import NetworkRecipe
    from p2pfl.recipe.toml import read_recipe

    settings, defaults = msgspec.structs.asdict(read_recipe(recipe).network), msgspec.structs.asdict(NetworkRecipe())
    if is_auto(settings["model"]):  # the file records which of the defaults are explicit
        settings, defaults = explicit_settings(settings), defaults | dict.fromkeys(AUTOMATIC_SETTINGS)
    return {key: value for key, value in settings.items() if value != defaults[key]}


def _next_step_hint(run: "RunRecord") -> str:
    undecided_owners = [answer.name for answer in run.answers if answer.standing.state == "waiting" and answer.asked]
    prefix = f"waiting for a decision from {', '.join(undecided_owners)}. " if undecided_owners else ""
    return (
        f"{prefix}{'To' if prefix else 'to'} follow the run and download the model, run: "
        f"{command_line('runs show', run.id[:8], '--wait')}"
    )
