"""Prints whether the members have the same model, and fails a run that has ended without its common model."""

from typing import TYPE_CHECKING

from p2pfl.cli.output.printing import print_line
from p2pfl.cli.peer.start_extension import CommandExtension
from p2pfl.printable import format_names, pluralize
from p2pfl.telemetry.run_folder.summary import PeerSummary

if TYPE_CHECKING:
    from p2pfl.live.result import Result

_MAX_NAMES = 12


class AgreementReport(CommandExtension):
    """The command part of the agreement."""

    def print_last(self, summary: PeerSummary, result: "Result") -> None:
        """Print the discarded rounds, the members that have not confirmed the model, and the outcome."""
        discarded = summary.get("discarded_rounds")
        if discarded:
            print_line(self.console, _describe_discarded_rounds(discarded, summary), style="bold red")
        outcome = summary.get("common_model")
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
        outcome = summary.get("common_model")
        return bool(outcome and outcome["required"] and not outcome["agreed"])


def _describe_discarded_rounds(count: int, summary: PeerSummary) -> str:
    outcome = summary.get("common_model") or {}
    subject = f"The common model is from round {outcome['round']}, and" if outcome.get("agreed") else "The saved model"
    return f"{subject} lacks {pluralize(count, 'round')} that this peer trained without a complete average."


EXTENSION = AgreementReport
