"""Lists this machine's running peers, saved runs and sweeps, and the networks found on the LAN."""

import hashlib
import re
import threading
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from p2pfl.errors import DataError
from p2pfl.page.guard import NotFoundError
from p2pfl.page.inference.client import InferenceClient
from p2pfl.page.network_scanner import NetworkScanner
from p2pfl.page.runs.folder_feed import FolderFeed
from p2pfl.page.runs.run_status import StatusReader, subfolders
from p2pfl.page.runs.run_view import RunView
from p2pfl.page.runs.sweep_view import SweepView, is_sweep
from p2pfl.printable import printable
from p2pfl.runtime.worker_thread import run_in_daemon_thread
from p2pfl.storage.open_pages import list_open_pages
from p2pfl.storage.run_layout import EVENTS_FILE, SWEEP_RESULTS_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder

_DEFAULT_RUNS_DIR = Path("runs")  # default output folder of the commands
_MAX_LISTED_RUNS = 200  # only the newest runs are listed
_MAX_INFERENCE_CLIENTS = 2  # runs with an inference worker process
_MAX_CACHED_FEEDS = 8  # unwatched runs that stay cached for fast reopening


class MachineSite:
    """The `server.Site` of `p2pfl page`, which lists the runs, sweeps and peers on this machine."""

    def __init__(self, folders: Sequence[Path] = (), scanner: NetworkScanner | None = None) -> None:
        """Create the site. Runs are loaded only when a page requests them.

        Args:
            folders: Run folders, sweep folders or their parent folders. Defaults to `runs` in the current folder. A
                single run or sweep is displayed directly, without the list.
            scanner: The scanner that finds peers on the LAN. If None, no networks are listed.

        Raises:
            DataError: A folder does not exist or contains no run.
        """
        self._scanner = scanner
        self._folders = [folder.resolve() for folder in folders]
        for original_path, folder in zip(folders, self._folders, strict=True):
            if not folder.is_dir():
                raise DataError(f"the folder {original_path} does not exist")
            if not self._find_runs([folder]):
                raise DataError(
                    f"{original_path} contains no run. Pass the folder of a run or sweep, or its parent folder."
                )
        self._folders = self._folders or [_DEFAULT_RUNS_DIR.resolve()]
        self._single_id = ""
        if len(folders) == 1 and (RunFolder(self._folders[0]).has_events or is_sweep(self._folders[0])):
            self._single_id = _folder_id(self._folders[0])
        self._lock = threading.Lock()
        self._status_readers: dict[str, StatusReader] = {}
        self._sweeps: dict[str, SweepView] = {}
        self._feeds: dict[str, FolderFeed] = {}  # least recently used first
        self._inference_clients: dict[str, InferenceClient] = {}  # least recently used first

    def home(self) -> Mapping[str, Any]:
        """Return the content of the home page.

        Returns:
            only: The ID of the single run to display instead of the list. For a sweep, the key is `only_sweep`.
            peers: The peers on this machine that serve a page, as [{name, kind, network, address, title, since}].
            runs: [{id, title, kind, state, round, rounds, when, accuracy, folder}], newest first. The key `more` counts
                the older runs that are omitted.
            sweeps: [{id, title, done, total, when, folder}], newest first.
            networks: The networks whose keys are on this machine, as [{name, members}]. The members that are online are
                [{id, name, state, round, here}], where `here` is true for peers on this machine.
            trouble: The reason why networks cannot be searched, or an empty string.
            folders: The folders that were searched for runs and sweeps.

            `since` and `when` are Unix timestamps.
        """
        if self._single_id:
            return {"only" if RunFolder(self._folders[0]).has_events else "only_sweep": self._single_id}
        networks, scan_error = self._scanner.snapshot() if self._scanner is not None else ([], "")
        with self._lock:
            entries = self._find_runs(self._folders)
            runs = sorted((entry for entry in entries if entry[1] == "run"), reverse=True)
            sweeps = sorted((entry for entry in entries if entry[1] == "sweep"), reverse=True)
            return {
                "peers": _list_local_peers(),
                "runs": [self._run_entry(folder) for _, _, folder in runs[:_MAX_LISTED_RUNS]],
                "more": max(0, len(runs) - _MAX_LISTED_RUNS),
                "sweeps": [
                    self._sweep_entry(folder, modified_time) for modified_time, _, folder in sweeps[:_MAX_LISTED_RUNS]
                ],
                "networks": networks,
                "trouble": scan_error,
                "folders": [str(folder) for folder in self._folders],
            }

    def run(self, id: str) -> RunView | None:
        """Return the view of a run, or None. Of the views that nobody watches, only the latest ones stay cached."""
        with self._lock:
            feed = self._feeds.pop(id, None)
            if feed is None:
                folder = self._find_folder(id)
                if folder is None or not RunFolder(folder).has_events:
                    return None
                feed = FolderFeed(folder, id)
            self._feeds[id] = feed
            unwatched = [
                other_id
                for other_id, other_feed in self._feeds.items()
                if other_id != id and not other_feed.view.has_subscribers
            ]
            for other_id in unwatched[:-_MAX_CACHED_FEEDS]:
                del self._feeds[other_id]
        return feed.follow()

    def sweep(self, id: str) -> Mapping[str, Any] | None:
        with self._lock:
            if id not in self._sweeps:
                folder = self._find_folder(id)
                if folder is None or not is_sweep(folder):
                    return None
                self._sweeps[id] = SweepView(folder)
            return self._sweeps[id].snapshot(_folder_id)

    async def infer(self, run: str, query: Mapping[str, Any]) -> Mapping[str, Any]:
        return await (await run_in_daemon_thread(lambda: self._get_inference_client(run))).infer(query)

    def refresh(self) -> None:
        """Read any new output of the runs that open pages are displaying."""
        with self._lock:
            watched_feeds = [feed for feed in self._feeds.values() if feed.view.has_subscribers]
        for feed in watched_feeds:
            feed.refresh()

    def close(self) -> None:
        """Stop the network scanner and all inference worker processes."""
        if self._scanner is not None:
            self._scanner.close()
        for client in self._inference_clients.values():
            client.close()

    def _get_inference_client(self, id: str) -> InferenceClient:
        """Return the inference client of a run, and close the least recently used clients above the limit."""
        with self._lock:
            client = self._inference_clients.pop(id, None)
            if client is None:
                folder = self._find_folder(id)
                if folder is None:
                    raise NotFoundError("this run no longer exists")
                client = InferenceClient(folder)
            self._inference_clients[id] = client
            for old_id in list(self._inference_clients)[:-_MAX_INFERENCE_CLIENTS]:
                self._inference_clients.pop(old_id).close()
            return client

    def _find_runs(self, folders: Sequence[Path]) -> list[tuple[float, str, Path]]:
        """Return (modification time, kind, path) for each run or sweep in `folders` or in their `_candidates`."""
        entries: dict[Path, tuple[float, str, Path]] = {}
        for folder in folders:
            for path in [folder] if RunFolder(folder).has_events or is_sweep(folder) else _candidates(folder):
                kind = "run" if RunFolder(path).has_events else "sweep" if is_sweep(path) else ""
                if kind:
                    entries[path] = (_modified_time(path), kind, path)
        return list(entries.values())

    def _find_folder(self, id: str) -> Path | None:
        """Return the folder of the listed run, sweep or sweep run with this ID, or None if there is none."""
        for _, kind, folder in self._find_runs(self._folders):
            if _folder_id(folder) == id:
                return folder
            for run in SweepView(folder).run_folders() if kind == "sweep" else ():
                if _folder_id(run) == id:
                    return run
        return None

    def _run_entry(self, folder: Path) -> dict[str, Any]:
        id = _folder_id(folder)
        status = self._status_readers.setdefault(id, StatusReader(folder)).cached_status()
        return {
            "id": id,
            "title": status.title,
            "kind": status.kind,
            "state": status.state,
            "round": status.round,
            "rounds": status.rounds,
            "when": round(status.written),
            "accuracy": status.accuracy,
            "folder": str(folder),
        }

    def _sweep_entry(self, folder: Path, modified_time: float) -> dict[str, Any]:
        id = _folder_id(folder)
        done, total = self._sweeps.setdefault(id, SweepView(folder)).progress()
        title = printable(folder.name)
        return {
            "id": id,
            "title": title,
            "done": done,
            "total": total,
            "when": round(modified_time),
            "folder": str(folder),
        }


