"""Lets one member, the opener, start and end a run, and deals each member a partition of the data.

Both work through one notice per member, so that a peer learns the number of partitions and the hold together. Of the
peers that claim to be the opener, one that a member already follows wins, and otherwise the first to have started. The
run's description then names the opener, so no later claim counts.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Annotated

import msgspec

from p2pfl.events import Told
from p2pfl.limits import MAX_MEMBERS
from p2pfl.printable import format_names
from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.membership.table import display_names
from p2pfl.protocol.messages import ID_PREFIX_CHARS, MemberRecord, Milliseconds, ModelReady, RunDescriptor
from p2pfl.protocol.participant import Effect, Emit, Mix, Prepare, TrainRound
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.prepared import Prepared
from p2pfl.seeds import derive_seed
from p2pfl.types import PeerId, RunOrder, RunStatus, is_index

RUN_TOPIC = "run"
SCORES, WAITING = "scores", "waiting for scores"  # topics on the notice board
_POLL_INTERVAL_S = 0.25
_SPREAD_S = 1.5  # time allowed for a claim or an order to reach the other members
_MAX_SPREAD_S = 10.0  # the same while a member has not answered; the opener's order is dropped when the opener leaves
_MAX_ABSENT = 200  # so that the opener's notice stays within the size limit
_MAX_NAMES = 40  # in one message


class _RunNotice(msgspec.Struct, array_like=True):
    started_ms: Milliseconds
    order: RunOrder = ""  # empty unless the author claims to be the opener
    parts: Annotated[int, msgspec.Meta(ge=0, le=MAX_MEMBERS)] = 0  # the number of partitions, or 0 if unknown
    part: int = 0  # the claimed partition: 1-based, or 0 for none
    is_resumed: bool = False  # whether the author's checkpoint names a partition
    is_settled: bool = False  # whether no stronger claim to the partition has arrived in time
    has_run: bool = False  # whether the author has found a run, and no longer changes its partition
    is_followed: bool = False  # whether another member has accepted the author as the opener
    opener: PeerId = ""  # the member that the author follows
    heard: RunOrder = ""  # that member's last order, which outlasts its notice
    is_ready: bool = False  # whether the author has built its model
    absent: dict[int, str] = {}  # from the opener: the partitions of departed members, with the start of their IDs


@dataclass(frozen=True)
class RunRole:
    """A peer's part in opening a run and in dealing its partitions."""

    holds: bool = False  # whether the peer opens the run
    deals_part: bool = False  # whether the peer is dealt a partition of the data
    part: int = 0  # the 1-based partition that it prefers, or 0
    parts: int = 0  # the number of partitions that its user stated, or 0


