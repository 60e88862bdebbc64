"""Runs the settings search of `p2pfl topology compare --data`, and prints its progress and recommendation."""

import copy
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.text import Text
from typer.models import OptionInfo

from p2pfl.cli.options.checks import check_size_limits
from p2pfl.cli.options.recipe_flags import setting_option
from p2pfl.cli.options.table_options import suggest_table_options
from p2pfl.cli.output import printing
from p2pfl.cli.output.printing import print_line
from p2pfl.cli.output.tables import number_column, print_key_values, print_table, text_column
from p2pfl.printable import format_percent
from p2pfl.recipe.read_options import read_options
from p2pfl.types import Setting

if TYPE_CHECKING:
    from p2pfl.simulation.recommendation.recommend import Recommendation

RECOMMENDATION_PANEL = "Recommendation for a dataset"
_MAX_TRIALS_SHOWN = 12  # maximum number of trials listed in the table


@dataclass(frozen=True)
class NetworkBudget:
    """The bandwidth (MB/s) and latency (s) between peers, and the time allowed for training. See `recommend`."""

    seconds: float | None
    bandwidth: float
    latency: float


def recommendation_option(setting: str, hidden: bool = False) -> OptionInfo:
    """Return the command-line option for a recipe setting, placed in the help section of the --data options."""
    option = copy.copy(setting_option(setting))
    option.rich_help_panel, option.hidden = RECOMMENDATION_PANEL, hidden
    return option


def run_recommendation(
    settings: Mapping[str, Setting], topologies: Sequence[str], budget: NetworkBudget, limit_s: float, json: bool
) -> dict[str, Any]:
    """Run short training trials, print the recommended settings unless `json` is set, and return them for `--json`.

    Ctrl-C stops the trials early and prints the best settings found so far.
    """
    check_size_limits(None, settings)
    error_console = printing.console(True)
    with error_console.status("loading PyTorch …"):
        from p2pfl.runtime.signals import handle_interrupts
        from p2pfl.simulation.recommendation.recommend import recommend
    stop_requests: list[bool] = []

    def stop() -> bool:
        stop_requests.append(True)
        return True

    deadline = time.monotonic() + limit_s
    with error_console.status("reading the data …") as status:

        def show_progress(text: str) -> None:
            remaining_s = max(0.0, deadline - time.monotonic())
            status.update(f"{text}  (at most {remaining_s:.0f} s left; press Ctrl-C for the best result so far)")

        with (
            suggest_table_options(str(settings.get("data", "")), read_options(settings)),
            handle_interrupts(
                stop, error_console.print, "stopping the trials (press Ctrl-C again to quit immediately)"
            ),
        ):
            recommendation = recommend(
                settings,
                topologies=topologies,
                seconds=budget.seconds,
                bandwidth=budget.bandwidth,
                latency=budget.latency,
                limit_s=limit_s,
                say=show_progress,
                stopped=lambda: bool(stop_requests),
            )
    if not json:
        _print_recommendation(recommendation, printing.console(False))
    return recommendation.summary


def _print_recommendation(recommendation: "Recommendation", console: Console) -> None:
    printing.print_prose(console, recommendation.heterogeneity_summary)
    console.print()
    console.print(Text("Recommended settings:", style="bold"))
    print_key_values(
        console,
        (
            (name, f"{value:g}" if isinstance(value, float) else str(value))
            for name, value in recommendation.settings.items()
        ),
        indent=2,
    )
    console.print(Text("Expected results:", style="bold"))
    for line in recommendation.forecast_lines:
        printing.print_prose(console, f"  {line}")
    console.print(Text("Reasons:", style="bold"))
    for line in recommendation.reasons:
        printing.print_prose(console, f"  {line}")
    if recommendation.trials:
        console.print(Text("Trials:", style="bold"))
        rows = [_format_trial(trial, recommendation.measure) for trial in recommendation.trials[:_MAX_TRIALS_SHOWN]]
        print_table(
            console,
            (
                number_column(recommendation.measure),
                number_column("rounds"),
                number_column("traffic per round"),
                text_column(),
            ),
            rows,
            indent=2,
        )
    if recommendation.commands:
        console.print(Text("Next:", style="bold"))
        for command in recommendation.commands:
            print_line(console, f"  {command}")


def _format_trial(trial: Mapping[str, Any], metric: str) -> tuple[str, str, str, str]:
    score = trial[metric]
    score_text = "diverged" if score is None else format_percent(score) if metric == "accuracy" else f"{score:.4g}"
    description = ", ".join(str(trial[name]) for name in ("topology", "algorithm", "compressor"))
    return (
        score_text,
        str(trial["rounds"]),
        printing.format_bytes(round(trial["bytes_per_round"])),
        f"{description}, lr {trial['lr']:g}",
    )
