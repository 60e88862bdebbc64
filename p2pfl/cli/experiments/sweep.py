"""`p2pfl sweep`: simulates every combination in a parameter grid, on CPU cores or Ray, or runs it on the LAN."""

import sys
from contextlib import suppress
from decimal import ROUND_CEILING, Context
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn
from rich.text import Text

from p2pfl.cli.experiments.simulate import format_duration, parse_references
from p2pfl.cli.options import checks
from p2pfl.cli.options import common as options
from p2pfl.cli.options.checks import apply_preset
from p2pfl.cli.options.grid_values import parse_grid
from p2pfl.cli.options.page import AllowHost, OptionalPage, check_page_options, serve_run_page
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.options.run_folders import safe_file_name
from p2pfl.cli.output import printing
from p2pfl.cli.output.printing import print_json, print_line, print_prose, progress_bars
from p2pfl.cli.output.tables import number_column, print_column_summary, print_table, text_column
from p2pfl.command_lines import command_line
from p2pfl.errors import DataError, P2pflError, UsageError
from p2pfl.printable import format_percent, pluralize
from p2pfl.recipe.baseline_notes import describe_unequal_costs
from p2pfl.recipe.folds import expand_folds
from p2pfl.recipe.read_options import READ_SETTINGS, read_options
from p2pfl.recipe.settings import OUTPUT
from p2pfl.recipe.user_code.fresh_state import isolated
from p2pfl.storage.run_layout import SWEEP_RESULTS_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.quantities import Quantity, final_distance, quantity_of
from p2pfl.telemetry.run_folder.roster import Roster, is_repetition_setting, read_roster
from p2pfl.telemetry.run_folder.sweep_plan import SweepCommand, read_plan, record_command

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.recipe.toml import Sweep
    from p2pfl.sweeps.sweep import Step

EXAMPLES = """Examples:

p2pfl recipe new sweep.toml --sweep
p2pfl sweep sweep.toml
p2pfl sweep --data digits --peers 25 --grid "topology=ring torus complete" --grid "seed=0 1 2"
p2pfl sweep --data digits --peers 25 --alpha .1 --grid "algorithm=gossip d2 gradient-tracking"
p2pfl sweep --data digits --grid "topology=ring complete" --folds 5
p2pfl sweep --peers 20 --topology random-regular:k=8 --attackers 4 --grid "attack=sign-flip alie gaussian" \
--grid "robust=mean median:attackers=3 krum:attackers=3" --worst robust
p2pfl sweep --on lan --peers 5 --alpha .1 --grid topology=ring,star --grid seed=0,1
p2pfl sweep sweep.toml --shard "$SLURM_ARRAY_TASK_ID/8"
p2pfl sweep sweep.toml --on ray --address auto"""

SWEEP_PANEL = "Sweep"
_QUANTITY_KEYS = {  # of the columns of results.csv that have other names
    "accuracy_mean": "accuracy",
    "loss_mean": "test_loss",
    "own_accuracy_mean": "own_accuracy",
}
_MAX_ROWS = 40  # maximum number of rows in the result table
_MAX_CUSTOM_METRICS = 3  # maximum number of custom metrics in the result table
_EPSILON_COLUMNS = ("epsilon", "metric_epsilon")  # the second if the grid varies the setting epsilon
_MAX_TABLES_DESCRIBED = 3  # maximum number of tabular datasets whose columns are described


