"""Steps through the synchronous rounds of a single peer manually."""

from collections.abc import Callable, Collection
from dataclasses import replace

import torch

from p2pfl.graphs.named import build
from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.messages import MemberRecord, Message, ModelOffer, ProgressUpdate, ShareCounted
from p2pfl.protocol.participant import Effect, Fetch, Fetched, FetchFailed, Mix, Mixed, Trained, TrainRound
from p2pfl.protocol.prepared import Prepared, ProtocolRules
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.types import PeerId

ANN, BOB, CEM = "aaaaaaaa", "bbbbbbbb", "cccccccc"
RULES = ProtocolRules(topology=lambda nodes, round: build("complete", nodes), rounds=0, min_peers=2, exchange="push")
PREPARED = Prepared({}, "recipe", RULES, "layout", (), 100, "", torch.zeros(3), "init")
VECTOR = torch.ones(3)


class RoundHarness:
    """A harness that feeds events to one peer's synchronous round protocol and records the resulting effects."""

    def __init__(
        self,
        me: PeerId,
        *peers: PeerId,
        withholds: Callable[[PeerId], bool] = lambda peer: False,
        rules: ProtocolRules = RULES,
        isolated_rounds: Collection[int] = (),
    ) -> None:
        """Start round 0. In the rounds listed in `isolated_rounds`, the peer is the only member."""
        self.me = me
        self.sent: list[Message] = []
        self.effects: list[Effect] = []
        self.now = 0.0
        members = tuple(MemberRecord(peer, str(seat), peer, (), 1, "member", 0) for seat, peer in enumerate(peers))
        only_me = tuple(member for member in members if member.peer == me)
        self.view = lambda round: RoundView(only_me if round in isolated_rounds else members)
        prepared = replace(PREPARED, rules=rules)
        context = RoundContext(me, me, prepared, self.view, self.send, lambda peer: True, withholds)
        self.rounds = SynchronousRound(context)
        self.effects += self.rounds.start_round(0, VECTOR, self.now)

    def send(self, peer: PeerId, message: Message) -> list[Effect]:
        self.sent.append(message)
        return []

    def next_effect(self, kind: type[Effect]) -> Effect:
        """Advance the clock until an effect of the given type is pending, then remove and return that effect."""
        while not any(isinstance(effect, kind) for effect in self.effects):
            self.now += 1000.0
            self.effects += self.rounds.advance(self.now)
        pending = next(effect for effect in self.effects if isinstance(effect, kind))
        self.effects.remove(pending)
        return pending

    def train(self) -> None:
        train = self.next_effect(TrainRound)
        assert isinstance(train, TrainRound)
        self.effects += self.rounds.on_trained(Trained(train.round, VECTOR, 1, 1, 0.1, 0.1, b"h", 1.0), self.now)

    def mix(self) -> Mix:
        mix = self.next_effect(Mix)
        assert isinstance(mix, Mix)
        return mix

    def finish_mix(self, mix: Mix) -> None:
        self.effects += self.rounds.on_mixed(Mixed(mix.round, VECTOR, None, 0.1), self.now)

    def deliver(self, peer: PeerId, messages: list[Message]) -> None:
        """Deliver another peer's messages in order, and clear the list."""
        for message in messages:
            match message:
                case ModelOffer():
                    self.effects += self.rounds.on_offer(peer, message, self.now)
                case ShareCounted(round):
                    self.rounds.on_acknowledged(peer, round)
                case ProgressUpdate(round):
                    self.rounds.on_peer_round(peer, round)
                    self.effects += self.rounds.advance(self.now)
        messages.clear()

    def fetch(self, *, fails: bool = False, norm: float = 1.0) -> None:
        fetch = self.next_effect(Fetch)
        assert isinstance(fetch, Fetch)
        if fails:
            self.effects += self.rounds.on_fetch_failed(FetchFailed(fetch.peer, fetch.offer, "gone"), self.now)
        else:
            self.effects += self.rounds.on_fetched(Fetched(fetch.peer, fetch.offer, VECTOR, True, norm), self.now)
