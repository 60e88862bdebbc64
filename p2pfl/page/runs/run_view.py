"""Stores the displayed state of one run, and gives each open page the changes since its last update.

`event_feed` fills the view from the events of live peers, and `folder_feed` fills it from files. A page receives
JSON-encoded `RunViewUpdate` objects, which `web/store.js` merges.
"""

import threading
import traceback
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeAlias

import msgspec

from p2pfl.printable import printable

COLUMNS = (  # numeric columns of `RunViewUpdate.cells`; unknown values are NaN, encoded as null
    "round",  # zero-based
    "peer",  # peer index
    "accuracy",  # test accuracy as a fraction
    "test_loss",
    "train_loss",
    "distance",  # mean squared distance to the neighbors' models before mixing (in simulations, to the average model)
    "train_s",
    "wait_s",
    "mix_s",
    "bytes_sent",
    "bytes_received",
    "shared_accuracy",  # what other members share; separate, because viewers do not receive it
    "shared_test_loss",
)
MAX_METRIC_ROWS = 250_000  # maximum rows; above this, every second older round is dropped
_MAX_TRANSFERS = 4096  # model transfers buffered for slow clients
_MAX_NOTICES = 500
_MAX_REPORTED_ERRORS = 10  # distinct internal errors to report
_MAX_CLASSES = 30  # per peer; more classes are unreadable in a chart
_MAX_EDGES = 300_000  # total over all rounds; above this, the edges of every second older round are dropped

State: TypeAlias = Literal["starting", "waiting", "running", "finished", "stopped", "broken off"]
Metadata: TypeAlias = dict[str, Any]


class Notice(msgspec.Struct, frozen=True, array_like=True):
    """A message for the user in the page's message list."""

    time_s: float  # time since the start of the run
    kind: Literal["news", "warning"]
    peer: int  # peer index, or -1 for the whole run
    text: str
    reason: str = ""  # the reason code of a warning, see `Warned`


class RoundEdges(msgspec.Struct, frozen=True, array_like=True):
    """The edges of the communication graph from a given round onward."""

    round: int
    edges: Sequence[tuple[int, int]]  # pairs of peer indices


class RunViewUpdate(msgspec.Struct, omit_defaults=True, kw_only=True):
    """The changes to a run's view since the previous update.

    If `whole` is true, as in the first update, the update is a full snapshot that replaces all earlier state.
    """

    whole: bool = False
    run: Metadata = {}  # changed run metadata; see `RunView.update_run`
    peers: dict[int, Metadata] = {}  # changed peer metadata by index; see `RunView.update_peer`
    links: Sequence[RoundEdges] = ()
    cells: dict[str, list[float]] = {}  # new metric rows by column, omitting columns without values
    moves: Sequence[tuple[int, int, int]] = ()  # model transfers as (sender, receiver, round)
    notices: Sequence[Notice] = ()


class RunViewCursor(msgspec.Struct, frozen=True):
    """A client's position in a `RunView`, as counts of the changes and rows that it has received."""

    epoch: int = -1
    version: int = 0
    links: int = 0
    cells: int = 0
    moves: int = 0
    notices: int = 0


