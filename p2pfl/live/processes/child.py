"""Contains the entry points of the child processes of `PeerProcessPool`, which run peers or train baselines."""

import os
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Self

import msgspec

from p2pfl.events import Listening, RunEvent
from p2pfl.live.processes.messages import (
    BaselineJob,
    ChildMessage,
    ChildResult,
    LabelCounts,
    PeerSpec,
    PulseReply,
    encode_child_message,
)
from p2pfl.runtime.opened_files import skip_import_records
from p2pfl.runtime.processes import describe_exception, listen_to_parent, raise_open_file_limit
from p2pfl.telemetry.streams import escape_streams

if TYPE_CHECKING:
    from p2pfl.learning.training.learner_builder import LearnerBuilder


class _ParentPipe:
    """The child's end of the pipe to its parent, as a context manager that flushes all messages on exit.

    Messages are sent from a separate thread. A parent whose terminal is paused reads nothing, and that must not block
    the peers.
    """

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()
        self._sender = threading.Thread(target=self._send_loop, daemon=True, name="p2pfl-telling")

    def __enter__(self) -> Self:
        self._sender.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._outbox.put(None)
        self._sender.join()

    def _send_loop(self) -> None:
        with suppress(OSError):  # the parent has exited, and the listener thread will end this process
            while (message := self._outbox.get()) is not None:
                self._pipe.send_bytes(message)

    def send(self, index: int, message: ChildMessage) -> None:
        """Queue a message for the parent about the peer or baseline at index `index`, without blocking."""
        self._outbox.put(encode_child_message(index, message))

    def listen(self, on_command: Callable[[int, list[str]], None], count: int) -> None:
        """Start calling `on_command` with the peer index and the words of each command from the parent process.

        When the pipe closes, every peer receives a "stop" command, and the process exits shortly afterward.
        """

        def on_message(message: bytes) -> None:
            number, *words = message.decode().split()
            on_command(int(number), words)

        def on_end() -> None:
            for index in range(count):
                on_command(index, ["stop"])

        listen_to_parent(self._pipe, on_message, on_end)


@skip_import_records()
def run_peers(connection: Connection, encoded: bytes) -> None:
    """Run one or more peers in a single event loop. This is the entry point of a child process."""
    import asyncio

    from p2pfl.live.driver.driver import use_single_thread
    from p2pfl.live.peer import Peer, no_discovery
    from p2pfl.network.http.in_process_shortcut import InProcessRegistry
    from p2pfl.runtime.worker_thread import serialize_computation
    from p2pfl.specs import load_function
    from p2pfl.trust.identity import SECRET_BYTES, Identity

    escape_streams()
    use_single_thread()
    specs = msgspec.json.decode(encoded, type=list[PeerSpec])
    if specs[0].namespace is not None:
        enter_namespace(specs[0].namespace)
    if len(specs) > 1:
        raise_open_file_limit()
        serialize_computation()
    pipe = _ParentPipe(connection)
    process = InProcessRegistry() if len(specs) > 1 else None
    peers: dict[int, Peer] = {}
    starting = set(range(len(specs)))  # commands are only read once all peers are listening

    def mark_started(index: int) -> None:
        if index in starting:
            starting.discard(index)
            if not starting:
                pipe.listen(on_command, len(specs))

    def on_command(index: int, words: list[str]) -> None:
        with suppress(RuntimeError):  # the run has finished and its event loop is closed
            loop.call_soon_threadsafe(run_command, index, words)

    def run_command(index: int, words: list[str]) -> None:
        peer = peers[index]
        match words:
            case ["stop"]:
                peer.stop()
            case ["start"] if peer.run_status.is_opener:
                peer.start_run()
            case ["end"] if peer.run_status.is_opener:
                peer.end_run()
            case ["peer", address]:
                peer.add_peer(address)
            case ["pulse"]:
                pipe.send(index, PulseReply(len(asyncio.all_tasks(loop))))
            case ["call", function]:
                load_function(function)()

    async def run(index: int, spec: PeerSpec) -> ChildResult:
        builder = _learner_builder(spec)

        def build(recipe: Any) -> Any:
            learner = builder(recipe)
            pipe.send(index, LabelCounts(builder.label_counts()))
            return learner

        def sink(event: RunEvent) -> None:
            pipe.send(index, event)
            if isinstance(event, Listening):
                mark_started(index)

        peers[index] = peer = Peer(
            spec.name,
            build,
            network=spec.network,
            key=spec.key,
            insecure=spec.key is None,
            identity=Identity(secrets.token_bytes(SECRET_BYTES)) if spec.identity is None else Path(spec.identity),
            seat=spec.seat,
            interface=spec.interface,
            port=spec.port,
            peers=spec.peers,
            out=spec.out,
            resume=spec.resume,
            hold=spec.hold,
            sinks=(sink,),
            discovery=None if spec.mdns else no_discovery,
            facts=builder.facts,
            counted=False,
            validation=spec.validation,
            keep=spec.keep,
            process=process,
        )
        peer.use_plain_defaults()
        peer.request_settings(**spec.settings)
        try:
            result = await peer.run()
        except Exception as error:  # includes errors in user code, which the parent reports in one line
            return _failure_result(error)
        return ChildResult(result.accuracy, result.loss, outcome=result.outcome)

    async def run_and_report(index: int, spec: PeerSpec) -> None:
        pipe.send(index, await run(index, spec))
        mark_started(index)  # in case the peer failed before it started listening

    async def run_all() -> None:
        async with asyncio.TaskGroup() as group:
            for index, spec in enumerate(specs):
                group.create_task(run_and_report(index, spec))

    with pipe, asyncio.Runner() as runner:
        loop = runner.get_loop()
        runner.run(run_all())


