"""Trains the local-only baseline at the end of `p2pfl start`, and prints the verdict."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from rich.console import Console

from p2pfl.cli.options.suggested_commands import alone_command
from p2pfl.cli.output.printing import print_json, print_line, print_prose
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.cli.peer.start_extension import CommandExtension
from p2pfl.cli.peer.start_options import StartOptions
from p2pfl.extensions.verdict import MAX_AUTO_ALONE_S
from p2pfl.learning.verdict.record import MAJORITY_NOTE, Verdict
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import with_verdict
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.summary import PeerSummary, alone_entry, mean_and_worst

if TYPE_CHECKING:
    from p2pfl.extensions.verdict.comparison import Comparison
    from p2pfl.live.result import Result


def _update_verdict(summary: PeerSummary, verdict: Verdict) -> None:
    """Replace the verdict in a written summary, and the scores that follow from it."""
    outcome = with_verdict(read_outcome(summary, {}), verdict.metric, verdict.scores)
    summary["verdict"] = msgspec.to_builtins(verdict)
    summary["alone"] = alone_entry(outcome)
    if (accuracy := outcome.mean("accuracy")) is not None:
        summary["accuracy"] = mean_and_worst([accuracy])
    if "outcome" in summary:  # otherwise, readers derive it with the run's recipe
        summary["outcome"] = outcome.to_dict()


def wants_baseline(alone: str, result: "Result") -> bool:
    """Return whether to train the local-only model, given --alone and the duration of the run's last round."""
    estimate_s = float("inf")  # a peer that has only fetched the result has timed no round
    if result.history:
        estimate_s = (result.history[-1].train_s + result.history[-1].mix_s) * result.round
    is_missing = result.verdict is None or result.verdict.versus_alone is None  # --share-scores trains it earlier
    return is_missing and (alone == "yes" or (alone == "auto" and estimate_s < MAX_AUTO_ALONE_S))


def train_baseline(console: Console, comparison: "Comparison") -> Verdict | None:
    """Train the local-only model, and return the new verdict. An error or Ctrl-C only ends this training."""
    text = "training on this peer's data only, for comparison (Ctrl-C skips this)"
    try:
        with console.status(text) as status:
            comparison.add_alone(lambda: False, lambda n: status.update(f"{text}: round {n}"))
        return comparison.verdict()
    except KeyboardInterrupt:
        print_line(console, "skipped the comparison with training alone")
    except Exception as error:  # the run has finished, and its results must still be printed
        print_line(console, f"cannot add the comparison with training alone: {error!r}")
    return None


def add_baseline(console: Console, comparison: "Comparison", summary: Any, folder: Path) -> None:
    """Train the local-only model of a saved run, and update the summary and its file."""
    if (verdict := train_baseline(console, comparison)) is None:
        return
    _update_verdict(summary, verdict)
    try:
        RunFolder(folder).write_summary(summary)
    except OSError as error:
        print_line(console, f"cannot add the comparison with training alone to {folder}: {error.strerror}")


def print_verdict(console: Console, entry: Mapping[str, Any] | None, settings: Mapping[str, Any] | None = None) -> None:
    """Print the "verdict" entry of summary.json, if there is one, with advice that suits the run's `settings`."""
    if entry is None:
        return
    verdict = msgspec.convert(entry, Verdict)
    header, *rows = verdict.table()
    print_table(console, [text_column(""), *map(number_column, header[1:])], rows, fit=console.is_terminal)
    print_prose(console, " ".join([verdict.sentence, *verdict.findings]))
    if settings and MAJORITY_NOTE in verdict.notes and not any(map(settings.get, ("stop_after", "epsilon", "noise"))):
        alternative = "" if settings.get("class_weight") == "balanced" else " or --class-weight balanced"
        print_prose(console, f"To predict the other classes too, try --rounds auto{alternative}.")
    if verdict.command:
        print_line(console, f"to compare with training alone:  {verdict.command}")


class VerdictReport(CommandExtension):
    """The command part of the verdict."""

    def __init__(self, options: StartOptions, console: Console) -> None:
        super().__init__(options, console)
        self._when: str = options.extensions["alone"]
        options.extensions["alone"] = False if self._when == "no" else None  # the command trains alone, not the peer
        options.resume |= self._when == "only"

    def run_instead(self) -> bool:
        if self._when == "only":
            comparison, summary = self.peer.comparison(), RunFolder(self.folder).read_summary()
            add_baseline(self.console, comparison, summary, self.folder)
            print_json(summary) if self.options.json else print_verdict(self.console, summary.get("verdict"))
        return self._when == "only"

    def on_result(self, result: "Result") -> "Result":
        """Add the command that trains a missing local-only model to the verdict."""
        if result.verdict is None or "alone" in result.verdict.scores:
            return result
        command = alone_command(self.options.context, self.network, self.folder)
        return replace(result, verdict=msgspec.structs.replace(result.verdict, command=command))

    def after_run(self, result: "Result") -> "Result":
        if not (result.verdict and result.mixed and wants_baseline(self._when, result)):
            return result
        verdict = train_baseline(self.console, self.peer.comparison())
        return result if verdict is None else replace(result, verdict=verdict)

    def print_result(self, summary: PeerSummary, result: "Result") -> None:
        print_verdict(self.console, summary["verdict"], result.settings)


EXTENSION = VerdictReport
