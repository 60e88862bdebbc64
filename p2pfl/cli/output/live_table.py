"""Shows the progress of a run as a live table in a terminal, or as one line per round otherwise."""

import math
from dataclasses import dataclass, field
from types import TracebackType
from typing import Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from p2pfl.events import (
    INCOMPATIBLE,
    Finished,
    Listening,
    PeerGone,
    PeerJoined,
    RoundFinished,
    RunEvent,
    ShareReceived,
    ShareRejected,
    ShareSent,
    StateChanged,
    ViewTaken,
    Warned,
)
from p2pfl.printable import format_names, format_percent, pluralize, printable
from p2pfl.telemetry.peer_warnings import WarningSelector

_STATE_STYLES = {"training": "green", "died": "red"}
_TEXT_COLUMNS = ("peer", "state")  # non-numeric columns, which are left-aligned
_RESERVED_LINES = 4  # lines needed for the table header and the progress bar
MAX_NAMED_MEMBERS = 12  # further members of a run are counted instead of named
_INTERVAL_GROWTH = 4  # from one limited progress line to the next
_MAX_PEERS_FOR_DETAILS = 12  # with more peers than this, missing models are counted instead of reported individually


@dataclass
class _PeerRow:
    name: str
    state: str = "starting"
    round: int = 0
    known_peers: set[str] = field(default_factory=set)
    last_round: RoundFinished | None = None
    sent_bytes: int = 0
    received_bytes: int = 0
    waits: int = 0


@dataclass
class _LastRounds:
    """The values that several peers have reported for their latest rounds."""

    peers: int = 0  # that have finished a round
    neighbors: int = 0
    received: int = 0  # models of neighbors
    losses: list[float] = field(default_factory=list)
    accuracies: list[float] = field(default_factory=list)
    distances: list[float] = field(default_factory=list)
    epsilons_spent: list[float] = field(default_factory=list)
    epsilons_left: list[float] = field(default_factory=list)

    @classmethod
    def of(cls, rows: list[_PeerRow]) -> Self:
        results = cls()
        for row in rows:
            if row.last_round is not None:
                results._add(row.last_round)
        return results

    def _add(self, event: RoundFinished) -> None:
        self.peers += 1
        self.neighbors += event.neighbors
        self.received += event.neighbors - event.missing
        if event.train_loss is not None:
            self.losses.append(event.train_loss)
        if event.test_accuracy is not None:
            self.accuracies.append(event.test_accuracy)
        if event.neighbor_distance is not None:
            self.distances.append(event.neighbor_distance)
        if "epsilon" in event.metrics:
            self.epsilons_spent.append(event.metrics["epsilon"])
        if "epsilon_left" in event.metrics:
            self.epsilons_left.append(event.metrics["epsilon_left"])


@dataclass
class LineBudget:
    """The number of lines that routine messages may still take, such as arrivals and progress."""

    lines: float = math.inf

    def take(self, keep: int = 0) -> bool:
        """Use one line if at least `keep` remain afterward, and return whether that was possible."""
        if self.lines <= keep:
            return False
        self.lines -= 1
        return True

    def lift(self) -> None:
        """Allow any number of lines from now on."""
        self.lines = math.inf


