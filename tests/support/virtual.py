"""Runs many protocol cores in virtual time, as a third driver next to the asyncio driver and the simulator.

All pending actions are stored in one heap of (time, sequence number, action).
"""

import dataclasses
import hashlib
import heapq
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache, partial
from pathlib import Path

import torch

from p2pfl.averaging.mixing.kernel import finite_and_norm, mix, mix_with_sum
from p2pfl.averaging.mixing.slices import join_slices
from p2pfl.extensions.agreement.protocol import Agreement
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.runs.records import ResumedFolder
from p2pfl.extensions.agreement.runs.weights import SharedWeights
from p2pfl.extensions.classroom.protocol import RunControl, RunRole
from p2pfl.extensions.initial_weights.protocol import WeightSelection
from p2pfl.extensions.pacing.protocol import WorkReports
from p2pfl.extensions.participation.protocol import ParticipationExchange
from p2pfl.extensions.participation.record import ParticipationLog
from p2pfl.extensions.stopping.protocol import StoppingExtension
from p2pfl.privacy.aggregation.masks import KeyExchange
from p2pfl.privacy.aggregation.sums import sum_masked_models
from p2pfl.protocol.membership.detector import SwimConfig
from p2pfl.protocol.membership.membership import MemberConfig
from p2pfl.protocol.messages import AdmissionRecord, MemberRecord, ModelOffer, SignedLedgerHead
from p2pfl.protocol.participant import (
    AllowSnapshot,
    AverageSlice,
    Close,
    Compute,
    Computed,
    Dial,
    Drop,
    Effect,
    Emit,
    Event,
    Fetch,
    Fetched,
    FetchFailed,
    LoadInitialWeights,
    Mix,
    Mixed,
    PeerDiscovered,
    Prepare,
    PrepareDeferred,
    Rekey,
    SaveCheckpoint,
    Send,
    Serve,
    ShareRequested,
    ShareWholeModel,
    SnapshotAllowed,
    Stop,
    SumMaskedShares,
    Summed,
    Terminated,
    Tick,
    TrainRound,
)
from p2pfl.protocol.peer.config import CoreConfig
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.schema_types import MaskScales
from p2pfl.protocol.starting.lobby import LobbyConfig
from p2pfl.trust.identity import Identity
from p2pfl.types import PeerId, Setting
from p2pfl.vectors.layout import Vector
from tests.support.virtual_disk import VirtualDisk, VirtualFolder
from tests.support.virtual_links import VirtualLinks
from tests.support.virtual_peer import (
    VirtualPeer,
    body_for,
    finish_overlapped_training,
    handle_add_scales,
    handle_average_slice,
    handle_prepare,
    handle_train,
    payload_hash,
    start_overlapped_round,
)

Latency = Callable[[random.Random], float]
DownloadFilter = Callable[
    [VirtualPeer, VirtualPeer, ModelOffer, Vector], Vector | str
]  # returns the vector to deliver, or a failure reason
WEIGHTS = SharedWeights(
    payload_hash, lambda vector: [vector.numpy().data], lambda data: torch.frombuffer(data, dtype=torch.float32)
)


@lru_cache
def identity(number: int) -> Identity:
    """Return a deterministic key pair for a number. The resulting peer ids do not sort in numeric order."""
    return Identity(hashlib.sha256(f"peer {number}".encode()).digest())


def _algorithm_flag(settings: Mapping[str, Setting]) -> str:
    """Return the `--algorithm` flag if the settings name an algorithm in a Python file, or else an empty string."""
    algorithm = str(settings.get("algorithm", ""))
    return f"--algorithm {algorithm}" if ".py:" in algorithm else ""


