"""Runs a machine's peers of one run in a child process, stores their folders, and reports their record."""

import asyncio
import hashlib
import secrets
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import name_of
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import RecipeError
from p2pfl.events import Listening, PeerGone, RunEvent, Started, Told
from p2pfl.learning.devices import try_device
from p2pfl.learning.training.custom_metrics import SINGLE_PEER_HINT, SINGLE_PEER_KINDS, load_custom_metrics
from p2pfl.live.driver.driver import use_single_thread
from p2pfl.live.peer import Peer, Result, no_discovery
from p2pfl.live.summary import write_summary
from p2pfl.network.http.in_process_shortcut import InProcessRegistry
from p2pfl.recipe.from_settings import received_settings_error
from p2pfl.recipe.read_options import read_options
from p2pfl.recipe.user_code.loading import register_custom_functions
from p2pfl.runtime.processes import listen_to_parent, raise_open_file_limit
from p2pfl.runtime.worker_thread import serialize_computation
from p2pfl.standby.builders import BuiltinDataBuilder, HostedBuilder, OwnDataBuilder
from p2pfl.standby.child_messages import ChildEnded, FromChild, PeerListening, RecordLines, RunJob, name_hosted_peer
from p2pfl.standby.data_checks import check_builtin_data, check_own_data, refuse_protected_files
from p2pfl.standby.record import Entry, Failure, LabelEntry, encode_entry
from p2pfl.standby.recording import PeerRecorder
from p2pfl.standby.rounded_scores import round_entry
from p2pfl.standby.terms import CODE_SETTINGS, named_function
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.run_folder.writer import RunFolderSink
from p2pfl.trust.identity import SECRET_BYTES, Identity
from p2pfl.trust.network_key import NetworkKey
from p2pfl.types import Setting

_START_TIMEOUT_S = 600.0  # another machine may have to download the dataset first


class _HostedPeer(Peer):
    """A peer that saves its model but no checkpoints, because a disturbed run is repeated and never resumed."""

    def disable_checkpoints(self) -> None:
        self._config = replace(self._config, output=replace(self._config.output, has_checkpoints=False))


