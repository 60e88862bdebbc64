"""Prints whether the members have the same model, and fails a run that has ended without its common model."""

from typing import TYPE_CHECKING

from p2pfl.cli.output.printing import print_line
from p2pfl.cli.peer.start_extension import CommandExtension
from p2pfl.extensions.agreement.shortfalls import describe_discarded_rounds, lacks_common_model
from p2pfl.printable import format_names
from p2pfl.telemetry.run_folder.summary import PeerSummary

if TYPE_CHECKING:
    from p2pfl.live.result import Result

_MAX_NAMES = 12


class AgreementReport(CommandExtension):
    """The command part of the agreement."""

    def print_last(self, summary: PeerSummary, result: "Result") -> None:
        """Print the discarded rounds, the members that have not confirmed the model, and the outcome."""
        outcome = summary.get("common_model")
        discarded = summary.get("discarded_rounds")
        if discarded:
            print_line(self.console, describe_discarded_rounds(discarded, outcome), style="bold red")
        if not outcome:
            return
        if outcome["agreed"] and not result.history:  # this process has the result without having trained
            print_line(self.console, f"model: {summary['model']}")
        names = format_names(outcome.get("unconfirmed", ()), _MAX_NAMES)
        if names:
            print_line(
                self.console, f"not confirmed by {names}. They can download the model while this peer runs again."
            )
        print_line(self.console, outcome["text"], style="bold red" if self.is_incomplete(summary) else "")

    def is_incomplete(self, summary: PeerSummary) -> bool:
        """Return whether the run required a common model, but this peer has not saved it."""
        return lacks_common_model(summary.get("common_model"))


EXTENSION = AgreementReport