@with_settings("sweep")
@isolated()  # checking the settings already calls the user's code
def command(
    *,
    file: Annotated[
        Path | None,
        typer.Argument(
            metavar="SWEEP",
            help="Sweep file (see p2pfl recipe new --sweep), recipe file or project folder.",
            show_default=False,
        ),
    ] = None,
    grid: Annotated[
        list[str] | None,
        typer.Option(
            metavar="VALUES",
            help='Values to try for a setting, such as "alpha=.1 10". Every combination is run.',
            show_default=False,
            rich_help_panel=SWEEP_PANEL,
        ),
    ] = None,
    folds: Annotated[
        str | None,
        typer.Option(
            metavar="K",
            help="Run K-fold cross-validation on all data.",
            show_default=False,
            rich_help_panel=SWEEP_PANEL,
        ),
    ] = None,
    at_once: Annotated[
        int,
        typer.Option(
            min=0,
            metavar="N",
            help="Number of parallel runs. 0 starts as many as the cores and the memory allow, or up to 4 per GPU.",
            rich_help_panel=SWEEP_PANEL,
        ),
    ] = 0,
    shard: Annotated[
        str | None,
        typer.Option(
            metavar="I/N",
            help="Execute only part I of N, such as 2/4, so that N jobs of a cluster share the sweep and its folder.",
            show_default=False,
            hidden=True,
            rich_help_panel=SWEEP_PANEL,
        ),
    ] = None,
    on: Annotated[
        Literal["cores", "ray", "lan"],
        typer.Option(
            metavar="cores|ray|lan",
            help="Where to run; lan trains live peers.",
            rich_help_panel=SWEEP_PANEL,
        ),
    ] = "cores",
    settings: Settings,
    preset: options.Preset = None,
    address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address of the Ray cluster, or auto. With --on lan, that of one machine, if multicast is blocked.",
            show_default=False,
            hidden=True,
            rich_help_panel=SWEEP_PANEL,
        ),
    ] = None,
    network: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="With --on lan, the network of the machines.",
            show_default="the only one with a key on this machine",
            hidden=True,
            rich_help_panel=SWEEP_PANEL,
        ),
    ] = None,
    references: options.Baselines = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Output folder of the sweep.",
            show_default="runs/ plus the sweep file's name",
            rich_help_panel=OUTPUT,
        ),
    ] = None,
    track: options.Track = None,
    page: OptionalPage = None,
    allow_host: AllowHost = None,
    worst: Annotated[
        str | None,
        typer.Option(
            metavar="SETTING",
            help="For each value of this setting, show the other settings that give the lowest accuracy.",
            hidden=True,
            show_default=False,
            rich_help_panel=OUTPUT,
        ),
    ] = None,
    json: options.Json = False,
) -> None:
    """Run every combination of the given setting values, except finished runs."""
    if file is None and not grid:
        raise UsageError(
            'no settings to sweep were specified. Add an option such as --grid "topology=ring torus", or pass a '
            "sweep file (create one with p2pfl recipe new FILE --sweep)."
        )
    if file is not None and grid and not file.exists():
        raise UsageError(
            f'the file {file} does not exist. If it is meant as a value of --grid, use quotes: --grid "{grid[-1]} '
            f'{file}"'
        )
    checks.check_steps_or_epochs(settings)
    check_page_options(page, allow_host=allow_host)
    console = printing.console(json)

    varied_values = parse_grid(grid or [])
    if folds is not None:
        varied_values["fold"] = expand_folds(folds)
    checks.check_size_limits(file, {**settings, **varied_values}, preset)
    with console.status("loading PyTorch …"):
        from p2pfl.recipe.toml import Sweep, read_sweep
        from p2pfl.sweeps.sweep import sweep

    # Build the plan: the command line overrides the sweep file, and a preset does not set what varies.
    plan = read_sweep(file) if file is not None else Sweep({})
    merged_settings = apply_preset(preset, {**settings, **dict.fromkeys(varied_values, "")}, console)
    fixed_settings = {key: value for key, value in merged_settings.items() if key not in varied_values}
    plan = plan.with_overrides(fixed_settings, varied_values)
    if worst is not None and worst.replace("-", "_") not in {**varied_values, **plan.grid}:
        raise UsageError(f"--worst {worst}: this setting does not vary in the sweep. Add values for it with --grid.")
    _describe_tables(console, plan)

    if file is None:
        sweep_name = "sweep"
    elif file.is_dir():
        sweep_name = file.resolve().name
    else:
        sweep_name = file.stem
    folder = out or Path("runs") / safe_file_name(sweep_name)
    with (
        serve_run_page(console, folder, "sweep", page, allow_host),
        progress_bars(console, (BarColumn(), TextColumn("{task.description}", markup=False)), silent=json) as bars,
    ):
        progress = _SweepProgress(console, bars, silent=json)

        def on_progress(step: "Step") -> None:
            if step.row is None:  # the sweep has written its plan, and starts
                _record_command(folder)
            progress.show_run(step)

        frame = sweep(
            plan,
            out=folder,
            workers=at_once,
            on=on,
            address=address,
            network=network,
            track=track,
            references=None if references is None else parse_references(references),
            progress=on_progress,
            say=progress.print_line,
            shard=shard,
        )

    # The results have one row per run. The varied settings are the columns before the first score.
    column_names = list(frame.columns)
    varied = column_names[: column_names.index("accuracy_mean")]
    roster = _roster_of_latest_call(folder)
    planned = _with_absent_runs(_with_final_scores(frame), varied, roster)
    worst_cases = [] if worst is None else _worst_cases(planned, varied, worst.replace("-", "_"))
    failed = int(frame["error"].notna().sum())
    if json:
        rows = frame.astype(object).where(frame.notna(), None).to_dict("records")
        report = {"runs": len(frame), "failed": failed, "results": str(folder / SWEEP_RESULTS_FILE), "rows": rows}
        report["absent"] = roster.to_json()
        print_json(report if worst is None else {**report, "worst": worst_cases})
    else:
        _print_results(console, planned, varied, folder, worst_cases, roster)
    if failed:
        sys.exit(1)


