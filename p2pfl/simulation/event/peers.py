"""Runs the round state machine of each simulated peer and executes its effects in virtual time."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

import msgspec

from p2pfl.events import (
    Finished,
    Listening,
    RoundFinished,
    RunEvent,
    ShareRejected,
    ShareSent,
    Started,
    StateChanged,
    Warned,
)
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.migrations.simulations import PacingFeatures
from p2pfl.protocol.messages import (
    ExchangeAck,
    MemberRecord,
    Message,
    ModelOffer,
    OfferDeclined,
    ProgressUpdate,
    ShareCounted,
    SnapshotRequest,
    UnmaskRequest,
    UnmaskResponse,
)
from p2pfl.protocol.participant import (
    AllowSnapshot,
    AverageSlice,
    CancelFetch,
    Drop,
    Effect,
    Emit,
    Fetch,
    Fetched,
    FetchFailed,
    FullModelShare,
    Mix,
    Mixed,
    OverlapTrained,
    SaveCheckpoint,
    Serve,
    ShareRequested,
    ShareWholeModel,
    SliceAveraged,
    SlicedShare,
    SnapshotAllowed,
    SumMaskedShares,
    Summed,
    Trained,
    TrainRound,
)
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.pairwise.round import PairwiseRounds
from p2pfl.protocol.rounds.secure import SecureSums, SimulatedMasks
from p2pfl.protocol.rounds.synchronous.kinds import create_synchronous_round
from p2pfl.protocol.rounds.synchronous.overlap_round import with_displayed_round
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.rounds.synchronous.waiting import DELAY_NOTICE_FRACTION
from p2pfl.protocol.starting.joining import is_snapshot_recent
from p2pfl.simulation.event.deferred import DeferredWork
from p2pfl.simulation.event.immediate import ImmediateWork
from p2pfl.simulation.event.membership_oracle import MembershipOracle
from p2pfl.simulation.event.round_rules import make_prepared
from p2pfl.simulation.event.share_sizes import measure_share_sizes
from p2pfl.simulation.event.simulated_peer import SimulatedPeer
from p2pfl.simulation.network.fair_sharing import FairSharing
from p2pfl.simulation.network.limits import LOWER_BOUND_WARNING
from p2pfl.simulation.network.virtual_time import VirtualClock
from p2pfl.simulation.setup.network_model import NetworkModel, steps_within_budget
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import participants
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector


def simulated_peer_ids(peers: int) -> list[PeerId]:
    return [f"peer{index:06d}" for index in range(peers)]


def _ignore(*arguments: object) -> None:
    """Do nothing. This is the default of the callbacks."""


class SimulatedPeerGroup:
    """The simulated peers of a run, and the messages and model downloads between them.

    Attributes:
        warn: Callback that receives every peer's warnings.
        by_id: The most recent peer instance for each ID.
        return_round: For each peer that departed or joined later, the round in which it is back, or infinity while it
            is absent.
        share_sizes: The real sizes of compressed shares, or None if transfers are timed by the size in their offer.
        completed_rounds: Number of rounds that all peers have left.
        on_event: Callback that receives events and their virtual times.
        on_mixed: Callback invoked when a peer mixes the shares that it received.
        on_sent: Callback invoked when a peer has sent an offered payload, whether or not it arrived.
        on_slice: Callback invoked with the sender, the receiver and the offer of a slice that has arrived.
        on_snapshot: Callback that receives the result of a joining peer's initial model download.
    """

    def __init__(
        self,
        problem: Problem,
        network_model: NetworkModel,
        clock: VirtualClock,
        work: DeferredWork | ImmediateWork,
        vectors: Iterable[Vector],
        round: int,
        emit_all_events: bool,
        pacing: PacingFeatures,
    ) -> None:
        """Set up the simulated network. No peer runs until `start_all` is called.

        Args:
            vectors: Initial model of each peer.
            round: First round to run.
            emit_all_events: Whether to emit all events, instead of only those needed for round reports.
        """
        recipe = problem.recipe
        self._problem = problem
        self._network_model = network_model
        self._clock = clock
        self._work = work
        self._vectors = list(vectors)
        self._first_round = round
        self._emits_all_events = emit_all_events

        self.ids = simulated_peer_ids(problem.peers)
        self.index: dict[PeerId, int] = {id: index for index, id in enumerate(self.ids)}
        members = tuple(
            MemberRecord(id, str(index), name, state="member")
            for index, (id, name) in enumerate(zip(self.ids, problem.names, strict=True))
        )
        initial_peers = [index for index in range(problem.peers) if index not in network_model.initially_absent]
        self.oracle = MembershipOracle(members, initial_peers, round)

        self._sample_counts = [len(part) if recipe.sample_weight_fn is not None else 0 for part in problem.parts]
        self._needs_overlap_average = recipe.overlap and recipe.secure and bool(recipe.churn)
        self._full_steps = [problem.steps(peer) for peer in range(problem.peers)]
        self._prepared = make_prepared(problem, work, self._topology, self._schedule, pacing)
        self._sharing = FairSharing(clock)
        self.share_sizes = measure_share_sizes(recipe, work, problem.peers) if pacing.times_real_sizes else None
        self._has_warned_about_steps = False
        self._schedules: dict[int, Schedule] = {}  # keyed by number of members
        if recipe.algorithm != "alone":
            self._schedules[problem.peers] = problem.schedule

        self.by_id: dict[PeerId, SimulatedPeer] = {}
        self.return_round: dict[PeerId, float] = {}
        self._peers_per_round: Counter[int] = Counter()  # number of peers that are in, or waiting for, each round
        self._last_arrival_s: dict[tuple[int, int], float] = {}  # arrival time of the latest message on each edge
        self._min_wait_s = min(recipe.min_deadline_s, recipe.max_wait_s)
        if pacing.announces_delays:
            self._min_wait_s *= DELAY_NOTICE_FRACTION
        schedule = problem.schedule
        self._offers_imply_status = recipe.algorithm == "alone" or (schedule.static and not schedule.at(0).directed)
        self._offers_imply_status &= not (self._prepared.rules.waits_for_all and recipe.secure)  # may withhold offers
        self.completed_rounds = round

        # Callbacks, which do nothing until the caller replaces them.
        self.on_event: Callable[[RunEvent, float], None] = _ignore
        self.on_snapshot: Callable[[SimulatedPeer, ModelOffer, Vector | str], None] = _ignore
        self.on_mixed: Callable[[int, Mix], None] = _ignore
        self.on_sent: Callable[[int, ModelOffer], None] = _ignore
        self.on_slice: Callable[[int, int, ModelOffer], None] = _ignore
        self.warn: Callable[[str], None] = _ignore

    @property
    def members(self) -> list[SimulatedPeer]:
        """The peers that have started and are still present, including those that have finished."""
        return [peer for peer in self.by_id.values() if peer.has_started and peer.is_present]

    @property
    def contributors(self) -> list[SimulatedPeer]:
        """The members, except for those that have joined late and have not finished a round since."""
        return [peer for peer in self.members if peer.joined_round != peer.round]

    @property
    def is_quiescent(self) -> bool:
        """Whether no pairwise model exchange is in progress."""
        return all(peer.rounds.is_quiescent for peer in self.members if isinstance(peer.rounds, PairwiseRounds))

    @property
    def latest_round(self) -> int:
        """The highest round that any peer is running or waiting to start."""
        return max((round for round, count in self._peers_per_round.items() if count), default=self._first_round)

    def name(self, index: int) -> str:
        return self._problem.names[index]

    def start_all(self) -> None:
        """Create and start all peers that are present at the start of the run."""
        for note in self._network_model.limits.notes:
            self.warn(note)
        for index in range(self._problem.peers):
            if index not in self._network_model.initially_absent:
                peer = self.create_peer(index)
                peer.round, peer.has_started = self._first_round, True
                self._peers_per_round[self._first_round] += 1
        for peer in list(self.by_id.values()):
            self.start_peer(peer, self._first_round, self._vectors[peer.index])

    def finish(self) -> None:
        """Emit a `Finished` event for every peer that is still present, and warn if the times are upper bounds."""
        if self._sharing.has_reached_lower_bound:
            self.warn(LOWER_BOUND_WARNING)
        for peer in self.by_id.values():
            if peer.is_present:
                self.emit(Finished(peer=peer.id, round=peer.round, reason="rounds"))

    def create_peer(self, index: int) -> SimulatedPeer:
        """Create a simulated peer without starting it, replacing any departed peer with the same ID."""
        if self.ids[index] in self.by_id:
            self._work.reset_peer(index)
        peer = self.by_id[self.ids[index]] = SimulatedPeer(index, self.ids[index])
        return_round = self.return_round

        def reachable(other: PeerId) -> bool:
            return other not in return_round or return_round[other] <= peer.rounds.round

        instance = f"{index}.{self._clock.event_count}"
        peer.rounds = self._make_state_machine(peer, instance, reachable)
        self.emit(Listening(peer=peer.id, name=self.name(index), seat=str(index), addresses=()))
        return peer

    def _make_state_machine(
        self, peer: SimulatedPeer, instance: str, reachable: Callable[[PeerId], bool]
    ) -> SynchronousRound | PairwiseRounds:
        prepared = replace(
            self._prepared, examples=self._sample_counts[peer.index], relayed=self._work.forwarded_neighbors(peer.index)
        )
        send, sums = partial(self.send, peer), self._make_secure_sums(peer.id)
        context = RoundContext(peer.id, instance, prepared, self.oracle.view, send, reachable)
        if sums is not None:  # with secure aggregation, members send their models only to joining peers
            context = replace(context, takes_part=lambda other, round: other in self.oracle.view(round).positions)
        return (
            PairwiseRounds(context) if prepared.rules.exchange == "pairs" else create_synchronous_round(context, sums)
        )

    def _make_secure_sums(self, peer: PeerId) -> SecureSums | None:
        rules = self._prepared.rules
        if not rules.secure:
            return None
        masks = SimulatedMasks(peer, rules.recover)
        return SecureSums(peer, "", self._prepared.layout, masks, recover=rules.recover)

    def model_after_join(self, peer: SimulatedPeer, round: int, vector: Vector) -> Vector:
        """Return the initial model of a joining peer, built from the tensors that it received from a member."""
        return self._work.join(round, peer.index, vector)

    # Running the state machines

    def start_peer(self, peer: SimulatedPeer, round: int, vector: Vector, *, joined: bool = False) -> None:
        """Start a peer's first round. `joined` is true if the peer joins a run that is already in progress."""
        peer.joined_round = round if joined else None
        if self._emits_all_events:
            settings = msgspec.structs.asdict(self._problem.recipe.network)
            names = self.oracle.view(round).names
            self.emit(Started(peer=peer.id, settings=settings, round=round, members=names))
        self.execute_effects(peer, peer.rounds.start_round(round, vector, self._clock.now, joined=joined))

    def execute_effects(self, peer: SimulatedPeer, effects: Sequence[Effect]) -> None:
        """Execute the effects requested by a peer's state machine, then update its round and its wake-up timer."""
        while effects:
            next_effects: list[Effect] = []
            for effect in effects:
                kind = type(effect)
                if kind is Emit:
                    event = effect.event  # type: ignore[union-attr]  # exact type checks are faster than `match`
                    if type(event) is Warned:
                        self.warn(event.text)
                    if self._emits_all_events or type(event) is RoundFinished or type(event) is ShareRejected:
                        self.on_event(with_displayed_round(event, self._prepared.rules), self._clock.now)
                elif kind is not SaveCheckpoint:
                    next_effects += self._execute_effect(peer, effect)
            effects = next_effects
        if peer.has_started and peer.rounds.round != peer.round:
            self._on_round_changed(peer)
        if peer.wake_at > peer.training_start_time + self._min_wait_s:
            deadline = peer.rounds.next_deadline()
            if deadline is not None and deadline < peer.wake_at:
                peer.wake_at = deadline
                self._clock.call_at(deadline, self._wake, peer, deadline)

    def _execute_effect(self, peer: SimulatedPeer, effect: Effect) -> list[Effect]:
        """Execute one effect requested by a peer's state machine, and return the effects that follow immediately."""
        match effect:
            case Fetch():
                self._fetch(peer, effect)
            case Serve(token, vector):
                peer.serve(token, vector)
            case TrainRound():
                self._train(peer, effect)
            case SumMaskedShares(round) if isinstance(peer.rounds, SynchronousRound):
                summed = Summed(round, self._work.secure_sum(peer.index, effect), 0.0)
                return list(peer.rounds.on_summed(summed))
            case AverageSlice() if isinstance(peer.rounds, SynchronousRound) and isinstance(self._work, DeferredWork):
                vector = self._work.average_slice(peer.index, effect)
                averaged = SliceAveraged(effect.shares.round, vector, b"", [0.0] * len(effect.weights))
                return peer.rounds.on_slice_averaged(averaged, self._clock.now)
            case ShareWholeModel(trained):
                return peer.rounds.on_trained(replace(trained, sliced=None), self._clock.now)
            case Mix(round):
                self.on_mixed(peer.index, effect)
                vector, average = self._work.mix(peer.index, effect), None
                if self._needs_overlap_average and isinstance(self._work, DeferredWork):
                    average = self._work.average(peer.index, round)
                mixed = Mixed(round, vector, None, 0.0, average=average)
                return peer.rounds.on_mixed(mixed, self._clock.now)
            case Drop(token):
                peer.withdraw(token, self._clock.now)
            case AllowSnapshot(token, newcomer):
                return peer.rounds.on_admitted(SnapshotAllowed(token, newcomer, b""))
            case CancelFetch(_, token):
                peer.fetching.discard(token)
                if token in peer.transfers:
                    self._sharing.end(peer.transfers[token][1])
        return []

    def _wake(self, peer: SimulatedPeer, time: float) -> None:
        if peer.is_present and peer.wake_at == time:
            peer.wake_at = math.inf
            self.execute_effects(peer, peer.rounds.advance(self._clock.now))

    def _on_round_changed(self, peer: SimulatedPeer) -> None:
        """Record that a peer has moved to another round, and notify the peers that may be waiting for it."""
        before, peer.round = peer.round, peer.rounds.round
        self.update_round_counts(before, peer.round)
        # On a static undirected topology, the next offer gives the same peers the same information.
        is_implied_by_offer = self._offers_imply_status and peer.round == before + 1 and not peer.rounds.finished
        for other in () if is_implied_by_offer else peer.rounds.peers_to_notify:
            self.send(peer, other, ProgressUpdate(peer.round, peer.rounds.finished))
        if peer.rounds.finished:
            self.emit(StateChanged(peer=peer.id, state="finished", round=peer.round))

    def update_round_counts(self, before: int | None, after: int | None) -> None:
        """Move a peer from round `before` to `after` in the per-round counts. None means joining or leaving."""
        if before is not None:
            self._peers_per_round[before] -= 1
        if after is not None:
            self._peers_per_round[after] += 1
        if before is not None and before <= self.completed_rounds and not self._peers_per_round[before]:
            del self._peers_per_round[before]
            self.completed_rounds = min(
                (round for round, count in self._peers_per_round.items() if count), default=self.completed_rounds
            )

    def _topology(self, nodes: int, round: int) -> Topology:
        return self._schedule(nodes).at(round)

    def _schedule(self, nodes: int) -> Schedule:
        """Return the cached topology schedule for `nodes` members.

        The full network uses the problem's schedule. Schedules for fewer members are built from the recipe.
        """
        schedule = self._schedules.get(nodes)
        if schedule is None:
            if self._problem.recipe.algorithm == "alone":
                schedule = Schedule.from_topology(Topology("alone", nodes, ()))
            else:
                schedule = self._problem.recipe.schedule(nodes)
            self._schedules[nodes] = schedule
        return schedule

    # Training

    def _train(self, peer: SimulatedPeer, effect: TrainRound) -> None:
        """Run the local steps that fit a peer's time budget, and schedule their end on the virtual clock."""
        peer.training_start_time = self._clock.now
        step_s, full_steps = self._network_model.step_s[peer.index], self._full_steps[peer.index]
        steps = steps_within_budget(effect.budget_s, step_s, full_steps)
        problem = self._problem
        if not (effect.plan.trains and participants(problem.recipe, problem.peers, effect.round)[peer.index]):
            steps = full_steps = 0  # this round only mixes, or the peer sits it out
        if steps < full_steps and not self._has_warned_about_steps:
            self._has_warned_about_steps = True
            self.warn(
                "delayed or slow peers take fewer steps, so that their neighbors need not wait (peer "
                f"{self.name(peer.index)} takes {steps} of {full_steps}). To let every peer take all steps, set "
                "wait_for_all (--wait-for-all)."
            )

        if effect.plan.overlaps:
            self._train_with_overlap(peer, effect, steps, full_steps)
            return
        local_share, sent = self._work.train(
            effect.round, peer.index, effect.vector, steps, effect.members_changed, effect.relayed
        )
        # The share is the model as the neighbors reconstruct it from the difference.
        full_model = FullModelShare(local_share) if effect.needs_full_model else None
        trained = Trained(
            effect.round, local_share, steps, full_steps, None, steps * step_s, body=sent, whole=full_model
        )
        if count := effect.slice_count:
            trained = replace(trained, sliced=SlicedShare([sent] * count, [b""] * count))
        self._clock.call_at(self._clock.now + steps * step_s, self._on_trained, peer, trained)

    def _train_with_overlap(self, peer: SimulatedPeer, effect: TrainRound, steps: int, full_steps: int) -> None:
        """Send the model from the start of the round, and run any local training in parallel with the exchange."""
        assert isinstance(self._work, DeferredWork)  # pairwise averaging does not support overlap
        arguments = effect.round, peer.index, effect.vector, steps, effect.members_changed
        local_share, sent = self._work.train(*arguments, overlaps=True)
        now, step_s = self._clock.now, self._network_model.step_s[peer.index]
        trained = Trained(effect.round, local_share, peer.previous_steps, 0, None, 0.0, body=sent)
        self._clock.call_at(now, self._on_trained, peer, trained)
        if effect.plan.trains_during_exchange:
            peer.previous_steps = steps
            overlap_result = OverlapTrained(effect.round, steps, full_steps, None, steps * step_s)
            self._clock.call_at(now + steps * step_s, self._on_overlap_trained, peer, overlap_result)

    def _on_trained(self, peer: SimulatedPeer, event: Trained) -> None:
        if peer.is_present:
            self.execute_effects(peer, peer.rounds.on_trained(event, self._clock.now))

    def _on_overlap_trained(self, peer: SimulatedPeer, event: OverlapTrained) -> None:
        if peer.is_present and isinstance(peer.rounds, SynchronousRound):
            self.execute_effects(peer, peer.rounds.on_overlap_trained(event, self._clock.now))

    # Messages and downloads

    def send(self, sender: SimulatedPeer, to: PeerId, message: Message) -> list[Effect]:
        """Schedule the in-order delivery of a message after the link latency, or drop it if the receiver is absent."""
        receiver = self.by_id.get(to)
        if receiver is not None and receiver.is_present:
            arrival = self._clock.now + self._network_model.latency_s(sender.index, receiver.index)
            if not self._network_model.preserves_order:
                edge = (sender.index, receiver.index)
                arrival = self._last_arrival_s[edge] = max(arrival, self._last_arrival_s.get(edge, 0.0))
            self._clock.call_at(arrival, self._deliver, receiver, sender.id, message)
        return []

    def _deliver(self, peer: SimulatedPeer, sender: PeerId, message: Message) -> None:
        if not peer.is_present:
            return
        now = self._clock.now
        match message:
            case ModelOffer(kind="share"):
                self.execute_effects(peer, peer.rounds.on_offer(sender, message, now))
            case ModelOffer():
                if not peer.has_started and is_snapshot_recent(message, peer.round):
                    self._fetch(peer, Fetch(sender, (), message))
            case ProgressUpdate(round, delayed=delayed):
                peer.rounds.on_peer_round(sender, round, is_delayed=delayed)
                self.execute_effects(peer, peer.rounds.advance(now))
            case UnmaskRequest() if isinstance(peer.rounds, SynchronousRound):
                self.execute_effects(peer, peer.rounds.on_unmasking_request(sender, message))
            case UnmaskResponse() if isinstance(peer.rounds, SynchronousRound):
                self.execute_effects(peer, peer.rounds.on_unmasking_reply(sender, message))
            case OfferDeclined():
                peer.rounds.on_declined(sender, message)
                if isinstance(peer.rounds, PairwiseRounds):
                    self.execute_effects(peer, peer.rounds.advance(now))
            case ShareCounted(round) if isinstance(peer.rounds, SynchronousRound):
                peer.rounds.on_acknowledged(sender, round)
            case ExchangeAck() if isinstance(peer.rounds, PairwiseRounds):
                self.execute_effects(peer, peer.rounds.on_exchange_ack(sender, message, now))
            case SnapshotRequest(round):
                self.execute_effects(peer, peer.rounds.on_snapshot_request(sender, round))

    def _fetch(self, peer: SimulatedPeer, effect: Fetch) -> None:
        """Schedule a simulated model download, which takes one round trip plus the transfer time."""
        owner = self.by_id[effect.peer]
        network_model = self._network_model
        offer = effect.offer
        request_time = self._clock.now + network_model.latency_s(peer.index, owner.index)
        latency_s = network_model.latency_s(owner.index, peer.index)
        peer.fetching.add(offer.token)
        owner.start_upload(offer.token)
        if self._prepared.rules.exchange == "push":  # only push-sum senders track requests
            self._clock.call_at(request_time, self._on_requested, owner, ShareRequested(peer.id, offer.token))
        capacities = network_model.limits.capacities(owner.index, peer.index)
        max_rate = network_model.link_bytes_per_s(owner.index, peer.index)
        size = offer.bytes
        if self.share_sizes is not None and (capacities or max_rate < math.inf):
            size = self.share_sizes.of(offer, owner.index)
        if not capacities or owner.departure_time <= request_time:
            arrival_time = request_time + latency_s + network_model.transfer_s(owner.index, peer.index, size)
            self._clock.call_at(arrival_time, self._on_fetched, peer, owner, offer, request_time)
            return

        def on_end() -> None:
            peer.transfers.pop(offer.token, None)
            arrival_time = max(self._clock.now, request_time) + latency_s
            if owner.crashed:  # even without latency, the end of the transfer must follow the crash
                arrival_time = math.nextafter(arrival_time, math.inf)
            self._clock.call_at(arrival_time, self._on_fetched, peer, owner, offer, request_time)

        transfer = self._sharing.start_at(request_time, size, capacities, on_end, max_rate)
        peer.transfers[offer.token] = owner, transfer

    def end_transfers(self, departed: SimulatedPeer) -> None:
        """Release the capacity that a departed peer's downloads use, and that of its uploads if it has crashed."""
        for peer in self.by_id.values():
            for owner, transfer in list(peer.transfers.values()):
                if peer is departed or (owner is departed and departed.crashed):
                    self._sharing.end(transfer)

    def _on_requested(self, owner: SimulatedPeer, event: ShareRequested) -> None:
        if owner.is_present and isinstance(owner.rounds, SynchronousRound):
            owner.rounds.on_requested(event)

    def _on_fetched(self, peer: SimulatedPeer, owner: SimulatedPeer, offer: ModelOffer, request_time: float) -> None:
        """End a peer's download from `owner`, and pass the model or the failure to the peer."""
        now = self._clock.now
        result = owner.end_upload(offer, request_time, now)  # the model, or a string with the reason for a failure
        if not isinstance(result, str) or result == "broken off":
            self.on_sent(owner.index, offer)
        if not peer.is_present or offer.token not in peer.fetching:
            return
        peer.fetching.discard(offer.token)
        if offer.kind == "snapshot":
            self.on_snapshot(peer, offer, result)
            return

        if not isinstance(result, str) and self._network_model.is_lost(offer.round, owner.index, peer.index):
            result = "broken off"
        if isinstance(result, str):
            self.execute_effects(peer, peer.rounds.on_fetch_failed(FetchFailed(owner.id, offer, result), now))
            return
        if offer.slice is not None:
            self.on_slice(owner.index, peer.index, offer)
        if self._emits_all_events:
            index = None if offer.slice is None else offer.slice.index
            self.emit(ShareSent(peer=owner.id, round=offer.round, other=peer.id, bytes=offer.bytes, slice_index=index))
        self.execute_effects(peer, peer.rounds.on_fetched(Fetched(owner.id, offer, result, finite=True), now))

    def emit(self, event: RunEvent) -> None:
        """Emit an event that round reports do not need, but only if all events were requested."""
        if self._emits_all_events:
            self.on_event(with_displayed_round(event, self._prepared.rules), self._clock.now)
