"""Works out this peer's standing: which run it belongs to, whether that run is alive, and who may join it."""

from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.notices import State, decode, join_tags, short_digest, split_tags, tag_of
from p2pfl.extensions.agreement.consensus.timing import LONG_AGO, WaitTimer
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
_MAX_HEARD_ENDS = MAX_LISTED_RUNS**2
_RECENT_ENDS = 8  # stated in every hello


def recipe_digest(running: RunDescriptor) -> str:
    """Return a digest of what two runs must have in common to merge: settings, model and schema."""
    return short_digest(running.fingerprint, running.layout, running.frozen, running.meaning)


class StandingTracker:
    """The identity of one peer's run, and what the peer has observed about it.

    Attributes:
        lineage: The run that the peer is in or resumes.
        size: The number of initial members of that run.
        invitation: The standing of the resuming or stalled peer whose run this peer has decided to join.
        is_known_alive: Whether the run is known to have been alive when this peer entered it.
    """

    def __init__(self, components: PeerComponents, memory: RunMemory, lineage: Lineage) -> None:
        self._components = components
        self._contacts = components.separation.contacts
        self._memory = memory
        self._running: RunDescriptor | None = None
        self._heard_ends: dict[str, None] = {}  # oldest first
        self._relevant_ends: dict[str, None] = {}  # the ended runs that contacts were still in
        self._invitation_timer = WaitTimer()  # runs while an acceptable invitation is available
        self._invitation_until = LONG_AGO
        self._woken_at: float | None = None  # None once the peer has found its members again
        self._alone_timer = WaitTimer()
        self._has_missed_end = False  # whether a peer has finished this run, and has moved on
        self.lineage = lineage
        self.size = 0
        self.invitation: RunStanding | None = None
        self.is_known_alive = False

    def has_ended(self, run: str) -> bool:
        """Return whether this peer has recorded the end of a run, or has heard of it."""
        return run in self._memory.ends or run in self._heard_ends

    def update_ended_runs(self) -> tuple[str, ...]:
        """Learn which runs the contacts know to have ended, and return the ended runs that this peer announces.

        These are its own latest runs, and those that a contact was still in. The dicts serve as ordered sets.
        """
        standings = [contact.standing for contact in self._contacts.values()]
        for standing in standings:
            self._heard_ends |= dict.fromkeys(run for run in standing.ended if run)
        self._heard_ends = _keep_latest(self._heard_ends, _MAX_HEARD_ENDS)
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
        self._invitation_timer.run_while(inviter is not None, now)
        if self._invitation_timer.has_run_for(_INVITATION_DELAY_S, now):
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
        """Return whether a peer invites this one, by name or with an open invitation."""
        has_accepted = self.invitation is not None
        # A peer whose start is delayed waits for a particular run, so it ignores new open invitations.
        if inviter.invites_all and (has_accepted or not self._is_start_delayed()):
            return True
        return tag_of(self._components.table.me.peer) in split_tags(inviter.invited)

    def _may_accept(self, own: RunStanding, inviter: RunStanding) -> bool:
        """Return whether this waiting peer is invited to another peer's run, and is free and fit to join it."""
        is_tied_to_own_run = own.is_bound or own.phase == "serving"
        if not self._is_invited_by(inviter) or is_tied_to_own_run:
            return False
        if self.has_ended(inviter.id) and not _trains_after_end(inviter):
            return False
        if own.phase == "resuming":
            return _may_join_from_checkpoint(own, inviter)
        companions = [contact.standing for contact in self._contacts.values() if contact.standing.phase == "waiting"]
        return not any(settings_conflict(waiting, inviter) for waiting in (own, *companions))

    def _is_start_delayed(self) -> bool:
        """Return whether any extension keeps this peer from starting a run, as with `--hold`."""
        return any(extension.delays_start for extension in self._components.extensions)

    # In a run

    def adopt(self, running: RunDescriptor) -> None:
        """Take the identity of the run that the lobby has started or adopted."""
        if running is self._running:
            return
        self._running = running
        state = decode(running.agreement, State)
        self.size = running.size if state is None else state.size
        run = running.id
        if run != self.lineage.id:
            self.lineage = Lineage(run, running.predecessor)

    def merge_into(self, run: str, size: int) -> None:
        """Take the ID and size of another run, and remember the previous ID as merged into it."""
        merged = [each for each in (*self.lineage.merged, self.lineage.id) if each and each != run]
        self.lineage = replace(self.lineage, id=run, merged=tuple(merged[-MAX_LISTED_RUNS:]))
        self.size = size

    def larger_run(self) -> RunStanding | None:
        """Return the standing of the largest linked run with the same recipe, if this peer's run should merge into it.

        The higher ID breaks a tie in size. A run without an ID merges into a run of any size.
        """
        own = self._components.separation.own
        if own is None:
            return None
        mergeable = [standing for standing in self._member_standings() if standing.id and standing.recipe == own.recipe]
        largest = max(mergeable, key=lambda standing: (standing.size, standing.id), default=None)
        if largest is None or largest.id == self.lineage.id or self.has_ended(largest.id):
            return None
        is_larger = (largest.size, largest.id) > (self.size, self.lineage.id)
        return largest if is_larger or not self.lineage.id else None

    def _member_standings(self) -> list[RunStanding]:
        """Return the up-to-date standings of the peers that are linked as members, and not kept apart by a bridge."""
        members = [contact for contact in self._contacts.values() if not contact.is_bridge]
        return [contact.standing for contact in members if not self._components.separation.is_outdated(contact)]

    def describe_member(self, state: State | None, has_majority: bool, now: float) -> RunStanding:
        """Return this peer's standing in its run. `state` is None if the run has no common model."""
        running = self._running
        assert running is not None  # see `adopt`
        self._learn_merged_runs()
        phase = self._update_phase(state, has_majority, now)
        awaits_members = phase == "stalled" and not self.has_ended(self.lineage.id)
        invited = self._member_tags(state) if awaits_members else ""  # they may return even without a checkpoint
        has_common_model = bool(running.agreement) or state is not None
        # The settings are only sent when a peer outside the run may compare them with its own.
        includes_settings = phase in ("alone", "stalled", "ending") or bool(self._components.links.bridges)
        return RunStanding(
            phase,
            self.lineage.id,
            self.lineage.predecessor,
            self.lineage.merged,
            recipe=short_digest(recipe_digest(running), has_common_model),
            size=self.size,
            settings={**running.settings, "common_model": bool(running.agreement)} if includes_settings else {},
            invited=invited,
        )

    def _member_tags(self, state: State | None) -> str:
        """Return the joined tags of the run's voters or, without a common model, of all peers that have joined it."""
        if state is not None:
            return state.voters
        return join_tags(tag_of(member.peer) for member in self._components.table if member.since is not None)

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
        self.is_known_alive = self.is_known_alive or lifecycle.state == "running" or self._has_active_member()
        members_finish_together = prepared is not None and not prepared.rules.is_open_ended
        needs_majority = state is not None and members_finish_together and not state.is_optional
        has_company = has_majority if needs_majority else self._has_company()
        self._alone_timer.run_while(not has_company, now)
        self._update_signs_of_missed_end(has_company, now)
        if self._may_have_missed_end():
            return "stalled"
        if self._alone_timer.has_run_for(_LOSS_S, now):
            return "stalled" if needs_majority else "alone"
        return "ending" if lifecycle.state == "finished" else "training"

    def _update_signs_of_missed_end(self, has_company: bool, now: float) -> None:
        """Forget a suspension of this process that its links have survived, and note if a member reports the end."""
        if self._woken_at is not None and has_company and now >= self._woken_at + _WAKING_S:
            self._woken_at = None
        if self._has_member_moved_on():
            self._has_missed_end = True

    def _may_have_missed_end(self) -> bool:
        """Return whether the run may have ended without this peer."""
        was_just_suspended = self._woken_at is not None
        return was_just_suspended or self._has_missed_end or not self.is_known_alive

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
        with_standing = {contact.member.peer for contact in contacts}
        linked = {
            member.peer for member in self._components.messenger.connected_members() if member.state != "observer"
        }
        without_standing = linked - with_standing
        return bool(linked & active or without_standing)


def _may_join_from_checkpoint(own: RunStanding, inviter: RunStanding) -> bool:
    """Return whether the inviter's run continues the run of this peer's checkpoint, and waits for members."""
    checkpoint_run = own.id or own.predecessor  # a peer that has left that run lists it as its predecessor
    if inviter.predecessor != checkpoint_run:
        return False
    awaits_common_model = inviter.is_bound
    return awaits_common_model or inviter.phase == "stalled"


def _trains_after_end(standing: RunStanding) -> bool:
    """Return whether a peer resumes a run that it knows to have ended, and is free to start a new run from it."""
    awaits_common_model = standing.is_bound
    return standing.phase == "resuming" and standing.id in standing.ended and not awaits_common_model


def _keep_latest(runs: dict[str, None], count: int) -> dict[str, None]:
    """Return the last `count` entries of an ordered set of run IDs."""
    return runs if len(runs) <= count else dict.fromkeys(list(runs)[-count:])