def _record_command(folder: Path) -> None:
    """Record this command without its shard in the sweep's plan, so that an analysis can print how to complete it."""
    if sys.argv[1:2] != ["sweep"]:  # another program has called the function
        return
    arguments = []
    words = iter(sys.argv[2:])
    for word in words:
        if word == "--shard":
            next(words, None)
        elif word != "--json" and not word.startswith("--shard="):
            arguments.append(word)
    record_command(folder, SweepCommand(arguments, str(Path.cwd()), str(folder)))


def _roster_of_latest_call(folder: Path) -> Roster:
    """Return the state of this command's runs in all shards, without those that earlier commands have planned."""
    roster = read_roster(folder, [folder])
    folders = {folder / run.folder for call in read_plan(folder).calls[-1:] for run in call.runs}
    return Roster(tuple(entry for entry in roster.entries if entry.folder in folders), roster.axes)


def _with_absent_runs(frame: "pd.DataFrame", varied: list[str], roster: Roster) -> "pd.DataFrame":
    """Return the results with a row for every planned run, and with the column `is_finished`."""
    import pandas as pd

    absent = {entry.folder.name: entry for entry in roster.absent if not entry.is_baseline}
    names = frame["folder"].map(lambda folder: Path(folder).name)
    is_finished = frame["error"].isna() & frame["stopped"].ne(True) & ~names.isin(absent)
    rows = frame.assign(is_finished=is_finished).to_dict("records")
    listed = set(names)
    for name, entry in absent.items():
        if name not in listed:
            rows.append({key: entry.settings.get(key) for key in varied} | {"is_finished": False})
    return pd.DataFrame(rows, columns=[*frame.columns, "is_finished"]).astype({"is_finished": bool})


def _describe_tables(console: Console, plan: "Sweep") -> None:
    """Print how the columns of the sweep's tabular datasets are interpreted.

    Tables that cannot be loaded are skipped, because their runs report the error.
    """
    from p2pfl.data.sources.load import image_source
    from p2pfl.data.tables.parsing.decoding import is_table
    from p2pfl.simulation.setup.dataset import data_in

    described: set[tuple[str, ...]] = set()
    for recipe in plan.recipes():
        table_key = (recipe.data, recipe.clients, *(str(getattr(recipe, name)) for name in READ_SETTINGS))
        if (
            is_table(recipe.data, recipe.target)
            and table_key not in described
            and len(described) < _MAX_TABLES_DESCRIBED
        ):
            described.add(table_key)
            with suppress(DataError):
                if image_source(recipe.data, read_options(msgspec.structs.asdict(recipe))) is None:
                    print_column_summary(console, data_in(recipe))


class _SweepProgress:
    """Displays the progress of a sweep as a bar in a terminal, and as one line per run otherwise."""

    def __init__(self, console: Console, bars: Progress | None, silent: bool) -> None:
        self._console = console
        self._bars = bars
        self._silent = silent
        if bars is not None:
            self._task_id = bars.add_task("", total=None)

    def print_line(self, text: str) -> None:
        """Print a line above the progress bar."""
        print_line(self._console, text)

    def show_run(self, step: "Step") -> None:
        if self._silent:
            return
        remaining_text = (
            f", {format_duration(step.left_s)} left" if step.left_s is not None and step.done < step.total else ""
        )
        earlier_text = f" ({step.repeated} finished earlier)" if step.repeated else ""
        title = f"{step.done}/{step.total} runs{earlier_text}{remaining_text}"
        if self._bars is not None:
            self._bars.update(self._task_id, total=step.total, completed=step.done, description=title)
        if step.row is None:
            if self._bars is None:
                self.print_line(title)
            return
        name = Path(step.row["folder"]).name
        if step.row["error"]:
            self.print_line(f"{name}: {step.row['error']}")
        elif self._bars is None:
            self.print_line(f"{title}  {name}")


