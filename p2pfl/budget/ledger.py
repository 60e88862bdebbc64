"""Maintains this machine's privacy ledger, which records the privacy budget and the releases of each dataset.

    ledger/releases.jsonl    one release per line, in a signed log (see `storage.files.signed_log`)
    ledger/key               the key that signs the releases
    ledger/limits.json       the privacy budgets, by dataset and recipient
    ledger/shown.json        a later ledger state reported by another peer, if the ledger was rolled back

Datasets are identified by their path, without reader options. Datasets that contain the same rows share one budget (see
`shared_budgets`).

All peers on a machine use the same ledger, so epsilon accumulates across all models, networks and peer names. A release
is recorded after training and before the model is offered to any peer. After a crash, the ledger may therefore contain
a release that was never sent, but it never lacks a release that was sent.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfl.budget.row_overlaps import load_overlaps
from p2pfl.budget.shared_budgets import (
    budget_group,
    is_frame_dataset,
    merge_option_variants,
    related_datasets,
    strip_reader_options,
)
from p2pfl.command_lines import command_line
from p2pfl.privacy.accounting import check_privacy_parameters, compute_epsilon
from p2pfl.privacy.release_chain import HashChainSuffix, Release, release_spends
from p2pfl.protocol.messages import MAX_LEDGER_DIGESTS
from p2pfl.specs import split_path
from p2pfl.storage.files.home import home
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.files.signed_log import SignedLog
from p2pfl.types import PeerId

EPSILON = 10.0  # default privacy budget of a dataset (a larger value reveals more about each sample)
DELTA = 1e-5
SHOWN = "shown.json"


class Limit(msgspec.Struct, frozen=True):
    """The differential privacy budget of a dataset.

    Attributes:
        epsilon: The maximum total epsilon of all releases, regardless of their recipients.
        delta: The delta at which epsilon is computed. If None, `delta_for` chooses it.
        recipients: The maximum epsilon for each recipient, where unlisted recipients have a limit of 0. None if only
            the total is limited.
    """

    epsilon: Annotated[float, Meta(gt=0)] = EPSILON
    delta: Annotated[float, Meta(gt=0, lt=1)] | None = None
    recipients: dict[PeerId, float] | None = None


class Shown(msgspec.Struct, frozen=True):
    """A state of this machine's privacy ledger as recorded by another peer.

    Attributes:
        count: The number of ledger entries.
        head: The head of the hash chain after that many entries.
    """

    count: int
    head: bytes


class Ledger:
    """The privacy ledger of this machine, which records every differentially private release by its peers.

    Attributes:
        path: The path of the file that contains the releases.
    """

    def __init__(self, folder: Path | None = None) -> None:
        """Load the privacy ledger from disk, or start with an empty ledger if none exists.

        Args:
            folder: The folder that contains the ledger. Defaults to `ledger` in `P2PFL_HOME`.

        Raises:
            UsageError: The ledger cannot be read or has been modified.
        """
        self._folder = folder or home() / "ledger"
        self._log = SignedLog(self._folder, "releases", Release)
        self._load_overlaps()
        self.path = self._log.path

    def _load_overlaps(self) -> None:
        known = load_overlaps(self._folder)
        self._overlaps, self._known_names = merge_option_variants(known), set(known)

    @property
    def releases(self) -> list[Release]:
        """All releases recorded in the privacy ledger, oldest first."""
        return self._log.entries

    @property
    def hash_chain_suffix(self) -> HashChainSuffix:
        """The most recent part of the ledger's hash chain, which is sent to other peers for verification."""
        digests = tuple(self._log.digests[-MAX_LEDGER_DIGESTS:])
        return HashChainSuffix(self._log.count, self._log.heads[-1 - len(digests)], digests)

    @property
    def missing_releases_error(self) -> str:
        """An error message if the ledger is known to be missing releases that other peers received, otherwise ""."""
        shown = JsonFile(self._folder / SHOWN, Shown).read()
        if shown is None or self._log.matches_head(shown.count, shown.head):
            return ""
        return describe_outdated_ledger(self.path, "some models that other peers have received")

    @property
    def is_rebuilt(self) -> bool:
        """Whether `p2pfl privacy rebuild` has replaced an earlier ledger with this one."""
        return self._log.count > len(self.releases)

    def append(self, release: Release, refusal: Callable[[], str] = lambda: "") -> None:
        """Append a release to the privacy ledger and sync it to disk.

        Args:
            release: The release to record.
            refusal: Function that returns a reason to reject the release, or an empty string. It is called after the
                entries of other processes have been read.

        Raises:
            BudgetError: `refusal` returned a reason.
            UsageError: The ledger cannot be written or has been modified.
        """
        self._log.append(release, refusal)

    def refresh(self) -> None:
        """Load the ledger entries that other processes have added. Raises UsageError if they cannot be read."""
        self._log.refresh()
        self._load_overlaps()

    def budget_names(self, data: str) -> frozenset[str]:
        """Return all dataset names whose releases count against the privacy budget of dataset `data`.

        These are the name itself, its variants with reader options, and the names of copies of the dataset.
        """
        return self._with_options(budget_group(strip_reader_options(data), self._overlaps, self._spending_key)) | {data}

    def overlapping_datasets(self, data: str) -> frozenset[str]:
        """Return `data` and the datasets with some of its rows, even too few to share a budget, without options."""
        file = strip_reader_options(data)
        partial_copies = self._overlaps[file].possible_overlaps if file in self._overlaps else ()
        return related_datasets(file, self._overlaps) | {file, *partial_copies}

    def has_lost_rows(self, data: str) -> bool:
        """Return whether a dataset's file or DataFrame was gone before its rows could be compared with others."""
        file = strip_reader_options(data)
        path = Path(split_path(file)[0])
        return file not in self._overlaps and path.is_absolute() and (not path.exists() or is_frame_dataset(file))

    def _with_options(self, files: frozenset[str]) -> frozenset[str]:
        """Return the given dataset names together with their recorded variants that include reader options."""
        names = {release.data for release in self.releases}.union(self._known_names, limits(self._folder))
        return files | {name for name in names if strip_reader_options(name) in files}

    def _spending_key(self, files: frozenset[str]) -> tuple[float, float]:
        """Return a sort key for a group of datasets: the total epsilon spent, with ties won by the lowest limit."""
        all_limits, names = limits(self._folder), self._with_options(files)
        lowest = min((all_limits[name].epsilon for name in names if name in all_limits), default=math.inf)
        return compute_epsilon(
            release_spends(release for release in self.releases if release.data in names), DELTA
        ), -lowest

    def releases_for(self, data: str) -> list[Release]:
        """Return the releases of dataset `data` and of all datasets that share its privacy budget."""
        names = self.budget_names(data)
        return [release for release in self.releases if release.data in names]

    def limit(self, data: str) -> Limit | None:
        """Return the effective privacy limit of dataset `data`, or None if no limit is set.

        The result combines the strictest values of the dataset's own limit and those of datasets with the same rows.
        """
        return _combine_limits(list(self.limits_for(data).values()))

    def limits_for(self, data: str) -> dict[str, Limit]:
        """Return all privacy limits that apply to dataset `data`, keyed by the dataset on which each is set."""
        file, all_limits = strip_reader_options(data), limits(self._folder).items()
        by_dataset = {
            dataset: _combine_limits([limit for name, limit in all_limits if strip_reader_options(name) == dataset])
            for dataset in (file, *sorted(related_datasets(file, self._overlaps)))
        }
        return {name: limit for name, limit in by_dataset.items() if limit is not None}

    def limit_to_edit(self, data: str) -> Limit:
        """Return the privacy limit to use as the starting point when editing the limit of dataset `data`.

        This is the dataset's own limit if it has one, otherwise the inherited or default limit.
        """
        return self.limits_for(data).get(strip_reader_options(data)) or self.limit(data) or Limit()

    def limiting_dataset(self, data: str) -> str:
        """Return the name of the dataset whose privacy limit must be raised for dataset `data` to spend more.

        If no limit is set, the name of `data` itself is returned.
        """
        by_dataset = self.limits_for(data)
        return min(by_dataset, key=lambda name: by_dataset[name].epsilon, default=strip_reader_options(data))

    def shared_budget_note(self, data: str, others: Iterable[str] = ()) -> str:
        """Return a message naming the datasets that share a privacy budget with `data`, or "" if there are none.

        Args:
            data: The name of the dataset.
            others: Datasets to consider in addition to those in the ledger.
        """
        names = self._datasets_sharing_budget(data, others)
        if not names:
            return ""
        suffix = f" (and {len(names) - 1} more)" if len(names) > 1 else ""
        verb = "may contain" if self.separate_budget_hint(data, others) else "contains"
        return f"{data} {verb} the same rows as {names[0]}{suffix}, so they share one privacy budget"

    def separate_budget_hint(self, data: str, others: Iterable[str] = ()) -> str:
        """Return a hint on how to give a dataset its own privacy budget when its rows may match others by chance.

        The result is empty if the dataset already has its own budget, or if too many rows match. The arguments are the
        same as for `shared_budget_note`.
        """
        names = self._datasets_sharing_budget(data, others)
        if not names or set(names) & set(self._overlaps[strip_reader_options(data)].certain):
            return ""
        return (
            "If only a few distinct rows are possible, rows of different people can match by chance. If these "
            "datasets describe different people, run: " + command_line("privacy separate", data, *names)
        )

    def _datasets_sharing_budget(self, data: str, others: Iterable[str]) -> list[str]:
        """Return the other datasets that share a privacy budget with dataset `data`, most similar first."""
        names = {release.data for release in self.releases}.union(limits(self._folder), others)
        file = strip_reader_options(data)
        fractions = self._overlaps[file].shared if file in self._overlaps else {}
        sharing = related_datasets(file, self._overlaps).intersection(map(strip_reader_options, names))
        return sorted(sharing, key=lambda name: (-fractions.get(name, 0.0), name))

    def epsilon(self, data: str, delta: float) -> float:
        """Return the total epsilon that all runs have spent on dataset `data`, computed at the given `delta`."""
        return compute_epsilon(release_spends(self.releases_for(data)), delta)


