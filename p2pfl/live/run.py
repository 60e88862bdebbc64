"""Executes one run of a configured peer, from joining the network to saving the final model."""

import asyncio
import json
import secrets
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace

import torch

from p2pfl.budget.ledger import remember_shown
from p2pfl.errors import IdentityTaken, NetworkError, RecipeError, TrainingDiverged, UsageError
from p2pfl.events import (
    NOT_ENCRYPTED,
    NOT_SAVED,
    Listening,
    PeerJoined,
    Refusal,
    RoundFinished,
    RunEvent,
    Started,
    StateChanged,
    Told,
    ViewTaken,
)
from p2pfl.live.access.credentials import NetworkAccess
from p2pfl.live.access.discovery import DiscoveryService
from p2pfl.live.access.forwarder_pins import pin_forwarders
from p2pfl.live.checkpoints import RunCheckpoints
from p2pfl.live.driver.computation import WorkerHooks
from p2pfl.live.driver.cores import threads_per_peer
from p2pfl.live.driver.driver import PeerDriver, RunOutcome
from p2pfl.live.driver.event_reporter import RunCounters
from p2pfl.live.extension import RunState
from p2pfl.live.final_model import final_result
from p2pfl.live.monitors.admission_monitor import watch_admissions
from p2pfl.live.monitors.isolation_monitor import IsolationMonitor
from p2pfl.live.monitors.link_monitor import LinkMonitor
from p2pfl.live.monitors.lockout_monitor import LockoutDetector, LockoutMonitor
from p2pfl.live.monitors.wait_monitor import UnconnectedPeers, WaitMonitor
from p2pfl.live.result import Result
from p2pfl.live.run_builder import RunBuilder
from p2pfl.live.state.config import PeerConfig
from p2pfl.network.addresses.interfaces import insecure_warning, listening_hosts
from p2pfl.network.paths.finder import paths_of
from p2pfl.network.transport import Transport
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.masks import KEY_BYTES, KeyExchange
from p2pfl.protocol.membership.detector import SWIM_IN_SHARED_PROCESS, SwimConfig
from p2pfl.protocol.membership.identity_conflicts import DUPLICATE_IDENTITY_ERROR
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.participant import (
    LocalKeyChange,
    PeerDiscovered,
    Stop,
    Terminated,
    Tick,
)
from p2pfl.protocol.peer.config import CoreConfig
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.starting.lobby import LobbyConfig
from p2pfl.recipe.extensions import load_extensions
from p2pfl.recipe.from_settings import custom_code_flags, peer_settings_error
from p2pfl.runtime.tasks import run_uncancelable
from p2pfl.runtime.thread_limits import default_thread_limit
from p2pfl.telemetry.peer_warnings import describe_isolation, describe_undelivered
from p2pfl.telemetry.run_folder.writer import tee
from p2pfl.telemetry.version import installed_version
from p2pfl.trust.network_key import KeyRing
from p2pfl.types import PeerId, Setting

_MAX_BODY_BYTES = 1 << 40
_OTHER_RUN_HINT_S = 3.0  # time for finding a member of this peer's own run


