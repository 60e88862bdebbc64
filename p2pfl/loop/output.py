"""Shows the run of a user's loop: messages on stderr, and optionally a run folder and a web page."""

import logging
import sys
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.errors import FolderInUse, ModelError, UsageError
from p2pfl.events import Listening, PeerGone, PeerJoined, RunEvent, ScoreShared, Started, StateChanged, Told
from p2pfl.live.peer import Peer
from p2pfl.live.result import Result
from p2pfl.live.summary import write_summary
from p2pfl.loop.keywords import event_for_loop
from p2pfl.printable import format_names, printable
from p2pfl.setting_references import LOOP
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.peer_warnings import WarningSelector
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import format_score
from p2pfl.telemetry.run_folder.writer import RunFolderSink
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.page.peer_site import PeerSite

_MAX_NAMES = 12


class LoopOutput:
    """An event sink for all output of a loop's peer. `open` adds the run folder and the page."""

    def __init__(self, name: str, *, is_quiet: bool, is_silent: bool = False) -> None:
        """A quiet output shows only warnings. A silent one shows nothing, because rank 0 reports for its site."""
        self._name = name
        self._is_quiet = is_quiet or is_silent
        self._is_silent = is_silent
        self._warnings = WarningSelector()
        self._network = ""
        self._last_warning = ""
        self._is_training = False
        self._names: dict[PeerId, str] = {}
        self._final_scores: dict[PeerId, ScoreShared] = {}
        self._files: RunFolderSink | None = None
        self._page: PeerSite | None = None

    def open(self, stack: ExitStack, network: str, out: Path | str | None, page: int | str | None) -> None:
        """Create the run folder and serve the page, until `stack` is closed."""
        self._network = network
        if out is not None:
            self._files = RunFolderSink(_lock_unused_folder(stack, Path(out)), self.warn)
            try:
                self._files.open()
            except OSError as error:
                raise UsageError(f"cannot write to {out}: {error.strerror}. Choose another folder as out.") from error
            stack.callback(self._files.close)
            self.tell(f"writing the run to {self._files.folder}")
        if page is not None:
            from p2pfl.loop.page import serve_loop_page

            with LOOP.rendering_errors():
                self._page = stack.enter_context(serve_loop_page(self._name, network, str(page), self.warn))
            stack.callback(setattr, self, "_page", None)

    def __call__(self, event: RunEvent) -> None:
        if self._files is not None:
            self._files(event)
        if self._page is not None:
            self._page.feed(event_for_loop(event))
        warning = self._warnings.select(self._name, event)
        match event:
            case Listening(addresses=addresses):
                self.tell(f"waiting for other peers in network {self._network!r}, at {', '.join(addresses)}")
            case Started():
                self._report_start(event)
            case StateChanged(state="observer"):  # the loop would wait forever; the preceding warning has the cause
                raise ModelError(self._last_warning)
            case PeerGone(reason="left", name=name) if self._is_training:
                self.tell(f"{name} has left")
            case StateChanged(state=state):
                self._is_training = state not in ("finished", "left")
            case PeerJoined(other=other, name=name):
                self._names.setdefault(other, name)
            case ScoreShared(is_final=True) if event.together is not None:
                self._final_scores[event.other] = event
            case Told(text=text):
                self.tell(text)
            case _ if warning:
                self.warn(warning)

    def _report_start(self, event: Started) -> None:
        self._names.update(zip(event.ids, event.members, strict=False))
        self._name = self._names.get(event.peer, self._name)
        self.tell(f"round {event.round + 1} starts with {format_names(event.members, _MAX_NAMES)}")

    def tell(self, text: str) -> None:
        """Print a status message."""
        if not self._is_quiet:
            with suppress(OSError):  # a closed pipe must not end the run
                print(printable(f"p2pfl {self._name}: {LOOP.render(text)}"), file=sys.stderr, flush=True)

    def warn(self, text: str) -> None:
        """Log a warning. By default, Python prints it to stderr."""
        self._last_warning = text
        if not self._is_silent:
            logging.getLogger("p2pfl").warning("%s", printable(f"p2pfl {self._name}: warning: {LOOP.render(text)}"))

    def show_shared_scores(self) -> None:
        """Print the last score of each member that has shared one."""
        entries = []
        for peer, score in self._final_scores.items():
            origin = f" in round {score.round}" if score.is_earlier else ""
            value = format_score(score.metric, score.together)
            entries.append(f"{self._names.get(peer, peer)} ({score.metric} {value}{origin})")
        if entries:
            self.tell(f"scores on each site's own data: {format_names(sorted(entries), _MAX_NAMES)}")

    def show_result(self, peer: Peer, result: Result, *, encrypted: bool) -> None:
        """Write summary.json, and mark the run as ended on the page."""
        summary = write_summary(peer, result, self._files, self.warn, encrypted=encrypted)
        if self._page is not None:
            self._page.show_result(summary, [])


def _lock_unused_folder(stack: ExitStack, out: Path) -> Path:
    """Lock and return the first of `out`, `out`-2 and so on that holds no run, so that a script can be run again."""
    for number in count(1):
        folder = out if number == 1 else Path(f"{out if out.name else out.resolve()}-{number}")
        with suppress(FolderInUse), ExitStack() as attempt:
            attempt.enter_context(lock_run_folder(folder))
            if not RunFolder(folder).has_run:
                stack.push(attempt.pop_all())
                break
    return folder
