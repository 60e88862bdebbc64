"""Stores a peer's votes beside its identity, so that it keeps its promises after a restart in any folder."""

from collections.abc import Callable

import msgspec

from p2pfl.errors import UsageError
from p2pfl.extensions.agreement.notices import SavedVote
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import home, make_private_folder
from p2pfl.types import PeerId

_REMEMBERED_RUNS = 8


class SavedVotes:
    """The file with one identity's latest vote in each of its recent runs.

    Attributes:
        by_run: The votes, oldest first.
    """

    def __init__(self, peer: PeerId, warn: Callable[[str], None]) -> None:
        self._path, self._warn, self._problem = home() / "votes" / f"{peer}.msgpack", warn, ""
        self.by_run: dict[str, SavedVote] = {}
        try:
            self.by_run = msgspec.msgpack.decode(self._path.read_bytes(), type=dict[str, SavedVote])
        except (FileNotFoundError, NotADirectoryError):
            pass
        except (OSError, msgspec.DecodeError) as error:  # voting without the earlier votes could break a promise
            self._problem = f"cannot read {self._path}: {error}. Delete the file once no run is in progress"

    def save(self, saved: SavedVote) -> bool:
        """Write a vote to disk, and return whether that succeeded."""
        others = [(run, vote) for run, vote in self.by_run.items() if run != saved.state.run]
        by_run, problem = dict([*others, (saved.state.run, saved)][-_REMEMBERED_RUNS:]), self._problem
        if not problem:
            try:
                make_private_folder(self._path.parent)
                atomic_files.write(self._path, msgspec.msgpack.encode(by_run), mode=0o600)
            except (OSError, UsageError) as error:
                problem = f"cannot write {self._path}: {error}"
            else:
                self.by_run.update(by_run)
                return True
        self._warn(f"this peer does not vote on the common model: {problem}")
        return False
