"""Compares what the loops' weights mean, and refuses a loop that differs from one that was there no later."""

from contextlib import suppress

import msgspec

from p2pfl.errors import ModelError
from p2pfl.printable import printable
from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.loop_roster import LoopRoster
from p2pfl.protocol.membership.notices import MEANING_TOPIC
from p2pfl.protocol.membership.table import is_active
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.types import PeerId

_ADVICE = (
    "An average of their weights would be useless. Give all sites the same classes in the same order (a dataset's "
    "class_to_idx states them), the same configuration, and the same pretrained files. If those files lack a frozen "
    "layer, set the same seed before loading them. If these are different experiments, give each its own run_name."
)


class MeaningExchange(ProtocolExtension):
    """The protocol part that publishes `LoopRoster.meaning`, and sets `LoopRoster.refusal`."""

    def __init__(self, roster: LoopRoster, components: PeerComponents) -> None:
        self._roster = roster
        self._components = components
        self._meanings: dict[PeerId, tuple[MemberRecord, dict[str, str]]] = {}  # they stay when their authors depart
        self._has_news = False
        components.notices.subscribe(MEANING_TOPIC, self._on_notice)
        components.table.observers.append(self._on_member_changed)

    def _on_notice(self, author: PeerId, body: bytes, now: float) -> list[Effect]:
        member = self._components.table.get(author)
        if member is not None:
            with suppress(msgspec.DecodeError, UnicodeDecodeError):
                self._meanings[author] = (member, msgspec.msgpack.decode(body, type=dict[str, str]))
                self._has_news = True
        return []

    def _on_member_changed(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        self._has_news = True

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        components = self._components
        if components.lifecycle.state == "left":
            return effects
        roster = self._roster
        own = roster.meaning
        is_new = own != roster.compared_meaning
        if is_new:
            components.notices.post(MEANING_TOPIC, msgspec.msgpack.encode(own))
            effects = effects + components.gossip.flush()
        if is_new or self._has_news:
            self._has_news = False
            roster.refusal = roster.refusal or self._find_refusal(own)
            roster.compared_meaning = own
        if is_new or roster.refusal:
            roster.wake_loop()
        return effects

    def _find_refusal(self, own: dict[str, str]) -> ModelError | None:
        differences = []
        for peer, (member, other) in sorted(self._meanings.items()):
            field = next((field for field, value in own.items() if other.get(field, value) != value), "")
            if field and self._was_there_first(peer):
                differences.append(f"{field} is {own[field]} at this site, but {other[field]} at {member.name}")
        other_members = len(self._components.table) - 1
        if not differences or (self._roster.is_robust and 2 * len(differences) <= other_members):
            return None
        return ModelError(printable(f"{differences[0]}. {_ADVICE}"))

    def _was_there_first(self, peer: PeerId) -> bool:
        """Return whether a peer has entered the run no later than this one, or is present while this one waits."""
        table = self._components.table
        member = table.get(peer)
        if member is None or member.exchange != self._meanings[peer][0].exchange:  # it has restarted
            return False
        if table.me.since is None:
            return is_active(member)
        return member.since is not None and member.since <= table.me.since
