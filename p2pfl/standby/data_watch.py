"""Notices in the waiting process of a standby machine that the owner's data has changed, without loading the data."""

import asyncio
import hashlib
import os
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from p2pfl.errors import UsageError
from p2pfl.runtime.opened_files import read_state

_READ_WAIT_S = 2.0  # before a request is answered without the fingerprint


class DataState(msgspec.Struct, frozen=True):
    """The owner's data as it was last read. It never leaves the machine.

    Attributes:
        digest: A hash of the samples, or an empty string if they could not be read.
        stamps: The result of `stamp_paths` for the files and folders that the samples come from.
    """

    digest: str = ""
    stamps: dict[str, str] = {}


def stamp_paths(paths: Iterable[str]) -> dict[str, str]:
    """Return for each file, folder or glob pattern a hash of the names, sizes and modification times of its files."""
    stamps = {}
    for path in paths:
        files = sorted(Path(folder, name) for folder, _, names in os.walk(path) for name in names) or [Path(path)]
        states = [(str(file), *read_state(file, max_bytes=0)) for file in files]
        stamps[path] = hashlib.blake2b(ascii(states).encode(), digest_size=16).hexdigest()
    return stamps


class DataWatch:
    """The state of the owner's data, which is read again when one of its files has changed."""

    def __init__(self, state: DataState, read: Callable[[], DataState]) -> None:
        """Start from a state. `read` returns the current one or raises `UsageError`, and is called in a thread."""
        self._state = state
        self._read = read
        self._reading: asyncio.Task[None] | None = None

    async def fingerprint(self, secret: bytes) -> str | None:
        """Return a keyed hash of the samples, an empty string if they are unreadable, or None while they are read.

        Without the secret, the hash can neither confirm a guess of the samples nor be compared between machines.
        """
        state = self._state
        stamps = await asyncio.to_thread(stamp_paths, state.stamps)
        if stamps != state.stamps and state is self._state and self._reading is None:
            self._reading = asyncio.create_task(self._update(stamps))
        if self._reading is not None:
            await asyncio.wait([self._reading], timeout=_READ_WAIT_S)
        if self._reading is not None:
            return None
        if not self._state.digest:
            return ""
        return hashlib.blake2b(self._state.digest.encode(), digest_size=16, key=secret, person=b"own data").hexdigest()

    async def _update(self, stamps: dict[str, str]) -> None:
        try:
            self._state = await asyncio.to_thread(self._read)
        except UsageError, OSError:  # the next run reports the problem to the owner
            self._state = DataState(stamps=stamps)
        finally:
            self._reading = None
