"""Hypothesis state machines for rounds, early offers and served shares under arbitrary message sequences.

The local driver is trusted: it answers each request once, in any order. Other peers may send anything.
"""

from collections import Counter
from typing import Any

import msgspec
import pytest
import torch
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from p2pfl.events import RoundFinished, ShareReceived
from p2pfl.graphs.named import build
from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.messages import MemberRecord, ModelOffer, OfferDeclined
from p2pfl.protocol.participant import (
    AllowSnapshot,
    CancelFetch,
    Drop,
    Effect,
    Emit,
    Fetch,
    Fetched,
    FetchFailed,
    Mix,
    Mixed,
    Send,
    Serve,
    SnapshotAllowed,
    Trained,
    TrainRound,
)
from p2pfl.protocol.prepared import Prepared, ProtocolRules
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.early_offers import EarlyOffers
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD, ServedShares
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.types import PeerId

ME, OUTSIDER = "me000000", "outsider"
OTHERS = tuple(f"peer{number:04}" for number in range(5))
SENDERS = (*OTHERS, OUTSIDER)
ROUNDS = 12
BYTES = 100
FETCH_FAULTS = ("not finite", "absurd", "broken off", "gone", "wrong payload")
MACHINE_SETTINGS = settings(
    max_examples=80, stateful_step_count=40, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)


def member_record(peer: PeerId, seat: int) -> MemberRecord:
    return MemberRecord(peer, str(seat), peer, (f"10.0.0.{seat + 1}:7470",), 1, "member", 0)


ALL_MEMBERS = tuple(member_record(peer, seat) for seat, peer in enumerate((ME, *OTHERS)))


