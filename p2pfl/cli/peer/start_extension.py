"""Defines the hooks through which an optional feature takes part in `p2pfl start`."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console

from p2pfl.cli.peer.start_options import StartOptions
from p2pfl.telemetry.run_folder.summary import PeerSummary

if TYPE_CHECKING:
    from p2pfl.learning.training.learner_builder import LearnerBuilder
    from p2pfl.live.peer import Peer
    from p2pfl.live.result import Result


class CommandExtension:
    """The base class of an extension's `command.py`. Every hook is optional, and they are called in this order."""

    decides_start = False  # whether the extension, rather than the number of peers, decides when the run starts

    # These are set once the peer has been created.
    peer: "Peer"
    folder: Path
    network: str

    def __init__(self, options: StartOptions, console: Console) -> None:
        """Adjust the options. The extensions' flags are in `options.extensions`, and become keywords of `Peer`."""
        self.options, self.console = options, console

    def check(self) -> None:
        """Raise `UsageError` for invalid options, before any key or data is read."""

    def supply_model(self, builder: "LearnerBuilder", checkpoint: Path | None) -> bool:
        """Give the builder a saved model to start from before the data is read, and return whether there is one."""
        return False

    def run_instead(self) -> bool:
        """Do the command's work without running the peer if the options ask for that, and return whether they do."""
        return False

    async def run_beside(self, report: Callable[[str], None]) -> None:
        """Run on the peer's event loop until canceled. `report` prints a line above the live table."""

    def on_result(self, result: "Result") -> "Result":
        """Return the result from which the summary is written."""
        return result

    def after_run(self, result: "Result") -> "Result":
        """Do further work after a run that was not interrupted. If the result changes, the summary is written again."""
        return result

    def warning(self) -> str:
        """Return a warning for the top of the printed summary."""
        return ""

    def print_result(self, summary: PeerSummary, result: "Result") -> None:
        """Print below the summary of a run that has finished a round."""

    def print_last(self, summary: PeerSummary, result: "Result") -> None:
        """Print the last lines about any run."""

    def is_incomplete(self, summary: PeerSummary) -> bool:
        """Return whether the run lacks something that the user asked for, so that the command exits with status 3."""
        return False
