"""Reads the other members' notices on the result, and publishes this peer's without delay."""

from collections.abc import Callable
from functools import partial

import msgspec

from p2pfl.extensions.agreement.consensus.notices import (
    STATE_TOPIC,
    STATUS_TOPIC,
    VOTE_TOPIC,
    State,
    Status,
    Tag,
    Vote,
    decode,
    tag_of,
)
from p2pfl.protocol.membership.notices import MAX_NOTICE_BYTES
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.types import PeerId


class Board:
    """The latest valid notice of each other member. Unlike on the notice board, it stays when its author departs."""

    def __init__(self, components: PeerComponents, on_change: Callable[[], None]) -> None:
        self._components = components
        self._on_change = on_change
        self._posted: dict[str, bytes] = {}
        self._has_unsent_notices = False
        self.states: dict[Tag, State] = {}
        self.votes: dict[Tag, Vote] = {}
        self.statuses: dict[Tag, Status] = {}
        components.notices.subscribe(STATE_TOPIC, partial(self._store, State, self.states))
        components.notices.subscribe(VOTE_TOPIC, partial(self._store, Vote, self.votes))
        components.notices.subscribe(STATUS_TOPIC, partial(self._store, Status, self.statuses))

    def _store[Notice: msgspec.Struct](
        self, kind: type[Notice], latest: dict[Tag, Notice], author: PeerId, body: bytes, now: float
    ) -> list[Effect]:
        """Keep a received notice as its author's latest, unless it is malformed."""
        if (notice := decode(body, kind)) is not None:
            latest[tag_of(author)] = notice
            self._on_change()
        return []

    def current_statuses(self) -> dict[Tag, Status]:
        """Return the statuses whose authors have neither departed nor restarted since."""
        tags = map(tag_of, self._components.notices.bodies(STATUS_TOPIC))
        return {tag: self.statuses[tag] for tag in tags if tag in self.statuses}

    def post(self, topic: str, body: bytes) -> None:
        """Publish this peer's notice on a topic, unless it is unchanged or too long."""
        if self._posted.get(topic) != body and len(body) <= MAX_NOTICE_BYTES:  # only a forged state is longer
            self._posted[topic] = body
            self._has_unsent_notices = True
            self._components.notices.post(topic, body)

    def flush(self) -> list[Effect]:
        """Send new notices at once in a small network. In a large one, they wait for the next batch of gossip."""
        should_send = self._has_unsent_notices and not self._components.table.is_large
        self._has_unsent_notices = False
        return self._components.gossip.flush() if should_send else []
