"""Prints the results of a demo: traffic, accuracy, per-member gains, the cost of privacy, and next commands."""

from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.text import Text

from p2pfl.cli.demo.gains_table import print_combined_gains, print_gains
from p2pfl.cli.output.printing import format_bytes, print_line, print_prose
from p2pfl.cli.output.tables import TableColumn, bold_row, number_column, print_table
from p2pfl.command_lines import command_line
from p2pfl.demo.scenarios import Scenario
from p2pfl.printable import format_percent, pluralize
from p2pfl.telemetry.run_folder.outcome import Outcome, format_score
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.summary import DemoSummary


def print_results(
    console: Console, summary: DemoSummary, scenario: Scenario | None, next_commands: Sequence[tuple[str, str]]
) -> None:
    """Print the results of a demo, followed by suggested next commands.

    Args:
        next_commands: Suggested commands as (command, purpose) pairs.
    """
    per_round = summary["bytes_sent"] / max(1, summary["peers"] * int(summary["rounds"]))
    links = "Every link between processes" if scenario is not None and scenario.processes else "Every link"
    encrypted = f"{links} was encrypted." if summary["encrypted"] else "NOTHING WAS ENCRYPTED."
    console.print()
    print_prose(
        console,
        f"Sent {format_bytes(summary['bytes_sent'])} of models ({format_bytes(int(per_round))} per peer per round) and "
        f"{format_bytes(summary['control_bytes_sent'])} of control messages. No training data was sent. {encrypted}",
    )
    print_prose(console, f"Finished {pluralize(int(summary['rounds']), 'round')} in {summary['wall_s']:.1f} s.")
    console.print()

    if "personalization" in summary:
        print_prose(console, f"{summary['personalization']}\n")
    if scenario is not None and summary["members"]:
        print_gains(console, summary["members"], scenario)
        console.print()
        print_combined_gains(console, summary["members"], scenario)
    _print_accuracies(console, read_outcome(summary, {}), scenario.member if scenario is not None else "peer")

    # Report the cost of privacy protection, or suggest a run that has it.
    if scenario is not None and summary["privacy"] is not None:
        console.print()
        _print_privacy_cost(console, summary, summary["privacy"], scenario)
    elif scenario is not None and scenario.hiding:
        console.print()
        print_prose(
            console,
            f"A model can leak information about an individual {scenario.example}. To test this, and to see how "
            "much accuracy privacy protection costs, run:",
        )
        print_line(console, f"  {command_line('demo', scenario.name, *scenario.hiding.split())}")
    console.print()
    console.print(Text(f"Files: {summary['folder']}"))
    for command, purpose in next_commands:
        print_line(console, f"to {purpose}:  {command}")


def _print_accuracies(console: Console, outcome: Outcome, member: str) -> None:
    """Print the test accuracy beside the baselines, or else the test loss. `member` is the demo's word for a peer."""
    results = {
        f"each {member} alone": outcome.baselines.get("alone", {}),
        "together": outcome.scores,
        "all data in one place": outcome.baselines.get("pooled", {}),
    }
    rows = []
    for title, scores in results.items():
        if (accuracy := scores.get("accuracy")) is not None:
            worst = "" if accuracy.worst is None else format_percent(accuracy.worst)
            row = (title, format_percent(accuracy.mean), worst)
            rows.append(bold_row(row) if title == "together" else row)
    if rows:
        print_table(console, ("test accuracy", number_column("mean"), number_column(f"worst {member}")), rows)

    if "accuracy" not in outcome.scores and (loss := outcome.scores.get("loss")) is not None:
        worst = "" if loss.worst is None else f", worst {member} {format_score('loss', loss.worst)}"
        console.print(Text(f"test loss: mean {format_score('loss', loss.mean)}{worst}"))


def _print_privacy_cost(
    console: Console, summary: DemoSummary, privacy_cost: Mapping[str, Any], scenario: Scenario
) -> None:
    """Print the accuracy with and without differential privacy, and what a neighbor can reconstruct in each case."""
    console.print(Text(f"Cost of protecting each {scenario.example} with differential privacy", style="bold"))
    console.print()
    without_noise = privacy_cost["without_noise"]
    rows = [
        ["without noise", format_percent(without_noise["accuracy"])],
        [f"epsilon {privacy_cost['epsilon']:.3g} (delta {privacy_cost['delta']:g})", "–"],
    ]
    if summary["accuracy"]:
        rows[1][1] = format_percent(summary["accuracy"]["mean"])
    columns: list[str | TableColumn] = ["", number_column("accuracy")]
    aucs = [member["everyone"]["together"].get("auc") for member in summary["members"]]
    if "auc" in without_noise and aucs and None not in aucs:
        columns.append(number_column("AUC"))
        rows[0].append(f"{without_noise['auc']:.3f}")
        rows[1].append(f"{sum(aucs) / len(aucs):.3f}")
    print_table(console, columns, rows)
    console.print()
    for variant, title in (("without_noise", "Without noise"), ("with_noise", "With noise")):
        if privacy_cost["audit"][variant] is not None:
            print_prose(console, f"{title}, {privacy_cost['audit'][variant]}.")
