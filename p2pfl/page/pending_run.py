"""Provides the web page content for a run or sweep that this process is writing to a folder."""

import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.errors import DataError, P2pflError
from p2pfl.page.machine import MachineSite
from p2pfl.page.runs.run_view import RunView

_FINAL_UPDATE_TIMEOUT_S = 2.0  # time allowed for reading the end of a run


class PendingRunSite:
    """A `server.Site` for a run or sweep that may not have written any files yet."""

    def __init__(self, folder: Path, kind: str) -> None:
        """Create the site. `kind` is the word for the pending job that the page shows, such as "sweep"."""
        self._folder = folder
        self._kind = kind
        self._site: MachineSite | None = None
        self._lock = threading.Lock()
        self._opened_sweeps: set[str] = set()
        self._final_sweeps: dict[str, Mapping[str, Any] | None] = {}

    def home(self) -> Mapping[str, Any]:
        site = self._get_site()
        return {"soon": f"The {self._kind} is about to start."} if site is None else site.home()

    def run(self, id: str) -> RunView | None:
        site = self._get_site()
        return None if site is None else site.run(id)

    def sweep(self, id: str) -> Mapping[str, Any] | None:
        if id in self._final_sweeps:
            return self._final_sweeps[id]
        site = self._get_site()
        sweep = None if site is None else site.sweep(id)
        if sweep is not None:
            self._opened_sweeps.add(id)
        return sweep

    async def infer(self, run: str, query: Mapping[str, Any]) -> Mapping[str, Any]:
        if self._site is None:
            raise P2pflError("the run has not started yet")
        return await self._site.infer(run, query)

    def finish(self) -> None:
        """Prepare the final state for open pages, because a server that stops does not wait for it to be computed."""
        if self._site is not None:
            self._final_sweeps = {id: self._site.sweep(id) for id in self._opened_sweeps.copy()}
            reader_thread = threading.Thread(target=self._site.refresh, name="p2pfl-page-end", daemon=True)
            reader_thread.start()
            reader_thread.join(_FINAL_UPDATE_TIMEOUT_S)
            self._site.close()

    def _get_site(self) -> MachineSite | None:
        """Return the site that reads the folder, or None if the folder contains no run yet."""
        with self._lock:
            if self._site is None:
                with suppress(DataError):
                    self._site = MachineSite([self._folder])
            return self._site
