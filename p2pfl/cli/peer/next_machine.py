"""Decides what the command for the next machine asks for, and keeps it available to `p2pfl network invite`."""

from collections.abc import Callable, Mapping

from p2pfl.events import Listening, PeerGone, PeerJoined, RunEvent, Started
from p2pfl.recipe.settings import SETTINGS
from p2pfl.storage.keys.waiting_peer import WaitingPeer, WaitingPeerFile
from p2pfl.types import PeerId, Setting

Part = tuple[int, int]


def added_min_peers(part: Part | None, settings: Mapping[str, Setting]) -> int | None:
    """Return the `min_peers` that the command for the next machine adds, so that the run waits for all parts.

    Only the peer of the first part adds one. A later peer cannot know whether an earlier one has stated another value.
    """
    if part is None or "min_peers" in settings:
        return None
    number, parts = part
    return parts if number == 1 and parts > int(SETTINGS["min_peers"].default) else None


def is_last_part(part: Part | None) -> bool:
    """Return whether a part is the last of several, so that no machine follows."""
    return part is not None and part[0] == part[1] > 1


class NextMachineRecorder:
    """An event sink that records the command for the next part that no peer has, until the run starts."""

    def __init__(self, network: str, name: str, part: Part | None, command_after: Callable[[Part | None], str]) -> None:
        """`command_after` returns the command for the machine that follows the one with a given part."""
        self._file = WaitingPeerFile(network)
        self._name = name
        self._part = part
        self._command_after = command_after
        self._seats: dict[PeerId, str] = {}
        self._has_started = False

    def __call__(self, event: RunEvent) -> None:
        if isinstance(event, Started):
            self.close()
        if self._has_started or not isinstance(event, Listening | PeerJoined | PeerGone):
            return
        if isinstance(event, PeerJoined):
            self._seats[event.other] = event.seat
        elif isinstance(event, PeerGone):
            self._seats.pop(event.other, None)
        has_part = self._part is not None and self._part[0] > 0
        self._file.write(WaitingPeer(self._name, self._command_after(self._part_before_free_one()), has_part))

    def close(self) -> None:
        """Remove the record, and ignore further events."""
        self._has_started = True
        self._file.close()

    def _part_before_free_one(self) -> Part | None:
        if self._part is None or not self._part[0]:
            return self._part
        number, parts = self._part
        taken = set(self._seats.values())
        for _ in taken:
            if str(number % parts) in taken:  # the seat of the part after `number`
                number = number % parts + 1
        return number, parts
