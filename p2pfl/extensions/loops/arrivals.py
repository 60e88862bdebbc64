"""Tells the user of a loop whose weights start the run, who joins it, and who may run another experiment."""

from collections.abc import Mapping

from p2pfl.events import Told, Warned
from p2pfl.printable import format_names
from p2pfl.protocol.loop_roster import LoopNotice, LoopRoster
from p2pfl.protocol.messages import RunDescriptor
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.prepared import Prepared
from p2pfl.types import PeerId

_APART_ADVICE = "If that is another experiment, stop it, and give each experiment its own run_name."
_OFFER_ADVICE = "To start the run from them, for example from a checkpoint, pass share_init=True on this peer only."
_MAX_NAMES = 12


class Arrivals:
    """The messages about the members of a run. Equal run names are the users' statement that loops belong together."""

    def __init__(self, components: PeerComponents, roster: LoopRoster) -> None:
        self._table = components.table
        self._me = components.table.me.peer
        self._roster = roster
        self._has_run_name = roster.own.experiment is None
        self._first_rounds: dict[PeerId, int] = {}
        self._reported: set[tuple[PeerId, str]] = set()
        self._has_surplus = False  # whether the run has started with more members than it needs

    def describe_start(self, prepared: Prepared, running: RunDescriptor) -> list[Told | Warned]:
        """Return the messages for a peer that enters a run."""
        self._first_rounds = {member.peer: member.since for member in self._table if member.since is not None}
        if self._table.me.since != running.start:
            return [self._describe_late_start()]
        self._has_surplus = running.size > prepared.rules.min_peers
        if running.init_drawn:
            return []  # the extension for initial weights reports it
        messages: list[Told | Warned] = []
        owner = self._table.display_name(running.init_from or self._table.view(running.start).members[0].peer)
        if not running.init_from:  # otherwise, the extension for initial weights reports it
            messages.append(Told(peer=self._me, text=f"the run starts from the weights of {owner}"))
        if prepared.has_start_of(running):
            return messages
        text = f"this peer's weights are replaced by those of {owner}."
        if self._roster.shares_init or not running.init_from:
            text += f" {_OFFER_ADVICE}"
        else:
            text += " That peer has offered its weights with share_init=True."
        kind = Warned if self._roster.shares_init else Told
        return [*messages, kind(peer=self._me, text=text)]

    def _describe_late_start(self) -> Told | Warned:
        names = [self._table.display_name(m.peer) for m in self._table if m.state == "member" and m.peer != self._me]
        text = (
            f"this peer joins the run in progress of {format_names(names, _MAX_NAMES)}, whose weights replace its "
            "own. To make a run wait for all sites, set min_peers."
        )
        if not self._has_run_name:
            advice = "If that run is another experiment, stop this script, and give each experiment its own run_name."
            return Warned(peer=self._me, text=f"{text} {advice}")
        return Warned(peer=self._me, text=text) if self._roster.shares_init else Told(peer=self._me, text=text)

    def describe_changes(self, own: LoopNotice, notices: Mapping[PeerId, LoopNotice]) -> list[Told | Warned]:
        """Return the messages about members that have not been reported yet."""
        messages: list[Told | Warned] = []
        for member in self._table:
            if member.peer == self._me or member.since is None or member.state != "member":
                continue
            name = self._table.display_name(member.peer)
            earlier = self._first_rounds.get(member.peer)
            self._first_rounds[member.peer] = member.since
            if member.since not in (0, earlier):
                messages.append(self._describe_join(name, member.since, is_new=earlier is None))
            notice = notices.get(member.peer)
            doubt = "" if notice is None else self._find_doubt(own, notice)
            if doubt and (member.peer, doubt) not in self._reported:
                self._reported.add((member.peer, doubt))
                messages.append(Warned(peer=self._me, text=f"{name} is in this run, but {doubt}. {_APART_ADVICE}"))
        return messages

    def _describe_join(self, name: str, round: int, *, is_new: bool) -> Told | Warned:
        text = f"{name} joins the run in round {round + 1}"
        if is_new and not self._has_run_name:
            return Warned(peer=self._me, text=f"{text}. p2pfl cannot tell what it trains. {_APART_ADVICE}")
        return Told(peer=self._me, text=text)

    def _find_doubt(self, own: LoopNotice, other: LoopNotice) -> str:
        """Return a sign that a member runs another experiment, or an empty string."""
        if self._has_run_name:
            return ""
        if other.block != own.block:
            return f"its script is in block {other.block + 1} of p2pfl.gossip, and this one in block {own.block + 1}"
        if other.run and own.run and other.run != own.run:
            return "it has started in a separate run"
        if self._has_surplus and other.experiment != own.experiment:
            return "it has another script or optimizer, and the run has more members than min_peers"
        return ""