def describe_outdated_ledger(path: Path, missing: str) -> str:
    """Return the error message for a ledger that does not list what the phrase `missing` names."""
    return (
        f"the privacy ledger {path} is an outdated copy: it does not list {missing}. Restore the latest backup of "
        f"{path.parent}. If there is no backup, run 'p2pfl privacy rebuild', which may mark every privacy budget as "
        "spent."
    )


def remember_shown(count: int, head: bytes) -> None:
    """Store a ledger state that another peer has seen but that the local privacy ledger does not contain.

    Afterwards, no peer on this machine can spend privacy budget, under any name, until the latest ledger is restored.

    Args:
        count: The number of entries that the other peer has seen.
        head: The head of the hash chain after those entries.

    Raises:
        UsageError: The state cannot be written.
    """
    file = JsonFile(home() / "ledger" / SHOWN, Shown)
    with file.locked() as stored:
        if stored is None or stored.count < count:
            file.write(Shown(count, head))


# Limits


def limits(folder: Path | None = None) -> dict[str, Limit]:
    """Load the configured privacy limits, keyed by dataset name. Raises UsageError if they cannot be read."""
    return _limits_file(folder).read() or {}


def _limits_file(folder: Path | None = None) -> JsonFile[dict[str, Limit]]:
    path = (folder or home() / "ledger") / "limits.json"
    loss = (
        f"If you delete it, every privacy limit is reset to epsilon {EPSILON:g} until you set it again with 'p2pfl "
        "privacy limit'."
    )
    return JsonFile(path, dict[str, Limit], lock=".limits.lock", layout="indented", deletion_warning=loss)


