"""Combines the tabs of the web console into one object that implements `page.server.ConsoleBackend`.

people     the members of each network, and invitations by short code
publish    the datasets that this machine publishes
requests   training requests that need the data owner's decision
left       the release log and the remaining privacy budgets
learn      search, statistics queries and training on other owners' datasets
"""

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from p2pfl.desk.shared.console_tab import ConsoleContext, ConsoleTab
from p2pfl.errors import P2pflError
from p2pfl.page.guard import NotFoundError

if TYPE_CHECKING:
    from p2pfl.desk.publishing.owner_nodes import ConnectedMemberTracker


class WebConsole:
    """The backend of the web console, which provides the state of each tab and runs the user's actions."""

    def __init__(
        self,
        context: ConsoleContext | None = None,
        *,
        is_start_page: bool = False,
        member_tracker: "ConnectedMemberTracker | None" = None,
        install_service: Callable[[str], Mapping[str, str]] | None = None,
    ) -> None:
        """Create the console. Its tabs are only initialized when a browser first opens the console.

        Args:
            context: The network settings and connections that the tabs share.
            is_start_page: Whether the web page opens on the console instead of the list of runs.
            member_tracker: The connection tracker of an owner node that this process already runs, if any.
            install_service: Callback that installs `p2pfl serve` as a system service, if that is supported.
        """
        self._context = context or ConsoleContext()
        self._is_start_page = is_start_page
        self._member_tracker = member_tracker
        self._install_service = install_service
        self._lock = threading.Lock()
        self._tabs: dict[str, ConsoleTab] = {}
        self._pending_cache: tuple[object, int] = None, 0  # cache key, and number of pending requests

    def overview(self) -> Mapping[str, Any]:
        """Return the numbers of published datasets and pending requests for the home page.

        The keys are "published", "waiting" and "first" (whether the page opens on the console). A number that cannot be
        read is returned as 0, and `state` reports the error.
        """
        from p2pfl.grid.catalog.published_datasets import read_published_datasets

        num_published, num_pending = 0, 0
        with suppress(P2pflError):
            num_published = len(read_published_datasets())
        with suppress(P2pflError):
            num_pending = self._count_pending_requests()
        return {"first": self._is_start_page, "published": num_published, "waiting": num_pending}

    def state(self) -> Mapping[str, Any]:
        """Return the state of each tab by name, or {"error": message} for a tab whose state cannot be read."""
        return {name: _state_or_error(tab) for name, tab in self._get_tabs().items()}

    def act(self, part: str, action: str, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        """Run the named action of a console tab with a JSON payload, and return the JSON result."""
        tab = self._get_tabs().get(part)
        if tab is None or action not in tab.actions:
            raise NotFoundError("this page was loaded from a different version of p2pfl. Reload the page.")
        return tab.actions[action](arguments)

    def close(self) -> None:
        """Close all console tabs and their network connections."""
        with self._lock:
            for tab in self._tabs.values():
                tab.close()
            self._tabs.clear()
        self._context.close()

    def _count_pending_requests(self) -> int:
        """Return the number of training requests and study plans that are waiting for the owner's decision.

        The count is cached until the queue changes, because each request can contain a model of a megabyte.
        """
        from datetime import UTC, datetime

        from p2pfl.grid.policy.queue import RequestQueue
        from p2pfl.grid.policy.study_queue import read_study_requests

        queue, now = RequestQueue(), datetime.now(UTC)
        cache_key = queue.change_token, now.date()  # policies expire at midnight
        if self._pending_cache[0] != cache_key:
            self._pending_cache = cache_key, sum(request.state(now) == "waiting" for request in queue.all())
        return self._pending_cache[1] + sum(request.state(now) == "waiting" for request in read_study_requests())

    def _get_tabs(self) -> Mapping[str, ConsoleTab]:
        from p2pfl.desk.people import PeopleTab
        from p2pfl.desk.publishing.tab import PublishTab
        from p2pfl.desk.releases.tab import ReleasesTab
        from p2pfl.desk.requests.tab import RequestsTab
        from p2pfl.desk.scientist.tab import ScientistTab

        with self._lock:
            if not self._tabs:
                self._tabs = {
                    "people": PeopleTab(self._context),
                    "publish": PublishTab(self._context, self._member_tracker, self._install_service),
                    "requests": RequestsTab(self._context),
                    "left": ReleasesTab(self._context),
                    "learn": ScientistTab(self._context),
                }
            return self._tabs


def _state_or_error(tab: ConsoleTab) -> Mapping[str, Any]:
    try:
        return tab.state()
    except P2pflError as error:
        return {"error": str(error)}