class RunView:
    """The state of one run as displayed on the web page. All methods are thread-safe and fast.

    Attributes:
        id: The ID of the run in URLs.
        was_opened: Whether a page has ever subscribed to the view.
        is_closed: Whether the user has closed the last page. A page that is only hidden also unsubscribes.
        orders: The functions that the owner's page can call by name, to start or end the run.
    """

    def __init__(self, id: str, **metadata: Any) -> None:
        """Create a view with the initial run metadata `metadata` (see `update_run`)."""
        self.id = id
        self.was_opened = False
        self.is_closed = False
        self.orders: Mapping[str, Callable[[], None]] = {}
        self._lock = threading.Lock()
        self._subscribers: dict[object, Callable[[], None]] = {}
        self._epoch = 0
        self._version = 1
        self._run: Metadata = {}
        self._run_versions: dict[str, int] = {}
        self._peers: list[Metadata] = []
        self._peer_versions: list[int] = []
        self._links: list[RoundEdges] = []
        self._edge_count = 0  # total size of `_links`
        self._deferred: dict[Callable[[], None], None] = {}
        self._columns = {column: array("d") for column in COLUMNS}
        self._transfers: deque[tuple[int, int, int]] = deque(maxlen=_MAX_TRANSFERS)
        self._transfer_count = 0
        self._notices: deque[Notice] = deque(maxlen=_MAX_NOTICES)
        self._notice_count = 0
        self._reported_errors: set[str] = set()
        self.update_run(id=id, **metadata)

    def update_run(self, **metadata: Any) -> None:
        """Update the metadata of the run. Values must be JSON-serializable.

        The page uses these keys:

        - kind (a `RunKind`), title, headline (a sentence), state (a `State`), topology, settings, folder.
        - shared_machines: The caveat on the times of peers that share a machine, or an empty string.
        - round (finished by all peers), rounds (see `planned_rounds`), measure ("accuracy" or "loss"), elapsed_s,
          left_s.
        - resumed, best_round: The rounds after which the run was resumed, and its best round, counted from 1.
        - common_model: A sentence that states whether the members have ended with the same model.
        - auto_choices: The settings that `auto` has chosen, as a phrase.
        - verdict: See `member_metrics.parse_peer_results`. An empty string while a live peer has yet to compute it.
        - me: The index of the peer that serves the page. control: Its `RunStatus`, while it may start or end the run.
        - written: The Unix time of the last change to the run's files.
        - next: Suggested commands to copy.
        - tries: The models available for inference.
        - results: {alone, together, pooled: {mean, worst}, alone_by_peer, by_peer: {index: accuracy}}. These
          are the scores of the saved models. Without `by_peer`, the last round has each peer's score.
        - own_metric: The name and final value of the user's own metric, if it is not the measure.
        - pause: A sentence that explains why the run is paused, or an empty string.
        - words: {member, example, classes: {label: word}, elsewhere}. These are a demo's terms for peers, samples and
          classes, and a note on why the samples of other peers matter.
        - members: {peer (index), holder, trained_on, tested_on, alone, together, verdict} for each member with its own
          test samples. See `member_metrics`.
        - privacy: {epsilon, without_noise (accuracy), rebuilt: {with_noise, without_noise}}, where `rebuilt` describes
          the data that a neighbor can reconstruct.
        - has_failed: Whether the headline contains an error message, which `viewer` hides.
        """
        metadata = _sanitize_metadata(metadata)
        with self._lock:
            for key, value in metadata.items():
                if key not in self._run or self._run[key] != value:
                    self._run[key] = value
                    self._run_versions[key] = self._next_version()
        self._notify_subscribers()

    def update_peer(self, index: int, **metadata: Any) -> None:
        """Update the metadata of the peer with this index.

        The page uses the keys name, state (as in `events.StateChanged`, or "gone" or "died"), round, x and y (from 0 to
        1), classes (see `set_class_counts`), me, link (the path to the peer), score (see `ScoreShared`) and trouble.
        `trouble` explains why the peer is slow, unreachable or isolated, and is otherwise empty.
        """
        metadata = _sanitize_metadata(metadata)
        with self._lock:
            while len(self._peers) <= index:
                self._peers.append({})
                self._peer_versions.append(self._next_version())
            previous = self._peers[index]
            if any(key not in previous or previous[key] != value for key, value in metadata.items()):
                self._peers[index] = {**previous, **metadata}
                self._peer_versions[index] = self._next_version()
        self._notify_subscribers()

    def set_class_counts(self, index: int, classes: Mapping[str, int]) -> None:
        """Set a peer's number of training samples per class, unless there are too many classes to display."""
        if len(classes) <= _MAX_CLASSES:
            self.update_peer(index, classes={printable(label): count for label, count in classes.items()})

    def set_edges(self, round: int, edges: Iterable[tuple[int, int]]) -> None:
        """Set the edges of the communication graph from `round` onward."""
        links = RoundEdges(round, sorted({(min(edge), max(edge)) for edge in edges}))
        with self._lock:
            if self._links and self._links[-1].edges == links.edges:
                return
            self._links.append(links)
            self._edge_count += 1 + len(links.edges)
            if self._edge_count > _MAX_EDGES and len(self._links) > 2:
                self._downsample_edges()
        self._notify_subscribers()

    def mark_resumed(self, round: int) -> None:
        """Record that the run was resumed after `round` finished rounds."""
        self.update_run(resumed=sorted({*self.run_metadata().get("resumed", ()), round}))

    def defer(self, compute: Callable[[], None]) -> None:
        """Schedule a function to run once before the next update is sent. It never runs if no page is opened."""
        with self._lock:
            self._deferred[compute] = None
        self._notify_subscribers()

    def add_row(self, **cells: float | None) -> None:
        """Add one row of metrics, given as keyword arguments that include `round` and `peer`."""
        self.add_rows({column: [cells.get(column)] for column in COLUMNS})

    def add_rows(self, columns: Mapping[str, Sequence[float | None]]) -> None:
        """Add rows of metrics, given as columns of equal length."""
        length = len(columns["round"])
        nan = float("nan")
        with self._lock:
            for column, stored in self._columns.items():
                values = columns.get(column)
                if values is None:
                    stored.extend([nan] * length)
                elif isinstance(values, array) and values.typecode == "d":
                    stored.extend(values)
                else:
                    stored.extend([nan if value is None else float(value) for value in values])
            if len(self._columns["round"]) > MAX_METRIC_ROWS:
                self._downsample_metrics()
        self._notify_subscribers()

    def add_transfer(self, sender: int, receiver: int, round: int) -> None:
        """Record a model transfer between two peers for display on the page."""
        with self._lock:
            self._transfers.append((sender, receiver, round))
            self._transfer_count += 1
        self._notify_subscribers()

    def add_notice(self, text: str, time_s: float, *, peer: int = -1, warning: bool = False, reason: str = "") -> None:
        """Add a message or warning to the page's message list."""
        with self._lock:
            self._notices.append(Notice(time_s, "warning" if warning else "news", peer, printable(text), reason))
            self._notice_count += 1
        self._notify_subscribers()

    def report_error(self, error: Exception, time_s: float = 0.0) -> None:
        """Report an internal error as a warning on the page, so that it does not stop the run.

        Each distinct error is reported only once.
        """
        last_frame = traceback.extract_tb(error.__traceback__)[-1:]
        location = "".join(f", {Path(frame.filename).name} line {frame.lineno}" for frame in last_frame)
        text = f"this page may be incomplete because of a bug in p2pfl ({type(error).__name__}: {error}{location})"
        if text not in self._reported_errors and len(self._reported_errors) < _MAX_REPORTED_ERRORS:
            self._reported_errors.add(text)
            self.add_notice(text, time_s, warning=True)

    def run_metadata(self) -> Metadata:
        """Return a copy of the run's metadata."""
        with self._lock:
            return dict(self._run)

    def peer_metadata(self) -> list[Metadata]:
        """Return the metadata of all peers in index order."""
        with self._lock:
            return list(self._peers)

    def changes_since(self, cursor: RunViewCursor | None = None) -> tuple[RunViewUpdate | None, RunViewCursor]:
        """Return the changes since `cursor`, or None if there are none, together with the new cursor.

        Args:
            cursor: The cursor returned by the previous call, or None for a full snapshot.
        """
        self._run_deferred()
        with self._lock:
            if cursor is None or cursor.epoch != self._epoch:
                cursor = RunViewCursor(self._epoch, moves=self._transfer_count)
                is_snapshot = True
            else:
                is_snapshot = False
            new_cursor = RunViewCursor(
                epoch=self._epoch,
                version=self._version,
                links=len(self._links),
                cells=len(self._columns["round"]),
                moves=self._transfer_count,
                notices=self._notice_count,
            )
            if new_cursor == cursor:
                return None, cursor

            new_moves = self._transfer_count - cursor.moves
            new_notices = self._notice_count - cursor.notices
            update = RunViewUpdate(
                whole=is_snapshot,
                run={key: self._run[key] for key, version in self._run_versions.items() if version > cursor.version},
                peers={
                    index: self._peers[index]
                    for index, version in enumerate(self._peer_versions)
                    if version > cursor.version
                },
                links=tuple(self._links[cursor.links :]),
                moves=list(self._transfers)[-new_moves:] if new_moves else (),
                notices=list(self._notices)[-new_notices:] if new_notices else (),
            )
            new_rows = {column: stored[cursor.cells :] for column, stored in self._columns.items()}
        # Convert outside the lock. Otherwise, opening a page late in a run would block training.
        update.cells = {column: values for column, stored in new_rows.items() if (values := _compact_column(stored))}
        return update, new_cursor

    def _run_deferred(self) -> None:
        """Run the deferred computations outside the lock, including any that are added during this call."""
        while self._deferred:
            with self._lock:
                deferred, self._deferred = self._deferred, {}
            for compute in deferred:
                try:
                    compute()
                except Exception as error:  # the rest of the view can still be displayed
                    self.report_error(error)

    def subscribe(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback that runs after each change, in any thread. Return a function that unregisters it."""
        key = object()
        self.was_opened, self.is_closed = True, False
        with self._lock:
            self._subscribers[key] = callback

        def unsubscribe() -> None:
            with self._lock:
                self._subscribers.pop(key, None)

        return unsubscribe

    @property
    def has_subscribers(self) -> bool:
        """Whether any page is currently subscribed to this view."""
        return bool(self._subscribers)

    def clear(self) -> None:
        """Remove all metric rows, edges and notices, for example after the run's files were truncated.

        Open pages then receive a full snapshot.
        """
        with self._lock:
            self._links.clear()
            self._edge_count = 0
            self._notices.clear()
            self._columns = {column: array("d") for column in COLUMNS}
            self._epoch += 1

    def _next_version(self) -> int:
        self._version += 1
        return self._version

    def _notify_subscribers(self) -> None:
        if self._subscribers:
            for callback in list(self._subscribers.values()):
                callback()

    def _downsample_edges(self) -> None:
        """Drop every second edge set in the older half of the run. Open pages then receive a full snapshot."""
        half = len(self._links) // 2
        self._links = [*self._links[:half:2], *self._links[half:]]
        self._edge_count = sum(1 + len(links.edges) for links in self._links)
        self._epoch += 1

    def _downsample_metrics(self) -> None:
        """Drop the metrics of every second round in the older half of the run.

        Open pages then receive a full snapshot.
        """
        rounds = self._columns["round"]
        newest = max(rounds)
        order = sorted(set(rounds))
        recent = order[len(order) // 2]
        retained_rounds = {
            round for index, round in enumerate(order) if round >= recent or index % 2 == 0 or round == newest
        }
        indices = [index for index, round in enumerate(rounds) if round in retained_rounds]
        self._columns = {
            column: array("d", [stored[index] for index in indices]) for column, stored in self._columns.items()
        }
        self._epoch += 1


def planned_rounds(rounds: int, stop_after: int) -> int:
    """Return the number of rounds that a run will have, or 0 if it is unlimited or may stop early."""
    return 0 if 0 < stop_after < rounds else rounds


def _sanitize_metadata(metadata: Metadata) -> Metadata:
    """Escape control characters in metadata strings, which may be from another machine.

    Such characters could reverse or hide the surrounding text.
    """
    return {key: printable(value) if isinstance(value, str) else value for key, value in metadata.items()}


def _compact_column(column: "array[float]") -> list[float]:
    """Convert a column to a list for compact JSON: integers if possible, and empty if all values are NaN."""
    if all(value != value for value in column):
        return []
    if all(map(float.is_integer, column)):
        return list(map(int, column))
    return column.tolist()
