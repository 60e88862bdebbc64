"""`p2pfl simulate`: simulates a network of peers on this machine, configured by a recipe file or by flags."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import msgspec
import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn
from rich.text import Text

from p2pfl.cli.options import checks
from p2pfl.cli.options import common as options
from p2pfl.cli.options.checks import apply_preset
from p2pfl.cli.options.page import AllowHost, OptionalPage, check_page_options, serve_run_page
from p2pfl.cli.options.project_folder import table_setting_overrides
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.options.run_folders import create_run_folder, safe_file_name
from p2pfl.cli.options.table_options import suggest_table_options
from p2pfl.cli.output import printing
from p2pfl.cli.output.printing import (
    OVERLAP_NOTICE,
    format_best_round,
    format_bytes,
    format_majority,
    print_json,
    print_line,
    print_prose,
    progress_bars,
)
from p2pfl.cli.output.tables import bold_row, number_column, print_table, text_column
from p2pfl.command_lines import command_line
from p2pfl.errors import P2pflError, UsageError
from p2pfl.printable import format_percent, pluralize
from p2pfl.recipe.auto import is_auto, suggest_auto
from p2pfl.recipe.baseline_notes import describe_unequal_costs
from p2pfl.recipe.read_options import read_options
from p2pfl.recipe.settings import OUTPUT, SIMULATOR
from p2pfl.recipe.user_code.fresh_state import isolated
from p2pfl.storage.run_layout import RECIPE_FILE
from p2pfl.telemetry.run_folder.outcome import Outcome
from p2pfl.telemetry.run_folder.summary import TOGETHER, SimulationSummary, comparison_table
from p2pfl.types import RoundScores

if TYPE_CHECKING:
    from p2pfl.recipe.recipe import Recipe
    from p2pfl.simulation.results.progress import SimulationProgress

EXAMPLES = """Examples:

