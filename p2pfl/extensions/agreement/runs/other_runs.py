"""Tells the user about the peers of other runs that this peer is connected to."""

from p2pfl.events import Told, Warned
from p2pfl.printable import format_names, printable, without_period
from p2pfl.protocol.membership.run_separation import (
    TRAINING_PHASES,
    RunContact,
    are_other_experiments,
    settings_conflict,
)
from p2pfl.protocol.messages import MembershipUpdate, RunStanding
from p2pfl.protocol.participant import Effect, Emit, LinkId
from p2pfl.protocol.peer.components import PeerComponents

_REPORT_AFTER_S = 5.0  # shorter bridges are a normal part of a start
_MAX_REPORTS = 32
_APART_ADVICE = "To keep runs apart on purpose, add --run NAME."


class OtherRuns:
    """The bridges to runs with the same name as this peer's."""

    def __init__(self, components: PeerComponents) -> None:
        self._components = components
        self._bridge_opened_at: dict[LinkId, float] = {}
        self._reported: set[tuple[str, str]] = set()

    def update(self, own: RunStanding, now: float) -> list[Effect]:
        """Report lasting connections to other runs, and drop their peers as members. Fail if this run is superseded."""
        components = self._components
        bridges = self._find_bridges()
        self._bridge_opened_at = {link: self._bridge_opened_at.get(link, now) for link in bridges}
        effects: list[Effect] = []
        for link, contact in bridges.items():
            if self._is_superseded(own, contact.standing):
                # The other members then dial that peer, and come to the same decision.
                effects += components.messenger.broadcast(MembershipUpdate((contact.member,)))
                return effects + components.lifecycle.fail(_superseded_error(contact.member.name), "run differs")
            if _can_never_merge(own, contact.standing) and not components.links.is_connected(contact.member.peer):
                # The peer may be in the member table all the same, because a third peer has passed its record on.
                effects += components.declare_dead(contact.member.peer, now)
            if now >= self._bridge_opened_at[link] + _REPORT_AFTER_S:
                effects += self._report_once(own, contact)
        return effects

    def _find_bridges(self) -> dict[LinkId, RunContact]:
        """Return the connections to peers of other runs, except those that stay apart on purpose with `--run`."""
        contacts = self._components.separation.contacts
        return {link: contact for link, contact in contacts.items() if contact.is_bridge and not contact.has_other_name}

    def _is_superseded(self, own: RunStanding, other: RunStanding) -> bool:
        """Return whether a larger run was started with the same settings, but cannot merge with this peer's."""
        is_in_run = bool(own.recipe)
        differs_only_in_model_or_data = own.settings == other.settings and own.recipe != other.recipe
        if not (is_in_run and differs_only_in_model_or_data) or are_other_experiments(own, other):
            return False
        if other.phase != "training" or own.phase in ("ending", "ended"):
            return False
        if own.id in other.ended or other.id in own.ended:
            return False
        return (own.size, own.id) < (self._credible_size(other), other.id)  # the IDs break a tie

    def _credible_size(self, other: RunStanding) -> int:
        """Return the size of another run. If peers may be dishonest, only those connected to this peer count."""
        prepared = self._components.lobby.prepared
        if prepared is None or not prepared.rules.is_robust:
            return other.size
        contacts = self._components.separation.contacts.values()
        witnesses = len({contact.member.peer for contact in contacts if contact.standing.id == other.id})
        if witnesses < 2:  # a single dishonest peer must not be able to stop this peer's run
            return 0
        return min(other.size, witnesses)

    def _report_once(self, own: RunStanding, contact: RunContact) -> list[Effect]:
        """Tell the user once per run why its peer does not train with this one. Differing settings are a warning."""
        other = contact.standing
        me = self._components.table.me.peer
        key = other.id, other.predecessor
        if key in self._reported or len(self._reported) >= _MAX_REPORTS or own.phase in ("serving", "ended"):
            return []
        resumes_ended_run = own.is_bound and own.id in other.ended
        if resumes_ended_run:
            return []  # this is reported when the other peer offers that run's result
        self._reported.add(key)
        text = _describe_separation(own, contact)
        if _differing_settings(own, other):
            return [Emit(Warned(peer=me, text=text))]
        return [Emit(Told(peer=me, text=text))]

    def describe_wait(self) -> str:
        """Return why a waiting peer has no company although it has found peers, or else an empty string."""
        separation = self._components.separation
        bridges = [contact for link, contact in separation.contacts.items() if link in self._bridge_opened_at]
        if separation.own is None or not bridges:
            return ""
        is_in_run = bool(separation.own.recipe)
        if is_in_run or self._components.links.peers:
            return ""
        return f"found only peers of other runs: {without_period(_describe_separation(separation.own, bridges[0]))}"


def _describe_separation(own: RunStanding, contact: RunContact) -> str:
    """Return why this peer does not train with another, and what to do about it."""
    other = contact.standing
    name = printable(contact.member.name)
    is_in_run = bool(own.recipe)
    if is_in_run and own.id in other.ended:
        return f"{name} reports that other members have finished this peer's run"
    if other.id in own.ended or other.phase in ("serving", "ended"):
        return f"{name} belongs to a run that has ended, and takes no part in this one"
    if other.id in own.avoided:
        return f"{name} is still in the run of this script's previous block"
    if own.id in other.avoided:
        return f"{name} has gone on to the next block of its script"
    if are_other_experiments(own, other):
        return (
            f"{name} runs another script or optimizer, so it does not train with this peer. If both belong to one "
            "experiment, pass the same run_name at every site."
        )
    if differences := _differing_settings(own, other):
        return (
            f"{name} has other settings ({differences}), so it does not train with this peer. To change that, start "
            f"one side again with the same settings. {_APART_ADVICE}"
        )
    if other.phase == "waiting":
        return f"{name} waits for a new run. It can join this one only while enough of the members are training."
    if other.phase in TRAINING_PHASES:
        return f"{name} trains in another run. To join that run, start this peer again in a new folder."
    return (
        f"{name} belongs to an earlier run, and waits for its other members. Start those again to continue that run, "
        f"or start {name} "
        "again in a new folder to begin a new one."
    )


def _can_never_merge(own: RunStanding, other: RunStanding) -> bool:
    """Return whether two peers are in runs that can never merge: their recipes differ, or the other run has ended."""
    are_both_in_runs = bool(own.recipe and other.recipe)
    return are_both_in_runs and (own.recipe != other.recipe or other.id in own.ended)


def _differing_settings(own: RunStanding, other: RunStanding) -> str:
    """Return the names of the settings in which two unfinished runs differ."""
    if own.id in other.ended or other.id in own.ended or are_other_experiments(own, other):
        return ""
    are_both_in_runs = bool(own.recipe and other.recipe)
    if are_both_in_runs:
        names = own.settings.keys() | other.settings.keys()
    elif settings_conflict(own, other):  # a waiting peer accepts any value for a setting that it omits
        names = own.settings.keys() & other.settings.keys()
    else:
        return ""
    differing = sorted(name for name in names if own.settings.get(name) != other.settings.get(name))
    return printable(format_names(differing))


def _superseded_error(name: str) -> str:
    return (
        f"this run has met {printable(name)} of another run, which was started separately, with the same settings but "
        "with another model, or other classes, columns or scales. The other run continues. "
        "Start this peer again without --resume to join it, or add --run NAME to stay apart."
    )
