"""Executes one run of a configured peer, from joining the network to saving the final model."""

import asyncio
import json
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import nn

from p2pfl.averaging.attacks.live import ByzantinePeer
from p2pfl.averaging.shares.frozen_weights import complete_vector
from p2pfl.averaging.stopping import StoppingRule
from p2pfl.errors import BudgetError, IdentityTaken, NetworkError, RecipeError, SchemaMismatch, UsageError
from p2pfl.events import (
    CHECK_DATA,
    NOT_SAVED,
    Listening,
    PeerJoined,
    Refusal,
    RoundFinished,
    RunEvent,
    ScoreShared,
    Started,
    StateChanged,
    Told,
    ViewTaken,
)
from p2pfl.extensions.classroom.run_control import RunControl, RunRole
from p2pfl.extensions.classroom.shared_scores import SharedScores
from p2pfl.extensions.stopping.extension import StoppingExtension
from p2pfl.learning.decision import class_counts, rare_classes
from p2pfl.learning.learner import Learner
from p2pfl.learning.modules import copy_module
from p2pfl.learning.training.converged import pack_selection
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live import scores
from p2pfl.live.access.credentials import NetworkAccess
from p2pfl.live.access.discovery import DiscoveryService
from p2pfl.live.access.forwarder_pins import pin_forwarders
from p2pfl.live.comparison import Comparison
from p2pfl.live.driver.attacker import make_attacker
from p2pfl.live.driver.computation import WorkerHooks, device_lock
from p2pfl.live.driver.cores import threads_per_peer
from p2pfl.live.driver.data_messages import DataMessageLogger
from p2pfl.live.driver.driver import PeerDriver, RunOutcome
from p2pfl.live.driver.event_reporter import RunCounters
from p2pfl.live.driver.learner_setup import HasSchema
from p2pfl.live.driver.scale_sum import masked_column_sums
from p2pfl.live.final_model import EndedRun
from p2pfl.live.monitors.admission_monitor import watch_admissions
from p2pfl.live.monitors.isolation_monitor import IsolationMonitor
from p2pfl.live.monitors.link_monitor import LinkMonitor
from p2pfl.live.monitors.lockout_monitor import LockoutDetector, LockoutMonitor
from p2pfl.live.result import Result
from p2pfl.live.state.config import PeerConfig
from p2pfl.live.state.peer_files import other_member_addresses
from p2pfl.live.state.releases import open_release_gate
from p2pfl.live.state.run_record import RunRecorder
from p2pfl.network.paths.finder import paths_of
from p2pfl.network.transport import Transport
from p2pfl.printable import format_names, without_period
from p2pfl.privacy.aggregation.masks import KEY_BYTES, KeyExchange
from p2pfl.protocol.membership.detector import SWIM_IN_SHARED_PROCESS, SwimConfig
from p2pfl.protocol.membership.identity_conflicts import DUPLICATE_IDENTITY_ERROR
from p2pfl.protocol.membership.table import display_names
from p2pfl.protocol.messages import MemberRecord, Settings
from p2pfl.protocol.participant import (
    LoadInitialWeights,
    LocalKeyChange,
    PeerDiscovered,
    Prepare,
    PrepareDeferred,
    Stop,
    Terminated,
    Tick,
)
from p2pfl.protocol.peer.config import CoreConfig
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.schema_types import MaskScales, ScalesMasked
from p2pfl.protocol.starting.lobby import LobbyConfig
from p2pfl.protocol.starting.scale_sum import empty_contribution
from p2pfl.recipe.auto import describe_choices, is_auto
from p2pfl.recipe.from_settings import build_network_recipe, custom_code_flags, peer_settings_error
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.saved_rounds import BestRound
from p2pfl.release.gate import ReleaseGate
from p2pfl.runtime.tasks import run_uncancelable, run_with_graceful_stop
from p2pfl.storage import column_scales
from p2pfl.storage.budget.ledger import remember_shown
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.storage.models.model_files import CheckpointMetadata
from p2pfl.telemetry.run_folder.writer import tee
from p2pfl.telemetry.version import installed_version
from p2pfl.types import PeerId, Setting
from p2pfl.vectors.layout import Vector, load_vector_into_module
from p2pfl.vectors.state import State

