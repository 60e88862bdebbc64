"""Stores what a peer must remember about its runs beside its identity, so that it holds after a restart in any folder.

votes/PEER.msgpack              the latest vote in each run
votes/PEER.ends.msgpack         the runs that have ended
votes/PEER.HASH.safetensors     accepted weights, until every member of their run has signed
"""

import dataclasses
import hashlib
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import UsageError
from p2pfl.extensions.agreement.consensus.notices import Record, SavedVote, Vote, tag_of
from p2pfl.extensions.agreement.runs.records import RunEnd, RunMemory
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.file_lock import FileLock
from p2pfl.storage.files.home import make_private_folder
from p2pfl.types import PeerId

KEPT_RESULTS = 8  # of older runs, only the ID and the last vote remain


class ReleaseTerms(msgspec.Struct, frozen=True):
    """The conditions under which a run's result may be sent after the run.

    Attributes:
        source: The dataset and the run in the privacy ledger, or None if the run's releases are not recorded.
        needs_resume: Whether only the resumed run can ask its gate, for example because that is an owner's policy.
    """

    source: ReleaseSource | None = None
    is_encrypted: bool = True
    needs_resume: bool = False
    provenance: Provenance = UNKNOWN_ORIGIN


class _StoredEnd(msgspec.Struct, frozen=True):
    end: RunEnd
    terms: ReleaseTerms


