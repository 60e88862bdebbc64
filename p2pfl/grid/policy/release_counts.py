"""Counts the release log entries that were created for other peers' requests."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from p2pfl.budget.ledger import Ledger
from p2pfl.budget.log import ReleaseLogEntry
from p2pfl.budget.lost_entries import lost_rounds
from p2pfl.privacy.release_chain import Release
from p2pfl.types import PeerId


def count_ledger_differences(entries: Sequence[ReleaseLogEntry], releases: Sequence[Release]) -> tuple[int, int]:
    """Return how many differentially private rounds are only in the release log, and how many only in the ledger.

    Only a request logs each round. Its run can have one extra round in the ledger after a crash or a truncated log.
    """
    logged = Counter(
        (record.run, record.round) for record in entries if record.request and record.run and record.what == "update"
    )
    runs = {run for run, _ in logged}
    counted = Counter((record.run, record.round) for record in releases if record.run in runs and record.steps)
    return len(lost_rounds(entries, releases)), (counted - logged).total()


class ReleaseCounts(NamedTuple):
    """The number of models and rounds released for a training request."""

    models: int  # one per round, or more if a round was released again after a crash
    rounds: int  # number of the last released round, counting from 1


NO_RELEASES = ReleaseCounts(0, 0)


def count_releases(entries: Sequence[ReleaseLogEntry], request: str) -> ReleaseCounts:
    rounds = [entry.round for entry in entries if entry.request == request and entry.what == "update"]
    return ReleaseCounts(len(rounds), max(rounds, default=-1) + 1)


def count_updates(entries: Sequence[ReleaseLogEntry], data: str, proposer: PeerId | None) -> int:
    """Count the model updates of a dataset released for one proposer, or for all proposers if `proposer` is None.

    Runs without noise are counted over all proposers, because the count is their only limit and one user can have
    several identities.
    """
    linked_datasets = Ledger().budget_names(data)
    updates = (entry for entry in entries if entry.request and entry.data in linked_datasets and entry.what == "update")
    return sum(proposer in (None, entry.proposer) for entry in updates)


def count_answers(entries: Sequence[ReleaseLogEntry], data: str, scientist: PeerId) -> int:
    """Count the statistics queries on a dataset that were answered for one scientist."""
    linked_datasets = Ledger().budget_names(data)
    return sum(
        entry.proposer == scientist and entry.data in linked_datasets and entry.what == "totals" for entry in entries
    )
