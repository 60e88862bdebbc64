"""Rebuilds the privacy ledger or the release log when its latest state is lost or damaged.

Readable entries are preserved. Because it is unknown what else was released, the privacy budget of every dataset is
marked as spent. The owner can then raise the limit, which adds to the old budget instead of starting a new one. The new
ledger starts after all entries that other peers may have seen, so that those peers accept models again.

    lost-DATE/    the previous files, inside the folder of the ledger or log
"""

from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from p2pfl.budget.ledger import SHOWN, Ledger, Limit, Shown, delta_for, limits
from p2pfl.budget.log import ReleaseLogEntry
from p2pfl.budget.lost_entries import count_lost_entries, save_entry_counts
from p2pfl.budget.model_cost import UnaccountedRun, record_unaccounted_run
from p2pfl.budget.row_overlaps import load_overlaps
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.privacy.release_chain import Release, release_spends
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import explain_write_errors, home, lock_folder, make_private_folder
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE
from p2pfl.storage.files.signed_log import OFFSET_FILE, HashedEntry, LogOffset, SignedLog, readable_entries

_LOG_NAME = "releases"
_FILES = (f"{_LOG_NAME}.jsonl", "key", OFFSET_FILE, SHOWN)  # files that are replaced together
_NOISE_RANGE = (1e-2, 1e4)  # range of noise multipliers wide enough to spend any budget in one step
_BISECTION_STEPS = 40


def rebuild_ledger(others: Iterable[str] = ()) -> list[str]:
    """Rebuild the privacy ledger, and return the names of the datasets whose budgets are now marked as spent.

    Args:
        others: Datasets that may have been used for training, in addition to those in the ledger.

    Raises:
        UsageError: The ledger's folder cannot be read or written.
    """
    folder = home() / "ledger"
    make_private_folder(folder)  # it may have been deleted
    names = {*others, *limits(folder), *load_overlaps(folder)}
    log_file = home() / "log" / f"{_LOG_NAME}.jsonl"
    names.update(entry.data for entry in readable_entries(log_file, ReleaseLogEntry) if entry.noise)

    def make(new_folder: Path) -> None:
        for name in ("limits.json", "rows.json"):
            if (folder / name).exists():
                _copy_file(folder / name, new_folder)
        shown = JsonFile(folder / SHOWN, Shown).read()
        entry_count = max(_count_entries(folder), shown.count if shown is not None else 0)
        (new_folder / OFFSET_FILE).write_bytes(
            msgspec.json.encode(LogOffset(entry_count + 1))
        )  # peers verify only later entries
        ledger = Ledger(new_folder)
        for release in readable_entries(folder / f"{_LOG_NAME}.jsonl", Release):
            ledger.append(release)
            names.add(release.data)
        for run, data in count_lost_entries(ledger):
            names.add(data)
            record_unaccounted_run(UnaccountedRun(run, data, has_noise=True))
        for data in sorted(names):
            if (placeholder := _exhausting_release(ledger, data)) is not None:
                ledger.append(placeholder)

    _replace_log_files(folder, make)
    save_entry_counts(Ledger(), forget_lost=True)
    return sorted(names)


def _count_entries(folder: Path) -> int:
    """Return the number of entries in the old privacy ledger, including unreadable entries."""
    path, offset = folder / f"{_LOG_NAME}.jsonl", JsonFile(folder / OFFSET_FILE, LogOffset).read() or LogOffset()
    return offset.count + (len(path.read_bytes().splitlines()) if path.exists() else 0)


def rebuild_log[E: HashedEntry](folder: Path, entry_type: type[E]) -> None:
    """Rebuild a damaged signed log from its readable entries. Raises UsageError if the files cannot be replaced."""

    def make(new_folder: Path) -> None:
        log = SignedLog(new_folder, _LOG_NAME, entry_type)
        for entry in readable_entries(folder / f"{_LOG_NAME}.jsonl", entry_type):
            log.append(entry)

    _replace_log_files(folder, make)


def _replace_log_files(folder: Path, create_files: Callable[[Path], None]) -> None:
    """Replace the files of a log with those that `create_files` creates in a temporary folder, and keep a backup.

    The log is locked during the replacement. A crash leaves either the old files or a set of files that no process
    accepts.
    """
    with (
        explain_write_errors(folder),
        lock_folder(folder),
        TemporaryDirectory(dir=folder, prefix=".rebuilt-") as temporary,
    ):
        new_folder = Path(temporary)
        create_files(new_folder)
        backup_folder = folder / f"lost-{datetime.now(UTC):%Y-%m-%d-%H%M%S}"
        backup_folder.mkdir(mode=0o700)
        for name in _FILES:
            if (folder / name).exists():
                _copy_file(folder / name, backup_folder)
        for name in _FILES:
            if (new_folder / name).exists():
                (new_folder / name).replace(folder / name)
            else:
                (folder / name).unlink(missing_ok=True)


def _copy_file(file: Path, folder: Path) -> None:
    """Copy a private file into a folder. `shutil.copy` would fail on a share that cannot change permissions."""
    atomic_files.write(folder / file.name, file.read_bytes(), mode=PRIVATE_FILE_MODE)


def _exhausting_release(ledger: Ledger, data: str) -> Release | None:
    """Return a placeholder release that uses up a dataset's remaining privacy budget, or None if none remains."""
    limit, releases = ledger.limit(data) or Limit(), ledger.releases_for(data)
    delta = delta_for(limit, (release.delta for release in releases))
    if ledger.epsilon(data, delta) >= limit.epsilon:
        return None
    low, high = _NOISE_RANGE
    for _ in range(_BISECTION_STEPS):
        middle = (low * high) ** 0.5
        is_exhausted = compute_epsilon([*release_spends(releases), Spend(middle, 1.0, 1)], delta) >= limit.epsilon
        low, high = (middle, high) if is_exhausted else (low, middle)
    earlier_recipients = (peer for release in releases for peer in release.recipients)
    return Release(
        data=data,
        peer="",
        run="lost",
        round=0,
        noise=low,
        rate=1.0,
        steps=1,
        unit="sample",
        delta=delta,
        recipients=tuple(dict.fromkeys((*earlier_recipients, *(limit.recipients or ())))),
        time=datetime.now(UTC).isoformat(timespec="seconds"),
    )
