"""Decides whether enough members of a run are present, and tells the user when the run pauses and continues."""

from math import inf

from p2pfl.events import Told
from p2pfl.extensions.agreement.consensus.notices import State, Tag, split_tags, tag_of
from p2pfl.printable import format_names
from p2pfl.protocol.membership.table import is_active
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.participant import Effect, Emit
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.types import PeerId
from p2pfl.wording import worded

_VERDICT_S = 15.0  # a member that has not been declared dead this long after its link was lost is reachable by others
_SILENT_PINGS = 3  # periods of the failure detector without any message
_REPORT_AFTER_S = 1.0
_MAX_NAMES = 12


class Quorum:
    """The presence of the members, as one peer sees it.

    Attributes:
        members: The record of each known peer, by tag.
        lost_at: The time since which there is no majority, or infinity.
        pause: Why the run is paused, once that has lasted long enough to be reported. Otherwise empty.
    """

    def __init__(self, components: PeerComponents, rules: ProtocolRules) -> None:
        self._rules = rules
        self._components = components
        self._disconnected_at: dict[PeerId, float] = {}  # infinity until `is_present` provides the time
        self._paused_at = inf
        self.pause = ""
        self.members: dict[Tag, MemberRecord] = {}
        self.lost_at = inf
        for member in components.table:
            self._record_change(None, member)
        components.table.observers.append(self._record_change)

    def _record_change(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        if new is not None:
            self.members[tag_of(new.peer)] = new
            if is_active(new) and not is_active(old):  # the news may arrive long before a link
                self.on_disconnected(new.peer)
        elif old is not None:
            self.members.pop(tag_of(old.peer), None)
            self._disconnected_at.pop(old.peer, None)

    def on_disconnected(self, peer: PeerId) -> None:
        if self._components.overlay.needs_link(peer) and peer != self._components.table.me.peer:
            self._disconnected_at[peer] = inf

    def is_active(self, tag: Tag) -> bool:
        member = self.members.get(tag)
        return is_active(member) and member.state != "observer"

    def is_present(self, tag: Tag, now: float) -> bool:
        """Return whether there is no sign that a member has failed. Fast rounds cannot wait for the verdict."""
        if not self.is_active(tag):
            return False
        peer, components = self.members[tag].peer, self._components
        since = self._disconnected_at[peer] = min(now, self._disconnected_at.get(peer, -inf))
        is_cut_off = now < since + _VERDICT_S
        return not components.detector.suspects(peer) and (not is_cut_off or components.links.is_connected(peer))

    def is_in_doubt(self, state: State, now: float) -> bool:
        """Return whether a voter shows signs of failure, but has not been declared dead yet."""
        return any(self.is_active(tag) and not self.is_present(tag, now) for tag in split_tags(state.voters))

    def absent_voters(self, state: State, now: float) -> list[Tag]:
        """Return the absent voters if the others are no majority, or else an empty list.

        While this peer trains, a voter that has returned is absent until it has been granted a first round, or has
        finished.
        """
        voters, is_training = split_tags(state.voters), self._components.lifecycle.state == "running"
        absent = [t for t in voters if not self.is_present(t, now) or (is_training and self._is_unadmitted(t))]
        if self._is_isolated(now):
            absent = [tag for tag in voters if tag != tag_of(self._components.table.me.peer)]
        return absent if 2 * len(absent) >= len(voters) else []

    def _is_isolated(self, now: float) -> bool:
        """Return whether no peer is heard. In a large network, most members are only ever reported dead by others."""
        components = self._components
        silence_s = now - components.prober.last_message_at
        return not components.links.peers or silence_s > _SILENT_PINGS * components.config.swim.period_s

    @property
    def is_last(self) -> bool:
        """Whether all neighbors in a large network have exited. Verdicts on the other members would take minutes."""
        links, neighbors = self._components.links, self._components.overlay.needed
        return bool(neighbors) and not links.peers and all(map(links.has_exited, neighbors))

    def _is_unadmitted(self, tag: Tag) -> bool:
        return self.members[tag].since is None and not self._components.progress.all_done([self.members[tag].peer])

    def names(self, tags: list[Tag]) -> str:
        peers = (self.members[tag].peer if tag in self.members else tag for tag in tags)
        return format_names([*map(self._components.table.display_name, peers)], _MAX_NAMES)

    def lacks_senders(self, now: float) -> bool:
        """Return whether rounds remain, but so few members are present that none of them gets a secure sum."""
        rules, lifecycle = self._rules, self._components.lifecycle
        if not rules.secure or lifecycle.state != "running" or lifecycle.round + 1 == rules.exchange_rounds:
            return False
        return sum(self._is_taking_part(tag, now) for tag in self.members) <= rules.min_senders

    def _is_taking_part(self, tag: Tag, now: float) -> bool:
        return self.is_present(tag, now) and not self._is_unadmitted(tag)

    def update(self, state: State, limit_s: float, now: float) -> list[Effect]:
        """Track `lost_at` and `pause`, and return the messages for the user."""
        absent, voters = self.absent_voters(state, now), len(split_tags(state.voters))
        self.lost_at = min(self.lost_at, now) if absent else inf
        self._paused_at = min(self._paused_at, now) if absent or self.lacks_senders(now) else inf
        was_paused = bool(self.pause)
        if now < self._paused_at + _REPORT_AFTER_S:
            self.pause = ""
        elif absent:
            need = f"it needs {voters // 2 + 1} of its {voters} members"
            self.pause = f"the run is paused, because {need}. Waiting up to {limit_s:g} s for {self.names(absent)}"
        else:
            gone = [tag for tag, m in self.members.items() if m.since is not None and not self.is_present(tag, now)]
            awaited = f"{self.names(gone)}, or a new member" if gone else "a new member"
            need = f"secure sums need {self._rules.min_senders + 1} members"
            self.pause = f"the run is paused, because {need}. Waiting up to {limit_s:g} s for {awaited}"
        if was_paused == bool(self.pause):
            return []
        if self.pause:
            text = f"{self.pause}. " + worded(
                "Press Ctrl-C to save this peer's model and exit.",
                in_loop="Press Ctrl-C to stop waiting. The block then ends normally, and the model keeps its own "
                "weights.",
            )
        elif self._components.lifecycle.state == "finished":
            text = "enough members are present to end the run"
        else:
            text = "enough members are present again, and the run continues"
        return [Emit(Told(peer=self._components.table.me.peer, text=text))]

    def find_problem(self, state: State, limit_s: float, now: float) -> str:
        """Return why the peer gives up if the pause has lasted too long, or else an empty string."""
        if not self.pause or now < self._paused_at + limit_s:
            return ""
        if absent := self.absent_voters(state, now):
            return f"a majority of the members was absent for {limit_s:g} s ({self.names(absent)})"
        return (
            f"fewer than the {self._rules.min_senders + 1} members that secure sums need were present for {limit_s:g} s"
        )
