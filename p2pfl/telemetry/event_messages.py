"""Formats events as short messages that follow a peer's name on the web page and in the terminal."""

from p2pfl.events import PeerGone, RoundFinished, RoundsSkipped, RunEvent, ShareRejected, Warned
from p2pfl.printable import pluralize


def event_message(event: RunEvent, other_name: str = "") -> str:
    """Return the user-facing message for an event without final punctuation, or an empty string if it has none.

    Args:
        other_name: The name of the remote peer that the event refers to, if the event does not include it.
    """
    match event:
        case PeerGone(name=name, reason="dead"):
            return f"{name} stopped responding"
        case ShareRejected(reason=reason, round=round):
            return f"no model from {other_name} in round {round + 1}: {reason}"
        case RoundsSkipped(after=after, next=next_round):
            return f"fell behind and skipped from round {after + 1} to round {next_round + 1}"
        case RoundFinished(reduced=True, steps=steps, round=round) if steps:
            return f"slower than its neighbors, so it trained only {pluralize(steps, 'step')} in round {round + 1}"
        case Warned(text=text):
            return text
        case _:
            return ""
