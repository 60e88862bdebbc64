"""Keeps the command for the next machine available to `p2pfl network invite`, while a peer waits for others."""

from collections.abc import Callable

from p2pfl.events import Listening, PeerGone, PeerJoined, RunEvent, Started
from p2pfl.storage.keys.waiting_peer import WaitingPeer, WaitingPeerFile
from p2pfl.types import PeerId

Part = tuple[int, int]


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