def _with_final_scores(frame: "pd.DataFrame") -> "pd.DataFrame":
    """Return the results with the final values that an analysis shows, such as the scores after fine-tuning."""
    from p2pfl.simulation.sweeps.results_table import FINAL_COLUMNS

    distances = map(final_distance, frame["consensus_distance"], frame["relative_distance"], strict=False)
    scores = {name: frame[final] for name, final in FINAL_COLUMNS.items() if final in frame}
    return frame.assign(**scores, consensus_distance=[*distances])


def _worst_cases(frame: "pd.DataFrame", varied: list[str], key: str) -> list[dict[str, Any]]:
    """Return the mean and worst-case accuracy for each value of the setting `key`, best worst case first.

    Each entry also lists the other settings with which the worst case occurs.
    """
    others = [other for other in varied if other != key and not is_repetition_setting(other)]
    cases = []
    for value, rows in frame[frame["is_finished"]].dropna(subset="accuracy_mean").groupby(key, sort=False):
        cells = rows.groupby(others or [key], sort=False)["accuracy_mean"].mean().reset_index()
        worst_row: dict[Any, Any] = cells.to_dict("records")[int(cells["accuracy_mean"].argmin())]
        worst_settings = {other: worst_row[other] for other in others}
        cases.append(
            {
                key: value,
                "accuracy": float(cells["accuracy_mean"].mean()),
                "worst": worst_row["accuracy_mean"],
                "where": worst_settings,
                "failed": int(frame.loc[frame[key] == value, "error"].notna().sum()),
            }
        )
    return sorted(cases, key=lambda entry: -entry["worst"])


def _print_worst_cases(console: Console, worst: list[dict[str, Any]]) -> None:
    key = next(iter(worst[0]))
    rows = []
    for entry in worst:
        settings_text = ", ".join(f"{name} {_format_setting_value(value)}" for name, value in entry["where"].items())
        settings_text += f" (not counting {pluralize(entry['failed'], 'failed run')})" if entry["failed"] else ""
        rows.append((str(entry[key]), format_percent(entry["accuracy"]), format_percent(entry["worst"]), settings_text))
    print_table(
        console, (key, number_column("accuracy"), number_column("worst"), text_column("worst-case settings")), rows
    )
    console.print()


def _print_results(
    console: Console,
    frame: "pd.DataFrame",
    varied: list[str],
    folder: Path,
    worst: list[dict[str, Any]],
    roster: Roster,
) -> None:
    """Print the results of a sweep, grouped by the swept settings and averaged over seeds and folds."""
    groups = [key for key in varied if not is_repetition_setting(key)]
    failed = frame["error"].notna()
    finished = frame[frame["is_finished"]]
    console.print()
    if len(finished):
        _print_group_table(console, frame, groups)
        if costs := _describe_costs(finished, groups):
            print_prose(console, costs)
        console.print()
    if worst:
        _print_worst_cases(console, worst)
        if warnings := _describe_warnings(finished, groups):
            print_prose(console, warnings)
    if failed.any():
        console.print(
            Text(
                f"{failed.sum()} of {len(frame)} runs failed, and the means leave them out. See the 'error' column of "
                "the results file.",
                style="red",
            )
        )
    for line in (*roster.describe(), *roster.describe_completion()):
        print_line(console, line)
    print_line(console, f"Results: {folder / SWEEP_RESULTS_FILE}")
    if len(finished):
        console.print(Text("Next:", style="bold"))
        for command in ("analyze", "page"):
            print_line(console, f"  {command_line(command, folder)}")