class VirtualNetwork:
    """A discrete-event simulation of a network of peers, with a virtual clock."""

    def __init__(
        self, latency: Latency = lambda rng: 0.01, seed: int = 0, *, network: str = "test", **settings: Setting
    ) -> None:
        self.now = 0.0
        self.nodes: list[VirtualPeer] = []
        self.by_address: dict[str, VirtualPeer] = {}
        self.links = VirtualLinks(self)
        self.download_filters: list[DownloadFilter] = []
        self.max_round_gap = 0  # largest difference in rounds observed between running peers
        self.swim = SwimConfig()
        self.quorum_wait_s = 600.0
        self._by_peer: dict[PeerId, list[VirtualPeer]] = {}
        self._network = network
        self._settings = settings
        self.home: Path | None = None  # a folder for the peers' votes and ends, which otherwise stay in memory
        self._disks: dict[PeerId, VirtualDisk] = {}
        self._starts: Counter[PeerId] = Counter()
        self._latency = latency
        self._rng = random.Random(seed)
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._order = 0

    # Peers

    def add(
        self,
        index: int,
        *,
        at: float = 0.0,
        seat: str | None = None,
        name: str | None = None,
        identity_number: int | None = None,
        target: list[float] | None = None,
        init: list[float] | None = None,
        asked: Mapping[str, Setting] | None = None,
        discovers: str = "all",
        wait_s: float | None = None,
        network: str | None = None,
        ledgers: Mapping[PeerId, SignedLedgerHead] | None = None,
        admissions: Iterable[AdmissionRecord] | None = None,
        code: tuple[str, ...] = (),
        control: Mapping[str, int] | None = None,
        folder: VirtualFolder | None = None,
        resumed: ResumedFolder | None = None,
        required: Mapping[str, Setting] | None = None,
        **attributes: object,
    ) -> VirtualPeer:
        """Add a peer that starts at virtual time `at`, and return it.

        Args:
            identity_number: Number of the peer's identity. Defaults to `index`.
            discovers: Peers that the new peer discovers: "all", "first", or none for any other value.
            code: Custom algorithms whose files are available to the peer.
            control: The fields of the peer's `RunRole`.
            required: The settings that the user has stated, if `asked` also has those of a checkpoint.
            attributes: Attributes to set on the returned `VirtualPeer`.
        """
        key_pair = identity(index if identity_number is None else identity_number)
        peer = key_pair.peer
        self._starts[peer] += 1
        name = name or f"n{index}"
        address = f"10.0.0.{index}:{len(self.nodes)}"
        requested = dict(self._settings if asked is None else asked)
        common_model = requested.pop("common_model", None)
        disk = self._disks.setdefault(peer, VirtualDisk(peer, self.home))
        folder = folder or VirtualFolder()
        position = len(self.nodes)
        exchange = KeyExchange(hashlib.sha256(f"exchange {len(self.nodes)}".encode()).digest())
        member = MemberConfig(
            MemberRecord(peer, seat or str(index), name, (address,), (self._starts[peer] - 1) << 16),
            key_pair,
            network or self._network,
            f"instance{len(self.nodes)}",
            key_network=(network or self._network).partition("/")[0],
            admissions=admissions,
            requested_settings=requested,
            max_body=1 << 20,
            started_ms=1 + int(at * 1000),
        )
        lobby = LobbyConfig(
            requested if required is None else required,
            custom_code_flags=_algorithm_flag(requested),
            missing_code_flags=lambda asked: _algorithm_flag(asked) if asked.get("algorithm") not in code else "",
            wait_until=None if wait_s is None else at + wait_s,
            wait_s=wait_s or 0.0,
        )
        config = CoreConfig(
            member,
            lobby,
            swim=self.swim,
            exchange=exchange,
            ledgers=ledgers or {},
            withholds_from=lambda peer: peer in self.nodes[position].withheld,
        )
        core = PeerCore(config)
        agreement = AgreementConfig(
            WEIGHTS,
            common_model,
            self.quorum_wait_s,
            disk.open_memory(),
            resumed,
            partial(disk.save_result, folder),
            lambda: folder.model,
            lambda end, receiver: self.release_result(self.nodes[position], end, receiver),
        )
        initial_vector = torch.tensor(init or [0.0, 0.0, 0.0])
        target_vector = torch.tensor(target or [float(index + 1), float(index % 2), 1.0])
        node = VirtualPeer(
            core,
            key_pair,
            peer,
            name,
            address,
            target_vector,
            initial_vector,
            requested,
            data=f"data{len(self.nodes)}",
            exchange=exchange,
            agreement=core.attach(partial(Agreement, agreement)),
            control=core.attach(partial(RunControl, RunRole(**(control or {})))),
            stopping=core.attach(StoppingExtension),
            participation=core.attach(partial(ParticipationExchange, ParticipationLog())),
            disk=disk,
            folder=folder,
        )
        core.attach(WeightSelection)
        core.attach(partial(WorkReports, lambda: 0 if core.round in node.hangs_in else int(10 * self.now)))
        for key, value in attributes.items():
            assert hasattr(node, key)
            setattr(node, key, value)
        self.nodes.append(node)
        self.by_address[node.address] = node
        self._by_peer.setdefault(peer, []).append(node)
        self.at(at, lambda: self._start(node, discovers))
        return node

    def resume(self, old: VirtualPeer, flags: Mapping[str, Setting] | None = None, **attributes) -> VirtualPeer:
        """Start a peer again from the checkpoint in its folder, as `--resume` with some further flags does."""
        folder, flags = old.folder, dict(flags or {})
        return self.add(int(old.name[1:]), **{"at": self.now, **resume_arguments(folder, flags), **attributes})

    def _start(self, node: VirtualPeer, discovers: str) -> None:
        node.alive = True
        others = [other for other in self.nodes if other is not node and other.alive]
        for other in others[:1] if discovers == "first" else others if discovers == "all" else []:
            self.feed_later(node, PeerDiscovered(other.peer, (other.address,)))
            if discovers == "all":
                self.feed_later(other, PeerDiscovered(node.peer, (node.address,)))
        if discovers == "all":
            self._repeat_announcements(node, others)
        self.feed(node, Tick())

    def _repeat_announcements(self, node: VirtualPeer, others: list[VirtualPeer]) -> None:
        """Announce restarted peers again, as mDNS does, since the record of an exited process may have arrived last."""
        exited = {other.peer for other in others if other.done is not None}

        def repeat() -> None:
            for other in others:
                if other.peer in exited and other.alive and other.done is None:
                    self.feed(node, PeerDiscovered(other.peer, (other.address,)))

        if exited:
            self.at(self.now + 1.0, repeat)

    def __getitem__(self, index: int) -> VirtualPeer:
        return self.nodes[index]

    def find_node(self, peer: PeerId) -> VirtualPeer:
        """Return the first node that was added with the given peer id."""
        return next(node for node in self.nodes if node.peer == peer)

    @property
    def living(self) -> list[VirtualPeer]:
        """The peers that have started, and have neither been killed nor finished."""
        return [node for node in self.nodes if node.alive and node.done is None]

    # Time

    def at(self, time: float, action: Callable[[], None]) -> None:
        """Schedule an action at a virtual time."""
        self._order += 1
        heapq.heappush(self._heap, (max(time, self.now), self._order, action))

    def latency(self) -> float:
        """Draw the network latency of one message, in seconds."""
        return self._latency(self._rng)

    def feed_later(self, node: VirtualPeer, event: Event, delay: float | None = None) -> None:
        """Schedule an event for a peer after a delay, which defaults to the network latency."""
        delay = self.latency() if delay is None else delay
        self.at(self.now + delay, lambda: self.feed(node, event))

    def run(
        self, until: float = 100_000.0, when: Callable[[], bool] = lambda: False, max_actions: int = 400_000
    ) -> None:
        """Run the simulation until time `until`, until `when` returns True, or until no actions remain."""
        for _ in range(max_actions):
            if not self._heap or self._heap[0][0] > until or when():
                return
            self.now, _, action = heapq.heappop(self._heap)
            action()
        raise AssertionError(
            "the simulation exceeded its action limit, because the cores keep generating messages or timers"
        )

    def run_to_round(self, round: int, *nodes: VirtualPeer) -> None:
        """Run the simulation until the given peers (by default, all peers) have reached a round."""
        targets = nodes or tuple(self.nodes)
        self.run(when=lambda: all(node.core.state == "running" and node.core.round >= round for node in targets))
        assert all(node.core.round >= round for node in targets)

    def feed(self, node: VirtualPeer, event: Event) -> None:
        """Pass an event to a peer's core, and execute the effects that the core returns."""
        if not node.alive or node.done is not None:
            return
        if node.is_suspended:
            node.waiting.append(event)
            return
        for effect in node.core.handle(event, self.now + node.offset):
            assert node.done is None, f"the core returned {effect} after it had finished"
            self._execute(node, effect)
        if node.progress != (progress := (node.core.state, node.core.round)):
            node.progress = progress
            rounds = [n.progress[1] for n in self.nodes if n.alive and n.progress[0] == "running"]
            self.max_round_gap = max(self.max_round_gap, max(rounds, default=0) - min(rounds, default=0))
        deadline = None if node.done is not None else node.core.next_deadline()
        if deadline is not None:
            deadline -= node.offset
        if deadline is not None and (node.wake_at is None or deadline < node.wake_at or node.wake_at < self.now):
            node.wake_at = deadline
            self.at(deadline, lambda: self._tick(node, deadline))

    def _tick(self, node: VirtualPeer, time: float) -> None:
        if node.wake_at == time:
            node.wake_at = None
            self.feed(node, Tick())

    # Effects

    def _execute(self, node: VirtualPeer, effect: Effect) -> None:
        match effect:
            case Send(link, message):
                self.links.sent[type(message).__name__] += 1
                self.links.send(node, link, message)
            case Close(link):
                if link in node.ends:
                    self.links.close(node.ends[link])
            case Dial(key, addresses):
                self.at(self.now + self.latency(), lambda: self.links.dial(node, key, addresses))
            case LoadInitialWeights(prepared, load, is_used, recipients):
                node.weight_recipients = recipients
                self.feed_later(node, dataclasses.replace(prepared, vector=load(is_used)), node.prepare_s)
            case Prepare(settings, is_final=False) if node.needs and node.needs not in settings:
                self.feed_later(node, PrepareDeferred(settings, f"Use --{node.needs}.", 2), node.prepare_s)
            case Prepare(settings) if node.needs and node.needs not in settings:
                self.stop(node)  # a live driver raises the error
            case Prepare(settings, common):
                node.prepares.append(settings)
                prepared = dataclasses.replace(handle_prepare(node, settings, common), part=effect.part)
                self.feed_later(node, prepared, node.prepare_s)
            case MaskScales():
                self.feed_later(node, handle_add_scales(node, effect), node.prepare_s)
            case TrainRound(round) if not effect.plan.overlaps:
                node.trains[round] = effect
                answer = handle_train(node, effect)
                self.feed_later(node, answer, answer.seconds)
            case TrainRound(round):
                node.trains[round] = effect
                self.feed_later(node, start_overlapped_round(node, effect), 0.01)
                if effect.plan.trains_during_exchange:
                    overlap_result = finish_overlapped_training(node, effect)
                    self.feed_later(node, overlap_result, overlap_result.seconds)
            case SumMaskedShares(round, parts):
                node.sums[round] = effect
                self.feed_later(
                    node, Summed(round, *sum_masked_models([part.clone() for part in parts], *effect.mask_seeds)), 0.1
                )
            case AverageSlice():
                self.feed_later(node, handle_average_slice(effect), 0.02)
            case ShareWholeModel(trained):
                whole = dataclasses.replace(trained, payload=payload_hash(trained.vector), sliced=None, ledger=None)
                self.feed_later(node, whole, 0.01)
            case Mix(round):
                node.mixes[round] = effect
                node.all_mixes.append(effect)
                out, diverged = torch.empty_like(effect.own), effect.total is not None and node.leaves_out(round)
                if diverged:
                    out, distance = effect.own.clone(), None
                elif effect.slices is not None:
                    join_slices(effect.slices.vectors, effect.own, out)
                    distance = effect.slices.distance
                elif effect.total is None:
                    distance = mix(effect.own, effect.own_weight, effect.received, out, snapshot=effect.since)
                else:
                    distance = mix_with_sum(effect.own, effect.own_weight, effect.total[1], effect.total[0], out)
                average, changed, node.overlap_update = None, node.overlap_update, None
                if changed is not None:
                    average, out = out, out + changed
                excluded = effect.parties if diverged else ()
                candidate = out if effect.evaluate else None
                mixed = Mixed(round, out, distance, 0.1, diverged=excluded, average=average, candidate=candidate)
                self.feed_later(node, dataclasses.replace(mixed, validation_loss=node.validation_loss(round)), 0.1)
            case AllowSnapshot(token, newcomer):
                self.feed_later(node, SnapshotAllowed(token, newcomer, payload_hash(node.bodies[token].vector)), 0.001)
            case Compute():
                self.at(self.now + 0.001, lambda: self._compute(node, effect))
            case Rekey():
                node.rekeys.append(effect)
            case Serve(token):
                node.bodies[token] = effect
                node.max_bodies = max(node.max_bodies, len(node.bodies))
            case Drop(token):
                del node.bodies[token]
            case Fetch(peer, addresses, offer):
                assert addresses
                upload_s = max((owner.upload_s for owner in self._by_peer.get(peer, ())), default=0.0)
                self.at(self.now + self.latency() + upload_s, lambda: self._fetch(node, peer, offer))
            case SaveCheckpoint(round, vector):
                node.saves[round], node.model_round = vector, effect.model_round or round
                node.disk.save_checkpoint(node, effect)
            case Emit(event):
                node.events.append((self.now, event))
            case Terminated():
                node.done = effect
                self.links.close_all(node, 0.0)
                if not effect.error:
                    with node.disk.writing():
                        node.agreement.record_ends()

    def release_result(self, node: VirtualPeer, end, receiver: PeerId) -> bool:
        """Decide whether a peer hands the result of a finished run over, in place of its release gate."""
        return receiver not in node.withheld

    def _compute(self, node: VirtualPeer, effect: Compute) -> None:
        if node.alive:
            with node.disk.writing():
                self.feed_later(node, Computed(effect, effect.work()), 0.001)

    def _fetch(self, node: VirtualPeer, peer: PeerId, offer: ModelOffer) -> None:
        owner = next((n for n in self._by_peer.get(peer, ()) if n.alive and n.done is None), None)
        if owner is None or self.links.is_partitioned(node, owner):
            return self.feed(node, FetchFailed(peer, offer, "broken off"))
        vector: Vector | str = body_for(owner, offer.token, node.peer)
        for download_filter in self.download_filters:
            if not isinstance(vector, str):
                vector = download_filter(owner, node, offer, vector)
        if isinstance(vector, str):
            return self.feed(node, FetchFailed(peer, offer, vector))
        self.feed(owner, ShareRequested(node.peer, offer.token))
        if vector.dtype == torch.int32:
            return self.feed(node, Fetched(peer, offer, vector, True))
        if offer.kind == "snapshot":  # as after a real download, the receiver may overwrite it
            vector = vector.clone()
        return self.feed(node, Fetched(peer, offer, vector, *finite_and_norm(vector)))

    # Fault injection

    def kill(self, node: VirtualPeer, *, silent: bool = False) -> None:
        """Kill a peer's process. With `silent`, simulate a machine failure, which leaves its connections open."""
        node.alive, node.silent = False, silent
        if not silent:
            self.links.close_all(node)

    def stop(self, node: VirtualPeer) -> None:
        """Ask a peer to leave gracefully, as its user would."""
        self.feed(node, Stop())

    def suspend(self, node: VirtualPeer, seconds: float) -> None:
        """Suspend a peer for some seconds. Events that arrive in that time are delivered when it resumes."""
        node.is_suspended = True
        self.at(self.now + seconds, lambda: self.wake(node))

    def wake(self, node: VirtualPeer) -> None:
        waiting, node.waiting = node.waiting, []
        node.is_suspended = False
        node.wake_at = None
        for event in (Tick(), *waiting):
            self.feed(node, event)


