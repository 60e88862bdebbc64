"""Stores the signed notices that members publish to the whole network, such as their readiness or their scores.

A member has at most one notice per topic, and a higher version replaces a lower one. Notices spread by `gossip`, so
they also reach members without a link to the author, and members that join later. A notice belongs to one process of
its author, and is dropped when that process departs.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping

import msgspec

from p2pfl.protocol.membership.table import DEPARTED_STATES, MemberTable
from p2pfl.protocol.messages import MAX_EXTENSION_BYTES, MemberRecord, Notice
from p2pfl.protocol.participant import Effect
from p2pfl.trust.identity import Identity, is_valid_signature
from p2pfl.types import PeerId

LOBBY_TOPIC = "lobby"  # holds a data schema, so it may be larger; it is dropped when its author leaves the lobby
LOOP_TOPIC = "loop"  # this topic and the next three hold tables or arrays, so they may be larger too
MEANING_TOPIC = "meaning"
MEAN_VALUES_TOPIC = "mean values"
MEAN_VOTE_TOPIC = "mean vote"
MAX_NOTICE_BYTES = 4096
_MAX_TOPICS = 16  # per member
_MAX_EARLY_NOTICES = 256  # notices that wait for the member record of their author
_VERSIONS_PER_INCARNATION = 1 << 20
_DOMAIN = "p2pfl notice"

NoticeHandler = Callable[[PeerId, bytes, float], list[Effect]]  # takes the author, the untrusted body and the time


class NoticeBoard:
    """The latest notice of each member on each topic.

    Attributes:
        on_change: Called with the replaced and the new notice, either of which may be None.
    """

    def __init__(
        self, table: MemberTable, network: str, identity: Identity, may_verify: Callable[[PeerId, float], bool]
    ) -> None:
        """Create an empty board.

        Args:
            may_verify: Consumes one signature verification from a sender's budget, and returns whether any was left.
        """
        self._table = table
        self._network = network
        self._identity = identity
        self._may_verify = may_verify
        self._notices: dict[PeerId, dict[str, Notice]] = {}
        self._early: deque[tuple[PeerId, Notice]] = deque(maxlen=_MAX_EARLY_NOTICES)
        self._handlers: dict[str, NoticeHandler] = {}
        self._version = 0
        self.on_change: Callable[[Notice | None, Notice | None], None] = lambda old, new: None
        table.observers.append(self._drop_outdated)

    def subscribe(self, topic: str, handler: NoticeHandler) -> None:
        """Call `handler` for each new notice of another member on a topic."""
        self._handlers[topic] = handler

    def bodies(self, topic: str) -> Mapping[PeerId, bytes]:
        """Return the body of each member's notice on a topic, including this peer's."""
        return {peer: notices[topic].body for peer, notices in self._notices.items() if topic in notices}

    def post(self, topic: str, body: bytes) -> None:
        """Publish a notice that replaces this peer's earlier one on the topic, unless the body is the same.

        Raises:
            ValueError: The body is too long.
        """
        me = self._table.me
        if len(body) > _max_bytes(topic):
            raise ValueError(f"a notice on {topic!r} has {len(body)} bytes, but the limit is {_max_bytes(topic)}")
        current = self._notices.get(me.peer, {}).get(topic)
        if _may_post(me, topic) and (current is None or current.body != body):
            self._version = max(self._version + 1, me.incarnation * _VERSIONS_PER_INCARNATION)
            self._store(self.sign(topic, self._version, body))

    def receive(self, notices: Iterable[Notice], sender: PeerId, now: float) -> list[Effect]:
        """Store the valid and new notices, and return the effects of their handlers."""
        received = [*self._early, *((sender, notice) for notice in notices)]
        self._early.clear()
        effects: list[Effect] = []
        for source, notice in received:
            if (author := self._table.get(notice.peer)) is None:
                self._early.append((source, notice))
            elif self._is_new(author, notice) and self.verify(notice, source, now):
                self._store(notice)
                if handler := self._handlers.get(notice.topic):
                    effects += handler(notice.peer, notice.body, now)
        return effects

    def sign(self, topic: str, version: int, body: bytes = b"") -> Notice:
        """Return a notice that this peer has signed, without publishing it."""
        notice = Notice(self._table.me.peer, topic, version, body)
        return msgspec.structs.replace(
            notice, signature=self._identity.sign(self._signed_bytes(notice, self._table.me))
        )

    def verify(self, notice: Notice, sender: PeerId, now: float) -> bool:
        """Return whether the current process of an active member has signed a notice.

        A wrong signature does not prove that the sender cheats, because it may know another process of the author.
        """
        author = self._table.get(notice.peer)
        if author is None or author.state in DEPARTED_STATES or not self._may_verify(sender, now):
            return False
        return is_valid_signature(author.key, self._signed_bytes(notice, author), notice.signature)

    def _signed_bytes(self, notice: Notice, author: MemberRecord) -> bytes:
        fields = notice.peer, author.exchange, notice.topic, notice.version, notice.body
        return msgspec.msgpack.encode((_DOMAIN, self._network, *fields))

    def _is_new(self, author: MemberRecord, notice: Notice) -> bool:
        if author.peer == self._table.me.peer or len(notice.body) > _max_bytes(notice.topic):
            return False
        notices = self._notices.get(author.peer, {})
        if (current := notices.get(notice.topic)) is None:
            return len(notices) < _MAX_TOPICS and _may_post(author, notice.topic)
        # An author that signs two notices with one version must not keep the boards from converging.
        return (notice.version, notice.signature) > (current.version, current.signature)

    def _store(self, notice: Notice) -> None:
        notices = self._notices.setdefault(notice.peer, {})
        old, notices[notice.topic] = notices.get(notice.topic), notice
        self.on_change(old, notice)

    def _drop_outdated(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        if old is None or (notices := self._notices.get(old.peer)) is None:
            return
        for topic in list(notices):
            if new is None or new.exchange != old.exchange or not _may_post(new, topic):
                self.on_change(notices.pop(topic), None)
        if not notices:
            del self._notices[old.peer]


def _may_post(author: MemberRecord, topic: str) -> bool:
    return author.state == "lobby" if topic == LOBBY_TOPIC else author.state not in DEPARTED_STATES


def _max_bytes(topic: str) -> int:
    return (
        MAX_EXTENSION_BYTES
        if topic in (LOBBY_TOPIC, LOOP_TOPIC, MEANING_TOPIC, MEAN_VALUES_TOPIC, MEAN_VOTE_TOPIC)
        else MAX_NOTICE_BYTES
    )
