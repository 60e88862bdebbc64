"""Works out this peer's standing: which run it belongs to, whether that run is alive, and who may join it."""

from math import inf

from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.notices import State, decode, join_tags, short_digest, split_tags, tag_of
from p2pfl.extensions.agreement.runs.records import Lineage, RunMemory
from p2pfl.protocol.membership.run_separation import TRAINING_PHASES, settings_conflict
from p2pfl.protocol.messages import RunDescriptor, RunStanding
from p2pfl.protocol.messages.starting import MAX_LISTED_RUNS, RunPhase
from p2pfl.protocol.peer.components import PeerComponents

_INVITATION_DELAY_S = 3.0  # time for a new peer to find its own run, or to hear that the inviting run has ended
_INVITATION_HOLD_S = 5.0  # time for replacing the bridge to the inviting peer with a link
_MIN_SLEEP_S = 3.0  # shorter pauses indicate a busy machine
_WAKING_S = 10.0  # time for a woken peer to find out whether its links still work
_LOSS_S = 1.0  # links that are lost for a shorter time do not change the standing
_RECENT_ENDS = 8  # stated in every hello


def recipe_digest(running: RunDescriptor) -> str:
    return short_digest(running.fingerprint, running.layout, running.frozen, running.meaning)


def run_id(running: RunDescriptor) -> str:
    """Return the ID of a run. Earlier releases keep it only if the run has a common model."""
    state = decode(running.agreement, State)
    return running.id if state is None else state.run


