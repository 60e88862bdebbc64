"""Lets a peer that waits for others leave its command for the next machine, which an invitation then shows."""

from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl.storage.files.file_lock import FileLock, read_lock_note
from p2pfl.storage.files.home import network_folder


class WaitingPeer(msgspec.Struct, frozen=True):
    """A peer on this machine whose run has not started.

    Attributes:
        command: The command that starts a peer of the same run on the next machine.
        has_part: Whether the command names a part of the data, which each further machine must change.
    """

    name: str
    command: str
    has_part: bool = False


class WaitingPeerFile:
    """The record of a waiting peer. It is a lock file, so that it is ignored once its process has ended."""

    def __init__(self, network: str) -> None:
        """Claim the record, unless another peer on this machine is waiting or the folder is not writable."""
        self._lock = FileLock(_path(network))
        with suppress(OSError):
            self._lock.acquire()

    def write(self, peer: WaitingPeer) -> None:
        """Record the peer, if this object has claimed the record and is not closed."""
        with suppress(OSError):  # the record is only a convenience
            self._lock.write_note(msgspec.json.encode(peer))

    def close(self) -> None:
        """Remove the record."""
        self._lock.release(remove=True)


def find_waiting_peer(network: str) -> WaitingPeer | None:
    """Return the peer of a network that is waiting on this machine, if there is one."""
    try:
        return msgspec.json.decode(read_lock_note(_path(network)) or b"", type=WaitingPeer)
    except msgspec.MsgspecError:
        return None


def _path(network: str) -> Path:
    return network_folder(network) / ".waiting.lock"
