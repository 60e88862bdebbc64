"""Saves and signs the agreed result, and collects the signatures of the other members."""

from collections.abc import Mapping
from functools import partial

from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.board import Board
from p2pfl.extensions.agreement.consensus.notices import Status, Tag, is_majority, split_tags, tag_of
from p2pfl.extensions.agreement.consensus.quorum import Quorum
from p2pfl.extensions.agreement.consensus.timing import WaitTimer
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.runs.records import RunEnd
from p2pfl.protocol.participant import Compute, Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.peer.lifecycle import LINGER_S
from p2pfl.vectors.layout import Vector


class Confirmation:
    """One member's knowledge of who has saved the result. `others` has the other present members.

    Attributes:
        has_save_ended: Whether the attempt to save the model is over.
        is_saved: Whether that attempt has succeeded.
        awaited: The members whose signature this peer waits for.
        is_satisfied: Whether this peer waits for no further signature.
        is_complete: Whether this peer may leave.
    """

    def __init__(self, end: RunEnd, components: PeerComponents, board: Board, quorum: Quorum) -> None:
        self._components = components
        self._board = board
        self._quorum = quorum
        self._me = tag_of(components.table.me.peer)
        self._has_save_started = False
        self._wait_timer = WaitTimer()
        self.end = end
        self.has_save_ended = False
        self.is_saved = False
        self.awaited: list[Tag] = []
        self.is_satisfied = False
        self.is_complete = False

    def save(self, model: Vector, config: AgreementConfig) -> list[Effect]:
        """Save the agreed model, and sign the record if that succeeds. Only the first call has an effect."""
        if self._has_save_started:
            return []
        self._has_save_started = True
        return [Compute(partial(config.record_and_save, model, self.end), self._on_saved)]

    def _on_saved(self, is_saved: bool) -> None:
        """Record whether the model was saved, and sign the result if it was."""
        self.has_save_ended = True
        self.is_saved = is_saved
        if is_saved:
            self.end = self.end.signed_by(self._components.config.member.identity)

    def add_to_status(self, status: Status) -> Status:
        """Return this peer's status with its signature and the progress of the confirmation."""
        signature = b""
        if self.is_saved:
            _key, signature = self.end.signatures[self._me]
        has_save_failed = self.has_save_ended and not self.is_saved
        return replace(status, signature=signature, is_satisfied=self.is_satisfied, cannot_save=has_save_failed)

    def collect(self, others: Mapping[Tag, Status]) -> None:
        """Update `end` with the final members, their names, and the signatures that they have published."""
        known = self._quorum.members
        signatures = {
            tag: (known[tag].key, status.signature)
            for tag, status in self._board.statuses.items()
            if status.signature and status.run == self.end.lineage.id and tag in known
        }
        end = replace(self.end, members=self._final_members(others)).with_signatures(signatures)
        self.end = self._with_missing_names(end)

    def _with_missing_names(self, end: RunEnd) -> RunEnd:
        """Return `end` with names for its unnamed members, as far as the member table knows them."""
        known = self._quorum.members
        unnamed = end.members - end.names.keys()
        new_names = {tag: self._components.table.display_name(known[tag].peer) for tag in unnamed & known.keys()}
        return replace(end, names=end.names | new_names)

    def _final_members(self, others: Mapping[Tag, Status]) -> frozenset[Tag]:
        """Return the members at the end of the run, including those that have left after its last round."""
        in_last_round = self._components.table.view(self._components.lifecycle.round - 1).positions
        members = {*self.end.members, *others, self._me}
        for tag, member in self._quorum.members.items():
            has_left_at_end = member.state == "left" and member.peer in in_last_round
            if member.state == "member" or has_left_at_end:
                members.add(tag)
        return frozenset(members)

    def update_wait(
        self, others: Mapping[Tag, Status], max_wait_s: float, now: float, *, has_just_entered: bool
    ) -> None:
        """Set `is_complete`, which lets this peer leave, once the present members have signed or time is up."""
        self._wait_timer.start_if_stopped(now)
        unable_to_sign = [tag for tag, status in others.items() if status.cannot_save]
        settled = {self._me, *self.end.signatures, *unable_to_sign}
        self.awaited = self._find_awaited(others, settled, has_just_entered=has_just_entered)
        self.is_satisfied = not self.awaited and not self._is_majority_cut_off(settled)
        # This peer's signature is no longer passed on once it leaves, so it stays until nobody waits for a signature.
        are_all_satisfied = self.is_satisfied and all(status.is_satisfied for status in others.values())
        timeout_s = self._timeout_s(others, settled, max_wait_s)
        self.is_complete = are_all_satisfied or self._wait_timer.has_run_for(timeout_s, now)

    def _is_majority_cut_off(self, settled: set[Tag]) -> bool:
        """Return whether a majority of the voters has yet to sign, and may be behind a network partition.

        Such a majority is bound to this result too, so this peer waits for it to reconnect.
        """
        voters = split_tags(self.end.state.voters)
        cut_off = [tag for tag in voters if tag not in settled and self._is_cut_off(tag)]
        return is_majority(len(cut_off), len(voters))

    def _timeout_s(self, others: Mapping[Tag, Status], settled: set[Tag], max_wait_s: float) -> float:
        """Return how long to wait for signatures. Nothing more is expected from the members in `settled`."""
        if self._quorum.have_neighbors_exited:
            return 0.0
        is_anyone_downloading = any(self._may_get_result(others[tag]) for tag in others.keys() - settled)
        return max(LINGER_S, max_wait_s) if is_anyone_downloading else LINGER_S

    def _may_get_result(self, status: Status) -> bool:
        """Return whether a member has entered the run, and has not refused the result."""
        return status.phase != "lobby" and self.end.record.hash not in status.refuses

    def _find_awaited(self, others: Mapping[Tag, Status], settled: set[Tag], *, has_just_entered: bool) -> list[Tag]:
        """Return the members whose signatures may still arrive. Nothing more is expected from those in `settled`."""
        active_voters = [tag for tag in split_tags(self.end.state.voters) if self._quorum.is_active(tag)]
        in_run = {*others, *active_voters}
        # A resumed run can end before all of its members have started again, or while some are still in the lobby.
        known = self._quorum.members
        not_started = [tag for tag in self.end.unsigned if tag not in known] if has_just_entered else []
        in_lobby = {tag for tag in self.end.unsigned if tag in known and known[tag].state == "lobby"}
        return sorted(in_run - settled) + not_started + sorted(in_lobby - in_run - settled)

    def _is_cut_off(self, tag: Tag) -> bool:
        """Return whether a member was declared dead, but may still be running behind a network partition."""
        member = self._quorum.members.get(tag)
        return member is not None and member.state == "dead" and not self._components.links.has_exited(member.peer)