class SavedVotes(RunMemory):
    """The files with one identity's votes, ends and accepted weights. See `RunMemory` for the methods."""

    def __init__(
        self, folder: Path, peer: PeerId, warn: Callable[[str], None], terms: Callable[[], ReleaseTerms] = ReleaseTerms
    ) -> None:
        """Read the files. `terms` describes the run of this process."""
        super().__init__()
        self._folder = folder
        self._peer = peer
        self._warn = warn
        self._current_terms = terms
        self._lock = threading.Lock()
        self._stored: dict[str, _StoredEnd | None] = {}
        with suppress(UsageError):  # reported by the first write, which reads the files again
            self._read_files()

    def _path(self, suffix: str) -> Path:
        return self._folder / f"{self._peer}.{suffix}"

    def _weights_path(self, record: Record) -> Path:
        return self._path(f"{record.hash[:16].hex()}.safetensors")

    def _read_files(self) -> None:
        self.votes = self._read("msgpack", dict[str, SavedVote])
        self._set_ends(self._read("ends.msgpack", dict[str, _StoredEnd | None]))

    def _set_ends(self, stored: dict[str, _StoredEnd | None]) -> None:
        """Replace the known ends. Of all but the latest `KEPT_RESULTS` runs with a result, only the ID is kept."""
        runs_with_result = [run for run, entry in stored.items() if entry is not None]
        self._stored = dict(stored)
        for run in runs_with_result[:-KEPT_RESULTS]:
            self._stored[run] = None
        self.ends = {run: None if entry is None else entry.end for run, entry in self._stored.items()}

    def _read[Value](self, suffix: str, kind: type[dict[str, Value]]) -> dict[str, Value]:
        """Decode one of this peer's files. A missing file is empty, and a damaged one raises `UsageError`."""
        path = self._path(suffix)
        try:
            return msgspec.msgpack.decode(path.read_bytes(), type=kind)
        except FileNotFoundError, NotADirectoryError:
            return {}
        except (OSError, ValueError, msgspec.DecodeError) as error:  # ignoring stored votes could break a promise
            raise UsageError(f"cannot read {path}: {error}. Delete the file once no run is in progress.") from error

    def _write_locked(self, write: Callable[[], None], consequence: str) -> bool:
        """Call `write` with the files locked and freshly read, because the jobs of a grid node share an identity.

        Returns whether that succeeded. A failure is reported as a warning that begins with `consequence`.
        """
        file_lock = FileLock(self._folder / f".{self._peer}.lock")
        try:
            with self._lock:
                make_private_folder(self._folder)
                file_lock.wait_and_acquire()
                self._read_files()
                write()
        except OSError as error:
            self._warn(f"{consequence}: cannot write to {self._folder} ({error.strerror})")
            return False
        except UsageError as error:
            self._warn(f"{consequence}: {error}")
            return False
        finally:
            file_lock.release()
        return True

    def save_vote(self, saved: SavedVote) -> bool:
        """Store a vote durably. Return False if the write has failed, or if the vote's run has already ended."""
        is_written = self._write_locked(partial(self._write_vote, saved), "this peer does not vote on the common model")
        return is_written and saved.state.run not in self.ends

    def _write_vote(self, saved: SavedVote) -> None:
        """Replace the stored vote of a run, unless that run has ended. The caller holds the lock."""
        if saved.state.run not in self.ends:
            votes = {**self.votes, saved.state.run: saved}
            atomic_files.write(self._path("msgpack"), msgspec.msgpack.encode(votes), mode=0o600)
            self.votes = votes

    def save_end(self, run: str, end: RunEnd | None) -> None:
        self._write_locked(partial(self._write_end, run, end), "this peer will not remember that the run has ended")

    def _write_final_state(self, run: str, end: RunEnd) -> None:
        """Store a run's final state in the file of votes, which keeps it after the details of old ends are dropped."""
        blank_vote = Vote(run, end.state.slot)  # each entry needs a vote; this one promises and accepts nothing
        self._write_vote(SavedVote(end.state, blank_vote))

    def _write_end(self, run: str, end: RunEnd | None) -> None:
        """Store that a run has ended, with its result if it has one, and delete the weights that nobody needs."""
        if end is None:
            entry = None
        else:
            self._write_final_state(run, end)
            entry = _StoredEnd(end, self._terms(run))
        self._set_ends({**self._stored, run: entry})
        atomic_files.write(self._path("ends.msgpack"), msgspec.msgpack.encode(self._stored), mode=0o600)
        self._delete_unneeded_weights()

    def _terms(self, run: str) -> ReleaseTerms:
        """Return the release terms that are stored for a run, or else those of the current process."""
        stored = self._stored.get(run)
        return self._current_terms() if stored is None else stored.terms

    def _delete_unneeded_weights(self) -> None:
        """Delete all weights except those accepted in an unfinished run, and results that a member may still lack."""
        accepted = [vote.record for run, vote in self.votes.items() if vote.record and run not in self.ends]
        agreed = [end.record for end in self.ends.values() if end is not None and end.unsigned]
        needed = {self._weights_path(record) for record in (*accepted, *agreed)}
        with suppress(OSError):  # the next end tries again
            for path in set(self._folder.glob(f"{self._peer}.*.safetensors")) - needed:
                path.unlink()

    def save_weights(self, record: Record, blocks: Sequence[memoryview]) -> None:
        path = self._weights_path(record)
        if not path.exists():
            write = partial(atomic_files.write, path, *blocks, mode=0o600)
            self._write_locked(write, "this peer keeps no copy of the common model for absent members")

    def load_weights(self, record: Record) -> bytearray | None:
        """Return a result's stored weights, or None if the file is unreadable or has another hash."""
        with suppress(OSError):
            data = bytearray(self._weights_path(record).read_bytes())
            if hashlib.sha256(data).digest() == record.hash:
                return data
        return None

    def provenance(self, end: RunEnd) -> Provenance:
        """Return the runs that the stored result of an earlier run comes from."""
        stored = self._stored.get(end.lineage.id)
        return UNKNOWN_ORIGIN if stored is None else stored.terms.provenance

    def release(self, end: RunEnd, peer: PeerId) -> None:
        """Pass the result of an earlier run through the release gate. Raise `UsageError` if it must not be sent."""
        terms = self._terms(end.lineage.id)
        if terms.needs_resume:
            raise UsageError("only the run's own release gate can allow that. Resume the folder of that run.")
        if terms.is_encrypted and not self._current_terms().is_encrypted:
            raise UsageError("this peer's connections are not encrypted")
        if terms.source is not None:
            # For an incomplete provenance, the gate would also charge the runs that began after this one had ended.
            listed_runs_only = Provenance(terms.provenance.runs, is_complete=True)
            source = dataclasses.replace(terms.source, provenance=listed_runs_only)
            ReleaseGate(source).release_model("model", {peer: end.names[tag_of(peer)]}, round=end.record.round)