class LiveTable:
    """A progress display for one or more peers, updated from their events.

    In a terminal, the display occupies the bottom of the screen inside the `with` block.
    """

    def __init__(self, console: Console, names: list[str], rounds: int, *, transient: bool = False) -> None:
        """Create the display. If it is `transient`, the table disappears at the end of the `with` block."""
        self.routine_lines = LineBudget()
        self._console = console
        self._rows = {name: _PeerRow(name) for name in names}
        self._warnings = WarningSelector()
        self._rounds = rounds
        self._printed_rounds = 0  # number of rounds already printed as a progress line
        self._line_interval_s = 0.0
        self._last_line_s: float | None = None
        self._budget = 0.0
        self._lost_models = 0  # models that were lost or refused since the last line about a round
        self._live = Live(console=console, auto_refresh=False, transient=transient) if console.is_terminal else None

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live is not None:
            self.refresh()
            self._live.stop()

    def print_message(self, text: str, wrap: bool = True) -> None:
        """Print a message above the table. Pass `wrap=False` for text that the user may copy, such as a command."""
        self._console.print(Text(printable(text)), soft_wrap=not (wrap and self._console.is_terminal))

    def handle_event(self, name: str, event: RunEvent) -> None:
        row = self._rows[name]
        match event:
            case Listening():
                row.state = "waiting"
            case StateChanged(state=state, round=round):
                row.state, row.round = state, round
            case PeerJoined(other=other):
                row.known_peers.add(other)
            case PeerGone(other=other):
                row.known_peers.discard(other)
            case ShareSent(bytes=size):
                row.sent_bytes += size
            case ShareReceived(bytes=size):
                row.received_bytes += size
            case RoundFinished():
                row.last_round, row.round = event, event.round + 1
            case ViewTaken(members=members, round=round):
                is_news = round > 0 and self._live is None and name == next(iter(self._rows))
                if is_news and self.routine_lines.take():
                    self.print_message(f"members from round {round + 1}: {format_names(members, MAX_NAMED_MEMBERS)}")
            case Finished():
                row.state = "done"
                if event.reason == "rounds" and all(other.state == "done" for other in self._rows.values()):
                    self._rounds = min(self._rounds, event.round)  # a run that has converged is complete
            case _:
                pass
        self._print_warning(name, event)
        if self._live is None and isinstance(event, RoundFinished) and self._is_line_due(event.time_s):
            self._print_round()

    def _is_line_due(self, now: float) -> bool:
        """Return whether a round gets a progress line. With an interval, that of the first round is omitted too."""
        if not self._line_interval_s:
            return True
        if self._last_line_s is None:
            self._last_line_s = now
        if now < self._last_line_s + self._line_interval_s:
            return False
        self._last_line_s = now
        if math.isfinite(self.routine_lines.lines):
            self._line_interval_s *= _INTERVAL_GROWTH
        return self.routine_lines.take()

    def _print_warning(self, name: str, event: RunEvent) -> None:
        """Print an event's warning, if it has one. With many peers, missing models are only counted."""
        text = self._warnings.select(name, event)
        if isinstance(event, ShareRejected) and len(self._rows) > _MAX_PEERS_FOR_DETAILS:
            if not self._warnings.has_left(event.other):
                self._lost_models += 1
        elif isinstance(event, Warned) and event.reason == INCOMPATIBLE:
            for line in text.splitlines():
                self.print_message(line, wrap=False)  # it has options to copy
        elif text:
            self.print_message(f"{name}: {text}")

    def set_rounds(self, rounds: int) -> None:
        """Set the total number of rounds, or 0 for an unlimited run."""
        self._rounds = rounds

    def set_line_interval(self, seconds: float) -> None:
        """Set the shortest time between two progress lines outside a terminal."""
        self._line_interval_s = seconds

    def set_budget(self, epsilon: float) -> None:
        """Set the run's privacy budget (epsilon), or 0 if there is no budget."""
        self._budget = epsilon

    def set_state(self, name: str, state: str) -> None:
        self._rows[name].state = state

    def refresh(self) -> None:
        if self._live is not None:
            self._live.update(self._render_table(), refresh=True)

    def _print_round(self) -> None:
        """Print a progress line if the slowest active peer has finished another round."""
        rows = [row for row in self._rows.values() if row.state not in ("died", "left")]
        completed_rounds = min((row.last_round.round + 1 if row.last_round else 0) for row in rows)
        if completed_rounds <= self._printed_rounds:
            return
        self._printed_rounds = completed_rounds
        parts = [f"round {completed_rounds}/{self._rounds}" if self._rounds else f"round {completed_rounds}"]
        results = _LastRounds.of(rows)
        if results.losses:
            parts.append(f"training loss {_mean(results.losses):.3f}")
        if results.accuracies:
            text = f"test accuracy {format_percent(_mean(results.accuracies))}"
            if len(rows) > 1:
                text += f" (worst {format_percent(min(results.accuracies))})"
            parts.append(text)
        if results.epsilons_spent:
            text = f"epsilon {max(results.epsilons_spent):.2f}"
            if self._budget:
                text += f" of {self._budget:g}"
            if results.epsilons_left:
                text += f" ({min(results.epsilons_left):.2f} remaining for this dataset)"
            parts.append(text)
        if results.distances:
            parts.append(f"distance {_mean(results.distances):.2g}")
        if self._lost_models:
            parts.append(f"{pluralize(self._lost_models, 'model')} missing")
            self._lost_models = 0
        self.print_message("  ".join(parts))

    def _fit_table(self) -> tuple[list[str], list[dict[str, Text]]]:
        """Return the titles of the columns and the rows that fit the terminal."""
        width = self._console.width
        fits = len(self._rows) + _RESERVED_LINES <= self._console.height
        rows = [self._peer_cells(row) for row in self._rows.values()] if fits else self._rows_by_state()
        titles = list(rows[0])
        for title in (
            "MB received",
            "MB sent",
            "neighbors",
            "neighbor distance",
            "training loss",
        ):  # drop columns in this order until the table fits
            needed = sum(2 + max(len(title), *(len(row[title]) for row in rows)) for title in titles)
            if title in titles and needed > width + 2:
                titles.remove(title)
        return titles, rows

    def _render_table(self) -> RenderableType:
        titles, rows = self._fit_table()
        table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
        for title in titles:
            table.add_column(title, justify="left" if title in _TEXT_COLUMNS else "right", no_wrap=True)
        for row in rows:
            table.add_row(*(row[title] for title in titles))
        parts: list[RenderableType] = [table]
        if self._rounds:
            completed_rounds = sum(min(row.round, self._rounds) for row in self._rows.values())
            total = self._rounds * len(self._rows)
            line = Table.grid(padding=(0, 1, 0, 0))
            line.add_row(
                ProgressBar(total, completed_rounds, width=min(40, self._console.width // 2)),
                f"{100 * completed_rounds // max(1, total)} %",
            )
            parts += [Text(), line]
        return Group(*parts)

    def _rows_by_state(self) -> list[dict[str, Text]]:
        """Return one summary row per peer state, for use when the peers do not all fit on the screen."""
        groups: dict[str, list[_PeerRow]] = {}
        for row in self._rows.values():
            groups.setdefault(row.state, []).append(row)
        return [_state_cells(state, rows) for state, rows in sorted(groups.items())]

    def _peer_cells(self, row: _PeerRow) -> dict[str, Text]:
        """Return the table cells of one peer, keyed by column title."""
        last = row.last_round
        cells = {
            "peer": Text(row.name, style="bold"),
            "state": Text(row.state, style=_STATE_STYLES.get(row.state, "")),
            "rounds done": Text(f"{row.round}/{self._rounds}" if self._rounds else str(row.round)),
            "neighbors": Text(f"{last.neighbors - last.missing}/{last.neighbors}" if last else "–"),
            "training loss": Text("–" if last is None or last.train_loss is None else f"{last.train_loss:.3f}"),
            "accuracy": Text(format_percent(last.test_accuracy if last else None)),
            "neighbor distance": Text(
                "–" if last is None or last.neighbor_distance is None else f"{last.neighbor_distance:.2g}"
            ),
        }
        if any(peer_row.last_round and "epsilon" in peer_row.last_round.metrics for peer_row in self._rows.values()):
            cells["epsilon"] = Text(f"{last.metrics['epsilon']:.2f}" if last and "epsilon" in last.metrics else "–")
        cells["MB sent"] = Text(_format_mb(row.sent_bytes))
        cells["MB received"] = Text(_format_mb(row.received_bytes))
        return cells


def _state_cells(state: str, rows: list[_PeerRow]) -> dict[str, Text]:
    """Return the table cells that summarize the peers in one state, keyed by column title."""
    rounds = [row.round for row in rows]
    first, last = min(rounds), max(rounds)
    results = _LastRounds.of(rows)
    return {
        "state": Text(state, style=_STATE_STYLES.get(state, "")),
        "peers": Text(str(len(rows)), style="bold"),
        "rounds done": Text(f"{first}" if first == last else f"{first} to {last}"),
        "neighbors": Text(f"{results.received}/{results.neighbors}" if results.peers else "–"),
        "training loss": Text(f"{_mean(results.losses):.3f}" if results.losses else "–"),
        "accuracy": Text(format_percent(_mean(results.accuracies) if results.accuracies else None)),
        "worst": Text(format_percent(min(results.accuracies, default=None))),
        "MB sent": Text(_format_mb(sum(row.sent_bytes for row in rows))),
    }


def _mean(values: list[float]) -> float:
    return sum(values) / len(values)


def _format_mb(size: int) -> str:
    """Format a byte count in MB, with enough digits that a small nonzero size does not appear as 0.0."""
    return f"{size / 1e6:.1f}" if size == 0 or size >= 50_000 else f"{size / 1e6:.2g}"
