"""Restores rounds that are in the release log but missing from the privacy ledger.

The ledger is written before the log, so rounds are missing only after an event such as restoring an old copy of it.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from p2pfl.budget.ledger import DELTA, Ledger
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.budget.lost_entries import lost_rounds
from p2pfl.errors import BudgetError, UsageError
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.privacy.release_chain import Release


def recover_releases(queue: RequestQueue) -> int:
    """Add the logged releases of requests that the privacy ledger lacks, and return the number of added rounds.

    The log does not describe the other runs fully, so only a backup or a rebuild restores those.

    Raises `UsageError` if the log or the ledger cannot be accessed.
    """
    entries = [entry for entry in open_release_log().entries if entry.request]
    ledger = Ledger()  # read after the log, because active runs write the ledger first

    def duplicate_refusal(entry: ReleaseLogEntry) -> str:
        return "" if entry in _lost_releases(entries, ledger.releases) else "the ledger already lists the release"

    added_rounds = 0
    for entry in _lost_releases(entries, ledger.releases):
        with suppress(BudgetError):  # another process or thread has already added this release
            ledger.append(_reconstruct_release(entry, queue), partial(duplicate_refusal, entry))
            if entry.what == "update":
                added_rounds += 1
    return added_rounds


def _lost_releases(entries: Sequence[ReleaseLogEntry], releases: Sequence[Release]) -> list[ReleaseLogEntry]:
    """Return the logged rounds that the ledger lacks, and then the whole models that it has not charged."""
    lost = lost_rounds(entries, releases)
    charged = Counter((release.run, release.recipients) for release in releases if not release.steps)
    for entry in entries:
        if entry.what in ("snapshot", "model") and entry.run and entry.noise:
            charged[entry.run, entry.recipients] -= 1
            if charged[entry.run, entry.recipients] < 0:
                lost.append(entry)
    return lost


def _reconstruct_release(entry: ReleaseLogEntry, queue: RequestQueue) -> Release:
    """Reconstruct the ledger record of a logged release, assuming the worst-case cost if its request is missing."""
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
        recipients=tuple(dict.fromkeys(recipients)) if entry.what == "update" else entry.recipients,
        time=entry.time,
    )
