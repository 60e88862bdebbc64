"""Keeps the peers of different runs out of each other's member tables.

Each peer states its standing in its hello, and again whenever it changes. Both ends of a connection apply
`belong_together` to the same two standings. If the peers do not belong together, the connection is a bridge, which
carries no member records. If the answer changes, the connection is closed, and the next handshake starts afresh.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from p2pfl.protocol.messages import Extension, Hello, MemberRecord, RunStanding
from p2pfl.protocol.messages.starting import MAX_EXPERIMENTS, MAX_LISTED_RUNS, Experiment
from p2pfl.protocol.participant import Close, Effect, LinkId, Send
from p2pfl.protocol.recipe_agreement import find_conflict
from p2pfl.types import PeerId

STANDING = "run standing"  # a kind of `Extension` message
TRAINING_PHASES = ("training", "alone")


def belong_together(first: RunStanding, second: RunStanding) -> bool:
    """Return whether two peers may be members of one run. The order of the arguments does not matter."""
    if first.id in second.avoided or second.id in first.avoided or are_other_experiments(first, second):
        return False
    if first.phase == "serving":
        return _may_continue(first, second)
    if second.phase == "serving":
        return _may_continue(second, first)
    if "unknown" in (first.phase, second.phase):
        return True
    if first.recipe and second.recipe:
        return _are_one_run(first, second)
    if first.recipe:
        return _may_join(second, first)
    if second.recipe:
        return _may_join(first, second)
    return _may_start_together(first, second)


def are_other_experiments(first: RunStanding, second: RunStanding) -> bool:
    """Return whether two loops without a run name seem to train different things.

    Sites that start together may differ in their script or in their optimizer. A later one must equal a member in both.
    """
    is_one_run = bool(first.id) and first.id == second.id
    if is_one_run or not (first.experiments and second.experiments):
        return False
    tolerated = 0 if first.recipe or second.recipe else 1
    return all(one.count_differences(other) > tolerated for one in first.experiments for other in second.experiments)


def _may_continue(serving: RunStanding, other: RunStanding) -> bool:
    """Return whether a peer that has finished a run may follow another peer into further rounds."""
    if other.predecessor != serving.predecessor:
        return False
    if other.phase == "serving":
        return serving.is_bound == other.is_bound
    return other.phase in ("resuming", *TRAINING_PHASES) and not (serving.is_bound or other.is_bound)


def _are_one_run(first: RunStanding, second: RunStanding) -> bool:
    if first.recipe != second.recipe:
        return False
    if first.id == second.id:
        return True
    if first.id in second.ended or second.id in first.ended:
        return False
    if first.id in second.merged or second.id in first.merged:
        return "ended" not in (first.phase, second.phase)
    return first.phase in TRAINING_PHASES and second.phase in TRAINING_PHASES


def _may_join(waiting: RunStanding, member: RunStanding) -> bool:
    has_ended = member.id in waiting.ended
    if waiting.id in (member.id, *member.merged):
        return not (has_ended and member.phase == "stalled")
    if waiting.is_bound or has_ended:
        return False
    if not waiting.id and waiting.predecessor not in ("", member.predecessor):
        return False  # the waiting peer continues a finished run, and this is not its successor
    if member.phase in ("alone", "ending"):
        return not settings_conflict(waiting, member)
    return member.phase == "training"


def _may_start_together(first: RunStanding, second: RunStanding) -> bool:
    if first.phase != second.phase:
        return False  # a new peer joins resuming peers only by accepting their invitation
    if first.phase == "waiting":
        return True
    if first.is_bound or second.is_bound:
        return first.id == second.id
    if (first.id or first.predecessor) == (second.id or second.predecessor):
        return True
    return not settings_conflict(first, second) and not settings_conflict(second, first)


def settings_conflict(requesting: RunStanding, other: RunStanding) -> bool:
    return find_conflict(requesting.settings, other.settings, ()) is not None


@dataclass
class RunContact:
    """A connection to a peer whose release states its standing.

    Attributes:
        member: The peer's record from its hello.
        standing: The peer's latest standing.
        sent: The latest standing of this peer that was sent on the connection.
        has_other_name: Whether the peer was started with another `--run`, so that the connection stays a bridge.
    """

    member: MemberRecord
    standing: RunStanding
    sent: RunStanding
    is_bridge: bool
    has_other_name: bool = False


class RunSeparation:
    """The standings of one peer and of those that it is connected to. An extension provides the callbacks.

    Attributes:
        own: This peer's standing. While it is None, all connections are links between members.
        closing: The connections that this component has closed, and whose remaining messages are ignored.
        on_change: Called when a contact has been added, changed or removed. It may call `publish`.
        on_bridge_message: Called with each other `Extension` message that arrives on a bridge.
        refuses: Returns whether to reject a hello without a standing, whose sender cannot keep a bridge.
    """

    def __init__(self) -> None:
        self.own: RunStanding | None = None
        self.contacts: dict[LinkId, RunContact] = {}
        self.closing: set[LinkId] = set()
        self.on_change: Callable[[], None] = lambda: None
        self.on_bridge_message: Callable[[LinkId, Extension], None] = lambda link, message: None
        self.refuses: Callable[[Hello], bool] = lambda hello: False
        self._has_changes = False
        self._avoided: tuple[str, ...] = ()
        self._experiments: tuple[Experiment, ...] = ()

    def avoid_runs(self, runs: tuple[str, ...], experiment: Experiment | None) -> None:
        """Keep this peer out of some runs, and of those of other experiments, even while their members train."""
        self._avoided = runs[-MAX_LISTED_RUNS:]
        self._experiments = () if experiment is None else (experiment,)
        if self.own is not None:
            self.publish(self.own)

    def publish(self, standing: RunStanding) -> None:
        if standing.recipe and self._experiments:
            self._add_experiments_of_members()
        standing = msgspec.structs.replace(standing, avoided=self._avoided, experiments=self._experiments)
        if standing != self.own:
            self.own = standing
            self._has_changes = True

    def _add_experiments_of_members(self) -> None:
        """Remember the experiments of the linked peers, so that each of them can restart."""
        experiments = list(self._experiments)
        for contact in self.contacts.values():
            if not contact.is_bridge:
                experiments += contact.standing.experiments
        self._experiments = tuple(dict.fromkeys(experiments))[:MAX_EXPERIMENTS]

    def add(self, link: LinkId, sent: Hello, hello: Hello) -> RunContact | None:
        """Register a valid hello, and return the contact, or None if one of the peers states no standing."""
        if sent.standing is None or hello.standing is None or sent.me.peer == hello.me.peer:
            return None
        has_other_name = sent.network != hello.network
        is_bridge = has_other_name or not belong_together(sent.standing, hello.standing)
        contact = RunContact(hello.me, hello.standing, sent.standing, is_bridge, has_other_name)
        self.contacts[link] = contact
        self._record_change()
        return contact

    def remove(self, link: LinkId) -> None:
        self.closing.discard(link)
        if self.contacts.pop(link, None) is not None:
            self._record_change()

    def _record_change(self) -> None:
        self._has_changes = True
        self.on_change()

    def receive(self, link: LinkId, message: Extension) -> None:
        """Handle a new standing, or another message on a bridge."""
        contact = self.contacts.get(link)
        if contact is None:
            return
        if message.kind != STANDING:
            self.on_bridge_message(link, message)
            return
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            contact.standing = msgspec.msgpack.decode(message.body, type=RunStanding)
        self._record_change()

    def is_outdated(self, contact: RunContact) -> bool:
        """Return whether a bridge should now be a link between members, or the reverse."""
        assert self.own is not None  # there is a contact
        return not contact.has_other_name and contact.is_bridge == belong_together(self.own, contact.standing)

    def may_carry_result(self, link: LinkId) -> bool:
        """Return whether one end of a connection is still in a run that the other knows to have ended."""
        contact = self.contacts.get(link)
        if contact is None:
            return False
        return contact.sent.id in contact.standing.ended or contact.standing.id in contact.sent.ended

    def peers_of_other_runs(self) -> set[PeerId]:
        """Return the peers whose records must be ignored if a forwarder relays them."""
        if self.own is None or not self.own.recipe:
            return set()
        linked = {contact.member.peer for contact in self.contacts.values() if not contact.is_bridge}
        return {contact.member.peer for contact in self.contacts.values() if contact.standing.recipe} - linked

    def poll(self, effects: list[Effect]) -> list[Effect]:
        """Put this peer's new standing before an event's effects, and close the connections that are outdated."""
        if not self._has_changes or self.own is None:
            return effects
        self._has_changes = False
        standings: list[Effect] = []
        closes: list[Effect] = []
        for link, contact in tuple(self.contacts.items()):
            if self.is_outdated(contact):
                del self.contacts[link]
                self.closing.add(link)
                closes.append(Close(link, "other run"))
                if not contact.is_bridge:
                    effects = [effect for effect in effects if not (isinstance(effect, Send) and effect.link == link)]
            elif contact.sent is not self.own:
                contact.sent = self.own
                standings.append(Send(link, Extension(STANDING, msgspec.msgpack.encode(self.own))))
        return standings + effects + closes
