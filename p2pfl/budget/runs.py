"""Counts the models that a run sends to each recipient, without writing a log entry for every round.

Each entry reserves as many further models for its recipients as they have already received, up to a limit. The
reservation is settled by the next entry or at the end of the run. The log of a long run therefore stays small, and few
rounds wait for a disk write. After a crash, the count can be too high by less than a factor of two, but it is never too
low.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import msgspec

from p2pfl.budget.log import ReleaseKind, ReleaseLogEntry
from p2pfl.migrations.run_logs import read_run_summaries
from p2pfl.types import PeerId

_MAX_RESERVED = 1024  # models per recipient; larger values shrink the log but make counts after a crash less accurate
_RENEWAL_INTERVAL_S = (
    3600.0  # reservations are renewed at this age, so that the log shows when a slow run was last active
)

_CounterKey = tuple[ReleaseKind, int, PeerId]  # (kind of release, number of models in the sum, recipient)


@dataclass
class _ModelCounter:
    """The counts of sent, unlogged and reserved models of one kind for one recipient."""

    latest: ReleaseLogEntry
    total: int = 0
    unlogged: int = 0
    reserved: int = 0
    expires_s: float = 0.0


class LogReservations:
    """A tracker that logs a run's sent models in advance, so that few rounds need a log entry. Not thread-safe."""

    def __init__(self, append: Callable[[ReleaseLogEntry], None], clock: Callable[[], float] = time.monotonic) -> None:
        """Create a tracker with no reservations. `append` must write a log entry durably or raise an exception."""
        self._append = append
        self._clock = clock
        self._counters: dict[_CounterKey, _ModelCounter] = {}

    def record_model(self, entry: ReleaseLogEntry) -> None:
        """Count one more model for each recipient of `entry`, writing to the log if no valid reservation covers it."""
        due = {}
        for peer in entry.recipients:
            key = (entry.what, entry.summed, peer)
            counter = self._counters.setdefault(key, _ModelCounter(entry))
            counter.latest = entry
            counter.total += 1
            counter.unlogged += 1
            if counter.unlogged > counter.reserved or self._clock() >= counter.expires_s:
                due[key] = min(counter.total - 1, _MAX_RESERVED)
        self._log_and_reserve(due)

    def close(self) -> None:
        """Log the exact numbers of sent models, and cancel all remaining reservations."""
        self._log_and_reserve({key: 0 for key, counter in self._counters.items() if counter.reserved})

    def _log_and_reserve(self, reservations: dict[_CounterKey, int]) -> None:
        """Log the models that are not logged yet, and reserve further ones for each recipient.

        Recipients with equal counts share one log entry.
        """
        groups: dict[tuple[ReleaseKind, int, int, int], list[_CounterKey]] = defaultdict(list)
        for key, num_reserved in reservations.items():
            counter = self._counters[key]
            groups[key[0], key[1], counter.unlogged, num_reserved - counter.reserved].append(key)
        for (_, _, count, change), keys in groups.items():
            latest = max((self._counters[key].latest for key in keys), key=lambda entry: entry.round)
            recipients = tuple(peer for _, _, peer in keys)
            self._append(msgspec.structs.replace(latest, recipients=recipients, count=count, reserved=change))
            for key in keys:
                counter = self._counters[key]
                counter.unlogged = 0
                counter.reserved = reservations[key]
                counter.expires_s = self._clock() + _RENEWAL_INTERVAL_S


class RecipientSummary(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A summary of the models that one run sent to one recipient.

    Attributes:
        to: The recipient's ID, or empty for unidentified peers.
        masked: Whether the recipient received these models only as part of secure sums.
        count: An upper bound on the number of models.
        unsure: The number of counted models that were only reserved and may never have been sent.
        first: The time of the first log entry in UTC, in ISO 8601 format.
        last: The time of the last log entry. Reserved models may have been sent later.
        last_round: The number of rounds for which the last logged model was trained.
    """

    to: PeerId
    name: str = ""
    masked: bool = False
    count: int = 0
    unsure: int = 0
    first: str = ""
    last: str = ""
    last_round: int = 0


class RunReleaseSummary(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A summary of the models that this machine sent in one run started by the data owner.

    Attributes:
        data: The name of the training dataset in the privacy ledger.
        encrypted: Whether all connections used TLS.
        epsilon: The per-sample privacy cost of the run, or None if the run added no noise.
        also: The other members of the run, which receive the models indirectly through averaging.
        pretrained: Whether the run started from a model file, whose contents are not protected by the run's noise.
    """

    run: str
    network: str
    peer: str
    data: str = ""
    encrypted: bool = True
    epsilon: float | None = None
    sent: list[RecipientSummary] = []
    also: list[PeerId] = []
    pretrained: bool = False


def summarize_sent_models(
    entries: Iterable[ReleaseLogEntry], get_epsilon: Callable[[str], float]
) -> list[RunReleaseSummary]:
    """Summarize the models sent in each run that the data owner started, from oldest to newest run.

    Args:
        entries: The entries of the release log.
        get_epsilon: A function that returns a run's epsilon from the privacy ledger, which is updated in every round.

    Raises:
        UsageError: If a stored summary is damaged.
    """
    runs = {run.run: run for run in read_run_summaries(RunReleaseSummary)}
    by_recipient = {(run.run, summary.to, summary.masked): summary for run in runs.values() for summary in run.sent}

    # Add the models in the log to the stored summaries. Masked and unmasked models are counted separately.
    without_noise: set[str] = set()
    for entry in entries:
        if not entry.is_run_model:
            continue
        empty_summary = RunReleaseSummary(run=entry.run, network=entry.network, peer=entry.peer, data=entry.data)
        run = runs.setdefault(entry.run, empty_summary)
        run.encrypted &= entry.encrypted
        run.pretrained |= entry.pretrained
        run.epsilon = max(run.epsilon or 0.0, entry.epsilon)
        run.also += entry.also
        if not entry.noise:
            without_noise.add(entry.run)
        for peer in entry.recipients:
            is_masked = entry.summed > 0
            key = (entry.run, peer, is_masked)
            if key not in by_recipient:
                by_recipient[key] = RecipientSummary(to=peer, masked=is_masked, first=entry.time)
                run.sent.append(by_recipient[key])
            _update_summary(by_recipient[key], entry)

    for run in runs.values():
        if run.run in without_noise:
            run.epsilon = None  # a single model without noise voids the guarantee
        else:
            run.epsilon = max(run.epsilon or 0.0, get_epsilon(run.run)) or None
        direct_recipients = {summary.to for summary in run.sent}
        run.also = sorted(set(run.also) - direct_recipients)
    return sorted(runs.values(), key=lambda run: max((summary.last for summary in run.sent), default=""))


def _update_summary(summary: RecipientSummary, entry: ReleaseLogEntry) -> None:
    summary.name = entry.names.get(summary.to) or summary.name
    summary.count += entry.count + entry.reserved
    summary.unsure += entry.reserved
    summary.last = max(summary.last, entry.time)
    rounds_done = entry.round + 1 if entry.what == "update" else entry.round
    summary.last_round = max(summary.last_round, rounds_done)
