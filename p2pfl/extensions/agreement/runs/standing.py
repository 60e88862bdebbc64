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
    """Return a digest of what two runs must have in common to merge: settings, model and schema."""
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
        self._has_missed_end = False  # whether a peer has finished this run, and has moved on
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
        own_recent_ends = list(self._memory.ends)[-_RECENT_ENDS:]
        return tuple(dict.fromkeys([*own_recent_ends, *self._relevant_ends]))

    def record_sleep(self, suspended_s: float, now: float) -> None:
        """Note the time at which this peer has woken from a long suspension during a run."""
        if suspended_s >= _MIN_SLEEP_S and self._running is not None:
            self._woken_at = now

    # In the lobby

    def consider_invitations(self, own: RunStanding, now: float) -> RunStanding:
        """Return this peer's standing in the lobby: that of an accepted invitation's run, or else `own`."""
        standings = [contact.standing for contact in self._contacts.values() if not contact.has_other_name]
        if self.invitation is None:
            self._look_for_invitation(own, standings, now)
        else:
            self._renew_invitation(self.invitation, own, standings, now)
        if self.invitation is None:
            return own
        return RunStanding("resuming", self.invitation.id, self.invitation.predecessor, settings=own.settings)

    def _look_for_invitation(self, own: RunStanding, standings: list[RunStanding], now: float) -> None:
        """Accept an invitation to a run once one has been available for `_INVITATION_DELAY_S`."""
        inviter = next((standing for standing in standings if self._may_accept(own, standing)), None)
        self._invited_since = inf if inviter is None else min(self._invited_since, now)
        if now >= self._invited_since + _INVITATION_DELAY_S:
            self.invitation = inviter
            self._invitation_until = now + _INVITATION_HOLD_S

    def _renew_invitation(
        self, invitation: RunStanding, own: RunStanding, standings: list[RunStanding], now: float
    ) -> None:
        """Extend the accepted invitation while its run still invites peers. Drop it once it is expired or invalid."""
        for standing in standings:
            is_same_run = standing.id == invitation.id and standing.predecessor == invitation.predecessor
            if is_same_run and (standing.invited or standing.invites_all):
                self._invitation_until = now + _INVITATION_HOLD_S
        if now >= self._invitation_until or not self._may_accept(own, invitation):
            self.invitation = None

    def _is_invited_by(self, inviter: RunStanding) -> bool:
        """Return whether a peer invites this one. A peer whose start is held takes no new invitation to all."""
        if inviter.invites_all and (self.invitation is not None or not self._is_held()):
            return True
        return tag_of(self._components.table.me.peer) in split_tags(inviter.invited)

    def _may_accept(self, own: RunStanding, inviter: RunStanding) -> bool:
        """Return whether this waiting peer is invited to another peer's run, and is free and fit to join it."""
        if not self._is_invited_by(inviter) or own.is_bound or own.phase == "serving":
            return False
        is_finished_folder = inviter.phase == "resuming" and not inviter.is_bound and inviter.id in inviter.ended
        if self.has_ended(inviter.id) and not is_finished_folder:
            return False
        if own.phase == "resuming":  # its checkpoint is from before the start of the inviting run
            is_unreachable = inviter.is_bound or inviter.phase == "stalled"
            return is_unreachable and inviter.predecessor == (own.id or own.predecessor)
        companions = [contact.standing for contact in self._contacts.values() if contact.standing.phase == "waiting"]
        return not any(settings_conflict(waiting, inviter) for waiting in (own, *companions))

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
        """Take the ID and size of another run, and remember the previous ID as merged into it."""
        merged = [each for each in (*self.lineage.merged, self.lineage.id) if each and each != run]
        self.lineage = replace(self.lineage, id=run, merged=tuple(merged[-MAX_LISTED_RUNS:]))
        self.size = size

    def larger_run(self) -> RunStanding | None:
        """Return the standing of a linked member of another run, which this peer's run becomes a part of."""
        separation = self._components.separation
        own = separation.own
        if own is None:
            return None
        linked = [contact for contact in self._contacts.values() if not contact.is_bridge]
        standings = [contact.standing for contact in linked if not separation.is_outdated(contact)]
        others = [standing for standing in standings if standing.id and standing.recipe == own.recipe]
        largest = max(others, key=lambda standing: (standing.size, standing.id), default=None)
        if largest is None or largest.id == self.lineage.id or self.has_ended(largest.id):
            return None
        is_larger = (largest.size, largest.id) > (self.size, self.lineage.id)
        return largest if is_larger or not self.lineage.id else None

    def describe_member(self, state: State | None, has_majority: bool, now: float) -> RunStanding:
        """Return this peer's standing in its run. `state` is None if the run has no common model."""
        running = self._running
        assert running is not None  # see `adopt`
        self._learn_merged_runs()
        phase = self._update_phase(state, has_majority, now)
        invited = ""
        if phase == "stalled" and not self.has_ended(self.lineage.id):
            members = (tag_of(member.peer) for member in self._components.table if member.since is not None)
            invited = join_tags(members) if state is None else state.voters
        includes_settings = phase in ("alone", "stalled", "ending") or bool(self._components.links.bridges)
        return RunStanding(
            phase,
            self.lineage.id,
            self.lineage.predecessor,
            self.lineage.merged,
            recipe=short_digest(recipe_digest(running), bool(running.agreement) or state is not None),
            size=self.size,
            settings={**running.settings, "common_model": bool(running.agreement)} if includes_settings else {},
            invited=invited,
        )

    def _learn_merged_runs(self) -> None:
        """Add the merged runs that other members of this run report to this peer's lineage."""
        merged = set(self.lineage.merged)
        for contact in self._contacts.values():
            if contact.standing.id == self.lineage.id:
                merged.update(contact.standing.merged)
        self.lineage = replace(self.lineage, merged=tuple(sorted(merged)[:MAX_LISTED_RUNS]))

    def _update_phase(self, state: State | None, has_majority: bool, now: float) -> RunPhase:
        """Track whether this peer is in touch with its run, and return the resulting phase. See `RunStanding`."""
        lifecycle = self._components.lifecycle
        prepared = self._components.lobby.prepared
        if not self.lineage.id:
            return "unknown"
        if state is not None and state.record is not None:
            return "ended"
        self.is_confirmed = self.is_confirmed or lifecycle.state == "running" or self._has_active_member()
        needs_majority = state is not None and prepared is not None and not prepared.rules.is_open_ended
        has_company = has_majority if needs_majority else self._has_company()
        self._alone_since = inf if has_company else min(self._alone_since, now)
        if self._woken_at is not None and has_company and now >= self._woken_at + _WAKING_S:
            self._woken_at = None
        self._has_missed_end |= self._has_member_moved_on()
        has_just_woken = self._woken_at is not None
        if has_just_woken or self._has_missed_end or not self.is_confirmed:
            return "stalled"
        if now >= self._alone_since + _LOSS_S:
            return "stalled" if needs_majority else "alone"
        return "ending" if lifecycle.state == "finished" else "training"

    def _has_member_moved_on(self) -> bool:
        """Return whether a former member, which is now outside this run, reports that the run has ended."""
        for contact in self._contacts.values():
            is_former_member = contact.is_bridge and self._components.table.get(contact.member.peer) is not None
            if is_former_member and self.lineage.id in contact.standing.ended:
                return True
        return False

    def _has_company(self) -> bool:
        """Return whether another member is connected, or the run was started by a single peer."""
        linked = self._components.messenger.connected_members()
        return self.size == 1 or any(member.state in ("lobby", "member") for member in linked)

    def _has_active_member(self) -> bool:
        """Return whether a connected member is active in the run. One that publishes no standing counts as active."""
        # A peer may briefly have two connections, of which one still has its standing from the lobby.
        contacts = [contact for contact in self._contacts.values() if not contact.is_bridge]
        active_phases = (*TRAINING_PHASES, "ending", "unknown")
        active = {contact.member.peer for contact in contacts if contact.standing.phase in active_phases}
        inactive = {contact.member.peer for contact in contacts} - active
        linked = (member for member in self._components.messenger.connected_members() if member.state != "observer")
        return any(member.peer not in inactive for member in linked)


def _keep_latest(runs: dict[str, None], count: int) -> dict[str, None]:
    """Return the last `count` entries of an ordered set of run IDs."""
    return runs if len(runs) <= count else dict.fromkeys(list(runs)[-count:])