class RunControl(ProtocolExtension):
    """An extension that exchanges the notices on a run, and applies them to the lobby and the lifecycle."""

    def __init__(self, role: RunRole, components: PeerComponents) -> None:
        self._role, self._components = role, components
        self._lobby, self._lifecycle = components.lobby, components.lifecycle
        self._me = components.table.me.peer
        order: RunOrder = "held" if role.holds else ""
        started_ms = components.config.member.started_ms
        self._own = _RunNotice(started_ms, order, role.parts, role.part, is_resumed=bool(role.part))
        self._request: Prepare | None = None  # the lobby's last request for a model
        self._holders: dict[int, PeerId] = {}  # the last member that has trained on each partition
        self._claimed_at = self._report_at = self._ended_at = inf
        self.deadline = -inf if role.holds or role.deals_part else None  # None until some member posts a notice
        self.part: tuple[int, int] | None = None  # the dealt partition and the number of partitions, once settled
        self.status = RunStatus()
        components.notices.subscribe(RUN_TOPIC, self._on_notice)

    def _on_notice(self, author: PeerId, body: bytes, now: float) -> list[Effect]:
        if self.deadline is None or ((notice := _decode(body)) and notice.order):  # an update visits every member
            self.deadline = now
        return []

    def give_order(self, order: RunOrder) -> None:
        """Start or end the run at the next poll, if this peer is the opener. May be called from any thread."""
        if self._own.order in ("held", "started"):
            self._own.order = order

    def on_model_built(self, prepared: Prepared) -> Prepared | None:
        return prepared if prepared.part == self.part else None

    def describe_run(self, running: RunDescriptor, members: Mapping[PeerId, ModelReady]) -> RunDescriptor:
        return msgspec.structs.replace(running, opener=self._own.opener)

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        """Act on the members' notices if that is due, and return an event's effects without those that must wait."""
        if self.deadline is None or self._lifecycle.state == "left":
            return effects
        before = self.part
        effects = effects + (self._update(now) if now >= self.deadline else [])
        if self._role.deals_part:
            requests = [effect for effect in effects if isinstance(effect, Prepare)]
            effects = [effect for effect in effects if not isinstance(effect, Prepare)]
            self._request = requests[-1] if requests else self._request
            if self.part and self._request and (requests or self.part != before):
                effects.append(replace(self._request, part=self.part))
        return [effect for effect in effects if not self._is_withheld(effect)]

    def _is_withheld(self, effect: Effect) -> bool:
        # While the members leave one by one, further rounds would fit each model to its own data.
        return self._own.heard == "ended" and isinstance(effect, TrainRound | Mix)

    def _update(self, now: float) -> list[Effect]:
        """Follow the opener, claim a partition, post this peer's notice, and hold or release the lobby."""
        own = self._own
        self.deadline = now + _POLL_INTERVAL_S
        members = {member.peer: member for member in self._components.table if member.state in ("lobby", "member")}
        notices = self._read_notices()
        is_unheard = own.order and any(notice.heard != "ended" for notice in notices.values())
        spread_s = _MAX_SPREAD_S if is_unheard else _SPREAD_S
        if now >= self._ended_at + spread_s:
            return self._lifecycle.end_early(now)

        texts: list[str] = []
        if own.heard != "ended":
            texts += self._follow_opener(notices, now)
        own.has_run = self._lobby.running is not None and (own.is_settled or not self._role.deals_part)
        if self._role.deals_part and not own.has_run:
            error = self._claim_part(notices, members, now)
            if error:
                return self._lifecycle.fail(error)
            texts += self._apply_claim()
        texts += self._track_holders(notices)
        own.is_ready = own.has_run or self._lobby.prepared is not None
        self._components.notices.post(RUN_TOPIC, msgspec.msgpack.encode(own))
        self.status = self._compute_status(notices, members)
        texts += self._report_waiting(notices, now)
        effects: list[Effect] = [Emit(Told(peer=self._me, text=text)) for text in texts]
        return effects + self._update_hold(notices, now)

    def _read_notices(self) -> dict[PeerId, _RunNotice]:
        """Return the valid notices by author, including this peer's."""
        notices = {}
        for peer, body in self._components.notices.bodies(RUN_TOPIC).items():
            notice = _decode(body)
            if notice is not None:
                notices[peer] = notice
        notices[self._me] = self._own
        return notices

    def _apply_claim(self) -> list[str]:
        """Train on the claimed partition only while the claim is settled, and return a message about a new one."""
        own = self._own
        part = (own.part, own.parts) if own.is_settled else None
        if part == self.part:
            return []
        self.part = part
        self._lobby.discard_model()
        if part is None:
            return []
        return [f"this peer trains on partition {own.part}/{own.parts} of the data"]

    def _report_waiting(self, notices: dict[PeerId, _RunNotice], now: float) -> list[str]:
        """Update `waiting_reason`, and return it once, when it has become stable."""
        reason = self._waiting_reason(has_opener=any(notice.order for notice in notices.values()))
        if reason != self.waiting_reason:
            self.waiting_reason = reason
            self._report_at = now + _SPREAD_S
        if not reason or now < self._report_at:
            return []
        self._report_at = inf
        return [reason]

    def _follow_opener(self, notices: dict[PeerId, _RunNotice], now: float) -> list[str]:
        """Determine the opener and its last order, and return messages about what has changed."""
        own = self._own
        before = self._own.heard
        running = self._lobby.running
        if running is not None:  # it names no opener if its starter had not received the opener's notice
            own.opener = running.opener or (own.opener if self._components.table.me.since == running.start else "")
            own.heard = "started" if own.opener else ""
        else:
            # A claimant that a member already follows wins, and otherwise the first to have started.
            claimants = [peer for peer, notice in notices.items() if notice.order]
            if claimants:
                own.opener = min(
                    claimants, key=lambda peer: (not notices[peer].is_followed, notices[peer].started_ms, peer)
                )

        order = notices[own.opener].order if own.opener in notices else ""
        if order == "ended" or (order and running is None):
            own.heard = order
            self._ended_at = now if order == "ended" else inf

        name = self._components.disseminator.display_name(own.opener) if own.opener else ""
        if own.order and own.opener != self._me:  # this peer's own claim has lost
            own.order = ""
            cause = f"{name} has opened the run" if name else "the run has already started"
            return [f"{cause}, so this peer cannot start or end it. To open a separate run, add --run NAME."]
        own.is_followed |= any(notice.opener == self._me for notice in notices.values() if notice is not own)
        if own.heard in (before, "", "held"):
            return []
        return [f"{name} has {own.heard} the run"]

    def _claim_part(self, notices: dict[PeerId, _RunNotice], members: dict[PeerId, MemberRecord], now: float) -> str:
        """Update this peer's claim, settle it once it has lasted, and return an error message if it cannot succeed."""
        own = self._own
        part, parts = _choose_partition(self._me, notices, members)
        has_company = len(members) > 1 or own.order or self._lifecycle.settings.get("min_peers") == 1
        # A resumed peer needs its model even while it is alone, to fetch or serve the result of its run.
        may_claim = own.is_settled or has_company or own.is_resumed
        is_waiting = not may_claim if parts else self._lobby.running is None
        if is_waiting or (part, parts) != (own.part, own.parts):
            own.part = part
            own.parts = parts
            own.is_settled = False
            self._claimed_at = inf
        self._claimed_at = inf if is_waiting else min(self._claimed_at, now)

        # Leave time for a stronger claim to arrive.
        lacks_notice = any(peer not in notices and not is_index(member.seat) for peer, member in members.items())
        delay_s = _MAX_SPREAD_S if lacks_notice or not parts else _SPREAD_S
        if now < self._claimed_at + delay_s:
            return ""

        if not parts:
            return "the run has started, and no member states the number of partitions. Pass --part I/N, or --data."
        if self._role.parts not in (0, parts):
            return f"the run has {parts} partitions, not {self._role.parts}. Pass --part auto without a number."
        own.is_settled = part > 0
        advice = f"Wait until a member leaves, or open a new run with more, such as --part auto/{2 * parts}."
        return "" if part else f"all {parts} partitions of the data are taken. {advice}"

    def _track_holders(self, notices: dict[PeerId, _RunNotice]) -> list[str]:
        """Remember the partitions of members that may return, and report a member that shares this peer's."""
        own, texts = self._own, []
        holders = {
            peer: notice.part for peer, notice in notices.items() if notice.has_run and 0 < notice.part <= own.parts
        }
        for part, peer in {part: peer for peer, part in holders.items() if peer != self._me}.items():
            if self._holders.get(part) != peer and part == holders.get(self._me):
                name = self._components.disseminator.display_name(peer)
                texts.append(f"{name} trains on the same partition as this peer")
            self._holders[part] = peer
        absent = [(part, peer[:ID_PREFIX_CHARS]) for part, peer in self._holders.items() if peer not in notices]
        own.absent = dict(absent[:_MAX_ABSENT]) if own.order else {}
        return texts

    def _update_hold(self, notices: dict[PeerId, _RunNotice], now: float) -> list[Effect]:
        """Hold the lobby until the opener's order and while two peers have the same partition, and then release it."""
        lobby, was_held = self._lobby, self.delays_start
        parts = [notice.part for notice in notices.values() if notice.is_settled]
        self.delays_start = self.status.state in ("held", "ended") or len(set(parts)) < len(parts)
        if self.delays_start or not was_held or lobby.prepared is None or lobby.running is not None:
            return []
        ready = lobby.ready_message(lobby.prepared)  # see `_is_withheld`
        return [*self._components.messenger.broadcast(ready), *self._components.starter.update_lobby(now)]

    def _compute_status(self, notices: dict[PeerId, _RunNotice], members: dict[PeerId, MemberRecord]) -> RunStatus:
        names, ready = display_names(members.values()), {peer for peer in notices if notices[peer].is_ready}
        is_awaited = self._lobby.running is None and any(notice.heard == "held" for notice in notices.values())
        return RunStatus(
            state=self._own.heard or ("held" if is_awaited else ""),
            opener=self._own.opener and self._components.disseminator.display_name(self._own.opener),
            is_opener=bool(self._own.order),
            ready=tuple(name for peer, name in names.items() if peer in ready),
            unready=tuple(name for peer, name in names.items() if peer not in ready),
        )

    def _waiting_reason(self, has_opener: bool) -> str:
        status = self.status
        if status.state == "held" and status.is_opener:
            unready = f"; not ready yet: {format_names(status.unready, _MAX_NAMES)}" if status.unready else ""
            return f"{len(status.ready)} ready to start: {format_names(status.ready, _MAX_NAMES) or 'none'}{unready}"
        if self._role.deals_part and not self._own.parts:
            return "waiting for someone to open the run and state the number of partitions (with --hold --part auto/N)"
        if status.state == "held" and not has_opener:
            return "the peer that opened the run is gone. Waiting for it to return, or for another peer with --hold"
        return f"waiting for {status.opener} to start the run" if status.state == "held" else ""