class RoundsMachine(RuleBasedStateMachine):
    """The rounds of one peer whose neighbors may be Byzantine."""

    @initialize(topology=st.sampled_from(["ring", "complete", "star", "exponential", "chain"]))
    def start(self, topology: str) -> None:
        self.now = 0.0
        self.members = set(OTHERS)
        self.silent: set[PeerId] = set()
        self.training: TrainRound | None = None
        self.mixing: Mix | None = None
        self.fetching: list[Fetch] = []
        self.abandoned: list[Fetch] = []
        self.pending_snapshots: list[tuple[str, str]] = []
        self.serving: set[str] = set()
        self.valid_vectors: dict[int, tuple[PeerId, int]] = {}  # ID of a valid vector -> (sender, round)
        self.retained_vectors: list[torch.Tensor] = []  # retained so that object IDs are not reused
        self.counted: set[tuple[int, PeerId]] = set()
        self.last_mixed = -1
        rules = ProtocolRules(
            topology=lambda nodes, round: build(topology, nodes), rounds=ROUNDS, min_peers=2, max_wait_s=60.0
        )
        prepared = Prepared({}, "recipe", rules, "layout", (), BYTES, "", torch.zeros(3), "init")
        context = RoundContext(
            ME,
            "instance",
            prepared,
            self.view,
            lambda peer, message: [] if peer in self.silent else [Send(SENDERS.index(peer), message)],
            lambda peer: peer not in self.silent,
            takes_part=lambda peer, round: peer in self.members,
        )
        self.rounds = SynchronousRound(context)
        self.execute(self.rounds.start_round(0, torch.zeros(3), self.now))

    def view(self, round: int) -> RoundView:
        return RoundView(tuple(item for item in ALL_MEMBERS if item.peer == ME or item.peer in self.members))

    # Effects that the driver must execute

    def execute(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case TrainRound():
                    assert self.training is None
                    self.training = effect
                case Mix():
                    self.check_mix(effect)
                case Fetch(peer=peer, offer=offer):
                    assert peer in self.members | self.view_members()
                    assert (offer.layout, offer.recipe, offer.bytes) == ("layout", "recipe", BYTES)
                    assert offer.round == self.rounds.round
                    self.fetching.append(effect)
                case CancelFetch(peer=peer, token=token):
                    canceled = [item for item in self.fetching if (item.peer, item.offer.token) == (peer, token)]
                    self.abandoned += canceled
                    self.fetching = [item for item in self.fetching if item not in canceled]
                case Serve(token=token):
                    self.serving.add(token)
                case Drop(token=token):
                    assert token in self.serving
                    self.serving.discard(token)
                case AllowSnapshot(token=token, peer=peer):
                    self.pending_snapshots.append((token, peer))
                case Emit(event=ShareReceived(round=round, other=other)):
                    assert (round, other) not in self.counted  # no share is counted twice
                    self.counted.add((round, other))
                case Emit(event=RoundFinished(round=round)):
                    assert round == self.last_mixed

    def view_members(self) -> set[PeerId]:
        """Return the members of the current round's view, including those that have since left the network."""
        current: Any = self.rounds._current
        return set() if current is None else {item.peer for item in current.view.members}

    def check_mix(self, mix: Mix) -> None:
        assert self.mixing is None
        assert mix.round > self.last_mixed  # rounds are mixed once each, in increasing order
        self.last_mixed = mix.round
        weights = [mix.own_weight, *(weight for weight, _ in mix.received)]
        assert abs(sum(weights) - 1.0) < 1e-12
        assert all(0.0 <= weight <= 1.0 for weight in weights)
        assert len(set(mix.parties)) == len(mix.parties) == len(mix.received)
        for party, (_, vector) in zip(mix.parties, mix.received, strict=True):
            # Only accepted shares of this round are mixed.
            assert self.valid_vectors.get(id(vector)) == (party, mix.round)
        self.mixing = mix

    # Driver responses, in any order

    @precondition(lambda self: self.training is not None)
    @rule(seconds=st.sampled_from([0.1, 1.0, 30.0]), norm=st.sampled_from([0.0, 1.0]))
    def finish_training(self, seconds: float, norm: float) -> None:
        assert self.training is not None
        training, self.training = self.training, None
        self.now += seconds
        event = Trained(training.round, torch.ones(3), 10, 10, 0.5, seconds, b"h" * 32, norm)
        self.execute(self.rounds.on_trained(event, self.now))

    @precondition(lambda self: self.mixing is not None)
    @rule()
    def finish_mixing(self) -> None:
        assert self.mixing is not None
        mixing, self.mixing = self.mixing, None
        self.execute(self.rounds.on_mixed(Mixed(mixing.round, torch.ones(3), 0.0, 0.01), self.now))

    @precondition(lambda self: self.fetching or self.abandoned)
    @rule(
        data=st.data(),
        kind=st.sampled_from(["good", "good", "not finite", "absurd", "broken off", "gone", "wrong payload"]),
    )
    def finish_fetch(self, data: st.DataObject, kind: str) -> None:
        fetch = data.draw(st.sampled_from([*self.fetching, *self.abandoned]))
        (self.fetching if fetch in self.fetching else self.abandoned).remove(fetch)
        if kind in ("broken off", "gone", "wrong payload"):
            self.execute(self.rounds.on_fetch_failed(FetchFailed(fetch.peer, fetch.offer, kind), self.now))
            return
        self.deliver_share(fetch, kind)

    def deliver_share(self, fetch: Fetch, kind: str) -> None:
        vector = torch.full((3,), {"good": 2.0, "not finite": float("nan"), "absurd": 1e30}[kind])
        self.retained_vectors.append(vector)
        if kind == "good":
            self.valid_vectors[id(vector)] = (fetch.peer, fetch.offer.round)
        norm = float(vector.norm()) if kind != "not finite" else float("nan")
        event = Fetched(fetch.peer, fetch.offer, vector, kind != "not finite", norm)
        self.execute(self.rounds.on_fetched(event, self.now))

    @precondition(lambda self: self.pending_snapshots)
    @rule()
    def allow_snapshot(self) -> None:
        self.execute(self.rounds.on_admitted(SnapshotAllowed(*self.pending_snapshots.pop(), b"h" * 32)))

    @rule(seconds=st.sampled_from([0.0, 0.5, 5.0, 100.0]))
    def advance_time(self, seconds: float) -> None:
        self.now += seconds
        self.execute(self.rounds.advance(self.now))

    @rule(fault=st.sampled_from(["", "", "not finite", "absurd"]))
    def run_typical_round(self, fault: str) -> None:
        """Simulate a typical round, in which all peers offer and deliver a share. One share may be corrupt."""
        for peer in OTHERS:
            self.execute(self.rounds.on_offer(peer, self.honest_offer(peer, self.rounds.round, 0.1), self.now))
        if self.training is not None:
            self.finish_training(0.1, 1.0)
        for number, fetch in enumerate(self.fetching.copy()):
            if fetch in self.fetching:
                self.fetching.remove(fetch)
                self.deliver_share(fetch, "good" if number or not fault else fault)

    # Messages from other peers, honest or not

    @rule(peer=st.sampled_from(OTHERS), train_s=st.sampled_from([0.1, 1.0]))
    def send_honest_offer(self, peer: PeerId, train_s: float) -> None:
        """Send the offer of an honest neighbor."""
        self.execute(self.rounds.on_offer(peer, self.honest_offer(peer, self.rounds.round, train_s), self.now))

    @rule(
        peer=st.sampled_from(SENDERS),
        ahead=st.sampled_from([-5, -1, 0, 0, 1, 2, 4, 5, 1 << 39]),
        change=st.sampled_from(["", "", "layout", "recipe", "bytes", "view", "token"]),
        train_s=st.sampled_from([0.0, 1e9]),
    )
    def send_byzantine_offer(self, peer: PeerId, ahead: int, change: str, train_s: float) -> None:
        offer = self.honest_offer(peer, max(0, self.rounds.round + ahead), train_s)
        wrong_values: dict[str, Any] = {"bytes": 1 << 44}
        if change:
            offer = msgspec.structs.replace(offer, **{change: wrong_values.get(change, "another")})
        self.execute(self.rounds.on_offer(peer, offer, self.now))

    def honest_offer(self, peer: PeerId, round: int, train_s: float) -> ModelOffer:
        view = self.view(round).digest
        return ModelOffer("share", round, f"{round}.{peer}", BYTES, "layout", "recipe", view, train_s=train_s)

    @rule(peer=st.sampled_from(SENDERS), round=st.sampled_from([0, 1, 3, 8, 1 << 40]))
    def report_round(self, peer: PeerId, round: int) -> None:
        self.rounds.on_peer_round(peer, round)
        self.execute(self.rounds.advance(self.now))

    @rule(peer=st.sampled_from(SENDERS), back=st.integers(0, 5), reason=st.sampled_from(["late", "wrong size", "?"]))
    def decline_offer(self, peer: PeerId, back: int, reason: str) -> None:
        token = f"{max(0, self.rounds.round - back)}.instance"
        self.rounds.on_declined(peer, OfferDeclined(token, reason))
        self.execute(self.rounds.advance(self.now))

    @rule(peer=st.sampled_from(SENDERS), ahead=st.sampled_from([-1, 0, 1, 1 << 39]))
    def request_snapshot(self, peer: PeerId, ahead: int) -> None:
        self.execute(self.rounds.on_snapshot_request(peer, max(0, self.rounds.round + ahead)))

    @rule(peer=st.sampled_from(OTHERS))
    def disconnect(self, peer: PeerId) -> None:
        self.silent.add(peer)
        self.rounds.on_disconnected(peer)
        self.execute(self.rounds.advance(self.now))

    @rule(peer=st.sampled_from(OTHERS))
    def reconnect(self, peer: PeerId) -> None:
        self.silent.discard(peer)
        self.execute(self.rounds.on_reconnected(peer))

    @rule(peer=st.sampled_from(OTHERS))
    def toggle_membership(self, peer: PeerId) -> None:
        self.members ^= {peer}

    # Invariants

    @invariant()
    def state_is_bounded(self) -> None:
        rounds: Any = getattr(self, "rounds", None)
        if rounds is None:
            return
        shares = {token for token in self.serving if not token.startswith("snapshot")}
        assert len(shares) <= MAX_ROUNDS_AHEAD
        assert len(self.serving - shares) <= 3
        assert all(
            count <= MAX_ROUNDS_AHEAD
            for count in Counter(peer for peer, _ in rounds._incoming.early_offers.items()).values()
        )
        for per_peer_state in (
            rounds._times._misses,
            rounds._known_rounds._reported,
            rounds._known_rounds._offered_ahead,
            rounds._snapshots.requests,
        ):
            assert set(per_peer_state) <= set(SENDERS)

    @invariant()
    def round_can_progress(self) -> None:
        """A round always waits for the driver or for a deadline, so it cannot stall forever."""
        rounds = getattr(self, "rounds", None)
        if rounds is None or rounds.finished:
            return
        assert self.training is not None or self.mixing is not None or rounds.next_deadline() is not None

    def teardown(self) -> None:
        """Check that the run reaches its last round if all other peers now stay silent."""
        rounds = getattr(self, "rounds", None)
        for _ in range(20 * ROUNDS if rounds is not None else 0):
            if rounds.finished:
                break
            if self.training is not None:
                self.finish_training(0.1, 1.0)
            elif self.mixing is not None:
                self.finish_mixing()
            else:
                deadline = rounds.next_deadline()
                assert deadline is not None
                self.now = max(self.now, deadline)
                self.execute(rounds.advance(self.now))
        assert rounds is None or rounds.finished


class EarlyOffersMachine(RuleBasedStateMachine):
    """Compares `EarlyOffers` with a simple reference model."""

    def __init__(self) -> None:
        super().__init__()
        self.early = EarlyOffers()
        self.held: dict[PeerId, dict[int, ModelOffer]] = {}

    @rule(peer=st.sampled_from(OTHERS), round=st.integers(0, 9), token=st.sampled_from("abc"))
    def add(self, peer: PeerId, round: int, token: str) -> None:
        offer = ModelOffer("share", round, token, BYTES, "layout", "recipe")
        self.early.add(peer, offer)
        held = self.held.setdefault(peer, {})
        held[round] = offer
        while len(held) > MAX_ROUNDS_AHEAD:
            del held[min(held)]

    @rule(round=st.integers(0, 9))
    def pop_round(self, round: int) -> None:
        expected = {peer: held[round] for peer, held in self.held.items() if round in held}
        assert dict(self.early.pop_round(round)) == expected
        self.held = {
            peer: {number: offer for number, offer in held.items() if number > round}
            for peer, held in self.held.items()
        }

    @rule(peer=st.sampled_from(OTHERS))
    def forget(self, peer: PeerId) -> None:
        self.early.forget(peer)
        self.held.pop(peer, None)

    @invariant()
    def matches_reference(self) -> None:
        expected = [(peer, held[round]) for peer, held in self.held.items() for round in sorted(held)]
        assert sorted(self.early.items(), key=str) == sorted(expected, key=str)


class ServedSharesMachine(RuleBasedStateMachine):
    """Compares `ServedShares` with a simple reference model of which peers may still need each share."""

    def __init__(self) -> None:
        super().__init__()
        self.served = ServedShares()
        self.round = 0
        self.needed: dict[int, set[PeerId]] = {}
        self.served_tokens: set[str] = set()

    def execute(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Serve(token=token):
                    assert token not in self.served_tokens
                    self.served_tokens.add(token)
                case Drop(token=token):
                    self.served_tokens.remove(token)  # raises KeyError if dropped twice or never served

    def release_unneeded(self) -> None:
        self.execute(self.served.release_unneeded())
        self.needed = {round: peers for round, peers in self.needed.items() if peers}

    @rule(peers=st.sets(st.sampled_from(OTHERS)), skip=st.sampled_from([1, 1, 1, 2, 9]))
    def serve_share(self, peers: set[PeerId], skip: int) -> None:
        self.round += skip
        offer = ModelOffer("share", self.round, f"{self.round}.me", BYTES, "layout", "recipe")
        self.execute(self.served.serve_share(offer, torch.zeros(1), tuple(sorted(peers)), set(peers)))
        self.needed = {
            round: recipients for round, recipients in self.needed.items() if round > self.round - MAX_ROUNDS_AHEAD
        }
        self.needed[self.round] = set(peers)

    @rule(peer=st.sampled_from(SENDERS), round=st.sampled_from([0, 1, 2, 5, 10, 1 << 40]))
    def mark_passed(self, peer: PeerId, round: int) -> None:
        self.served.mark_passed(peer, round)
        for number, peers in self.needed.items():
            if number < round:
                peers.discard(peer)
        self.release_unneeded()

    @rule(peer=st.sampled_from(SENDERS), back=st.integers(-1, 5))
    def mark_declined(self, peer: PeerId, back: int) -> None:
        self.served.mark_declined(peer, f"{self.round - back}.me")
        self.needed.get(self.round - back, set()).discard(peer)
        self.release_unneeded()

    @rule(round=st.integers(0, 3))
    def serve_snapshot(self, round: int) -> None:
        self.execute(self.served.serve_snapshot(round, f"snapshot-{round}", torch.zeros(1)))

    @rule(before=st.integers(0, 4))
    def release_snapshots(self, before: int) -> None:
        self.execute(self.served.release_snapshots(before))
        assert not {token for token in self.served_tokens if token.startswith("s") and int(token[-1]) < before}

    @invariant()
    def matches_reference(self) -> None:
        shares = {token for token in self.served_tokens if not token.startswith("snapshot")}
        assert shares == {f"{round}.me" for round in self.needed}
        assert len(shares) <= MAX_ROUNDS_AHEAD
        for peer in OTHERS:
            offered = [offer.round for offer in self.served.pending_offers(peer)]
            assert offered == sorted(round for round, peers in self.needed.items() if peer in peers)

    def teardown(self) -> None:
        self.execute(self.served.release_all())
        assert self.served_tokens == set()


for machine in (RoundsMachine, EarlyOffersMachine, ServedSharesMachine):
    machine.TestCase.settings = MACHINE_SETTINGS
    machine.TestCase.pytestmark = [pytest.mark.slow]
TestRounds, TestEarlyOffers, TestServedShares = (
    RoundsMachine.TestCase,
    EarlyOffersMachine.TestCase,
    ServedSharesMachine.TestCase,
)