def set_limit(data: str, limit: Limit) -> None:
    """Set the privacy limit of a dataset. Running peers apply the new limit from their next round.

    The limit replaces any limits that were set on the same file with reader options.

    Raises:
        UsageError: The limit is invalid or cannot be stored.
    """
    if limit.delta is not None:
        check_privacy_parameters(limit.delta)
    file, base_name = _limits_file(), strip_reader_options(data)
    with file.locked() as stored:
        retained = {
            name: stored_limit
            for name, stored_limit in (stored or {}).items()
            if name == base_name or strip_reader_options(name) != base_name
        }
        file.write({**retained, base_name: limit})


def _combine_limits(candidates: Sequence[Limit]) -> Limit | None:
    """Combine privacy limits by taking the strictest value of each field, or return None if there are no limits."""
    if len(candidates) < 2:
        return candidates[0] if candidates else None

    delta = None
    if any(limit.delta is not None for limit in candidates):
        delta = min(limit.delta or DELTA for limit in candidates)

    # A recipient that one of the lists omits has a limit of 0 there, and therefore in the result.
    recipient_lists = [limit.recipients for limit in candidates if limit.recipients is not None]
    recipients: dict[PeerId, float] = {}
    for listed_peers in recipient_lists:
        for peer in listed_peers:
            recipients[peer] = min(epsilons.get(peer, 0.0) for epsilons in recipient_lists)

    epsilon = min(limit.epsilon for limit in candidates)
    return Limit(epsilon=epsilon, delta=delta, recipients=recipients if recipient_lists else None)


def delta_for(limit: Limit, recipes: Iterable[float]) -> float:
    """Return the delta of a privacy limit, or if it is unset, the minimum of 1e-5 and the deltas in `recipes`.

    Larger recipe deltas are ignored, because any member could propose one to make epsilon look small.
    """
    return limit.delta or min([DELTA, *recipes])


def name_of(data: str) -> str:
    """Return the name under which the privacy ledger records a dataset: the absolute path of a file or folder.

    Reader options, as in `reviews.csv:text=review`, are removed. For a loader function, the function's name follows the
    path of its file.
    """
    data = strip_reader_options(data)
    path = Path(data).expanduser()
    if path.exists():
        return str(path.resolve())
    name, rest = split_path(data)
    file = Path(name).expanduser()
    return f"{file.resolve()}{rest}" if rest and file.is_file() else data


def counted() -> set[str]:
    """Return the names of all datasets that have a limit or a release in the privacy ledger.

    Raises:
        UsageError: The ledger cannot be read.
    """
    return limits().keys() | {release.data for release in Ledger().releases}


def counted_as(path: Path) -> str:
    """Return the dataset in the privacy ledger that is `path` or one of its parent folders, or "" if none is.

    Raises:
        UsageError: The ledger cannot be read.
    """
    names = set(map(strip_reader_options, counted()))
    file = path.expanduser().resolve()
    return next((str(candidate) for candidate in (file, *file.parents) if str(candidate) in names), "")