def _choose_partition(
    me: PeerId, notices: dict[PeerId, _RunNotice], members: dict[PeerId, MemberRecord]
) -> tuple[int, int]:
    """Return a partition that no stronger claim names, and the number of partitions. Either is 0 if there is none."""
    own = notices[me]
    strongest_first = _rank_claims(notices, own.opener)
    parts = next((notices[peer].parts for peer in strongest_first if notices[peer].parts), 0)
    stronger = strongest_first[: strongest_first.index(me)]
    taken = {notices[peer].part for peer in stronger}
    for peer, member in members.items():
        has_claim = peer in notices and notices[peer].part
        if peer != me and not has_claim and is_index(member.seat):
            taken.add(int(member.seat) + 1)  # `--part I/N` gives a member the seat I - 1
    free = set(range(1, parts + 1)) - taken
    claimed = {notice.part for notice in notices.values() if notice.part}

    absent = notices[own.opener].absent if own.opener in notices else {}
    kept = {part for part, holder in absent.items() if not me.startswith(holder)}  # for members that may return
    if own.part in kept and free - kept - claimed and not own.is_resumed:
        free -= kept
    if not parts or own.part in free:
        return own.part, parts

    def preference(part: int) -> tuple[bool, bool, int]:
        """Order the free partitions. The order depends on the ID, so that a restart leads to the same partition."""
        return part in claimed, part in kept, derive_seed(part, "part", me)

    return min(free, key=preference, default=0), parts


def _rank_claims(notices: dict[PeerId, _RunNotice], opener: PeerId) -> list[PeerId]:
    """Sort the authors of notices: first those in the run, then the opener, resumed peers, and the first to start."""

    def rank(peer: PeerId) -> tuple[bool, bool, bool, int, PeerId]:
        notice = notices[peer]
        return not notice.has_run, peer != opener, not notice.is_resumed, notice.started_ms, peer

    return sorted(notices, key=rank)


def _decode(body: bytes) -> _RunNotice | None:
    with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return msgspec.msgpack.decode(body, type=_RunNotice)
    return None


class SharedScores(ProtocolExtension):
    """An extension that delays leaving if any member has announced scores."""

    def __init__(self, components: PeerComponents) -> None:
        self._notices = components.notices

    def delays_leaving(self) -> bool:
        return bool(self._notices.bodies(SCORES))
