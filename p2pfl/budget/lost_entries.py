"""Finds the entries that the privacy ledger has lost, as when an old copy of its folder is restored.

    log/ledger_counts.json    the number of ledger entries of each run

The release log alone is not enough. It lags behind a run that crashes, and it omits rounds that had no recipient.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

import msgspec

from p2pfl.budget.ledger import Ledger, describe_outdated_ledger
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.privacy.release_chain import Release
from p2pfl.storage.files.home import home
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.files.signed_log import SignedLog


class _RunCount(msgspec.Struct, frozen=True, array_like=True):
    run: str
    data: str
    entries: int


def save_entry_counts(ledger: Ledger, *, forget_lost: bool = False) -> None:
    """Store the ledger's number of entries for each run, or raise `UsageError`.

    Args:
        forget_lost: Whether counts may decrease, because the ledger has been rebuilt.
    """
    file, counts = _file(), _count_entries(ledger.releases)
    with file.locked() as stored:
        if not forget_lost:
            counts |= _as_counter(stored)
        file.write([_RunCount(run, data, entries) for (run, data), entries in counts.items()])


def count_lost_entries(ledger: Ledger) -> Counter[tuple[str, str]]:
    """Return the number of entries that the ledger once had and now lacks, by run and dataset."""
    stored = _as_counter(_file().read())
    ledger.refresh()  # afterward, because a run writes the ledger first
    return stored - _count_entries(ledger.releases)


def may_have_lost_limit(ledger: Ledger, data: str) -> bool:
    """Return whether the ledger has lost entries of a dataset. A limit on that dataset may have been lost with them."""
    return any(name in ledger.budget_names(data) for _, name in count_lost_entries(ledger))


def lost_rounds(log: Iterable[ReleaseLogEntry], releases: Sequence[Release]) -> list[ReleaseLogEntry]:
    """Return the log entries of the private rounds that the ledger lacks. Read the log before the ledger."""
    charged = Counter((release.run, release.round) for release in releases if release.steps)
    lost = []
    for entry in log:
        if entry.what != "update" or not entry.run or not entry.steps:  # a round that only averages costs nothing
            continue
        key = entry.run, entry.round
        if entry.request:  # each entry of a request is one round, which may be a repeated one
            charged[key] -= 1
            if charged[key] < 0:
                lost.append(entry)
        elif entry.epsilon and key not in charged:  # several entries may end with the same round
            charged[key] = 0
            lost.append(entry)
    return lost


def outdated_ledger_error(ledger: Ledger, log: SignedLog[ReleaseLogEntry] | None = None) -> str:
    """Return an error message if the ledger has lost entries, and therefore cannot tell what has been spent.

    Raises:
        UsageError: If the ledger or the log cannot be read.
    """
    if log is None:
        log = open_release_log()
    log.refresh()
    has_lost_entries = bool(count_lost_entries(ledger))
    # The file of counts may be missing. A rebuilt ledger has written off the rounds that cannot be restored.
    has_lost_rounds = any(entry.request or not ledger.is_rebuilt for entry in lost_rounds(log.entries, ledger.releases))
    if has_lost_entries or has_lost_rounds:
        return describe_outdated_ledger(ledger.path, "some releases that this machine has recorded")
    return ledger.missing_releases_error


def _count_entries(releases: Iterable[Release]) -> Counter[tuple[str, str]]:
    return Counter((release.run, release.data) for release in releases)


def _as_counter(stored: list[_RunCount] | None) -> Counter[tuple[str, str]]:
    return Counter({(each.run, each.data): each.entries for each in stored or ()})


def _file() -> JsonFile[list[_RunCount]]:
    loss = "If you delete it, an outdated privacy ledger may go unnoticed."
    path = home() / "log" / "ledger_counts.json"
    return JsonFile(path, list[_RunCount], lock=".counts.lock", deletion_warning=loss)