def enter_namespace(name: str) -> None:
    """Move the calling thread, and any threads that it starts later, into a Linux network namespace.

    Raises:
        OSError: If the namespace does not exist, or the process lacks permission to enter it.
    """
    with Path("/var/run/netns", name).open() as file:
        os.setns(file, os.CLONE_NEWNET)


@skip_import_records()
def run_baselines(connection: Connection, encoded: bytes) -> None:
    """Train baseline models one after another. This is the entry point of a child process.

    The baselines use the same number of rounds and the same random seeds as the peers.
    """
    from p2pfl.live.driver.driver import use_single_thread

    escape_streams()
    use_single_thread()
    jobs, pipe = msgspec.json.decode(encoded, type=list[BaselineJob]), _ParentPipe(connection)
    stopped = threading.Event()
    pipe.listen(lambda index, words: stopped.set(), 1)
    with pipe:
        for index, job in enumerate(jobs):
            try:
                result = _train_baseline(job, stopped)
            except Exception as error:  # includes errors in user code, as in `run_peers`
                result = _failure_result(error)
            if result is None:
                return
            pipe.send(index, result)


def _train_baseline(job: BaselineJob, stopped: threading.Event) -> ChildResult | None:
    """Train one baseline model and return its test results, or None if training was stopped.

    The model of a local-only baseline is also saved.
    """
    import torch

    from p2pfl.learning.training.converged import train_alone
    from p2pfl.learning.training.fine_tuning import personalize
    from p2pfl.live.state.peer_files import file_stem
    from p2pfl.migrations.table_reading import CURRENT_READING
    from p2pfl.recipe.from_settings import build_network_recipe
    from p2pfl.recipe.user_code.loading import register_custom_functions
    from p2pfl.storage.models.model_files import save_model
    from p2pfl.storage.models.training_records import TrainingRecord
    from p2pfl.telemetry.run_folder.folder import RunFolder

    register_custom_functions(job.spec.settings)
    spec, recipe = job.spec, build_network_recipe(job.spec.settings)
    builder = _learner_builder(spec, pooled=job.pooled)
    steps = recipe.steps * (spec.part[1] if job.pooled else 1)  # pooled: as many steps as all peers take together
    learner = builder(msgspec.structs.replace(recipe, steps=steps))
    train_alone(learner, recipe, recipe.rounds, stopped.is_set)
    if stopped.is_set():
        return None
    learner.parameters(vector := torch.empty(learner.layout.size, dtype=learner.layout.torch_dtype))
    if recipe.personalize and not job.pooled and (better := personalize(learner, vector, learner.rounds)) is not None:
        learner.load(vector := better)
    result = learner.evaluate()
    if spec.out is not None and not job.pooled:
        split = CURRENT_READING.model_split
        facts = msgspec.structs.replace(builder.facts(), peer=spec.name, round=learner.rounds, split=split)
        file, record = (
            RunFolder(Path(spec.out)).local_baseline_file(file_stem(spec.name)),
            TrainingRecord(lambda _: None),
        )
        if builder.record_rows is not None:
            builder.record_rows(record)
        with suppress(OSError):  # the comparison works without this file, and the run itself reports a full disk
            save_model(file, vector, learner.layout, facts)
            record.save_as(file)
    return ChildResult(result.accuracy, result.loss)


def _learner_builder(spec: PeerSpec, *, pooled: bool = False) -> "LearnerBuilder":
    """Return a learner builder for a peer's partition of the data, or for all data if `pooled` is set."""
    from p2pfl.learning.training.custom_metrics import SINGLE_PEER_HINT, SINGLE_PEER_KINDS, load_custom_metrics
    from p2pfl.learning.training.learner_builder import LearnerBuilder
    from p2pfl.recipe.read_options import read_options

    return LearnerBuilder(
        data=spec.data,
        part=None if pooled else spec.part,
        options=read_options(spec.read_settings),
        is_demo_data=True,
        seat="pooled" if pooled else spec.seat,
        own_model=spec.own_model,
        metrics=load_custom_metrics(spec.metrics, allowed_kinds=SINGLE_PEER_KINDS, unsupported_hint=SINGLE_PEER_HINT),
        validation=spec.validation,
    )


def _failure_result(error: Exception) -> ChildResult:
    """Return a failure result with a one-line description of `error`, including its location in user code."""
    from p2pfl.errors import P2pflError
    from p2pfl.telemetry.run_folder.endings import reason_code_of

    text = str(error) if isinstance(error, P2pflError) else describe_exception(error)
    return ChildResult(error=text, kind=type(error).__name__, reason_code=reason_code_of(error))
