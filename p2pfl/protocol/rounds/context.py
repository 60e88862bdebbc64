"""Defines the context that the components of a round share: the recipe and callbacks into the peer."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.messages import Message
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.prepared import Prepared, ProtocolRules
from p2pfl.protocol.rounds.model_history import ModelHistory
from p2pfl.protocol.rounds.tally import RoundTally
from p2pfl.protocol.rounds.working_members import WorkingMembers
from p2pfl.types import PeerId


@dataclass(frozen=True)
class RoundContext:
    """The settings and callbacks that a peer provides to the code that runs its training rounds."""

    me: PeerId
    instance: str  # ID of this peer's process, used as the suffix of download tokens
    prepared: Prepared  # stored without the model vector, to save memory
    view: Callable[[int], RoundView]  # returns the known members of a round
    send: Callable[[PeerId, Message], list[Effect]]  # sends a message to a peer, if connected
    reachable: Callable[[PeerId], bool]  # returns whether a peer is worth waiting for
    withholds: Callable[[PeerId], bool] = lambda peer: False  # whether a peer is denied the local model
    # Returns whether a peer may be a member of a future round. Offers from other peers are not stored.
    takes_part: Callable[[PeerId, int], bool] = lambda peer, round: True
    on_view_mismatch: Callable[[PeerId], list[Effect]] = lambda peer: []  # called when a peer has a different view
    # Returns the unreachable peers of this peer and of each connected peer. See `protocol.starting.introducer`.
    unreachable_by_peer: Callable[[], Mapping[PeerId, frozenset[PeerId]]] = dict
    # Returns the peers that are unreachable, or so far known only through an introduction.
    unlinked_peers: Callable[[], frozenset[PeerId]] = frozenset
    placement: Sequence[str] = ()  # see `RunDescriptor.places`
    unlinked_seats: Sequence[tuple[str, str]] = ()  # see `RunDescriptor.unlinked`
    is_large: Callable[[], bool] = lambda: False  # returns whether this peer is linked to only a few members
    is_linked: Callable[[PeerId], bool] = lambda peer: True  # returns whether a member should report its progress here
    active_peers: Callable[[], Sequence[PeerId]] = tuple  # returns all other peers, including those outside the run
    history: ModelHistory = field(default_factory=ModelHistory)  # retained across rejoins
    # Returns the members that have finished an open-ended run before this round, and so neither send nor need a model.
    finished_peers: Callable[[], frozenset[PeerId]] = frozenset
    is_connected: Callable[[PeerId], bool] = lambda peer: True
    working: WorkingMembers = field(default_factory=WorkingMembers)  # retained across rejoins
    tally: RoundTally | None = None  # likewise; None if nothing is counted

    @property
    def rules(self) -> ProtocolRules:
        return self.prepared.rules