class StandingTracker:
    """The identity of one peer's run, and what the peer has observed about it.

    Attributes:
        lineage: The run that the peer is in or resumes.
        size: The number of initial members of that run.
        invitation: The standing of the resuming or stalled peer whose run this peer has decided to join.
        is_confirmed: Whether the run is known to have been alive when this peer entered it.
    """

    def __init__(self, components: PeerComponents, memory: RunMemory, lineage: Lineage) -> None:
        self._components = components
        self._contacts = components.separation.contacts
        self._memory = memory
        self._running: RunDescriptor | None = None
        self._heard_ends: dict[str, None] = {}  # oldest first
        self._relevant_ends: dict[str, None] = {}  # the ended runs that contacts were still in
        self._invited_since = inf
        self._invitation_until = -inf
        self._woken_at: float | None = None  # None once the peer has found its members again
        self._alone_since = inf
        self._is_left_over = False  # whether a peer has finished this run, and has moved on
        self.lineage = lineage
        self.size = 0
        self.invitation: RunStanding | None = None
        self.is_confirmed = False

    def has_ended(self, run: str) -> bool:
        """Return whether this peer has recorded the end of a run, or has heard of it."""
        return run in self._memory.ends or run in self._heard_ends

    def read_contacts(self) -> tuple[str, ...]:
        """Learn which runs the contacts know to have ended, and return those that this peer states in turn."""
        standings = [contact.standing for contact in self._contacts.values()]
        for standing in standings:
            self._heard_ends |= dict.fromkeys(filter(None, standing.ended))
        self._heard_ends = _keep_latest(self._heard_ends, MAX_LISTED_RUNS**2)
        self._relevant_ends |= {standing.id: None for standing in standings if self.has_ended(standing.id)}
        self._relevant_ends = _keep_latest(self._relevant_ends, MAX_LISTED_RUNS - _RECENT_ENDS)
        return tuple(dict.fromkeys([*list(self._memory.ends)[-_RECENT_ENDS:], *self._relevant_ends]))

    def record_sleep(self, suspended_s: float, now: float) -> None:
        if suspended_s >= _MIN_SLEEP_S and self._running is not None:
            self._woken_at = now

    # In the lobby

    def consider_invitations(self, own: RunStanding, now: float) -> RunStanding:
        """Return this peer's standing in the lobby, which names an inviting run once nothing speaks against it."""
        standings = [contact.standing for contact in self._contacts.values() if not contact.has_other_name]
        if self.invitation is not None:
            run = self.invitation.id, self.invitation.predecessor
            if any((each.id, each.predecessor) == run and (each.invited or each.invites_all) for each in standings):
                self._invitation_until = now + _INVITATION_HOLD_S
            if now >= self._invitation_until or not self._may_accept(own, self.invitation):
                self.invitation = None
        else:
            offer = next((standing for standing in standings if self._may_accept(own, standing)), None)
            self._invited_since = inf if offer is None else min(self._invited_since, now)
            if now >= self._invited_since + _INVITATION_DELAY_S:
                self.invitation = offer
                self._invitation_until = now + _INVITATION_HOLD_S
        if self.invitation is None:
            return own
        return RunStanding("resuming", self.invitation.id, self.invitation.predecessor, settings=own.settings)

    def _may_accept(self, own: RunStanding, offer: RunStanding) -> bool:
        is_invited = tag_of(self._components.table.me.peer) in split_tags(offer.invited)
        if offer.invites_all and (self.invitation is not None or not self._is_held()):
            is_invited = True
        if not is_invited or own.is_bound or own.phase == "serving":
            return False
        is_finished_folder = offer.phase == "resuming" and not offer.is_bound and offer.id in offer.ended
        if self.has_ended(offer.id) and not is_finished_folder:
            return False
        if own.phase == "resuming":  # its checkpoint is from before the start of the inviting run
            is_unreachable = offer.is_bound or offer.phase == "stalled"
            return is_unreachable and offer.predecessor == (own.id or own.predecessor)
        companions = [contact.standing for contact in self._contacts.values() if contact.standing.phase == "waiting"]
        return not any(settings_conflict(waiting, offer) for waiting in (own, *companions))

    def _is_held(self) -> bool:
        """Return whether this peer waits for an opener to start a run."""
        return any(extension.delays_start for extension in self._components.extensions)

    # In a run

    def adopt(self, running: RunDescriptor) -> None:
        """Take the identity of the run that the lobby has started or adopted."""
        if running is self._running:
            return
        self._running = running
        state = decode(running.agreement, State)
        self.size = running.size if state is None else state.size
        run = run_id(running)
        if run and not running.id and running.start:  # an earlier release has resumed the run under a new ID
            self.merge_into(run, self.size)
        elif run != self.lineage.id:
            self.lineage = Lineage(run, running.predecessor)

    def merge_into(self, run: str, size: int) -> None:
        merged = [each for each in (*self.lineage.merged, self.lineage.id) if each and each != run]
        self.lineage = replace(self.lineage, id=run, merged=tuple(merged[-MAX_LISTED_RUNS:]))
        self.size = size

    def larger_run(self) -> RunStanding | None:
        """Return the standing of a linked member of another run, which this peer's run becomes a part of."""
        separation = self._components.separation
        own = separation.own
        linked = [c.standing for c in self._contacts.values() if not c.is_bridge and not separation.is_outdated(c)]
        others = [each for each in linked if each.id and own is not None and each.recipe == own.recipe]
        largest = max(others, key=lambda standing: (standing.size, standing.id), default=None)
        if largest is None or largest.id == self.lineage.id or self.has_ended(largest.id):
            return None
        return largest if not self.lineage.id or (largest.size, largest.id) > (self.size, self.lineage.id) else None

    def describe_member(self, state: State | None, has_majority: bool, now: float) -> RunStanding:
        """Return this peer's standing in its run. `state` is None if the run has no common model."""
        running = self._running
        assert running is not None  # see `adopt`
        self._learn_merged_runs()
        phase = self._phase(state, has_majority, now)
        invited = ""
        if phase == "stalled" and not self.has_ended(self.lineage.id):
            members = (tag_of(member.peer) for member in self._components.table if member.since is not None)
            invited = join_tags(members) if state is None else state.voters
        is_compared = phase in ("alone", "stalled", "ending") or bool(self._components.links.bridges)
        return RunStanding(
            phase,
            self.lineage.id,
            self.lineage.predecessor,
            self.lineage.merged,
            recipe=short_digest(recipe_digest(running), bool(running.agreement) or state is not None),
            size=self.size,
            settings={**running.settings, "common_model": bool(running.agreement)} if is_compared else {},
            invited=invited,
        )

    def _learn_merged_runs(self) -> None:
        merged = set(self.lineage.merged)
        for contact in self._contacts.values():
            if contact.standing.id == self.lineage.id:
                merged.update(contact.standing.merged)
        self.lineage = replace(self.lineage, merged=tuple(sorted(merged)[:MAX_LISTED_RUNS]))

    def _phase(self, state: State | None, has_majority: bool, now: float) -> RunPhase:
        lifecycle, prepared = self._components.lifecycle, self._components.lobby.prepared
        if not self.lineage.id:
            return "unknown"
        if state is not None and state.record is not None:
            return "ended"
        self.is_confirmed = self.is_confirmed or lifecycle.state == "running" or self._has_living_member()
        needs_majority = state is not None and prepared is not None and not prepared.rules.is_open_ended
        has_company = has_majority if needs_majority else self._has_company()
        self._alone_since = inf if has_company else min(self._alone_since, now)
        if self._woken_at is not None and has_company and now >= self._woken_at + _WAKING_S:
            self._woken_at = None
        former_members = (
            c for c in self._contacts.values() if c.is_bridge and self._components.table.get(c.member.peer)
        )
        self._is_left_over |= any(self.lineage.id in contact.standing.ended for contact in former_members)
        if self._woken_at is not None or self._is_left_over or not self.is_confirmed:
            return "stalled"
        if now >= self._alone_since + _LOSS_S:
            return "stalled" if needs_majority else "alone"
        return "ending" if lifecycle.state == "finished" else "training"

    def _has_company(self) -> bool:
        linked = self._components.messenger.connected_members()
        return self.size == 1 or any(member.state in ("lobby", "member") for member in linked)

    def _has_living_member(self) -> bool:
        # A peer may briefly have two connections, of which one still has its standing from the lobby.
        contacts = [contact for contact in self._contacts.values() if not contact.is_bridge]
        living = {c.member.peer for c in contacts if c.standing.phase in (*TRAINING_PHASES, "ending", "unknown")}
        inactive = {contact.member.peer for contact in contacts} - living
        linked = (member for member in self._components.messenger.connected_members() if member.state != "observer")
        return any(member.peer not in inactive for member in linked)


def _keep_latest(runs: dict[str, None], count: int) -> dict[str, None]:
    return runs if len(runs) <= count else dict.fromkeys(list(runs)[-count:])
