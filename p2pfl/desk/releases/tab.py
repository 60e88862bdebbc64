"""The console tab that shows the released data, its recipients and the remaining privacy budgets."""

import time
from collections.abc import Iterator, Mapping
from typing import Any

from p2pfl.desk.shared.cached_loader import CachedLoader
from p2pfl.desk.shared.console_tab import ConsoleContext, TabAction
from p2pfl.errors import UsageError
from p2pfl.printable import printable
from p2pfl.storage.files.home import home

_REFRESH_INTERVAL_S = 60  # refresh interval, since approvals expire without any file change
_WATCHED_FILES = (
    "log/releases.jsonl",
    "ledger/*.json*",
    "requests/*.json",
    "trainings/*/training.json",
    "catalog/*/dataset.json",
)


class ReleasesTab:
    """The console tab that shows the release log and lets the owner change budgets and revoke approvals."""

    def __init__(self, context: ConsoleContext) -> None:
        from p2pfl.desk.releases.overview import ReleaseOverview

        self.actions: Mapping[str, TabAction] = {
            "limit": _change_limit,
            "revoke": _revoke,
            "withdraw": _withdraw,
            "all": _export_log,
        }
        self._loader = CachedLoader(ReleaseOverview().read, lambda: list(_change_markers()))

    def state(self) -> Mapping[str, Any]:
        """Return the latest result of `overview.ReleaseOverview.read`, or {"trouble": message} if reading failed."""
        return self._loader.state()

    def close(self) -> None:
        """Do nothing, because the background reader thread exits on its own."""


def _change_markers() -> Iterator[object]:
    """Yield file metadata and a coarse timestamp that change whenever the tab's content may have changed."""
    yield int(time.time() / _REFRESH_INTERVAL_S)
    for pattern in _WATCHED_FILES:
        for path in sorted(home().glob(pattern)):
            try:
                file_stat = path.stat()
            except OSError:  # the file is being replaced
                continue
            yield str(path), file_stat.st_ino, file_stat.st_mtime_ns, file_stat.st_size


# Actions


def _change_limit(payload: Mapping[str, Any]) -> Mapping[str, Any]:
    """Set a dataset's privacy budget to the payload's "epsilon", and return a confirmation as "told".

    The payload identifies the dataset by its ledger name ("data") and its display name ("name").
    """
    from p2pfl.desk.shared.budgets import set_privacy_budget

    try:
        epsilon = float(str(payload["epsilon"]).strip().replace(",", "."))
    except (KeyError, ValueError) as error:
        raise UsageError(
            "the privacy budget must be a number, such as 4. A budget of 1 is strong protection, and 8 is weak."
        ) from error
    data = str(payload.get("data"))
    return {"told": printable(set_privacy_budget(data, epsilon, display_name=str(payload.get("name") or data)))}


def _revoke(payload: Mapping[str, Any]) -> Mapping[str, Any]:
    """Revoke the approval of the training request with the payload's "id"."""
    from p2pfl.grid.policy.queue import RequestQueue

    id = RequestQueue().revoke(str(payload.get("id"))).id
    return {
        "told": f"no more models will be released for request {id[:8]}, but recipients keep what they already received"
    }


def _withdraw(payload: Mapping[str, Any]) -> Mapping[str, Any]:
    """Withdraw the published dataset with the payload's "name"."""
    from p2pfl.grid.catalog.published_datasets import withdraw_dataset

    name = str(payload.get("name"))
    withdraw_dataset(name)
    return {"told": f"{name} is no longer published, but recipients keep what they already received"}


def _export_log(payload: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the complete release log as a table with a "header" and "rows", for export as CSV."""
    from p2pfl.budget.ledger import Ledger
    from p2pfl.budget.log import open_release_log
    from p2pfl.budget.runs import summarize_sent_models
    from p2pfl.desk.shared.budgets import make_epsilon_lookup
    from p2pfl.desk.shared.release_summary import load_display_names, release_table
    from p2pfl.grid.policy.queue import RequestQueue

    entries = open_release_log().entries
    runs = summarize_sent_models(entries, make_epsilon_lookup(Ledger()))
    header, rows = release_table(entries, runs, load_display_names(RequestQueue().all(), entries, runs))
    return {"header": header, "rows": rows}