p2pfl simulate --topology torus --peers 64 --alpha 0.1 --rounds 100
p2pfl simulate recipe.toml --seed 1 --references alone,pooled
p2pfl simulate --data digits --model auto --latency 0.05 --loss-rate 0.01
p2pfl simulate --data digits --alpha 0.1 --algorithm quasi-global-momentum
p2pfl simulate --clients sites/ --target outcome --topology links.csv
p2pfl simulate --metrics mine.py:norm --track tensorboard:runs/curves
p2pfl simulate --resume --out runs/torus-20260101-120000 --rounds 200
p2pfl simulate --engine scalars --topology torus --peers 1000000
p2pfl simulate --engines"""

_MAX_PROGRESS_LINES = 20  # maximum number of progress lines when the output is not a terminal
_MAX_CLIENTS_SHOWN = 20  # with more clients, only summary.json has each one's score
_MIN_BAR_WIDTH = 10  # minimum width of the progress bar in characters; metrics fill the remaining space
_MAX_TEXT_WIDTH = 107  # maximum width of a progress line in characters, excluding the bar


@with_settings("simulate")
@isolated()  # checking the settings already calls the user's code
def command(
    *,
    recipe: options.Recipe = None,
    settings: Settings,
    preset: options.Preset = None,
    references: options.Baselines = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Output folder of the run.",
            show_default="runs/TOPOLOGY-…",
            rich_help_panel=OUTPUT,
        ),
    ] = None,
    resume: options.Resume = False,
    models: Annotated[
        bool | None,
        typer.Option(
            "--models/--no-models",
            help="Save the model of every peer.",
            show_default="on for up to 16 peers",
            hidden=True,
            rich_help_panel=OUTPUT,
        ),
    ] = None,
    track: options.Track = None,
    page: OptionalPage = None,
    allow_host: AllowHost = None,
    address: options.RayAddress = None,
    engines: Annotated[
        bool,
        typer.Option(
            "--engines",
            help="List the simulation engines and their features, then exit.",
            hidden=True,
            rich_help_panel=SIMULATOR,
        ),
    ] = False,
    json: options.Json = False,
) -> None:
    """Simulate a network of peers on this machine, using the same code and output files as real peers."""
    console = printing.console(json)
    if engines:
        _print_engines(console, json)
        return

    # Check what can be checked before the slow import of PyTorch.
    checks.check_resume_has_folder(resume, out)
    checks.check_steps_or_epochs(settings)
    check_page_options(page, allow_host=allow_host)
    source = recipe
    if resume and recipe is None and out is not None:
        source = out / RECIPE_FILE
        if not source.exists():
            raise UsageError(
                f"cannot resume: {out} contains no {RECIPE_FILE}. Set --out to the folder of an earlier run."
            )
    checks.check_size_limits(source, settings, preset)
    with console.status("loading PyTorch …"):
        from p2pfl.data.sources.load import check_default_model
        from p2pfl.recipe.unused import given_settings
        from p2pfl.simulation.results.progress import DisplayCallback
        from p2pfl.simulation.setup.noise_seed import may_seed_noise
        from p2pfl.simulation.setup.stated_settings import saved_defaults
        from p2pfl.simulation.simulate import merge_recipe, simulate

    if recipe is not None:
        settings |= table_setting_overrides(recipe, settings)
    settings = apply_preset(preset, settings, console)
    saved = saved_defaults(source, settings, out) if resume else {}
    full_recipe = merge_recipe(source, saved | settings)
    if not resume:
        check_default_model(settings, source)
    if full_recipe.engine == "scalars":
        if out is not None or resume or references or page is not None:
            raise UsageError(
                "the scalars engine trains no model and writes no run folder. Remove --out, --resume, --references "
                "and --page."
            )
        _run_scalar_averaging(full_recipe, json)
        return

    # A recipe does not show that a flag was given with its default value.
    typed_defaults: dict[str, Any] = {name: settings[name] for name in given_settings({}, settings)}
    if "buffers" in settings:
        typed_defaults["buffers"] = settings["buffers"]
    if may_seed_noise(settings, source):
        typed_defaults["seed"] = full_recipe.seed

    topology = "auto" if is_auto(full_recipe.model) else safe_file_name(full_recipe.topology.partition(":")[0])
    folder = out or create_run_folder(topology)
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(min(40, max(_MIN_BAR_WIDTH, console.width - _MAX_TEXT_WIDTH))),
        TextColumn("{task.fields[figures]}", markup=False),
    )
    try:
        with (
            suggest_table_options(full_recipe.data, read_options(msgspec.structs.asdict(full_recipe))),
            serve_run_page(console, folder, "simulation", page, allow_host),
            progress_bars(console, columns, silent=json) as bars,
        ):
            title = describe_run(full_recipe)
            if full_recipe.data.partition(":")[0] != "quadratic":
                title += ". Scores are measured on test data."
            if full_recipe.overlap:
                title += f"\n{OVERLAP_NOTICE}"
            progress = _SimulationProgress(console, bars, title, silent=json)
            run = simulate(
                full_recipe,
                out=folder,
                address=address,
                track=track,
                references=parse_references(references or ""),
                resume=resume,
                progress=DisplayCallback(progress.show_round),
                say=progress.print_line,
                save_models=models,
                **typed_defaults,
            )
    finally:
        if out is None:
            with suppress(OSError):  # the folders are not empty if the run has started
                folder.rmdir()
                folder.parent.rmdir()
    if json:
        print_json(run.summary)
    else:
        scores = [
            RoundScores(int(row["round"] or 0), row["test_accuracy"], row["test_loss"], row["train_loss"])
            for row in run.record.rounds
        ]
        has_hint = not run.summary["stopped"] and run.recipe.model != "point"  # quadratic data has no other model
        hint = suggest_auto(msgspec.structs.asdict(run.recipe), scores) if has_hint else ""
        costs = describe_unequal_costs([(run.recipe, run.outcome.baselines)])
        _print_results(console, cast(SimulationSummary, run.summary), run.outcome, hint, costs)
    if not run.record.models_saved:
        resume_command = command_line("simulate", "--resume", "--out", str(folder))
        raise P2pflError(
            f"some models could not be saved to {folder / 'models'}. Free some disk space, then run:  {resume_command}"
        )


def _run_scalar_averaging(recipe: "Recipe", json: bool) -> None:
    from p2pfl.cli.experiments.average import run_and_report
    from p2pfl.recipe.settings.conditions import RunFacts
    from p2pfl.recipe.unused import describe_unused, find_unused, given_settings
    from p2pfl.simulation.scalars.engine import run_scalars

    given = given_settings(msgspec.structs.asdict(recipe))
    for warning in describe_unused(find_unused(recipe, given, RunFacts("scalars"))):
        print_prose(printing.console(json), warning)
    run_and_report(lambda on_progress: run_scalars(recipe, progress=on_progress), json)


def parse_references(references: str) -> tuple[str, ...]:
    """Parse a comma-separated list of baseline names, or "all". The names are validated later by `simulate`."""
    if references == "all":
        return ("alone", "pooled", "fedavg")
    return tuple(name.strip() for name in references.split(",") if name.strip())


def describe_run(recipe: "Recipe") -> str:
    """Return a one-line description of a run: its peers, topology, model, data and training settings."""
    from p2pfl.recipe.recipe import RecipeWithDefaultLr
    from p2pfl.simulation.setup.data_split import client_key

    local_work = pluralize(recipe.steps, "step") if recipe.steps else pluralize(recipe.epochs, "epoch")
    topology = recipe.topology if len(recipe.topology) <= 60 else recipe.topology[:57] + "…"
    alpha_text = f", alpha {recipe.alpha:g}" if recipe.alpha else ""
    attack_text = ""
    peers = pluralize(recipe.peers, "peer")
    data = recipe.data

    if recipe.clients:  # their number is not known yet
        peers = f"clients {recipe.clients[:60]}"
        if not client_key(recipe):
            data = "their data"
        if recipe.attack:
            attack_text = f", attack {recipe.attack}"
    elif recipe.attack:
        from p2pfl.averaging.attacks.selection import select_byzantine_peers

        attacker_count = int(select_byzantine_peers(recipe.peers, recipe.attackers, recipe.seed).sum())
        attack_text = f", attack {recipe.attack} by {pluralize(attacker_count, 'peer')}"
    if recipe.participation < 1:
        peers += f", participation {recipe.participation:g}"
    if is_auto(recipe.model):
        return f"{peers}: {data}{alpha_text}, seed {recipe.seed}{attack_text}"
    from p2pfl.learning.models.named import default_model_for

    is_quadratic = recipe.data.partition(":")[0] == "quadratic"  # the quadratic dataset ignores the model setting
    model = "" if is_quadratic else f"{default_model_for(recipe.data, recipe.model, recipe.target or None)} on "
    length = f"{recipe.rounds_summary} of {local_work}"
    if recipe.duration_s:
        length = f"{recipe.duration_s:g} s of simulated time, {local_work} per round"
    optimizer = recipe.optimizer_summary
    if isinstance(recipe, RecipeWithDefaultLr) and (recipe.clients or recipe.target):
        optimizer = optimizer.replace("lr", "lr at most", 1)
    averaging_text = f", {recipe.averaging_summary}" if recipe.averaging_summary else ""
    return (
        f"{peers}, {topology}: {model}{data}{alpha_text}, "
        f"{length}, {optimizer}, batch {recipe.batch_size}, "
        f"seed {recipe.seed}{averaging_text}{attack_text}"
    )


class _SimulationProgress:
    """Displays the progress of a simulation as a bar in a terminal, and as periodic lines otherwise."""

    def __init__(self, console: Console, bars: Progress | None, title: str, silent: bool = False) -> None:
        """Create the progress display.

        Args:
            title: Heading that is held back until the first message, so that a rejected run prints only its error.
            silent: Whether to suppress the progress of rounds.
        """
        self._console = console
        self._bars = bars
        self._title = title
        self._silent = silent
        self._task_ids: dict[str, TaskID] = {}

    def print_line(self, text: str) -> None:
        """Print a line above the progress bar."""
        if self._title:
            print_prose(self._console, self._title)
            self._title = ""
        print_prose(self._console, text)

    def show_round(self, moment: "SimulationProgress") -> None:
        if self._silent:
            return
        title = f"{moment.run or 'together'}  round {moment.round}/{moment.rounds}"
        max_width = self._console.width - len(title) - _MIN_BAR_WIDTH - 2 if self._bars is not None else None
        figures = format_round_metrics(moment, max_width)
        if self._bars is not None:
            if moment.run not in self._task_ids:
                self._task_ids[moment.run] = self._bars.add_task(title, total=moment.rounds, figures=figures)
            self._bars.update(self._task_ids[moment.run], completed=moment.round, description=title, figures=figures)
            return
        interval = -(-moment.rounds // _MAX_PROGRESS_LINES)
        if moment.round % interval == 0 or moment.round == moment.rounds:
            self.print_line(f"{title}  {figures}")


def format_round_metrics(progress: "SimulationProgress", max_width: int | None = None) -> str:
    """Format the metrics of a round as one line, dropping the least important ones to fit in `max_width` characters."""
    parts: list[tuple[int, str]] = []  # (priority, text)
    show_test_loss = (
        progress.accuracy is None and progress.test_loss is not None
    )  # without accuracy, test loss is the main result
    if progress.loss is not None:
        parts.append((1, f"local training loss {progress.loss:.3f}"))
    if show_test_loss:
        parts.append((3, f"test loss {progress.test_loss:.3f}"))
    if progress.accuracy is not None:
        worst = (
            "" if progress.worst is None or progress.run == "pooled" else f" (worst {format_percent(progress.worst)})"
        )
        parts.append((3, f"accuracy {format_percent(progress.accuracy)}{worst}"))
    if progress.consensus_distance is not None and progress.run != "pooled":
        parts.append((0, f"consensus distance {progress.consensus_distance:.2g}"))
    if progress.round < progress.rounds:
        parts.append((2, f"{format_duration(progress.left_s)} left"))
    while max_width is not None and len(parts) > 1 and len("  ".join(text for _, text in parts)) > max_width:
        parts.remove(min(parts))
    return "  ".join(text for _, text in parts)


def format_duration(seconds: float) -> str:
    if seconds < 60:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    return f"{minutes} min" if minutes < 60 else f"{minutes // 60} h {minutes % 60:02d} min"


def _print_results(
    console: Console, summary: SimulationSummary, outcome: Outcome, hint: str = "", costs: str = ""
) -> None:
    """Print the final results of a simulation, and then its statistics and the suggested next commands."""
    console.print()
    if summary["ended_early"]:
        console.print(Text(summary["ended_early"], style="bold"))
    if summary["stopped"]:
        ending = "Stopped after"
    elif outcome.end == "converged":
        ending = "Converged after"
    else:
        ending = "Finished"
    simulated_text = (
        f" ({summary['simulated_s']:.1f} s of simulated time)" if summary["simulated_s"] is not None else ""
    )
    print_prose(
        console, f"{ending} {pluralize(summary['rounds'], 'round')} in {summary['wall_s']:.1f} s{simulated_text}."
    )

    (label_heading, *score_headings), rows = comparison_table(summary, outcome)
    if any(row[0] == TOGETHER for row in rows):
        styled_rows = [bold_row(row) if row[0] == TOGETHER else row for row in rows]
        print_table(console, (label_heading, *map(number_column, score_headings)), styled_rows)
        if costs:
            print_prose(console, costs)
        console.print()
    own_scores = summary.get("own_test", {}).get("by_peer", {})
    if 0 < len(own_scores) <= _MAX_CLIENTS_SHOWN:
        _print_own_scores(console, own_scores)
    for line in _statistics_lines(summary, outcome):
        print_prose(console, line)
    if hint:
        print_prose(console, hint)
    if summary.get("personalization"):
        print_prose(console, summary["personalization"])

    print_line(console, f"Files: {summary['folder']}")
    console.print(Text("Next:", style="bold"))
    if summary["stopped"]:
        print_line(console, f"  {command_line('simulate', '--resume', '--out', summary['folder'])}")
    for command in ("analyze", "page"):
        print_line(console, f"  {command_line(command, summary['folder'])}")


def _print_own_scores(console: Console, by_peer: Mapping[str, Mapping[str, Any]]) -> None:
    rows = [
        (
            name,
            f"{own['samples']:,}",
            f"{own['loss']:.4g}" if own["accuracy"] is None else format_percent(own["accuracy"]),
        )
        for name, own in by_peer.items()
    ]
    print_table(console, ("client", number_column("own test samples"), number_column("score on them")), rows)
    console.print()


def _statistics_lines(summary: SimulationSummary, outcome: Outcome) -> list[str]:
    """Return the lines below the results table: custom metrics, best round, majority baseline, traffic, failures."""
    from p2pfl.migrations.simulations import custom_metric_names

    lines = []
    if uncertainty := summary.get("uncertainty"):
        lines.append(uncertainty)
    names = [name for name in custom_metric_names(summary) if name in outcome.scores]
    metrics = {name: outcome.scores[name].mean for name in names if not name.startswith("validation_")}
    if metrics:
        metrics_text = ", ".join(f"{name} {value:.4g}" for name, value in metrics.items())
        lines.append(f"Final custom metrics (per-peer metrics are averaged): {metrics_text}.")
    if best := summary.get("best"):
        lines.append(format_best_round(best))

    # Accuracy misleads if always predicting the most common class does as well, or already scores high.
    accuracy = summary["accuracy"]
    majority = summary.get("trivial")
    if accuracy and majority and (accuracy["mean"] <= majority + 1e-6 or majority >= 0.8):
        lines.append(format_majority(accuracy["mean"], majority))

    bytes_per_peer_round = summary["bytes_sent"] / max(1, summary["peers"] * summary["rounds"])
    lines.append(
        f"Sent {format_bytes(summary['bytes_sent'])} of models ({format_bytes(int(bytes_per_peer_round))} per peer "
        "per round)."
    )
    if summary["failures"]:
        failures_text = ", ".join(f"{count} × {reason}" for reason, count in summary["failures"].items())
        lines.append(f"Models left out of averaging, by reason: {failures_text}")
    return lines


def _print_engines(console: Console, json: bool) -> None:
    from p2pfl.simulation.engines import engine_table

    rows = engine_table()
    if json:
        print_json({"engines": rows})
        return
    print_table(console, map(text_column, rows[0]), [list(row.values()) for row in rows])
    console.print()
    print_prose(
        console,
        "--engine auto selects the matrix engine by default. It selects the event engine if the run sets latency, "
        "bandwidth, message loss, churn or step times, or if the model cannot be vectorized. The choice is printed.",
    )
