"""Restores rounds that are in the release log but missing from the privacy ledger.

The ledger is written before the log, so rounds are missing only after an event such as restoring an old copy of it.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from p2pfl.budget.ledger import DELTA, Ledger
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.errors import BudgetError, UsageError
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.privacy.release_chain import Release


def recover_releases(queue: RequestQueue) -> int:
    """Add the logged rounds that are missing from the privacy ledger, and return how many were added.

    Raises `UsageError` if the log or the ledger cannot be accessed.
    """
    entries = open_release_log().entries  # read before the ledger, which active runs may extend
    ledger, added = Ledger(), 0
    for entry in _entries_missing_from_ledger(entries, ledger.releases):
        with suppress(BudgetError):  # another process or thread has already added this round
            ledger.append(
                _reconstruct_release(entry, queue), partial(_duplicate_refusal, entry, entries, ledger.releases)
            )
            added += 1
    return added


def _duplicate_refusal(entry: ReleaseLogEntry, entries: Sequence[ReleaseLogEntry], releases: Sequence[Release]) -> str:
    """Return a refusal reason if the ledger already contains a logged round, or "" if it is still missing."""
    return (
        ""
        if entry in _entries_missing_from_ledger(entries, releases)
        else "the round is already recorded in the privacy ledger"
    )


def _entries_missing_from_ledger(
    entries: Sequence[ReleaseLogEntry], releases: Sequence[Release]
) -> list[ReleaseLogEntry]:
    counted = Counter((release.run, release.round) for release in releases if release.steps)
    missing = []
    for entry in entries:
        if entry.request and entry.run and entry.what == "update":
            counted[entry.run, entry.round] -= 1
            if counted[entry.run, entry.round] < 0:
                missing.append(entry)
    return missing


def _reconstruct_release(entry: ReleaseLogEntry, queue: RequestQueue) -> Release:
    """Reconstruct the ledger record of a logged round, assuming the worst-case cost if its request is missing."""
    from p2pfl.recipe.from_settings import (
        build_network_recipe,  # imports PyTorch, which an owner's node otherwise avoids
    )

    rate = 1.0
    delta = DELTA
    recipients = [*entry.recipients, entry.proposer]
    try:
        request = queue.get(entry.request)
    except UsageError:
        request = None
    if request is not None:
        rate = min(1.0, request.asked.batch / max(1, entry.samples))
        delta = build_network_recipe(request.proposal.recipe).delta
        if request.policy.model == "owners":
            recipients.pop()
    return Release(
        data=entry.data,
        peer="",
        run=entry.run,
        round=entry.round,
        noise=entry.noise,
        rate=rate,
        steps=entry.steps,
        unit="sample",
        delta=delta,
        recipients=tuple(dict.fromkeys(recipients)),
        time=entry.time,
    )