def _candidates(folder: Path) -> Iterator[Path]:
    """Yield a folder's direct subfolders, and those of standby machines, whose runs may have one folder per seat."""
    for path in subfolders(folder):
        yield path
        if path.name.endswith("-standby"):
            yield from _candidates(path)
        elif not RunFolder(path).has_events:
            yield from (seat for seat in subfolders(path) if seat.name.startswith("seat-"))


def _list_local_peers() -> list[dict[str, Any]]:
    """Return the peers on this machine that serve a web page."""
    return [
        {
            "name": printable(page.name),
            "kind": page.kind,
            "network": printable(page.network),
            "address": page.address,
            "title": printable(f"{page.name} in network {page.network}" if page.network else page.name or page.kind),
            "since": round(page.since),
        }
        for page in list_open_pages()
        if page.kind != "machine"
    ]


@lru_cache(maxsize=1 << 14)
def _folder_id(path: Path) -> str:
    """Return a URL-safe ID for a folder, with a hash that distinguishes folders of the same name."""
    digest = hashlib.blake2b(str(path).encode(errors="surrogateescape"), digest_size=4).hexdigest()
    return f"{re.sub(r'[^A-Za-z0-9_.=-]+', '-', path.name)[:60]}-{digest}"


def _modified_time(folder: Path) -> float:
    """Return the Unix time at which a run or sweep was last updated, or 0 if it is unknown."""
    for name in (EVENTS_FILE, SWEEP_RESULTS_FILE, "."):
        try:
            return (folder / name).stat().st_mtime
        except OSError:
            continue
    return 0.0
