"""Runs one live peer in the foreground until it finishes or is interrupted, and writes its run summary."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

from rich.console import Console
from rich.text import Text

from p2pfl.cli.options.monitoring import Telemetry
from p2pfl.cli.output.printing import format_best_round, print_prose
from p2pfl.cli.output.shutdown import on_shutdown_signal
from p2pfl.cli.peer.start_extension import CommandExtension
from p2pfl.cli.peer.start_output import PeerPrinter
from p2pfl.errors import NetworkError
from p2pfl.printable import pluralize
from p2pfl.runtime.processes import raise_open_file_limit
from p2pfl.storage.run_layout import CHECKPOINTS_DIR
from p2pfl.telemetry.peer_warnings import describe_isolation, describe_undelivered
from p2pfl.telemetry.run_folder.outcome import Outcome, format_score
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.summary import PeerSummary

if TYPE_CHECKING:
    from p2pfl.live.peer import Peer
    from p2pfl.live.result import Result
    from p2pfl.telemetry.run_folder.writer import RunFolderSink


EXIT_NEVER_AVERAGED = 3  # exit status of a run in which the peer received no model or delivered none


class ForegroundRun:
    """A run of one live peer in the foreground, which writes the peer's run folder and summary.

    Attributes:
        summary: The contents of summary.json. Set by `run`.
        stop_requested: Whether the run was stopped by a signal or because its output stream was closed.
    """

    summary: PeerSummary

    def __init__(
        self,
        peer: "Peer",
        printer: PeerPrinter,
        files: "RunFolderSink",
        label_counts: Callable[[], dict[str, int]],
        telemetry: Telemetry,
        extensions: Sequence[CommandExtension],
        *,
        encrypted: bool,
    ) -> None:
        """Set up the run without starting the peer. Call `run` to start the peer."""
        self._peer = peer
        self._printer = printer
        self._files = files
        self._label_counts = label_counts
        self._telemetry = telemetry
        self._encrypted, self._extensions = encrypted, extensions
        self.stop_requested = False
        self._result: Result | None = None

    def run(self) -> "Result":
        """Run the peer until it stops, and return its result. The caller must hold the lock on the run folder."""
        raise_open_file_limit()
        files = self._files
        try:
            files.open()
        except OSError as error:
            self._printer.print_message(
                f"cannot write to {files.folder}: {error.strerror}. The run continues without saving its files."
            )
        try:
            with self._printer.live_table:
                asyncio.run(self._run_until_stopped())
        except NetworkError:
            self._printer.print_hints()
            raise
        finally:
            files.close()
            with suppress(OSError):  # remove the empty folder that a failed start leaves behind
                files.folder.rmdir()
        assert self._result is not None  # otherwise the run raised an exception
        for extension in () if self.stop_requested else self._extensions:
            if (result := extension.after_run(self._result)) is not self._result:
                self._write_summary(result)
        return self._result

    async def _run_until_stopped(self) -> None:
        """Run the peer, stopping gracefully at the first termination signal.

        A second Ctrl-C or SIGTERM exits immediately.
        """

        def end() -> None:
            self.stop_requested = True
            self._printer.print_message(
                "stopping: notifying the other peers and saving the model (press Ctrl-C again to quit immediately)"
            )
            self._peer.stop(requests.first_signal)

        metrics = self._telemetry.metrics
        loop_monitor = nullcontext() if metrics is None else metrics.monitor_event_loop(asyncio.get_running_loop())
        with on_shutdown_signal(end, exit_on_repeat=True) as requests, loop_monitor:
            report = self._printer.print_message  # `asyncio.run` cancels the tasks
            self._tasks = [asyncio.create_task(extension.run_beside(report)) for extension in self._extensions]
            await self._peer.run(on_result=self._write_summary)

    def _write_summary(self, result: "Result") -> None:
        """Write the run summary before the peer's network connections are closed."""
        from p2pfl.live.summary import write_summary

        for extension in self._extensions:
            result = extension.on_result(result)
        self._result = result
        if result.error and result.file is not None:
            self._printer.print_message(
                f"the run was aborted. The model from round {result.round} is saved in {result.file}."
            )
        self.summary = write_summary(
            self._peer,
            result,
            self._files,
            self._printer.print_message,
            encrypted=self._encrypted,
            metrics_address=self._telemetry.metrics_address,
            label_counts=self._label_counts,
        )

    @property
    def can_resume(self) -> bool:
        """Whether the run has remaining rounds and a checkpoint to resume from."""
        from p2pfl.recipe.from_settings import build_network_recipe

        rounds = build_network_recipe(self._files.settings).rounds
        is_complete = self._result is not None and (self._result.converged or 0 < rounds <= self._result.round)
        if (outcome := self.summary.get("common_model")) and (outcome["required"] or outcome["agreed"]):
            is_complete = outcome["agreed"]
        return not is_complete and (self._files.folder / CHECKPOINTS_DIR).is_dir()


def exit_status(result: "Result") -> int:
    """Return the exit status of a run that ended without an error.

    The status is `EXIT_NEVER_AVERAGED` if the recipe requires other peers but no round averaged with another peer's
    model or none of this peer's models reached another peer, and 0 otherwise.
    """
    from p2pfl.recipe.from_settings import build_network_recipe

    never_averaged = bool(result.history) and (not result.mixed or (result.undelivered and not result.tally.sent))
    return EXIT_NEVER_AVERAGED if never_averaged and build_network_recipe(result.settings).min_peers > 1 else 0


def _describe_scores(outcome: Outcome, metrics: Mapping[str, float]) -> str:
    """Return the saved model's accuracy or loss, followed by the additional metrics and the privacy budget."""
    name = next((name for name in ("accuracy", "loss") if name in outcome.scores), None)
    text = "No test data" if name is None else f"Test {name} {format_score(name, outcome.mean(name))}"
    values = {name: outcome.mean(name) if name in outcome.scores else value for name, value in metrics.items()}
    shown = (name for name in values if not name.startswith("validation_"))
    return text + "".join(f", {name} {format_score(name, values[name])}" for name in shown)


def print_summary(console: Console, summary: PeerSummary, warning: str) -> None:
    """Print the summary of a live run: its warnings, and then its end and its scores.

    Args:
        warning: The warnings of the extensions, or an empty string.
    """
    outcome = read_outcome(summary, {})
    rounds = pluralize(summary["rounds"], "round")
    if not summary["encrypted"]:
        console.print(Text("INSECURE: this run's network traffic was not encrypted.", style="bold red"))
    if warning:
        console.print(Text(warning, style="bold red"))
    if summary["failures"]:
        failures = ", ".join(f"{reason} ({count})" for reason, count in summary["failures"].items())
        console.print(Text(f"Lost or rejected models, by reason: {failures}."))
    duration = f"{summary['wall_s']:.1f} s{', including earlier starts' if summary['resumed'] else ''}"
    ending = {"converged": "Converged after", "stopped": "Stopped after"}.get(outcome.end, "Finished")
    sentences = [f"{ending} {rounds} in {duration}.", f"{_describe_scores(outcome, summary['metrics'])}."]
    if summary.get("best"):
        sentences.append(format_best_round(summary["best"]))
    print_prose(console, " ".join(sentences))
    if summary["rounds_trained"] < summary["rounds"]:
        console.print(Text(f"This peer took part in {summary['rounds_trained']} of these rounds."))
    if summary["isolated"]:
        console.print(Text(describe_isolation(summary["rounds_mixed"]), style="bold red"))
    elif summary.get("undelivered"):
        console.print(Text(describe_undelivered(summary["bytes_sent"]), style="bold red"))
