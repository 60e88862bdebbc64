"""Prints the data and the progress of the peer that `p2pfl start` runs.

A healthy default run prints at most `_MAX_LINES` lines. Notes on the data, arrivals and progress share what the fixed
lines leave. Warnings are never omitted.
"""

import math
from collections import Counter, deque
from typing import TYPE_CHECKING

from rich.console import Console

from p2pfl.cli.output.live_table import MAX_NAMED_MEMBERS, LiveTable
from p2pfl.cli.output.printing import OVERLAP_NOTICE, print_line, print_prose
from p2pfl.cli.output.tables import print_column_summary
from p2pfl.command_lines import command_line
from p2pfl.events import (
    ATTACKS,
    NOT_ENCRYPTED,
    NOT_SAVED,
    Listening,
    PeerGone,
    PeerJoined,
    RoundFinished,
    RunEvent,
    Started,
    Told,
    Warned,
)
from p2pfl.network.limits import SenderRateLimiter
from p2pfl.printable import format_names, pluralize, printable, shell_quote
from p2pfl.types import RoundScores, Setting

if TYPE_CHECKING:
    from p2pfl.data.examples import Data
    from p2pfl.learning.training.learner_builder import LearnerBuilder

_MEMBER_LINES_PER_S = 0.5  # arrivals and departures beyond this rate are only counted
_PROGRESS_INTERVAL_S = 30.0
_MAX_LINES = 20
_FIXED_LINES = 15  # the data, the page, the address, the next command, the first round, and ten for the result
_MAX_NOTE_LINES = 3  # the last one takes all further notes
_MAX_NAMES = 4  # of classes or input columns


def print_data_summary(console: Console, builder: "LearnerBuilder", *, verbose: bool) -> float:
    """Print a summary of the local dataset, and return the number of lines that remain for routine messages."""
    data = builder.read()
    is_stream = getattr(data.train, "is_stream", False)
    training = "a training stream" if is_stream else pluralize(len(data.train), "training sample")
    part, parts = builder.part or (0, 0)
    partition_note = f" (this peer uses part {part}/{parts})" if part else ""
    counts = f"{data.name}: {training}{partition_note}, {pluralize(len(data.test), 'test sample')}"
    is_table = data.preparation.get("kind") == "table"
    if is_table and verbose:
        print_prose(console, counts)
        print_column_summary(console, data)
        return math.inf

    description, hints = _describe_table(data) if is_table else (f"{_describe_targets(data)} to predict", [])
    print_prose(console, printable(f"{counts}, {description}"))
    notes = [*hints, *sorted(data.main_notes, key=lambda note: note not in data.option_hints)]  # options first
    if len(notes) > _MAX_NOTE_LINES and not verbose:
        further = notes[_MAX_NOTE_LINES - 1 :]
        notes[_MAX_NOTE_LINES - 1 :] = ["; ".join(note.removesuffix(".") for note in further)]
    for note in notes:
        print_line(console, f"note: {printable(note)}")
    return math.inf if verbose else _MAX_LINES - _FIXED_LINES - len(notes)


def _describe_table(data: "Data") -> tuple[str, list[str]]:
    """Return a phrase that names a table's target and inputs, and a hint if the target may be a quantity."""
    from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
    from p2pfl.data.tables.summary import QUANTITY_HINT, may_be_quantity

    table = decode_table_preprocessing(data.preparation)
    kind = f"classes {format_names(table.labels, _MAX_NAMES)}" if table.labels else "a number"
    inputs = format_names([column.name for column in table.columns], _MAX_NAMES)
    hints = [QUANTITY_HINT] if may_be_quantity(table.labels) else []
    return f"to predict {table.target!r} ({kind}) from {inputs}", hints


def _describe_targets(data: "Data") -> str:
    if not getattr(data.train, "is_standard", True):
        return "custom targets"
    if data.preparation.get("predicts") == "next word":
        return "the next word"
    if len(data.labels) == 1:
        return "1 class (other peers may have more)"
    if data.labels:
        return f"{len(data.labels)} classes"
    return pluralize(data.outputs, "numeric value")