def _choose_result_columns(frame: "pd.DataFrame") -> tuple[list[str], list[str]]:
    """Return the columns of the results to show: the metrics, and the privacy budgets that were spent."""
    from p2pfl.simulation.sweeps.results_table import own_columns

    def with_values(*names: str) -> list[str]:
        return [name for name in names if name in frame and frame[name].notna().any()]

    main = with_values(
        "accuracy_mean", "accuracy_worst", "loss_mean", "excess_loss", "train_objective", "suboptimality"
    )
    custom = []
    budgets = []
    for name in own_columns(frame.drop(columns="is_finished")):
        if name in _EPSILON_COLUMNS:
            budgets.append(name)
        else:
            custom.append(name)
    metrics = [*main[:2], *with_values("own_accuracy_mean", "consensus_distance"), *custom[:_MAX_CUSTOM_METRICS]]
    return metrics, budgets


def _print_group_table(console: Console, frame: "pd.DataFrame", groups: list[str]) -> None:
    """Print one row for each combination of the settings `groups`, with the means over its finished runs."""
    metrics, budgets = _choose_result_columns(frame)
    quantities = {name: quantity_of(_QUANTITY_KEYS.get(name, name)) for name in metrics}
    headings = ["runs"]
    headings += [quantity.heading.replace("_", " ") for quantity in quantities.values()]
    headings += ["largest epsilon"] * len(budgets)
    combinations: list[tuple[Any, pd.DataFrame]] = [((), frame)]
    if groups:
        combinations = list(frame.groupby(groups, sort=False, dropna=False))
    rows = []
    for values, runs in combinations[:_MAX_ROWS]:
        finished = runs[runs["is_finished"]]
        count = f"{len(finished)} of {len(runs)}" if len(finished) < len(runs) else str(len(runs))
        row = [*map(_format_setting_value, values), count]
        row += [_format_mean_std(finished[name], quantity) for name, quantity in quantities.items()]
        row += [_format_upper_bound(finished[name]) for name in budgets]
        rows.append(row)
    print_table(console, [*groups, *map(number_column, headings)], rows, keys=len(groups))
    if len(combinations) > _MAX_ROWS:
        console.print(f"… and {len(combinations) - _MAX_ROWS} more")


def _describe_warnings(finished: "pd.DataFrame", groups: list[str]) -> str:
    """Return what the analyses of the single runs would warn about, which belongs beside a ranking."""
    from p2pfl.analysis.report.caveats import describe_warnings, folder_warnings

    runs = []
    for row in finished.to_dict("records"):
        name = " ".join(f"{key}={_format_setting_value(row[key])}" for key in groups)
        runs.append((name, folder_warnings(Path(row["folder"]))))
    return describe_warnings(runs)


def _describe_costs(finished: "pd.DataFrame", groups: list[str]) -> str:
    """Return the note on baselines of unequal cost, from one finished run of each group."""
    from p2pfl.recipe.from_settings import convert_types
    from p2pfl.recipe.recipe import REFERENCE_ALGORITHMS, Recipe

    baselines = [name for name in REFERENCE_ALGORITHMS if f"{name}_mean" in finished]
    examples = finished.drop_duplicates(groups) if groups else finished[:1]
    runs = []
    for folder in examples["folder"]:
        with suppress(OSError, P2pflError):  # another shard is repeating the run
            runs.append((convert_types(RunFolder(Path(folder)).read_settings(), Recipe), baselines))
    return describe_unequal_costs(runs)


def _format_setting_value(value: object) -> str:
    if isinstance(value, float):
        return f"{value:g}"
    return "none" if value == "" else str(value)


def _format_upper_bound(values: "pd.Series[Any]") -> str:
    """Format the largest value with three significant digits, rounded up."""
    valid = values.dropna()
    if not len(valid):
        return "–"
    return f"{float(Context(prec=3, rounding=ROUND_CEILING).create_decimal(repr(float(valid.max())))):g}"


def _format_mean_std(values: "pd.Series[Any]", quantity: Quantity) -> str:
    """Format values as "mean ± standard deviation", followed by their number if some are missing."""
    from p2pfl.analysis.formats.numbers import format_quantity

    valid = values.dropna().astype(float)
    text = format_quantity(quantity, valid.mean(), valid.std(), with_unit=True)
    return f"{text} ({len(valid)} of {len(values)})" if 0 < len(valid) < len(values) else text