def resume_arguments(folder: VirtualFolder, flags: Mapping[str, Setting]) -> dict:
    """Return the arguments of `VirtualNetwork.add` for a peer that resumes a folder with a checkpoint."""
    return {
        "folder": folder,
        "resumed": folder.read(flags.get("rounds")),
        "asked": {**folder.checkpoint.settings, **flags},
        "required": dict(flags),
        "start_round": folder.checkpoint.round,
        "model_round": folder.checkpoint_model_round,
        "init": folder.checkpoint_vector.tolist(),
    }


def network(
    peers: int,
    latency: Latency = lambda rng: 0.01,
    seed: int = 0,
    wait_s: float | None = None,
    swim: SwimConfig | None = None,
    **settings: Setting,
) -> VirtualNetwork:
    """Create a network of peers that start at time 0 with identical settings, and train once all have joined."""
    net = VirtualNetwork(latency, seed, **{"min_peers": peers, **settings})
    net.swim = swim or net.swim
    for index in range(peers):
        net.add(index, wait_s=wait_s)
    return net


def pairs(net: VirtualNetwork) -> Iterator[tuple[VirtualPeer, VirtualPeer]]:
    """Return an iterator over all unordered pairs of running peers."""
    living = net.living
    return ((a, b) for i, a in enumerate(living) for b in living[:i])
