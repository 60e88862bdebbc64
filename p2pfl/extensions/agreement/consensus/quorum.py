"""Decides whether enough members of a run are present, and tells the user when the run pauses and continues."""

from p2pfl.events import Told
from p2pfl.extensions.agreement.consensus.notices import State, Tag, blocks_majority, majority_size, split_tags, tag_of
from p2pfl.extensions.agreement.consensus.timing import WaitTimer
from p2pfl.printable import format_names
from p2pfl.protocol.membership.table import is_active
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.participant import Effect, Emit
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.types import PeerId

_DETECTION_S = 15.0  # a member that is not declared dead this long after its link was lost is reachable by others
_SILENT_PINGS = 3  # periods of the failure detector without any message
_REPORT_AFTER_S = 1.0
_MAX_NAMES = 12


class Quorum:
    """The presence of the members, as one peer sees it.

    Attributes:
        members: The record of each known peer, by tag.
        has_majority: Whether a majority of the voters was present at the last `update`.
        pause_reason: Why the run is paused, once that has lasted long enough to be reported. Otherwise empty.
        has_given_up: Whether the peer has stopped waiting for the members that an optional common model needs.
    """

    def __init__(self, components: PeerComponents, rules: ProtocolRules) -> None:
        self._rules = rules
        self._components = components
        self._disconnection_timers: dict[PeerId, WaitTimer] = {}
        self._pause_timer = WaitTimer()
        self.pause_reason = ""
        self.members: dict[Tag, MemberRecord] = {}
        self.has_majority = True
        self.has_given_up = False
        for member in components.table:
            self._on_member_changed(None, member)
        components.table.observers.append(self._on_member_changed)

    def _on_member_changed(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        """Mirror a change of the member table. A newly active member counts as disconnected until it has a link."""
        if new is not None:
            self.members[tag_of(new.peer)] = new
            if is_active(new) and not is_active(old):  # the news may arrive long before a link
                self.on_disconnected(new.peer)
        elif old is not None:
            self.members.pop(tag_of(old.peer), None)
            self._disconnection_timers.pop(old.peer, None)

    def on_disconnected(self, peer: PeerId) -> None:
        """Note that the link to a peer is down, if this peer is supposed to have one."""
        if self._components.overlay.needs_link(peer) and peer != self._components.table.me.peer:
            self._disconnection_timers[peer] = WaitTimer()  # started by the next check of presence, which has the time

    def is_active(self, tag: Tag) -> bool:
        """Return whether the member table lists a peer as alive, and not as an observer."""
        member = self.members.get(tag)
        return is_active(member) and member.state != "observer"

    def is_present(self, tag: Tag, now: float) -> bool:
        """Return whether a member shows no sign of failure. Fast rounds cannot wait until it is declared dead."""
        if not self.is_active(tag):
            return False
        peer = self.members[tag].peer
        is_recently_disconnected = self._is_recently_disconnected(peer, now)
        if self._components.detector.suspects(peer):
            return False
        if is_recently_disconnected:  # the failure detector may not have noticed a failure yet
            return self._components.links.is_connected(peer)
        return True

    def _is_recently_disconnected(self, peer: PeerId, now: float) -> bool:
        """Return whether a peer's link was lost less than `_DETECTION_S` ago, counted from the first such check."""
        timer = self._disconnection_timers.get(peer)
        if timer is None:
            return False
        timer.start_if_stopped(now)  # `on_disconnected` creates the timer, but does not know the time
        return not timer.has_run_for(_DETECTION_S, now)

    def is_any_voter_unresponsive(self, state: State, now: float) -> bool:
        """Return whether a voter shows signs of failure, but has not been declared dead yet."""
        return any(self.is_active(tag) and not self.is_present(tag, now) for tag in split_tags(state.voters))

    def is_majority_present(self, state: State, now: float) -> bool:
        """Return whether more than half of the voters are present."""
        return len(self.voters_missing_for_majority(state, now)) == 0

    def voters_missing_for_majority(self, state: State, now: float) -> list[Tag]:
        """Return an empty list if a majority of the voters is present, or else all absent voters.

        While this peer trains, a voter that has returned is absent until it has been granted a first round, or has
        finished.
        """
        voters = split_tags(state.voters)
        absent = self._absent_voters(voters, now)
        return absent if blocks_majority(len(absent), len(voters)) else []

    def _absent_voters(self, voters: tuple[Tag, ...], now: float) -> list[Tag]:
        """Return the voters that this peer cannot count on. For an isolated peer, these are all others."""
        is_training = self._components.lifecycle.state == "running"
        is_available = self._is_taking_part if is_training else self.is_present
        unavailable = [tag for tag in voters if not is_available(tag, now)]  # also starts the disconnection timers
        if self._is_isolated(now):
            return [tag for tag in voters if tag != tag_of(self._components.table.me.peer)]
        return unavailable

    def _is_isolated(self, now: float) -> bool:
        """Return whether this peer has no links, or has received no message for several ping periods.

        The member table cannot show this: in a large network, a peer learns of most failures only from others.
        """
        components = self._components
        silence_s = now - components.prober.last_message_at
        return not components.links.peers or silence_s > _SILENT_PINGS * components.config.swim.period_s

    @property
    def have_neighbors_exited(self) -> bool:
        """Whether all neighbors in a large network have exited. Detecting the others' exits would take minutes."""
        links = self._components.links
        neighbors = self._components.overlay.needed
        return bool(neighbors) and not links.peers and all(map(links.has_exited, neighbors))

    def _is_admitted(self, tag: Tag) -> bool:
        """Return whether a member has been granted a first round, or has finished the run."""
        member = self.members[tag]
        return member.since is not None or self._components.progress.all_done([member.peer])

    def list_names(self, tags: list[Tag]) -> str:
        """Return a text that lists the members by name."""
        peers = (self.members[tag].peer if tag in self.members else tag for tag in tags)
        return format_names([*map(self._components.table.display_name, peers)], _MAX_NAMES)

    def lacks_senders(self, now: float) -> bool:
        """Return whether rounds remain, but so few members are present that none of them gets a secure sum."""
        rules = self._rules
        lifecycle = self._components.lifecycle
        if not rules.secure or lifecycle.state != "running":
            return False
        is_last_round = lifecycle.round + 1 == rules.exchange_rounds
        if is_last_round:
            return False
        needed = rules.min_senders + 1  # the senders of a sum, and its receiver
        return sum(self._is_taking_part(tag, now) for tag in self.members) < needed

    def _is_taking_part(self, tag: Tag, now: float) -> bool:
        """Return whether a member is present and has been admitted to the run."""
        return self.is_present(tag, now) and self._is_admitted(tag)

    def update(self, state: State, limit_s: float, now: float, *, may_give_up: bool = False) -> list[Effect]:
        """Update the attributes. Return a message if a pause has just begun or ended.

        Args:
            may_give_up: Whether the peer continues after `limit_s`, or at once if the majority has left on purpose.
        """
        absent = self.voters_missing_for_majority(state, now)
        self.has_majority = not absent
        lacks_members = bool(absent) or self.lacks_senders(now)
        self._pause_timer.run_while(lacks_members, now)
        before = (bool(self.pause_reason), self.has_given_up)
        if not (lacks_members and may_give_up):
            self.has_given_up = False
        elif self._pause_timer.has_run_for(limit_s, now) or self._has_majority_left(state):
            self.has_given_up = True
        is_paused = self._pause_timer.has_run_for(_REPORT_AFTER_S, now) and not self.has_given_up
        self.pause_reason = self._describe_pause(state, absent, limit_s, now) if is_paused else ""
        if (is_paused, self.has_given_up) == before:
            return []
        text = self._describe_change(state, now)
        return [Emit(Told(peer=self._components.table.me.peer, text=text, pause=self.pause_reason))]

    def _has_majority_left(self, state: State) -> bool:
        """Return whether so many voters have announced their departure that the others are no majority."""
        voters = split_tags(state.voters)
        departed = [tag for tag in voters if tag in self.members and self.members[tag].state == "left"]
        return blocks_majority(len(departed), len(voters))

    def describe_absence(self, state: State, now: float) -> str:
        """Return whom the run lacks for a common model."""
        if absent := self.voters_missing_for_majority(state, now):
            return f"a majority of the members is gone ({self.list_names(absent)})"
        return f"secure sums need {self._rules.min_senders + 1} members"

    def _describe_pause(self, state: State, absent: list[Tag], limit_s: float, now: float) -> str:
        """Return whom the paused run waits for: the `absent` voters, or else further senders for its secure sums."""
        if absent:
            voter_count = len(split_tags(state.voters))
            need = f"it needs {majority_size(voter_count)} of its {voter_count} members"
            awaited = self.list_names(absent)
        else:
            admitted = [tag for tag, member in self.members.items() if member.since is not None]
            gone = [tag for tag in admitted if not self.is_present(tag, now)]
            need = f"secure sums need {self._rules.min_senders + 1} members"
            awaited = f"{self.list_names(gone)}, or a new member" if gone else "a new member"
        return f"the run is paused, because {need}. Waiting up to {limit_s:g} s for {awaited}"

    def _describe_change(self, state: State, now: float) -> str:
        """Return the message for a pause that has just begun or ended."""
        if self.has_given_up:
            return f"{self.describe_absence(state, now)}, so this peer continues, and keeps its own model"
        if self.pause_reason:
            return f"{self.pause_reason}. Press Ctrl-C to stop waiting and keep this peer's own model."
        if self._components.lifecycle.state == "finished":
            return "enough members are present to end the run"
        return "enough members are present again, and the run continues"

    def find_problem(self, state: State, limit_s: float, now: float) -> str:
        """Return why the peer gives up if the pause has lasted too long, or else an empty string."""
        if not self.pause_reason or now < self._pause_timer.deadline(limit_s):
            return ""
        if absent := self.voters_missing_for_majority(state, now):
            return f"a majority of the members was absent for {limit_s:g} s ({self.list_names(absent)})"
        return (
            f"fewer than the {self._rules.min_senders + 1} members that secure sums need were present for {limit_s:g} s"
        )
