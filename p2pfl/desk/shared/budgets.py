"""Reports the spent and remaining privacy budget of each dataset, and changes a dataset's budget."""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

import msgspec

from p2pfl.budget.ledger import DELTA, Ledger, Limit, delta_for, set_limit
from p2pfl.command_lines import command_line
from p2pfl.privacy.accounting import check_privacy_parameters, compute_epsilon
from p2pfl.privacy.release_chain import Release, release_spends, releases_visible_to
from p2pfl.types import PeerId


def budget_usage(ledger: Ledger, data: str, names: Mapping[PeerId, str]) -> dict[str, Any]:
    """Return the limit and the usage of a dataset's privacy budget as JSON values.

    Args:
        data: The dataset's name in the privacy ledger.
        names: The names of peers, by ID.

    Returns:
        A dict with these keys:

        - "data", "epsilon", "limit", "delta": The dataset's name, the epsilon spent, its limit, and the delta.
        - "runs", "rounds": The number of runs and rounds that have spent from the budget.
        - "recipients": The privacy loss to each recipient, as a list of {peer, name, epsilon, limit}. The limit is None
          if the dataset has no per-recipient limits.
    """
    limit = ledger.limit(data) or Limit()
    releases = ledger.releases_for(data)
    delta = delta_for(limit, (release.delta for release in releases))
    peers = dict.fromkeys([*(peer for release in releases for peer in release.recipients), *(limit.recipients or ())])
    recipient_limits = limit.recipients
    return {
        "data": data,
        "epsilon": ledger.epsilon(data, delta),
        "limit": limit.epsilon,
        "delta": delta,
        "runs": len({release.run for release in releases}),
        "rounds": sum(release.steps > 0 for release in releases),
        "recipients": [
            {
                "peer": peer,
                "name": names.get(peer, ""),
                "epsilon": compute_epsilon(release_spends(releases_visible_to(releases, peer)), delta),
                "limit": recipient_limits.get(peer, 0.0) if recipient_limits is not None else None,
            }
            for peer in peers
        ],
    }


def format_remaining_budget(budget: Mapping[str, Any]) -> str:
    """Format the remaining privacy budget as "6 of 10", rounded down to one decimal."""
    remaining = max(0.0, budget["limit"] - budget["epsilon"])
    return f"{math.floor(remaining * 10 + 1e-6) / 10:g} of {budget['limit']:g}"


def set_privacy_budget(data: str, epsilon: float, delta: float | None = None, display_name: str = "") -> str:
    """Set the privacy budget of a dataset, and return a message that describes the effect.

    Args:
        data: The dataset's name in the privacy ledger.
        epsilon: The maximum total epsilon to spend.
        delta: The delta at which `epsilon` applies, or None to keep the current delta.
        display_name: The dataset's name in the message. Defaults to `data`.

    Raises:
        UsageError: If a value is out of range, or the ledger cannot be written.
    """
    check_privacy_parameters(delta if delta is not None else DELTA, epsilon)
    ledger = Ledger()
    previous_limit = ledger.limit_to_edit(data)
    set_limit(data, msgspec.structs.replace(previous_limit, epsilon=epsilon, delta=delta or previous_limit.delta))
    effective_limit = ledger.limit(data) or Limit()
    if effective_limit.epsilon < epsilon:
        limiting_dataset = ledger.limiting_dataset(data)
        return (
            f"the privacy budget of {display_name or data} is still limited to epsilon {effective_limit.epsilon:g} by "
            f"{limiting_dataset}, which contains the same rows. To raise that limit, run: "
            + command_line("privacy limit", limiting_dataset, "--epsilon", f"{epsilon:g}")
        )
    spent = ledger.epsilon(data, delta_for(effective_limit, (release.delta for release in ledger.releases_for(data))))
    message = f"the privacy budget of {display_name or data} is now epsilon {epsilon:g}"
    if not spent:
        return message
    if spent < epsilon:
        return f"{message}, of which {spent:.2f} is already spent"
    return f"{message}, but {spent:.2f} is already spent, so the budget is exhausted"


def make_epsilon_lookup(ledger: Ledger) -> Callable[[str], float]:
    """Return a function that maps a run ID to the run's epsilon, at the ledger's delta for the run's dataset."""
    by_run: dict[str, list[Release]] = defaultdict(list)
    for release in ledger.releases:
        by_run[release.run].append(release)

    @cache
    def dataset_delta(data: str) -> float:
        return delta_for(ledger.limit(data) or Limit(), (release.delta for release in ledger.releases_for(data)))

    def run_epsilon(run: str) -> float:
        releases = by_run.get(run)
        return compute_epsilon(release_spends(releases), dataset_delta(releases[0].data)) if releases else 0.0

    return run_epsilon