_MAX_BODY_BYTES = 1 << 40
_OTHER_RUN_HINT_S = 3.0  # time for finding a member of this peer's own run


class LivePeerRun:
    """A single run of a live peer, which connects its protocol, driver, monitors and output files.

    Attributes:
        transport: The transport for incoming and outgoing connections.
        recipe: The network's recipe, or None until the model and data are built.
        comparison: The test results of the peer's models. Set when the run ends.
    """

    comparison: Comparison

    def __init__(
        self,
        config: PeerConfig,
        access: NetworkAccess,
        transport: Transport,
        instance: str,
        proposed_settings: dict[str, Setting],
        required_settings: dict[str, Setting],
        warn: Callable[[str, str], None],
    ) -> None:
        """Set up the run. Call `run` to start it.

        Args:
            access: The peer's identity and keys for the duration of the run.
            instance: A random id that differs for each start.
            proposed_settings: The settings that the peer proposes. See `MemberConfig`.
            required_settings: The settings that the network must use for the peer to join. See `LobbyConfig`.
            warn: Callback that shows a warning with a reason code to the user. It may be called from any thread.
        """
        self._config = config
        self._access = access
        self._instance = instance
        self._exchange = KeyExchange(secrets.token_bytes(KEY_BYTES))
        self._proposed_settings, self._required_settings = proposed_settings, required_settings
        self._warn = deduplicate_messages(warn)  # a discarded recipe and its replacement can cause the same warnings
        self.transport = transport
        self.recipe: NetworkRecipe | None = None
        self._settings: dict[str, Setting] = {}  # the network's settings
        self._is_auto = is_auto(required_settings.get("model"))  # whether any peer has asked for `--model auto`
        self._schema = ""  # the agreed schema of the model's inputs and outputs
        self._core: PeerCore | None = None
        self.control: RunControl | None = None  # set once the peer is listening
        self._stopping: StoppingExtension | None = None  # likewise
        self._discovery: DiscoveryService | None = None
        self._gate: ReleaseGate | None = None  # set once the learner is built, if releases are recorded
        # A copy of the members for the gate, which runs in other threads.
        self._member_snapshot: tuple[MemberRecord, ...] = ()
        self._attacker: ByzantinePeer | None = None
        self._history: deque[RoundFinished] = deque(maxlen=config.output.history_size)
        self._state = "waiting"
        files = config.output.files
        self._best: BestRound | None = None
        self._result: Result | None = None
        self._has_rare_class = self._has_named_other_run = False
        self._other_runs: dict[str, str] = {}  # a description of one peer of each run, by the run's option
        self._pending_writes: deque[Callable[[], None]] = deque()  # pending writes of per-round models
        self._available_threads = torch.get_num_threads() if config.share_cores else 0
        self._threads = 0  # compute threads, 0 for PyTorch's default
        self._recorder: RunRecorder | None = None
        self._earlier_addresses = self._load_known_addresses()
        self._message_logger = DataMessageLogger(
            lambda: self._gate,
            lambda error: self.driver.fail(error),
            resumed=config.checkpoint is not None,
            me=access.peer,
            members=lambda: (member.peer for member in self._other_members()),
        )
        members = config.checkpoint.members if config.checkpoint is not None else self._earlier_addresses
        self.driver = PeerDriver(
            access.peer,
            _PlaceholderCore(),
            transport,
            WorkerHooks(
                self._build_learner,
                self._compute_masked_scales,
                lambda: self._gate,
                lambda: self._attacker,
                lambda: self._threads,
                self._defer_build_error,
                self._release_initial_weights,
            ),
            sink=tee(self._on_event, self._notify_sinks),
            status=self._status_json,
            checkpoints=self if files is not None else None,
            rekey=access.rekey,
            origins=access.origins,
            clearance=self._message_logger.clearance,
        )
        self._lockout = LockoutMonitor(
            LockoutDetector(config.connection.network, members, self._is_linked_or_needed),
            self.driver.stop,
            self.driver.reporter.warn,
        )
        self._links = LinkMonitor(access.peer, transport, self._connected_members, self.driver.reporter.emit)
        self._isolation = IsolationMonitor(config.connection, access, self.driver, lambda: self._core, transport)
        self._counters = RunCounters(config.checkpoint, self.driver.reporter)

    async def run(self, warnings: list[tuple[str, str]], on_result: Callable[[Result], None] | None = None) -> Result:
        """Join the network, train until the run ends, and return the result. See `Peer.run`.

        Args:
            warnings: The (text, reason) pairs of warnings from before the run, which are emitted once it starts.
        """

        async def on_start(driver: PeerDriver) -> None:
            await self._join_network(driver, warnings)

        async def on_finish(outcome: RunOutcome) -> None:
            if outcome.exception is None:
                self._raise_if_failed(outcome)
            elif not outcome.round or self.driver.learner is None:
                return  # no completed round to save
            result = await asyncio.to_thread(self._final_result, outcome)
            if on_result is not None:
                on_result(result)
            if result.not_saved:
                self.driver.reporter.warn(result.not_saved, NOT_SAVED)

        try:
            await self.driver.run(on_start, on_finish)
        finally:
            self._lockout.close()
            self._save_ledger_rollback()
            await run_uncancelable(asyncio.to_thread(self._close_gate))
        assert self._result is not None  # otherwise the run has raised an exception
        return self._result

    def _close_gate(self) -> None:
        if self._gate is not None:
            try:
                self._gate.close()
            except UsageError as error:
                self._warn(
                    "cannot write the exact counts for this run to the release log, so the log keeps upper bounds: "
                    f"{error}"
                )

    def _save_ledger_rollback(self) -> None:
        """Save any evidence that the privacy ledger was rolled back, for all peers on this machine."""
        ledger_state = self._core.rollback_proof if self._core is not None and self._config.release.uses_gate else None
        if ledger_state is not None:
            try:
                remember_shown(ledger_state.count, ledger_state.head)
            except UsageError as error:
                self._warn(str(error))

    def add_peer(self, address: str, is_from_user: bool) -> None:
        """Try to connect to the peer at a host:port address. See `Peer.add_peer`."""
        addresses = self._config.connection.resolve_address(address) if is_from_user else (address,)
        self._access.origins.mark_announced(addresses)
        self._access.origins.provided_this_run.update(addresses if is_from_user else ())
        self.driver.handle(PeerDiscovered("", addresses, is_from_user))

    # Startup

    def _load_known_addresses(self) -> tuple[str, ...]:
        """Return the peer addresses from earlier runs, and record the source of each address in `origins`."""
        addresses, checkpoint, origins = (
            self._access.load_known_addresses(),
            self._config.checkpoint,
            self._access.origins,
        )
        if checkpoint is not None:
            addresses = tuple(dict.fromkeys((*checkpoint.given, *checkpoint.members)))
            origins.unconfirmed.update(checkpoint.members)
            origins.user_provided.update(checkpoint.given)
        origins.user_provided.update(self._config.connection.peers)
        origins.provided_this_run.update(self._config.connection.peers)
        return addresses

    async def _join_network(self, driver: PeerDriver, warnings: list[tuple[str, str]]) -> None:
        """Start the protocol, discovery and monitors once the transport is listening, and run them until canceled."""
        peer, access, connection = self._config, self._access, self._config.connection
        config = self._core_config()
        core = self._core = PeerCore(config)
        me = config.member.me
        self._attach_extensions(core)
        access.current_ledgers = lambda: core.ledgers
        driver.set_core(core)
        driver.reporter.emit(Listening(peer=me.peer, name=peer.name, seat=me.seat, addresses=me.addresses))
        driver.handle(Tick())
        for text, reason in warnings:
            driver.reporter.warn(text, reason)
        warnings.clear()
        for address in (*connection.peers, *self._earlier_addresses):
            driver.handle(PeerDiscovered("", (address,), address in connection.peers))
        discovery = self._discovery = DiscoveryService(
            access,
            driver.handle,
            driver.reporter.warn,
            lambda: self._members,
            lambda: connection.announced_addresses(self.transport),
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(
                access.watch_keys(lambda change: driver.handle(LocalKeyChange(change)), lambda: self._members)
            )
            if access.is_persistent:
                peer_args = (connection.network, access.peer, peer.name)
                group.create_task(
                    watch_admissions(*peer_args, lambda: core.admissions, driver.handle, driver.reporter.emit)
                )
            group.create_task(self._isolation.run())
            group.create_task(pin_forwarders(paths_of(self.transport), core, driver.handle))
            group.create_task(scores.receive_scores(core, driver, me.peer))
            group.create_task(scores.leave_after_final_scores(core, driver, me.peer))
            if peer.release.scores:
                group.create_task(scores.share_scores(core, driver, self._release_scores, self._score))
            group.create_task(self._links.run(access.origins.user_provided))
            group.create_task(discovery.run(connection.make_discovery(access)))

    def _attach_extensions(self, core: PeerCore) -> None:
        peer = self._config
        role = RunRole(
            holds=peer.holds,
            deals_part=peer.part is not None and not peer.part[0],
            part=peer.checkpoint.part[0] if peer.checkpoint is not None and peer.checkpoint.part else 0,
            parts=peer.part[1] if peer.part else 0,
        )
        self.control = core.attach(partial(RunControl, role))
        core.attach(SharedScores)
        self._stopping = core.attach(StoppingExtension)

    @property
    def _stopping_rule(self) -> StoppingRule[Vector] | None:
        return self._stopping.rule if self._stopping is not None else None

    def _core_config(self) -> CoreConfig:
        peer, access, wait_s = self._config, self._access, self._config.connection.wait_s
        me = MemberRecord(
            peer=access.peer,
            seat=peer.training.seat,
            name=peer.name,
            addresses=self.transport.addresses[:16],
            incarnation=access.incarnation,
            key=access.identity.public,
        )
        member = replace(
            access.member_config(me, self._instance),
            network=f"{access.network}/{peer.run_name}".removesuffix("/"),
            requested_settings=self._proposed_settings,
            max_body=_MAX_BODY_BYTES,
            started_ms=max(0, time.time_ns() // 1_000_000),
            keeps_identity=not access.can_renew_identity,
        )
        wait_until = None if wait_s is None else time.monotonic() + wait_s
        return CoreConfig(
            member,
            LobbyConfig(
                self._required_settings,
                custom_code_flags(self._proposed_settings),
                self._missing_code_flags,
                wait_until,
                wait_s or 0.0,
            ),
            swim=SwimConfig() if peer.connection.process is None else SWIM_IN_SHARED_PROCESS,
            settings_error=peer_settings_error,
            exchange=self._exchange,
            ledgers=access.ledgers,
            withholds_from=lambda other: self._gate is not None and self._gate.withholds(other),
            resumed_round=peer.checkpoint.round if peer.checkpoint is not None else 0,
        )

    def _missing_code_flags(self, settings: Settings) -> str:
        """Return the command-line flags for custom code that `settings` requires but the user has not named."""
        model = self._config.training.model
        remaining = dict(settings)
        if not (isinstance(model, LearnerBuilder) and model.lacks_model_code(settings)):
            remaining.pop("model", None)  # the peer has this model, or builds a custom model regardless of the name
        return custom_code_flags(remaining, only_unspecified=True)

    def _build_learner(self, effect: Prepare) -> tuple[Prepared, Learner]:
        """Build the learner for a recipe, and set up the release gate and any attack. Runs in the worker thread."""
        peer, model, settings = self._config, self._config.training.model, effect.settings
        if isinstance(model, HasSchema) and self._is_persistent:
            model.kept = column_scales.load_scales(peer.connection.network)
        if isinstance(model, LearnerBuilder) and effect.part:
            model.part = effect.part
        recorder = self._recorder = self._recorder or RunRecorder(peer, self._access.peer, self._warn)
        prepared, learner = peer.training.build(
            settings, effect.schema, include_frozen=effect.include_frozen, peers=effect.peers
        )
        if prepared.request_fingerprint and prepared.effective_settings:
            settings, self._is_auto = prepared.effective_settings, self._is_auto or is_auto(settings.get("model"))
        recorder.add_own_rows(learner)
        if isinstance(learner, TorchLearner) and learner.training_examples is not None:
            self._has_rare_class = bool(rare_classes(class_counts(learner.training_examples)))
        if peer.checkpoint is not None and peer.output.files is not None:
            self._best = peer.output.files.best_round_before(peer.checkpoint.round, by_loss=self._has_rare_class)
        self._schema = prepared.local_schema.common.decode() if prepared.local_schema is not None else ""
        if isinstance(model, HasSchema) and effect.summed_columns and self._is_persistent:
            column_scales.store_scales(peer.connection.network, model.scales(effect.summed_columns))
        # Until the peers have agreed on a schema, it is not known which categories and classes the network uses.
        undecided = () if effect.schema else getattr(model, "schema_notes", ())
        for note in model.notes if isinstance(model, HasSchema) else ():
            if note not in undecided:
                self._warn(note, CHECK_DATA)
        for note in getattr(learner, "notes", ()):
            self._warn(note)
        self.recipe, self._settings = build_network_recipe(settings), dict(settings)
        if peer.release.uses_gate and self.recipe.secure and self.recipe.seed:
            self._warn(
                "with secure aggregation, two runs with the same --seed reveal the model of a peer that takes part "
                "in only one of them. Remove --seed."
            )
        if peer.attack:
            assert prepared.averaging is not None  # always set by `build`
            with device_lock(learner):
                self._attacker = make_attacker(
                    peer.attack, self.recipe, learner, prepared.averaging, peer.training.seat
                )
        if peer.release.uses_gate:
            self._close_gate()  # the gate of an earlier recipe, if any
            prepared, self._gate = open_release_gate(
                peer, self._access, prepared, learner, self._other_members, self._warn, self._has_received_weights
            )
        return replace(prepared, part=effect.part), learner

    def _has_received_weights(self) -> bool:
        return self._core is not None and self._core.has_shared_initial_weights

    def _defer_build_error(self, effect: Prepare, error: UsageError) -> PrepareDeferred | None:
        """Return the event that postpones a build error if the network's settings may still fix it, or else None."""
        if isinstance(error, SchemaMismatch) and self._config.release.uses_gate and self._gate is None:
            error.refusal = ""  # nothing may be sent before the gate is open
        if effect.is_final or not self._config.training.may_be_fixed_by_network(error, effect.settings):
            return None
        return PrepareDeferred(
            effect.settings, f"{without_period(error)}.", build_network_recipe(effect.settings).min_peers
        )

    def _release_initial_weights(self, effect: LoadInitialWeights) -> None:
        """Pass the initial weights through the release gate if other peers receive them. Runs in the worker thread."""
        if self._gate is not None and effect.recipients:
            self._gate.release("init", dict.fromkeys(effect.recipients, ""), content=effect.prepared.init, public=True)

    def _release_scores(self, members: Sequence[PeerId]) -> None:
        """Pass the test scores through the release gate, with the members that are not logged as recipients yet."""
        gate = self._gate
        if (self.recipe and self.recipe.privacy) or self._config.release.gate or (gate and gate.refusal()):
            raise BudgetError("they would bypass the privacy budget or policy of its data. Remove --share-scores.")
        if gate is not None and (recipients := {peer: "" for peer in members if peer != self._access.peer}):
            gate.release("scores", recipients, public=True)

    def _compute_masked_scales(self, effect: MaskScales) -> ScalesMasked:
        """Compute this peer's masked column sums for the common scales, or decline if they could reveal its data.

        Runs in the worker thread.
        """
        model, network = self._config.training.model, self._config.connection.network if self._is_persistent else None
        if not isinstance(model, HasSchema):
            return empty_contribution(effect)
        self._message_logger.scale_request = effect
        return masked_column_sums(
            effect, model.column_values(effect.columns), self._access.peer, self._exchange, network
        )

    @property
    def _is_persistent(self) -> bool:
        """Whether column scales and answered queries are stored on this machine for later runs."""
        return self._config.connection.uses_tls

    # During the run

    @property
    def _members(self) -> tuple[MemberRecord, ...]:
        return self._core.members if self._core is not None else ()

    def _other_members(self) -> list[MemberRecord]:
        return [member for member in self._member_snapshot if member.peer != self._access.peer]

    def _is_linked_or_needed(self, peer: PeerId) -> bool:
        return self._core is None or self._core.is_connected(peer) or self._core.needs_link(peer)

    def _connected_members(self) -> list[MemberRecord]:
        return [member for member in self._members if self._core is not None and self._core.is_connected(member.peer)]

    def _on_event(self, event: RunEvent) -> None:
        self._lockout.observe(event)
        self._isolation.observe(event)
        self._counters.observe(event)
        if isinstance(event, PeerJoined | Started | ViewTaken):
            self._member_snapshot = self._members
        if isinstance(event, Started | ViewTaken) and self._recorder is not None and self.recipe is not None:
            self._recorder.save(member for member in self._members if member.since is not None)
        recipe = self.recipe if isinstance(event, Started) else None
        for note in getattr(self._config.training.model, "schema_notes", ()) if recipe is not None else ():
            self._warn(note, CHECK_DATA)
        if recipe is not None and self._is_auto:
            self._is_auto = False
            self.driver.reporter.emit(Told(peer=self._access.peer, text=describe_choices(self._settings)))
        if recipe is not None and (warning := self._config.training.check_initial_model(recipe)[1]):
            self._warn(warning)
        if isinstance(event, RoundFinished):
            self._history.append(event)
            metrics = {"round": event.round, "test_accuracy": event.test_accuracy, "test_loss": event.test_loss}
            candidate = BestRound.of({**metrics, **event.metrics})
            if candidate is not None and candidate.beats(self._best, by_loss=self._has_rare_class):
                self._best = candidate
        elif isinstance(event, StateChanged):
            self._state = event.state
        elif isinstance(event, ViewTaken) and self._available_threads:
            self._threads = threads_per_peer(self._access.peer, self._members, self._available_threads)
        elif isinstance(event, PeerJoined) and self._discovery is not None:
            self._discovery.mark_verified(event.other)
        elif isinstance(event, Refusal) and event.reason == "other run":
            if event.detail and not self._has_named_other_run:
                self._other_runs[event.detail.rpartition(" was started ")[2]] = event.detail
                asyncio.get_running_loop().call_later(_OTHER_RUN_HINT_S, self._warn_about_other_runs)
            if paths := paths_of(self.transport):  # a member of any run can introduce the peers that it knows
                paths.use_forwarders(self._access.origins.user_addresses_for(event.other))

    def _warn_about_other_runs(self) -> None:
        states = [m.state for m in self._members if m.state in ("lobby", "member") or m.peer == self._access.peer]
        if states == ["lobby"] and not self._has_named_other_run:
            self._has_named_other_run = True
            runs = format_names([*self._other_runs.values()], 5)
            self._warn(f"found only peers of other runs: {runs}. To join one of them, start this peer the same way.")

    def _notify_sinks(self, event: RunEvent) -> None:
        """Pass an event to the user's sinks, which must not count an observer such as a forwarder as a participant."""
        if isinstance(event, PeerJoined) and self._core is not None and self._core.is_observer(event.other):
            event = Told(peer=event.peer, time_s=event.time_s, text=f"connected to {event.name}, which does not train")
        for sink in self._config.output.sinks:
            sink(event)

    def _status_json(self) -> bytes:
        """Return this peer's status as JSON, in reply to a status request from a network member."""
        peer, core, recipe = self._config, self._core, self.recipe
        status = {
            "name": peer.name,
            "version": installed_version(),
            "id": self._access.peer,
            "addresses": self.transport.addresses,
            "network": peer.connection.network,
            "run": peer.run_name,
            "model": recipe.model if recipe is not None else "",
            "round": core.round if core is not None else 0,
            "state": self._state,
            "isolated": self._isolation.isolated and self._settings.get("min_peers") != 1,
            "encrypted": self._access.encrypted,
            "attacks": peer.attack[:128],
        }
        return json.dumps(status | self._links.status()).encode()

    def take(self, round: int, vector: Vector, state: State | None, algorithm: State | None) -> Callable[[], object]:
        """Capture a checkpoint for the start of `round`, and return a function that writes it.

        Implements `driver.CheckpointSource`.
        """
        peer, files, learner = self._config, self._config.output.files, self.driver.learner
        assert files is not None
        assert learner is not None
        layout, peer_id = learner.layout, self._access.peer
        me = next((member for member in self._members if member.peer == peer_id), None)
        settings, stopping = dict(self._settings), self._stopping_rule
        resumed_vector, selection, last_round = vector, None, self.recipe.rounds if self.recipe else 0
        if stopping and stopping.best_model is not None and (stopping.has_converged or round == last_round):
            settings["rounds"], resumed_vector = round, stopping.best_model  # a converged run is complete
        elif stopping and self.driver.moving_average:
            selection = pack_selection(self.driver.moving_average, stopping)
        checkpoint = CheckpointMetadata(
            peer=peer_id,
            seat=peer.training.seat,
            name=peer.name,
            network=peer.connection.network,
            incarnation=me.incarnation if me else 0,
            round=round,
            settings=settings,
            run=peer.release.run_name,
            members=other_member_addresses(self._members, peer_id),
            given=tuple(sorted(self._access.origins.user_provided)),
            seats=self._core.seats(round - 1) if self._core is not None else (),
            meaning=self._schema,
            pretrained=peer.pretrained,
            run_name=peer.run_name,
            part=self.control.part if self.control else None,
            tally=self._counters.totals(self._isolation.mixed_rounds),
        )
        facts = peer.model_metadata(round, self.recipe, self._gate)
        is_best = self._best is not None and self._best.round == round
        for folder in peer.output.keep.folder_names(round, best=is_best):
            self._pending_writes.append(partial(files.save_round_model, folder, vector, layout, facts))
        saved = CheckpointContents(checkpoint, resumed_vector, state, algorithm, facts, selection)

        def write() -> bool:
            with device_lock(learner if layout.frozen or layout.rest else None):  # these are read from the device
                while self._pending_writes:
                    self._pending_writes.popleft()()
                return files.save_checkpoint(saved, layout)

        return write

    # End of the run

    def _raise_if_failed(self, outcome: RunOutcome) -> None:
        """Raise the matching exception if the run ended because of a ban, a settings mismatch or a network error."""
        if self._lockout.banned:
            raise NetworkError(self._lockout.message)
        if outcome.mismatch is not None:
            raise RecipeError(outcome.error, outcome.mismatch)
        if outcome.error == DUPLICATE_IDENTITY_ERROR:
            raise IdentityTaken(DUPLICATE_IDENTITY_ERROR)
        if outcome.error:
            raise NetworkError("\n".join(filter(None, (outcome.error, self._lockout.message))))

    async def _score(self) -> ScoreShared:
        """Return the last round's score. After the run, return the final one, and train alone if that is fast."""
        assert self._core is not None
        last, is_final = self._history[-1] if self._history else None, self._core.is_ready_to_leave
        if last is None or not is_final:
            return scores.to_score(last, None, is_final)
        while not self.driver.is_idle:  # noqa: ASYNC110 (rare: the opener has ended the run during a training step)
            await asyncio.sleep(0.1)
        outcome = RunOutcome(self._core.round, "", failures=dict(self.driver.reporter.failures))
        stopped, deadline = threading.Event(), time.monotonic() + scores.MAX_ALONE_S

        def compare() -> ScoreShared:
            result = self._final_result(outcome)
            with self.comparison.warning_on_error():
                if "alone" in self._config.release.scores and last.train_s * result.round < scores.MAX_ALONE_S:
                    self.comparison.add_alone(lambda: stopped.is_set() or time.monotonic() > deadline)
            self._result = replace(result, verdict=self.comparison.verdict())
            return scores.to_score(last, self._result.verdict, is_final)

        return await run_with_graceful_stop(asyncio.to_thread(compare), stopped.set)

    def _final_result(self, outcome: RunOutcome) -> Result:
        with device_lock(self.driver.learner if self.driver.is_idle else None):  # a hanging step keeps the lock
            self._result = self._result or self._build_result(outcome)
        return self._result

    def _build_result(self, outcome: RunOutcome) -> Result:
        """Save the final model and return the result of the run.

        Runs in a separate thread, since saving a large model is slow.
        """
        peer, core, learner = self._config, self._core, self.driver.learner
        ended = EndedRun(peer, self.driver, core, self._stopping_rule, self.recipe, self._gate, outcome, self._warn)
        vector, evaluation = ended.final_model()
        saved_model = ended.save(vector, has_new_rounds=bool(self._history))
        personal_vector, personalization = ended.personalize(vector if self._history else None)
        tally = self._counters.totals(self._isolation.mixed_rounds)
        self.comparison = Comparison(peer, self._settings, outcome.round, tally.mixed > 0, self._warn)
        if vector is not None and self._history and outcome.exception is None and self.driver.is_idle:
            self.comparison.score(learner, vector, personal_vector)
        module, personalized = getattr(learner, "model", None), None
        if isinstance(learner, TorchLearner):
            learner.release_model(restores_device=peer.training.restores_device)
            if personal_vector is not None:
                personalized = copy_module(learner.model).eval()
                load_vector_into_module(personalized, learner.layout, personal_vector)
        participants = [member for member in self._members if member.since is not None]
        return Result(
            peer.name,
            outcome.round,
            tuple(self._history),
            outcome.failures,
            core.settings if core is not None else {},
            tuple(display_names(participants).values()),
            module if isinstance(module, nn.Module) else None,
            vector if learner is None or vector is None else complete_vector(learner.layout, vector),
            evaluation,
            saved_model.file,
            saved_model.error,
            tally.mixed,
            self._isolation.isolated or not tally.mixed,
            str(outcome.exception or ""),
            tally,
            peer.checkpoint is not None,
            ended.best_round(evaluation) or self._best,
            ended.stopping is not None and ended.stopping.has_converged,
            personalized,
            personalization,
            verdict=self.comparison.verdict(),
            undelivered=self._isolation.is_undelivered(
                tally.sent, self.recipe is not None and len(self._history) == self.recipe.rounds
            ),
            budget=self._final_budget(),
        )

    def _final_budget(self) -> dict[str, float]:
        if self._gate is None or not self._gate.has_noise:
            return {}
        metrics = self._gate.update_metrics(self._history[-1].metrics if self._history else {})
        return {name: metrics[name] for name in ("epsilon", "epsilon_left") if name in metrics}


def deduplicate_messages(callback: Callable[[str, str], None]) -> Callable[..., None]:
    """Wrap a callback so that it receives each distinct message only once."""
    seen: set[str] = set()

    def call_once(text: str, reason: str = "") -> None:
        if text not in seen:
            seen.add(text)
            callback(text, reason)

    return call_once


class _PlaceholderCore:
    """A placeholder for the protocol state machine, used until the transport is listening and has addresses."""

    def handle(self, event: object, now: float) -> tuple[Terminated, ...]:
        return (Terminated(0),) if isinstance(event, Stop) else ()  # an early failure must also end the run

    def next_deadline(self) -> None:
        return None
