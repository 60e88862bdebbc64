"""Selects the events that a user is warned about, in the terminal and in Python."""

import logging
from collections import defaultdict
from collections.abc import Callable

from p2pfl.events import Listening, PeerGone, PeerJoined, RoundFinished, RunEvent, ShareReceived, ShareRejected, Told
from p2pfl.printable import printable_lines
from p2pfl.setting_references import PEER
from p2pfl.telemetry.event_messages import event_message
from p2pfl.types import PeerId

_MAX_DEPARTED_PEERS = 1024  # maximum number of departed peers to remember


class WarningSelector:
    """A filter for the events of one or more peers, which reports a lasting problem only when it begins."""

    def __init__(self) -> None:
        self._names: dict[PeerId, str] = {}
        self._departed: dict[PeerId, None] = {}
        self._rejections: defaultdict[str, dict[PeerId, str]] = defaultdict(dict)  # reasons, by receiver and sender
        self._is_slow: dict[str, bool] = {}

    def has_left(self, peer: PeerId) -> bool:
        """Return whether a peer has recently left, so that its missing models need no explanation."""
        return peer in self._departed

    def select(self, name: str, event: RunEvent) -> str:
        """Record any event of the named peer, and return its warning, or an empty string."""
        match event:
            case Listening():
                self._names[event.peer] = name
            case PeerJoined():
                self._departed.pop(event.other, None)
                self._names.setdefault(event.other, event.name)
            case PeerGone(reason="left"):
                self._departed[event.other] = None
                if len(self._departed) > _MAX_DEPARTED_PEERS:
                    del self._departed[next(iter(self._departed))]
            case ShareReceived():
                self._rejections[name].pop(event.other, None)
            case ShareRejected():
                return self._select_rejection(name, event)
            case RoundFinished():
                was_slow = self._is_slow.get(name, False)
                self._is_slow[name] = bool(event_message(event))
                if was_slow:
                    return ""
        return event_message(event)

    def _select_rejection(self, name: str, event: ShareRejected) -> str:
        is_repeat = self._rejections[name].get(event.other) == event.reason
        # A separate warning explains persistent lateness.
        if is_repeat or event.reason == "late" or self.has_left(event.other):
            return ""
        self._rejections[name][event.other] = event.reason
        return event_message(event, self._names.get(event.other, event.other[:8]))


class WarningLog:
    """An event sink that logs the warnings of one peer, and the slow members that it waits for."""

    def __init__(self, name: str, should_log: Callable[[str], bool] = lambda text: True) -> None:
        self._name = name
        self._should_log = should_log
        self._selector = WarningSelector()

    def __call__(self, event: RunEvent) -> None:
        self.log(self._selector.select(self._name, event))
        if isinstance(event, Told) and event.slow_member:
            self.log(event.text)

    def log(self, text: str) -> None:
        """Log a warning, unless it is empty. By default, Python prints it to stderr."""
        if text and self._should_log(text):
            logging.getLogger("p2pfl").warning("%s", printable_lines(f"{self._name}: {PEER.render(text)}"))


def describe_isolation(rounds_mixed: int) -> str:
    """Return the warning for a peer that has ended its run alone."""
    period = "the last rounds" if rounds_mixed else "any round, so it trained on its local data only"
    return f"ALONE: this peer did not average with any other peer in {period}."


def describe_undelivered(bytes_sent: int) -> str:
    """Return the warning for a peer whose last models have reached nobody."""
    period = "the last rounds" if bytes_sent else "any round, so the others learned nothing from it"
    return f"NOT DELIVERED: this peer's models reached no other peer in {period}."