class PeerPrinter:
    """Terminal output for one peer: a message for each notable event, and a table of its training rounds."""

    def __init__(
        self,
        console: Console,
        name: str,
        builder: "LearnerBuilder",
        network: str,
        rounds: int,
        join_command: str,
        *,
        encrypted: bool,
        min_peers: int = 2,
        added_min_peers: int | None = None,
        routine_lines: float = math.inf,
    ) -> None:
        """Create the terminal output for a peer.

        Args:
            join_command: The command that starts a peer on the next machine, or an empty string if the other peers are
                already running.
            min_peers: The locally configured number of peers needed to start the first round, including this peer.
            added_min_peers: The number of peers that `join_command` asks for instead, if any.
            routine_lines: The number of lines for arrivals and progress, as long as no member is lost.
        """
        self.live_table = LiveTable(console, [name], rounds, transient=True)
        self._routine_lines = self.live_table.routine_lines
        self._routine_lines.lines = routine_lines
        self._name = name
        self._builder = builder
        self._network = network
        self._join_command = join_command
        self._encrypted = encrypted
        self._waiting_suffix = f". The run needs {min_peers} peers." if min_peers > 1 else ""
        if join_command and added_min_peers is not None:
            self._waiting_suffix = f". With the command below, the run waits for {added_min_peers} peers."
        self._min_peers = min_peers
        self._discovered_peers: set[str] = set()  # IDs of the discovered peers
        self._member_lines = SenderRateLimiter(_MEMBER_LINES_PER_S, burst=MAX_NAMED_MEMBERS)
        self._unprinted: Counter[str] = Counter()  # by message template
        self._has_started = False
        self._is_auto = False
        self._hints: list[str] = []  # printed only if the run does not start
        self._discovery_hints: list[str] = []  # printed only if no other peer has been found
        self.scores: deque[RoundScores] = deque(maxlen=10_000)  # of the latest rounds

    def print_message(self, text: str) -> None:
        """Print a message above the progress table."""
        self.live_table.print_message(text)

    def report_resume(self, checkpoint: object, round: int, *, has_result: bool = False) -> None:
        """Report that the peer resumes from a checkpoint that contains `round` completed rounds."""
        self._min_peers = 0  # the stored run decides how many are needed, and none is if it has ended
        if has_result:
            self.print_message(f"{self._name} loads the finished run from checkpoint {checkpoint}")
            self._waiting_suffix = ""
            return
        self.print_message(f"{self._name} resumes at round {round + 1} from checkpoint {checkpoint}")
        self._waiting_suffix = f" and waiting for enough peers to resume at round {round + 1}"

    def handle_event(self, event: RunEvent) -> None:
        from p2pfl.network.discovery.mdns import NO_INTERFACE_WARNING

        if isinstance(event, Warned) and event.reason in (NOT_ENCRYPTED, ATTACKS, NOT_SAVED):
            return  # these warnings are printed before or after the run
        if isinstance(event, Warned) and event.text == NO_INTERFACE_WARNING:  # peers on this machine need none
            self._discovery_hints.append(event.text)
            return
        self.live_table.handle_event(self._name, event)
        match event:
            case Listening(addresses=addresses):
                self._print_join_instructions(addresses)
            # a peer that rejects this peer reconnects repeatedly
            case PeerJoined(name=other) if event.other not in self._discovered_peers:
                self._discovered_peers.add(event.other)
                self._discovery_hints.clear()
                if self._routine_lines.take(keep=1):  # the start of the run names all members
                    self._print_member_change("found {}", other, event.time_s)
            case PeerGone(name=other):
                self._discovered_peers.discard(event.other)
                self._routine_lines.lift()  # the user needs to see who returns
                if event.reason == "left":
                    self._print_member_change("{} has left", other, event.time_s)
            case Started(settings=settings, members=members, round=round):
                self._has_started = True
                self._print_run_settings(settings, members, round)
            case RoundFinished():
                self.scores.append(RoundScores(event.round, event.test_accuracy, event.test_loss, event.train_loss))
            case Told() if event.auto_choices:  # the run folder has them
                self._is_auto = True
            case Told(text=text):
                self.print_message(text)
                if event.is_waiting:
                    self.print_hints()
                else:
                    self._routine_lines.take()
            case Warned():
                self._routine_lines.take()
            case _:
                pass
        self.live_table.refresh()

    def print_hints(self) -> None:
        """Print what may keep other peers from arriving, once, unless the run has started."""
        for hints in (self._hints, self._discovery_hints):
            while hints and not self._has_started:
                self.live_table.print_message(hints.pop(0), wrap=False)

    def _print_member_change(self, template: str, name: str, time_s: float) -> None:
        """Print an arrival or departure. If they come too fast, count them for the next line instead."""
        if not self._member_lines.try_acquire(template, time_s):
            self._unprinted[template] += 1
            return
        unprinted = self._unprinted.pop(template, 0)
        others = f", after {pluralize(unprinted, 'other peer')}" if unprinted else ""
        self.print_message(f"{template.format(name)}{others}{self._missing_peers_suffix}")

    @property
    def _missing_peers_suffix(self) -> str:
        """A message suffix with the number of peers still needed to start the run, or an empty string."""
        missing_count = 0 if self._has_started else self._min_peers - 1 - len(self._discovered_peers)
        return f" ({pluralize(missing_count, 'more peer')} needed to start)" if missing_count > 0 else ""

    def _print_join_instructions(self, addresses: tuple[str, ...]) -> None:
        encryption_note = "" if self._encrypted else " (NOT ENCRYPTED)"
        location = f"{self._network!r}{encryption_note} at {', '.join(addresses)}"
        self.print_message(f"{self._name} is listening in network {location}{self._waiting_suffix}")
        if not self._join_command:
            return
        if self._encrypted:
            self.live_table.print_message(f"on the next machine:  {self._join_command}", wrap=False)
            invite = command_line("network invite", self._network)
            self._hints.append(
                f"if the next machine has not joined yet, get a code in another terminal here:  {invite}"
            )
        else:
            self.live_table.print_message(f"to start another peer:  {self._join_command}", wrap=False)
        address = next(
            (candidate for candidate in addresses if not candidate.startswith("127.")),
            addresses[0] if addresses else "",
        )
        from p2pfl.live.access.entry_points import is_public

        if is_public(address):
            self.live_table.print_message(f"at another site, add:  --peer {shell_quote(address)}", wrap=False)
        self._discovery_hints.append(
            f"if multicast is blocked, add on the next machine:  --peer {shell_quote(address)}"
        )

    def _print_run_settings(self, settings: dict[str, Setting], members: tuple[str, ...], round: int) -> None:
        from p2pfl.recipe.from_settings import build_network_recipe
        from p2pfl.recipe.recipe import AVERAGED_STATISTICS_NOTE

        recipe = build_network_recipe(settings)
        self.live_table.set_rounds(recipe.rounds)
        if 0 < recipe.stop_after < recipe.rounds:  # such a run often has dozens of short rounds
            self.live_table.set_line_interval(_PROGRESS_INTERVAL_S)
        else:
            self._routine_lines.lift()
        self.live_table.set_budget(recipe.epsilon)
        if 0 < recipe.rounds <= round:
            self.print_message(
                f"the run already ended after round {recipe.rounds}, so this peer only receives the members' final "
                "model"
            )
            return
        round_length = pluralize(recipe.steps, "step") if recipe.steps else pluralize(recipe.epochs, "epoch")
        model = self._builder.facts().model or recipe.model  # a recipe for text data may omit the model
        parts = [f"topology {recipe.topology.partition(':edges')[0]}"]
        if recipe.mixing != "auto":
            parts.append(f"{recipe.mixing} weights")
        if recipe.secure:
            parts.append("secure aggregation")
        if self._is_auto:
            parts += [f"model {model.partition(':')[0]}", recipe.rounds_summary]
        else:
            parts += [f"model {model}", f"{recipe.rounds_summary} of {round_length}", recipe.optimizer_summary]
            parts += [f"batch size {recipe.batch_size}", f"seed {recipe.seed}", recipe.averaging_summary]
        if self._builder.used_device != "cpu":
            parts.append(f"device: {self._builder.used_device}")
        names = format_names(members, MAX_NAMED_MEMBERS)
        self.print_message(f"round {round + 1} starts with {names}: {', '.join(filter(None, parts))}")
        if recipe.buffers == "mix":
            self.print_message(AVERAGED_STATISTICS_NOTE)
        if recipe.overlap:
            self.print_message(OVERLAP_NOTICE)
        plan = self._builder.plan
        if plan is not None:
            self.print_message(self._builder.plan_summary)
            if plan.warning:
                self.print_message(f"warning: {plan.warning}")