class LivePeerRun:
    """A single run of a live peer, which connects its protocol, driver, monitors and output files.

    Attributes:
        transport: The transport for incoming and outgoing connections.
        state: What the components and extensions of the run share.
    """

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
        self._required_settings = required_settings
        self._warn = deduplicate_messages(warn)  # a discarded recipe and its replacement can cause the same warnings
        self.transport = transport
        history: deque[RoundFinished] = deque(maxlen=config.output.history_size)
        state = self.state = RunState(
            config, access, proposed_settings, self._warn, history, required_settings=required_settings
        )
        self._discovery: DiscoveryService | None = None
        self._activity = "waiting"
        self._has_named_other_run = False
        self._other_runs: dict[str, str] = {}  # a description of one peer of each run, by the run's name

        # In both thread counts, 0 means that PyTorch's own number stays as it is.
        threads = min(torch.get_num_threads(), default_thread_limit() or torch.get_num_threads())
        self._available_threads = threads if config.share_cores else 0
        state.threads = threads if threads < torch.get_num_threads() else 0

        self._earlier_addresses = self._load_known_addresses()
        builder = self._builder = RunBuilder(state, self._exchange, required_settings)
        self.checkpoints = RunCheckpoints(state)
        members = config.checkpoint.members if config.checkpoint is not None else self._earlier_addresses
        self.driver = state.driver = PeerDriver(
            access.peer,
            _PlaceholderCore(),
            transport,
            WorkerHooks(
                prepare=builder.build,
                add_scales=builder.mask_scales,
                releases=lambda: state.gate,
                threads=lambda: state.threads,
                defer=builder.defer_error,
                release_init=builder.release_weights,
            ),
            sink=tee(self._on_event, self._notify_sinks),
            status=self._status_json,
            checkpoints=self.checkpoints if config.output.files is not None and config.output.has_checkpoints else None,
            rekey=access.rekey,
            origins=access.origins,
            clearance=builder.message_logger.clearance,
        )

        self._lockout = LockoutMonitor(
            LockoutDetector(config.connection.network, members, self._is_linked_or_needed),
            self.driver.stop,
            self.driver.reporter.warn,
        )
        self._links = LinkMonitor(access.peer, transport, self._connected_members, self.driver.reporter.emit)
        state.isolation = IsolationMonitor(config.connection, access, self.driver, lambda: state.core, transport)
        state.counters = RunCounters(config.checkpoint, self.driver.reporter)
        state.extensions = {name: build(state) for name, build in load_extensions("live", config.options).items()}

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
            result = await asyncio.to_thread(final_result, self.state, outcome)
            if on_result is not None:
                on_result(result)
            if result.not_saved:
                self.driver.reporter.warn(result.not_saved, NOT_SAVED)
            self._log_isolation(result)
            if outcome.exception is None and result.reason_code == "diverged":
                raise TrainingDiverged(result.error)

        try:
            await self.driver.run(on_start, on_finish)
        finally:
            self._lockout.close()
            self._save_ledger_rollback()
            await run_uncancelable(asyncio.to_thread(self._builder.close_gate))
        assert self.state.result is not None  # otherwise the run has raised an exception
        return self.state.result

    def _log_isolation(self, result: Result) -> None:
        """Log that the run has ended without the other peers, unless it needed none."""
        if not result.history or result.settings.get("min_peers") == 1:
            return
        if result.isolated:
            self._config.log_warning(describe_isolation(result.mixed))
        elif result.undelivered:
            self._config.log_warning(describe_undelivered(result.tally.sent))

    def _save_ledger_rollback(self) -> None:
        """Save any evidence that the privacy ledger was rolled back, for all peers on this machine."""
        ledger_state = (
            self.state.core.rollback_proof if self.state.core is not None and self._config.release.uses_gate else None
        )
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

    def change_key(self, ring: KeyRing) -> None:
        """Adopt a newer key and its bans, and pass them on to the other members. See `Peer.change_key`."""
        self._access.adopt_ring(ring, lambda change: self.driver.handle(LocalKeyChange(change)))

    # Startup

    def _load_known_addresses(self) -> tuple[str, ...]:
        """Return the peer addresses from earlier runs, and record the source of each address in `origins`."""
        addresses = self._access.load_known_addresses()
        checkpoint = self._config.checkpoint
        origins = self._access.origins
        if checkpoint is not None:
            addresses = tuple(dict.fromkeys((*checkpoint.given, *checkpoint.members)))
            origins.unconfirmed.update(checkpoint.members)
            origins.user_provided.update(checkpoint.given)
        origins.user_provided.update(self._config.connection.peers)
        origins.provided_this_run.update(self._config.connection.peers)
        return addresses

    async def _join_network(self, driver: PeerDriver, warnings: list[tuple[str, str]]) -> None:
        """Start the protocol, discovery and monitors once the transport is listening, and run them until canceled."""
        peer = self._config
        access = self._access
        connection = self._config.connection
        config = self._core_config()
        core = self.state.core = PeerCore(config)
        me = config.member.me
        for extension in self.state.extensions.values():
            extension.attach(core)
        access.current_ledgers = lambda: core.ledgers
        driver.set_core(core)
        driver.reporter.emit(Listening(peer=me.peer, name=peer.name, seat=me.seat, addresses=me.addresses))
        driver.handle(Tick())
        for text, reason in warnings:
            driver.reporter.warn(text, reason)
        warnings.clear()

        # Connect to the addresses that are already known.
        for address in (*connection.peers, *self._earlier_addresses):
            driver.handle(PeerDiscovered(peer="", addresses=(address,), is_user_specified=address in connection.peers))

        discovery = self._discovery = DiscoveryService(
            access,
            driver.handle,
            driver.reporter.warn,
            lambda: self.state.members,
            lambda: connection.announced_addresses(self.transport),
        )
        unconnected = UnconnectedPeers(connection, access, core, discovery.candidates)
        waits = WaitMonitor(access.peer, lambda: core.current_wait(self._activity), unconnected, driver.reporter.emit)
        async with asyncio.TaskGroup() as group:
            group.create_task(waits.run())
            group.create_task(
                access.watch_keys(lambda change: driver.handle(LocalKeyChange(change)), lambda: self.state.members)
            )
            if access.is_persistent:
                peer_args = (connection.network, access.identity, peer.name)
                group.create_task(
                    watch_admissions(*peer_args, lambda: core.admissions, driver.handle, driver.reporter.emit)
                )
            group.create_task(self.state.isolation.run())
            group.create_task(pin_forwarders(paths_of(self.transport), core, driver.handle))
            for extension in self.state.extensions.values():
                group.create_task(extension.run_beside())
            group.create_task(self._links.run(access.origins.user_provided))
            group.create_task(discovery.run(connection.make_discovery(access)))

    def _core_config(self) -> CoreConfig:
        """Return the configuration of the protocol: this peer's member record, and its conditions for joining a run."""
        peer = self._config
        access = self._access
        wait_s = self._config.connection.wait_s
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
            # The agreement compares `common_model`, which travels in `ModelReady`.
            requested_settings={k: v for k, v in self.state.proposed_settings.items() if k != "common_model"},
            max_body=_MAX_BODY_BYTES,
            started_ms=max(0, time.time_ns() // 1_000_000),
            keeps_identity=not access.can_renew_identity,
        )
        wait_until = None if wait_s is None else time.monotonic() + wait_s
        return CoreConfig(
            member,
            LobbyConfig(
                required_settings=self._required_settings,
                custom_code_flags=custom_code_flags(self.state.proposed_settings),
                missing_code_flags=self._builder.missing_code_flags,
                wait_until=wait_until,
                wait_s=wait_s or 0.0,
            ),
            swim=SwimConfig() if peer.connection.process is None else SWIM_IN_SHARED_PROCESS,
            settings_error=peer_settings_error,
            exchange=self._exchange,
            ledgers=access.ledgers,
            provenance=self.state.provenance if peer.release.uses_gate else None,
            withholds_from=lambda other: self.state.gate is not None and self.state.gate.withholds(other),
            resumed_round=peer.checkpoint.round if peer.checkpoint is not None else 0,
        )

    # During the run

    def _is_linked_or_needed(self, peer: PeerId) -> bool:
        return self.state.core is None or self.state.core.is_connected(peer) or self.state.core.needs_link(peer)

    def _connected_members(self) -> list[MemberRecord]:
        return [
            member
            for member in self.state.members
            if self.state.core is not None and self.state.core.is_connected(member.peer)
        ]

    def _on_event(self, event: RunEvent) -> None:
        self._lockout.observe(event)
        self.state.isolation.observe(event)
        self.state.counters.observe(event)
        if isinstance(event, PeerJoined | Started | ViewTaken):
            self.state.member_snapshot = self.state.members
        if isinstance(event, Started | ViewTaken):
            self._builder.record_members(self.state.members)
        if isinstance(event, Started):
            self._builder.report_final_build()
        for extension in self.state.extensions.values():
            extension.on_event(event)
        if isinstance(event, RoundFinished):
            self.state.history.append(event)
        elif isinstance(event, StateChanged):
            self._activity = event.state
        elif isinstance(event, ViewTaken) and self._available_threads:
            self.state.threads = threads_per_peer(self._access.peer, self.state.members, self._available_threads)
        elif isinstance(event, PeerJoined) and self._discovery is not None:
            self._discovery.mark_verified(event.other)
        elif isinstance(event, Refusal) and event.reason == "other run":
            if event.detail and not self._has_named_other_run:
                self._other_runs[event.run_name] = event.detail
                asyncio.get_running_loop().call_later(_OTHER_RUN_HINT_S, self._warn_about_other_runs)
            if paths := paths_of(self.transport):  # a member of any run can introduce the peers that it knows
                paths.use_forwarders(self._access.origins.user_addresses_for(event.other))

    def _warn_about_other_runs(self) -> None:
        states = [m.state for m in self.state.members if m.state in ("lobby", "member") or m.peer == self._access.peer]
        if states == ["lobby"] and not self._has_named_other_run:
            self._has_named_other_run = True
            runs = format_names([*self._other_runs.values()], 5)
            self._warn(f"found only peers of other runs: {runs}. To join one of them, start this peer the same way.")

    def _notify_sinks(self, event: RunEvent) -> None:
        """Pass an event to the user's sinks, which must not count an observer such as a forwarder as a participant."""
        if isinstance(event, PeerJoined) and self.state.core is not None and self.state.core.is_observer(event.other):
            event = Told(peer=event.peer, time_s=event.time_s, text=f"connected to {event.name}, which does not train")
        for sink in self._config.output.sinks:
            sink(event)

    def _status_json(self) -> bytes:
        """Return this peer's status as JSON, in reply to a status request from a network member."""
        peer = self._config
        core = self.state.core
        recipe = self.state.recipe
        status = {
            "name": peer.name,
            "version": installed_version(),
            "id": self._access.peer,
            "addresses": self.transport.addresses,
            "network": peer.connection.network,
            "run": peer.run_name,
            "model": recipe.model if recipe is not None else "",
            "round": core.round if core is not None else 0,
            "state": self._activity,
            "isolated": self.state.isolation.isolated and self.state.settings.get("min_peers") != 1,
            "encrypted": self._access.encrypted,
            **peer.status,
        }
        return json.dumps(status | self._links.status()).encode()

    # End of the run

    def _raise_if_failed(self, outcome: RunOutcome) -> None:
        """Raise the matching exception if the run ended because of a ban, a settings mismatch or a network error."""
        if self._lockout.banned:
            raise NetworkError(self._lockout.message)
        if outcome.mismatch is not None:
            query_detail = outcome.conflict.describe_for_query() if outcome.conflict else ""
            raise RecipeError(outcome.error, outcome.mismatch, query_detail=query_detail)
        if outcome.error == DUPLICATE_IDENTITY_ERROR:
            raise IdentityTaken(DUPLICATE_IDENTITY_ERROR)
        if outcome.error:
            raise NetworkError("\n".join(filter(None, (outcome.error, self._lockout.message))))


def acquire_access(config: PeerConfig, warn: Callable[..., None]) -> NetworkAccess:
    """Acquire the peer's identity and the network keys for one run."""
    connection, checkpoint = config.connection, config.checkpoint
    access = NetworkAccess(
        connection.network,
        config.name,
        key=connection.ring,
        identity=connection.identity,
        encrypted=connection.needs_key,
        use_stored_identity=(connection.uses_http and connection.ring is None) or config.output.files is not None,
        warn=warn,
        resumed_id=checkpoint.peer if checkpoint is not None else "",
        last_incarnation=checkpoint.incarnation if checkpoint is not None else -1,
        allowed_peers=connection.allowed_peers,
    )
    if connection.uses_http and connection.insecure:
        warn(insecure_warning(listening_hosts(connection.interface)), NOT_ENCRYPTED)
    return access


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
