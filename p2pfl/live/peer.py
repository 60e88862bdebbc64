"""Defines `Peer`, the Python API for training a model together with other peers in a network."""

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from p2pfl.averaging.method import CustomComponent
from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseAccount, ReleasePolicy
from p2pfl.budget.module_origin import ModuleOrigin
from p2pfl.budget.source import random_id
from p2pfl.data.examples import JSON, Data, Task
from p2pfl.data.sources.frames import frame_as_file
from p2pfl.errors import IdentityTaken, UsageError
from p2pfl.events import Sink
from p2pfl.learning.devices import explain_device_errors
from p2pfl.learning.learner import DatasetLike, Loss, OptimizerFactory, ScheduleFactory
from p2pfl.learning.training.custom_metrics import MetricFunctions
from p2pfl.learning.training.peer_data import PeerData
from p2pfl.live import peer_arguments as arguments
from p2pfl.live.access.discovery import DiscoveryFactory, no_discovery
from p2pfl.live.argument_groups import (
    ConnectionArguments,
    DataArguments,
    OutputArguments,
    PeerArguments,
    PrivacyArguments,
    RunArguments,
    TrainingArguments,
)
from p2pfl.live.driver.learner_setup import Build
from p2pfl.live.final_model import model_origin
from p2pfl.live.peer_setup import set_up_peer
from p2pfl.live.result import Result
from p2pfl.live.run import LivePeerRun, acquire_access
from p2pfl.live.state.releases import check_initial_model
from p2pfl.network.http.in_process_shortcut import InProcessRegistry
from p2pfl.network.paths.finder import paths_of
from p2pfl.network.transport import Transport
from p2pfl.privacy.provenance import Provenance
from p2pfl.recipe.extensions import load_extensions
from p2pfl.recipe.from_settings import RequestedSettings
from p2pfl.recipe.topology_files import TopologyLike
from p2pfl.runtime.random_state import keep_python_rng
from p2pfl.runtime.run_sync import run_sync
from p2pfl.runtime.tasks import run_with_graceful_stop
from p2pfl.setting_references import PEER
from p2pfl.storage.keys.identities import LockedIdentity
from p2pfl.storage.models.model_files import ModelMetadata
from p2pfl.telemetry.trackers.tracker import Tracker
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from p2pfl.types import Missing, PeerId, RunOrder, RunStatus, Setting

if TYPE_CHECKING:
    import pandas as pd

__all__ = ["Build", "Peer", "Result", "no_discovery", "run_sync"]


_IDENTITY_RENEWED_WARNING = (
    "another machine is running a copy of this peer with the same identity, so this peer has switched to a new "
    "identity. Runs that used the old identity can still be resumed on this machine."
)