class HostedPeers:
    """The peers that one machine runs in one run. They share an event loop, and the first failure stops them all."""

    def __init__(self, job: RunJob, send: Callable[[FromChild], None]) -> None:
        self._job = job
        self._spec = job.request.spec
        self._send = send
        self._data = job.terms.data if job.terms.has_own_data else self._spec.data
        self._is_shared = len(job.request.seats) > 1
        self._registry = InProcessRegistry() if self._is_shared else None
        self._peers: dict[int, Peer] = {}  # by seat
        self._builders: dict[int, HostedBuilder] = {}
        self._listening: set[int] = set()
        self._addresses: list[str] = []  # of peers that the others should dial
        self._failure: Failure | None = None
        self._error: Exception | None = None

    def run(self, pipe: Connection) -> ChildEnded:
        """Run the peers until they end or the pipe closes, and raise the exception that has ended one of them."""
        with refuse_protected_files():  # the owner may have set a budget since the last run
            settings = self._load_code()
            if self._job.terms.has_own_data:
                check_own_data(self._job.terms)
            else:
                check_builtin_data(self._data)
        self._log_release()
        if self._is_shared:
            raise_open_file_limit()
            use_single_thread()
            serialize_computation()
        asyncio.run(self._run_all(pipe, settings))
        if self._error is not None:
            raise self._error
        return ChildEnded(self._failure)

    def _in_project(self, text: str) -> str:
        """Return a setting's value with the project's folder before the function that it names."""
        function = named_function(text)
        if function is None:
            return text
        assert self._job.terms.project is not None  # otherwise, the machine has refused the run
        return text.replace(function, str(Path(self._job.terms.project, function)), 1)

    def _load_code(self) -> dict[str, Setting]:
        """Import the project's functions that the run names, and return the settings with their local paths."""
        settings = dict(self._spec.settings)
        settings |= {key: self._in_project(str(settings[key])) for key in CODE_SETTINGS if key in settings}
        register_custom_functions(settings)
        if problem := received_settings_error(self._spec.settings):
            raise RecipeError(problem)
        return {**settings, "min_peers": self._spec.peers}

    def _log_release(self) -> None:
        """Pass the record through the release gate, before its first line exists."""
        job = self._job
        dataset = name_of(self._data) if job.terms.has_own_data else self._data
        source = ReleaseSource(dataset, network=NetworkKey.of_token(job.key).name, peer=job.name)
        contents = f"the scores, traffic and times of a sweep's run with {self._spec.describe_settings()}"
        digest = hashlib.blake2b(contents.encode(), digest_size=16).hexdigest()  # `p2pfl log` groups entries by it
        ReleaseGate(source).release("scores", {job.submitter: job.submitter_name}, columns=contents, content=digest)

    async def _run_all(self, pipe: Connection, settings: dict[str, Setting]) -> None:
        loop = asyncio.get_running_loop()

        def call(function: Callable[[], None]) -> None:
            with suppress(RuntimeError):  # the run has ended
                loop.call_soon_threadsafe(function)

        listen_to_parent(
            pipe,
            lambda address: call(lambda: self._introduce(address.decode())),
            lambda: call(lambda: self._stop(Failure("stopped by owner"))),
        )
        async with asyncio.TaskGroup() as group:
            for index, seat in enumerate(self._job.request.seats):
                group.create_task(self._run_and_catch(name_hosted_peer(self._job.name, index), seat, settings))

    async def _run_and_catch(self, name: str, seat: int, settings: dict[str, Setting]) -> None:
        folder = Path(self._job.folder, f"seat-{seat}") if self._is_shared else Path(self._job.folder)
        try:
            with lock_run_folder(folder), closing(RunFolderSink(folder, self._on_write_error)) as files:
                files.open()
                await self._run_peer(name, seat, settings, files)
        except Exception as error:  # the owner's code can raise anything
            if self._failure is None:
                self._error = error
            self._stop(Failure("error"))

    async def _run_peer(self, name: str, seat: int, settings: dict[str, Setting], files: RunFolderSink) -> None:
        job = self._job
        builder = self._builders[seat] = self._create_builder(seat, str(settings.get("model", "")))
        recorder = PeerRecorder(seat, self._spec.settings, job.fingerprint)

        def on_event(event: RunEvent) -> None:
            if isinstance(event, Listening):  # the owner's page shows this message
                text = f"{job.submitter_name} started this run with {self._spec.describe_settings()}"
                files(Told(peer=event.peer, time_s=event.time_s, text=text))
            self._on_event(seat, recorder, event)

        peer = self._peers[seat] = _HostedPeer(
            name,
            builder,
            key=job.key,
            identity=Identity(secrets.token_bytes(SECRET_BYTES)),
            seat=seat,
            interface=job.interface,
            port=0,
            wait_s=_START_TIMEOUT_S,
            out=files.folder,
            sinks=(files, on_event),
            discovery=no_discovery,
            facts=builder.facts,
            dataset=name_of(self._data) if job.terms.has_own_data else None,
            counted=job.terms.has_own_data,
            remembered=1,
            progress=False,
            share_cores=not self._is_shared,
            process=self._registry,
        )
        peer.disable_checkpoints()
        peer.use_plain_defaults()
        peer.request_settings(**settings)

        def save_summary(result: Result) -> None:
            write_summary(peer, result, files, self._on_write_error, encrypted=True, label_counts=builder.label_counts)

        if self._failure is not None:
            return
        result = await peer.run(on_result=save_summary)
        if result.not_saved:
            self._stop(Failure("disk full"))
        elif result.outcome.end not in ("completed", "converged"):
            self._stop(Failure("lost peer", result.outcome.reason_code or "other error"))
        if self._failure is None:
            for label, count in ({} if job.terms.has_own_data else builder.label_counts()).items():
                self._record(LabelEntry(seat=seat, label=label[:128], count=count))
            for entry in recorder.participation_entries(result):
                self._record(entry)
            self._record(recorder.result_entry(result))

    def _create_builder(self, seat: int, model: str) -> HostedBuilder:
        """Return the builder of one hosted peer, which uses this machine's own data or part of a built-in dataset."""
        terms = self._job.terms
        metrics = [self._in_project(function) for function in self._spec.metrics]
        create: Callable[..., HostedBuilder] = BuiltinDataBuilder
        if terms.has_own_data:
            create = partial(OwnDataBuilder, accepted_classes=terms.classes)
        return create(
            data=self._data,
            part=None if terms.has_own_data else (seat + 1, self._spec.peers),
            options=read_options(terms.read_settings),
            device=try_device(terms.device),
            seat=str(seat),
            own_model=model or None,
            metrics=load_custom_metrics(metrics, allowed_kinds=SINGLE_PEER_KINDS, unsupported_hint=SINGLE_PEER_HINT),
            validation=self._spec.validation,
            allowed_bytes=self._job.allowed_bytes // len(self._job.request.seats),
        )

    def _on_event(self, seat: int, recorder: PeerRecorder, event: RunEvent) -> None:
        if isinstance(event, Listening):
            self._on_listening(seat, event.addresses)
        elif isinstance(event, Started) and (event.round or len(event.ids) != self._spec.peers):
            self._stop(Failure("lost peer"))
        elif isinstance(event, PeerGone) and event.reason == "dead" and recorder.seats:
            self._stop(Failure("lost peer", other=recorder.seats.get(event.other)))
        if self._failure is None and (entry := recorder.entry_for(event)) is not None:
            self._record(entry)

    def _on_listening(self, seat: int, addresses: tuple[str, ...]) -> None:
        self._listening.add(seat)
        for address in self._addresses:
            asyncio.get_running_loop().call_soon(self._dial, seat, address)
        if seat == 0:
            self._send(PeerListening(addresses))
            for address in addresses[:1]:
                self._introduce(address)

    def _introduce(self, address: str) -> None:
        """Let every peer dial an address of the peer in seat 0, from which it learns of the others."""
        self._addresses.append(address)
        for seat in self._listening:
            self._dial(seat, address)

    def _dial(self, seat: int, address: str) -> None:
        if seat != 0:
            self._peers[seat].add_peer(address, is_from_user=False)

    def _record(self, entry: Entry) -> None:
        if self._job.terms.has_own_data:
            data = self._builders[entry.seat].loaded
            entry = round_entry(entry, 0 if data is None else len(data.test))
        self._send(RecordLines(encode_entry(entry)))

    def _on_write_error(self, text: str) -> None:
        self._failure = self._failure or Failure("disk full")
        self._send(ChildEnded(Failure("disk full"), text))  # this may be another thread, so the parent stops the peers

    def _stop(self, failure: Failure) -> None:
        if self._failure is None:
            self._failure = failure
        for peer in self._peers.values():
            asyncio.get_running_loop().call_soon(peer.stop)