class Peer:
    """A participant in decentralized training, which trains on local data and averages its model with other peers.

    The peer does not connect or train until `run` or `run_sync` is called.

    Attributes:
        name: The peer's display name.
        network: The name of the peer's network.
        id: The peer's id. For a new run, it is empty until the peer starts.
        seat: The key that determines the peer's position in the ordered list of members.
        attacks: The attack that the peer performs, or an empty string for an honest peer.
    """

    @PEER.entry_point
    def __init__(
        self,
        name: str,
        model: nn.Module | Build | str,
        train: "DatasetLike | str | Path | pd.DataFrame | None" = None,
        test: DatasetLike | None = None,
        *,
        target: str | None = None,
        task: Task | None = None,
        missing: Missing | None = None,
        ignore: Sequence[str] = (),
        preparation: Mapping[str, JSON] | Path | str | None = None,
        network: str | None = None,
        key: str | NetworkKey | KeyRing | None = None,
        insecure: bool = False,
        identity: LockedIdentity | Identity | Path | str | None = None,
        loss: Loss | str | None = None,
        optimizer: OptimizerFactory | str | None = None,
        schedule: ScheduleFactory | None = None,
        metrics: MetricFunctions | None = None,
        validation: float = 0.0,
        keep: str = "",
        alone: bool | None = None,
        share_scores: bool = False,
        device: str | torch.device = "auto",
        mixed_precision: str = "",
        seat: str | int | None = None,
        interface: str | None = None,
        port: int | None = None,
        announce: tuple[str, ...] = (),
        forward: bool = True,
        peers: tuple[str, ...] = (),
        wait_s: float | None = None,
        run_name: str = "",
        hold: bool = False,
        out: Path | str | None = None,
        resume: bool = False,
        init: Path | str | None = None,
        share_init: bool = False,
        sinks: tuple[Sink, ...] = (),
        transport: Transport | None = None,
        discovery: DiscoveryFactory | None = None,
        facts: Callable[[], ModelMetadata] | None = None,
        dataset: "str | pd.DataFrame | None" = None,
        counted: bool = True,
        gate: Callable[[Account | None], ReleaseAccount] | ReleasePolicy | None = None,
        only: frozenset[PeerId] | None = None,
        remembered: int = 10_000,
        progress: bool | None = None,
        track: str | Tracker | None = None,
        attack_the_network: str | None = None,
        share_cores: bool = False,
        process: InProcessRegistry | None = None,
        topology: TopologyLike | Callable[..., TopologyLike] | None = None,
        **asked: Setting | CustomComponent | None,
    ) -> None:
        """Configure a peer without starting it.

        Args:
            name: The display name that other peers see, with 1 to 64 characters.
            model: A module, which is trained in place, a model name such as "mlp:hidden=32", or a function that builds
                a learner from the network's recipe.
            train: The training data, which stays on this machine. It can be an (inputs, targets) pair of tensors,
                arrays or DataFrames, a Dataset, a DataLoader, or the result of `load_data`. If `model` is a name, it
                can also be a file name, or a pandas DataFrame with the target column.
            test: The test data, in the same forms as `train` except for a file name.
            target: The column to predict, if `train` is a table.
            task: Whether the table is used for classification or regression. See `p2pfl.load_data`.
            missing: How to handle empty cells in the table. See `p2pfl.load_data`.
            ignore: The columns of the table to exclude. See `p2pfl.load_data`.
            preparation: A declaration of the table's columns or the image shape. See `p2pfl.load_data`.
            network: The name of the network. Peers with the same network name and key find each other. Defaults to the
                network of `key`, then to the only network with a key on this machine, then to "home".
            key: The network key, for example as a token. Defaults to the key stored on this machine (see
                `p2pfl.create_network`). A custom transport needs no key.
            insecure: Whether to disable encryption and accept any peer. The peer is then only reachable from this
                machine, unless `interface` is set.
            identity: The path of this peer's identity file, or an identity object for this run. Defaults to the
                identity stored on this machine for `name`.
            loss: The loss function (see `TorchLearner`). A string sets the loss in the recipe, for all peers.
            optimizer: The optimizer factory (see `TorchLearner`). A string such as "adam" sets the optimizer in the
                recipe, for all peers.
            schedule: The factory for the learning rate schedule. See `TorchLearner`.
            metrics: Custom functions that evaluate the model (see `custom_metrics`). A mapping may also contain
                functions of (outputs, targets), which are applied to the entire test set.
            validation: The fraction of the training samples to hold out for selecting the best round.
            keep: The rounds whose models are also saved, for example "10,20,best" or "every=10".
            alone: Whether to also train a model on the local data only, after the run, for `Result.verdict`. This takes
                about as long as the run's own training. With None, it is only trained for `share_scores`.
            share_scores: Whether to send this peer's test scores to all members, including the score of training alone
                if that takes less than a minute. Refused with a warning under differential privacy or a `gate`.
            device: The compute device: "auto", "cpu", "cuda" or "mps". "auto" prefers the GPU that the module is on,
                and falls back to the CPU with a warning if the GPU cannot run.
            mixed_precision: "bfloat16" or "float16" to train with automatic mixed precision on this peer. The weights
                remain float32, so other peers may choose differently.
            seat: The key by which members are ordered: an index, or a string that is unique in the network. Defaults to
                `name`.
            interface: The name or address of the network interface to use. Defaults to all interfaces.
            port: The port to listen on. Defaults to the first free port.
            announce: The host[:port] addresses at which other sites reach this machine, such as a forwarded port.
            forward: Whether to forward connections between members that cannot reach each other.
            peers: The host:port addresses of peers to contact first, for networks without multicast. One address is
                enough.
            wait_s: The maximum time to wait for the first round to start, in seconds. None waits indefinitely.
            run_name: The name of the run. Peers of one network train together only if they pass the same name.
            hold: Whether to open a run that waits for this peer's `start_run`, and that its `end_run` ends.
            out: The folder in which models/ and checkpoints/ are written. With None, neither is written.
            resume: Whether to resume from the checkpoint in `out`, with the same id and seat. A new run is started if
                the folder contains no run yet.
            init: A file with the weights that the run starts from: a p2pfl model, or a `state_dict` saved with
                safetensors or `torch.save`. Only one peer needs the file, and it sends the weights to the others.
            share_init: Whether the weights of `init`, or else of the module, may be sent to other peers without masking
                or noise in a run with secure aggregation or differential privacy. Otherwise such a run only uses them
                if all peers have them.
            sinks: Callbacks that receive the events of the run. Without any, the warnings that `p2pfl start` prints go
                to the logger "p2pfl", which prints them by default.
            transport: A custom transport to use instead of HTTP.
            discovery: A factory for a custom discovery service to use instead of mDNS.
            facts: A function that returns the metadata to store in the model file, so that the model can be reused.
            dataset: The name of the training data in this machine's privacy ledger, which tracks the privacy budget
                spent. For your own Dataset or tensors, pass the path of their file. Defaults to a name derived from the
                data. A dataset that has half of its rows from another dataset continues with that dataset's budget.
                Peers that use HTTP keep a ledger.
            counted: Whether a peer that uses HTTP records training with differential privacy in the ledger. Simulated
                data owners need no ledger.
            gate: Additional checks that each outgoing model must pass: a function that wraps the ledger's account (None
                without differential privacy), or a data owner's policy. A peer with a gate keeps a ledger and a release
                log with any transport.
            only: The ids of the other peers that may take part. By default, any peer with the network key may.
            remembered: The number of most recent rounds to keep in `Result.history`. Each takes about 1 kB of memory.
            progress: Whether to show training progress. With None, a live chart is shown in notebooks only.
            track: The destination for the metrics of each round: "tensorboard:DIR" or a custom function. See
                the manual page "Track metrics".
            attack_the_network: An attack such as "sign-flip" that makes this peer send manipulated models, for
                experiments with robust aggregation. The manual page "Components" lists them. The attack must
                be requested for every run, and is reported in a warning and in the peer's status.
            share_cores: Whether to divide the CPU cores among the network's peers on this machine. This sets PyTorch's
                thread count for the entire process.
            process: An object shared by all peers in one event loop that should communicate without sockets.
            topology: The graph that defines which peers average with each other: a topology name, a file, a networkx
                graph or a matrix. It is a recipe setting like those in `asked`.
            asked: Training settings for the recipe, for example `rounds=10`. The manual page "Settings" lists them.
                Settings that are not specified are adopted from the network. The options of `p2pfl.load_data` for
                reading a file, such as `group="patient_id"`, are accepted too.

        Raises:
            UsageError: If an argument is invalid.
        """
        dataset_name = frame_as_file(dataset)
        arguments.check_types(locals() | {"dataset": dataset_name})
        given = PeerArguments(
            name=name,
            seat=seat,
            data=DataArguments(
                train=frame_as_file(train),
                test=test,
                target=target,
                task=task,
                missing=missing,
                ignore=ignore,
                preparation=preparation,
            ),
            training=TrainingArguments(
                model=model,
                loss=loss,
                optimizer=optimizer,
                schedule=schedule,
                metrics=metrics,
                validation=validation,
                device=device,
                mixed_precision=mixed_precision,
                share_cores=share_cores,
            ),
            connection=ConnectionArguments(
                network=network,
                key=key,
                insecure=insecure,
                identity=identity,
                interface=interface,
                port=port,
                announce=announce,
                forward=forward,
                peers=peers,
                wait_s=wait_s,
                transport=transport,
                discovery=discovery,
                only=only,
                process=process,
            ),
            run=RunArguments(
                run_name=run_name,
                hold=hold,
                resume=resume,
                init=init,
                share_init=share_init,
                alone=alone,
                share_scores=share_scores,
                attack_the_network=attack_the_network,
            ),
            output=OutputArguments(
                out=out, keep=keep, sinks=sinks, facts=facts, remembered=remembered, progress=progress, track=track
            ),
            privacy=PrivacyArguments(dataset=dataset_name, counted=counted, gate=gate),
            topology=topology,
            asked=asked,
        )
        self._run: LivePeerRun | None = None  # the current or most recent run
        self._resumes = bool(resume)
        self._is_running = False
        self._stop_requested = False
        self._stopped_by = ""
        self._stopped = threading.Event()
        self._pending_warnings: list[tuple[str, str]] = []  # warnings queued before the run starts

        setup = set_up_peer(given, self._warn)
        self._config = setup.config
        self._requested_settings = setup.requested.settings
        self._tracker_sink = setup.tracker_sink
        self.name = name
        self.network = setup.config.connection.network
        self.id: PeerId = setup.config.checkpoint.peer if setup.config.checkpoint else ""
        self.seat = setup.config.training.seat
        self.attacks = attack_the_network or ""
        for extension in load_extensions("live", setup.config.options).values():
            self._config = extension.configure(self._config)

    @PEER.entry_point
    def run_sync(self, rounds: int | None = None) -> Result:
        """Join the network, train, and return the result. This is the blocking form of `run`.

        Args:
            rounds: The number of rounds, 0 for no limit, or None to use the network's setting.
        """
        with keep_python_rng():
            return run_sync(lambda: self.run(rounds))

    @PEER.entry_point
    async def run(self, rounds: int | None = None, on_result: Callable[[Result], None] | None = None) -> Result:
        """Join the network, train until all rounds are finished or `stop` is called, and return the result.

        If the task is canceled, the peer leaves gracefully and saves its model first. A second cancellation aborts
        immediately.

        Args:
            rounds: The number of rounds, 0 for no limit, or None to use the network's setting.
            on_result: Callback that receives the result before the connections are closed, for example to save it.

        Raises:
            RecipeError: If the network uses a different value for a setting that this peer requested.
            NetworkError: If the port is in use, or no other peer was found in time.
            TrainingError: If training diverges, or the GPU runs out of memory.
            UsageError: If this machine has no key for the network, another process is using this peer's identity, or
                `out` contains an earlier run of this peer and `resume` is not set.
            FolderInUse: If another peer with the same name is using the folder `out`.
        """
        self._stopped.clear()
        required = dict(self._requested_settings) if rounds is None else {**self._requested_settings, "rounds": rounds}
        settings, files = arguments.proposed_settings(self._config, required, self._warn), self._config.output.files
        with nullcontext() if files is None else files.locked(resume=self._resumes), explain_device_errors():
            try:
                result = await self._run_with_identity_retry(settings, required, on_result)
                for extension in self._extensions.values():
                    result = await extension.after_run(result, self._stopped)
                return result
            finally:
                self._config.training.stop_workers()

    @property
    def _extensions(self) -> Mapping[str, Any]:
        """The extensions of the current or most recent run, by name."""
        return self._run.state.extensions if self._run is not None else {}

    def comparison(self) -> Any:
        """Return the scores behind `Result.verdict`: those of the last run, or else of the saved run to resume."""
        if self._run is not None:
            return self._extensions["verdict"].comparison
        return load_extensions("live", self._config.options)["verdict"].of_saved_run(self._config, self._warn)

    async def _run_with_identity_retry(
        self, settings: dict[str, Setting], required: dict[str, Setting], on_result: Callable[[Result], None] | None
    ) -> Result:
        """Run the peer, restarting it with a new identity if another running peer has the same identity."""
        if self._config.release.uses_gate:  # the gate may open only after other peers have waited for this one
            check_initial_model(self._config, self._config.release.dataset or "")
        while True:
            access = acquire_access(self._config, self._warn)
            self.id = access.peer
            try:
                transport = self._config.connection.make_transport(access)
                run = self._run = LivePeerRun(
                    self._config, access, transport, random_id(), settings, required, self._warn
                )
                self._is_running = True
                if self._stop_requested:
                    run.driver.stop(self._stopped_by)
                return await run_with_graceful_stop(run.run(self._pending_warnings, on_result), run.driver.stop)
            except IdentityTaken:
                if self._stop_requested or not access.renew_identity():
                    raise
            finally:
                if self._tracker_sink is not None:
                    await asyncio.to_thread(self._tracker_sink.close)
                self._is_running = self._stop_requested = False
                access.release()
            self._warn(_IDENTITY_RENEWED_WARNING)

    def stop(self, by: str = "") -> None:
        """Leave the network gracefully: notify the other peers and keep the model from the last completed round.

        Call this method from the thread of the run's event loop. From another thread, use
        `loop.call_soon_threadsafe(peer.stop)`.

        Args:
            by: The source of the stop request, such as a signal name. It is recorded in the run's final event.
        """
        self._stopped_by = by
        self._stopped.set()
        if self._is_running and self._run is not None:
            self._stop_requested = True
            self._run.driver.stop(by)
        else:
            self._stop_requested = self._run is None  # a stop before the first run ends that run immediately

    @property
    def run_status(self) -> RunStatus:
        """The state of a held run, its opener and the peers that are ready. May be read from any thread."""
        control = getattr(self._extensions.get("classroom"), "control", None)
        return control.status if control is not None else RunStatus()

    def start_run(self) -> None:
        """Start the run that this peer holds, from any thread. Raises `UsageError` unless it is the opener."""
        self._give_order("started")

    def end_run(self) -> None:
        """Make all members save their models and stop, from any thread. Raises `UsageError` like `start_run`."""
        self._give_order("ended")

    def _give_order(self, order: RunOrder) -> None:
        if not self.run_status.is_opener:
            raise UsageError("only a running peer that has opened the run with --hold can start or end it")
        self._extensions["classroom"].control.give_order(order)

    @property
    def ready(self) -> bool:
        """Whether the model and data have been built, so that the peer can start training with the network."""
        return self._run is not None and self._run.state.recipe is not None

    @property
    def is_idle(self) -> bool:
        """Whether the peer has been started and is not reading data, building its model or training at the moment."""
        return self._run is not None and self._run.driver.is_idle

    def read_data(self) -> Data | None:
        """Return the peer's data before it is converted to the network's schema, or None if it has no schema."""
        source = self._config.training.schema_source
        return source.read() if isinstance(source, PeerData) else None

    def keep_encoding(self, is_shared: bool) -> None:
        """State whether all peers have read their samples alike, as `LocalNetwork` does."""
        if (samples := self._config.training.module_data) is not None:
            samples.is_shared = is_shared

    @PEER.entry_point
    def request_settings(self, **settings: Setting | CustomComponent) -> None:
        """Request additional recipe settings, such as `rounds=10`, before running the peer."""
        self._requested_settings = RequestedSettings(self._requested_settings).with_overrides(**settings).settings

    def replace_requests(self, requested: RequestedSettings) -> None:
        """Request exactly these settings, before running the peer."""
        self._requested_settings = requested.settings

    def add_peer(self, address: str, *, is_from_user: bool = True) -> None:
        """Try to connect to another peer at `address` (host:port). Has no effect unless this peer is running.

        If no peer answers at an address that `is_from_user`, a warning is emitted.
        """
        if self._is_running and self._run is not None:
            self._run.add_peer(address, is_from_user)

    def use_forwarders(self, addresses: Sequence[str], key: KeyRing) -> None:
        """Let a running peer of a derived network use members as forwarders, given `ring.beside("forward")`."""
        if self._is_running and self._run is not None and (paths := paths_of(self._run.transport)) is not None:
            paths.use_forwarders(addresses, key)

    def change_key(self, ring: KeyRing) -> None:
        """Let a running peer of a derived network adopt a newer key, and disconnect the peers that `ring` bans."""
        if self._is_running and self._run is not None:
            self._run.change_key(ring)

    @property
    def resumed_from(self) -> tuple[Path, int] | None:
        """The path of the checkpoint to resume from and the round to resume at, or None if the peer is not resuming."""
        checkpoint, files = self._config.checkpoint, self._config.output.files
        if checkpoint is None or files is None:
            return None
        return files.generations.latest_valid_path or files.generations.path, checkpoint.round

    def check_resumed(self) -> None:
        """Check that the checkpointed run can be resumed with the requested settings, as `run` would.

        Raises:
            UsageError: If the run has already completed the requested number of rounds.
            RecipeError: If the run was trained with different settings.
        """
        arguments.proposed_settings(self._config, {**self._requested_settings}, lambda warning: None)

    def completed_model_path(self, rounds: int | None) -> Path | None:
        """Return the final model's path if the run to resume has already completed all rounds, or else None.

        Args:
            rounds: The requested number of rounds, or None to use the number stored in the checkpoint.
        """
        checkpoint, files = self._config.checkpoint, self._config.output.files
        if checkpoint is None or files is None or files.awaits_common_model(checkpoint):
            return None
        total_rounds = checkpoint.settings.get("rounds") if rounds is None else rounds
        is_complete = isinstance(total_rounds, int) and 0 < total_rounds <= checkpoint.round
        return files.final_model(checkpoint) if is_complete else None

    @property
    def model_path(self) -> Path | None:
        """The path at which the final model is saved, or None if there is no output folder."""
        files = self._config.output.files
        return files.model_path if files is not None else None

    @property
    def origin(self) -> ModuleOrigin:
        """What the model has learned at this peer, without what it has received from the others."""
        return ModuleOrigin() if self._run is None else model_origin(self._run.state)

    def use_plain_defaults(self) -> None:
        """Leave the settings that no peer states at the defaults of a simulation, as experiments and the grid do."""
        self._config = replace(self._config, training=replace(self._config.training, has_live_defaults=False))

    def state_provenance(self, provenance: Callable[[], Provenance]) -> None:
        """Make the saved files of a peer without a ledger state a provenance, as `LocalNetwork` does."""
        self._config = replace(self._config, local_provenance=provenance)

    def _warn(self, text: str, reason: str = "") -> None:
        """Emit a warning, or queue it until the run starts. Safe to call from any thread."""
        if self._is_running and self._run is not None:
            self._run.driver.warn_from_thread(text, reason)
        else:
            self._pending_warnings.append((text, reason))
