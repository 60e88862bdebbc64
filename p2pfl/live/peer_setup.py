"""Turns the arguments of `Peer` into its configuration."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

from torch import nn

from p2pfl.averaging.method import CustomComponent
from p2pfl.budget.source import random_id
from p2pfl.data.examples import Data
from p2pfl.data.sources.loaded_samples import find_loaded_samples
from p2pfl.events import DATA_NOTE, GPU_UNUSABLE, Sink
from p2pfl.learning.devices import DeviceChoice
from p2pfl.learning.training.custom_metrics import (
    SINGLE_PEER_HINT,
    SINGLE_PEER_KINDS,
    CustomMetric,
    load_custom_metrics,
)
from p2pfl.learning.training.earlier_model import EarlierModel
from p2pfl.learning.training.module_data import ModuleData
from p2pfl.learning.training.peer_data import PeerData
from p2pfl.live import peer_arguments as arguments
from p2pfl.live.access.config import ConnectionConfig
from p2pfl.live.access.credentials import as_key_ring
from p2pfl.live.argument_groups import ConnectionArguments, PeerArguments, PrivacyArguments
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.live.local_progress import PeerProgressSink
from p2pfl.live.state.config import OutputConfig, PeerConfig, ReleaseConfig
from p2pfl.live.state.peer_files import PeerFiles
from p2pfl.recipe.extensions import extension_options
from p2pfl.recipe.from_settings import RequestedSettings
from p2pfl.recipe.read_options import READ_SETTINGS, ReadOptions, read_options
from p2pfl.recipe.saved_rounds import parse_keep_setting
from p2pfl.specs.arguments import FUNCTION, STRING
from p2pfl.storage.models.model_files import CheckpointMetadata, ModelMetadata
from p2pfl.telemetry.peer_warnings import WarningLog
from p2pfl.telemetry.trackers.resolve import resolve_tracker
from p2pfl.telemetry.trackers.tracker_sink import TrackerSink
from p2pfl.types import Setting


class _WarningCallback(Protocol):
    def __call__(self, text: str, reason: str = "") -> None: ...


@dataclass(frozen=True)
class PeerSetup:
    """A peer's configuration, the settings that it requests, and the sink that it must close after each run."""

    config: PeerConfig
    requested: RequestedSettings
    tracker_sink: TrackerSink | None


@dataclass(frozen=True)
class _LocalModel:
    """The model of a peer with its data and device, before the network and any checkpoint are known."""

    setup: LearnerSetup
    device: DeviceChoice
    facts: Callable[[], ModelMetadata]
    data_notes: Sequence[str] = ()


def set_up_peer(given: PeerArguments, warn: _WarningCallback) -> PeerSetup:
    """Check and convert the arguments, and read the checkpoint if the peer resumes.

    Raises:
        UsageError: If an argument is invalid.
    """
    metrics = load_custom_metrics(
        given.training.metrics, allowed_kinds=SINGLE_PEER_KINDS, unsupported_hint=SINGLE_PEER_HINT
    )
    validation = given.training.validation or getattr(given.training.model, "validation", 0.0)
    rounds_to_keep = parse_keep_setting(given.output.keep, validation)
    arguments.check_folder(given.output.out, given.output.keep, resume=given.run.resume)
    reading = _read_options(given)
    options = _extension_options(given)
    local = _prepare_model(given, metrics, reading)
    connection = _connection_config(given.connection)
    requested = _requested_settings(given)
    for note in local.data_notes:
        warn(note, DATA_NOTE)
    if local.device.warning:
        warn(local.device.warning, GPU_UNUSABLE)

    files = None if given.output.out is None else PeerFiles(Path(given.output.out), given.name, warn)
    tracker_sink = None
    if given.output.track is not None:
        tracker_sink = TrackerSink(resolve_tracker(given.output.track), warn, files.folder if files else None)
    checkpoint = None
    if given.run.resume and files is not None:
        checkpoint = files.latest_checkpoint(connection.network, given.run.run_name)
    release = _release_config(given.privacy, connection, checkpoint)

    training = replace(local.setup, encrypted=not connection.insecure, has_real_data=release.uses_gate)
    if checkpoint is not None and files is not None:
        training = replace(training, seat=checkpoint.seat, resumed=(checkpoint, files.generations))
    earlier = _continue_from_earlier_model(training, bool(given.run.share_init))

    remembered = given.output.remembered
    output = OutputConfig(
        files=files,
        sinks=_sinks(given, connection.network, tracker_sink),
        facts=_model_facts(local, given.output.facts),
        keep=rounds_to_keep,
        history_size=remembered if remembered is None else int(remembered),
    )
    attack = given.run.attack_the_network or ""
    config = PeerConfig(
        name=given.name,
        training=training,
        connection=connection,
        output=output,
        release=release,
        options=options,
        status={"attacks": attack[:128]},
        share_cores=given.training.share_cores,
        run_name=given.run.run_name,
        earlier=earlier,
    )
    return PeerSetup(config, requested, tracker_sink)


def _model_facts(local: _LocalModel, given: Callable[[], ModelMetadata] | None) -> Callable[[], ModelMetadata]:
    """Return the source of the saved metadata. The agreed encoding of a module's samples takes precedence."""
    if (samples := local.setup.module_data) is None:
        return given or local.facts
    return lambda: samples.facts(None if given is None else given())


def _read_options(given: PeerArguments) -> ReadOptions:
    """Return the options of `load_data` that the user has set."""
    data = given.data
    table = {
        "target": data.target,
        "task": data.task,
        "missing": data.missing,
        "ignore": data.ignore,
        "preparation": data.preparation,
    }
    return read_options({**given.asked, **table})


def _extension_options(given: PeerArguments) -> dict[str, Any]:
    """Return the value of every option of the extensions, by name."""
    run = given.run
    registered = {name: given.asked.get(name, option.default) for name, option in extension_options().items()}
    return {
        **registered,
        "alone": None if run.alone is None else bool(run.alone),
        "share_scores": bool(run.share_scores),
        "hold": bool(run.hold),
        "init": run.init,
        "share_init": bool(run.share_init),
        "attack_the_network": run.attack_the_network,
    }


def _requested_settings(given: PeerArguments) -> RequestedSettings:
    """Return the recipe settings that the peer requests. They include a model, optimizer or loss given by name."""
    training = given.training
    settings: dict[str, Setting | CustomComponent | None] = {}
    if isinstance(training.model, str):
        settings["model"] = training.model
    local_options = {*extension_options(), *READ_SETTINGS}
    settings.update({name: value for name, value in given.asked.items() if name not in local_options})
    if isinstance(training.optimizer, str):
        settings["optimizer"] = training.optimizer
    if isinstance(training.loss, str):
        settings["loss"] = training.loss
    if given.topology is not None:
        settings["topology"] = arguments.topology_setting(given.topology)
    return RequestedSettings.from_arguments(**settings)


def _prepare_model(given: PeerArguments, metrics: tuple[CustomMetric, ...], reading: ReadOptions) -> _LocalModel:
    """Check the arguments that the learner needs, and choose its device. A model name becomes a `LearnerBuilder`."""
    training = given.training
    model = training.model
    train = given.data.train
    if isinstance(train, os.PathLike):
        train = os.fspath(train)
    test = given.data.test
    loss = None if isinstance(training.loss, str) else training.loss  # a name is a recipe setting
    optimizer = None if isinstance(training.optimizer, str) else training.optimizer
    schedule = training.schedule
    plain_metrics = {metric.name: metric.function for metric in metrics if metric.plain}

    arguments.check_model(
        model,
        training.mixed_precision,
        reads_file=isinstance(train, str) or bool(reading),
        has_training_objects=any(item is not None for item in (loss, optimizer, schedule)),
    )
    arguments.warn_if_unused(
        model, train=train, test=test, loss=loss, optimizer=optimizer, schedule=schedule, metrics=plain_metrics or None
    )
    arguments.check_names(given.name, given.run.run_name)
    device = arguments.training_device(model, str(training.device))

    seat = _seat(given)
    facts: Callable[[], ModelMetadata] = ModelMetadata
    if isinstance(model, str):
        builder = arguments.named_model_builder(model, train, test, device, seat or given.name, reading)
        builder.corrects_table = given.data.missing != "refuse"
        builder.metrics = metrics
        builder.validation = training.validation
        builder.mixed_precision = training.mixed_precision
        builder.reports_file_notes = True
        model = builder
        facts = builder.facts
        train = None  # the builder has the data, and reports its notes
        test = None
    loaded = find_loaded_samples(train, test) if isinstance(model, nn.Module) else None
    setup = LearnerSetup(
        model=model,
        datasets=(train, test),
        learner_options={
            "loss": loss,
            "optimizer": optimizer,
            "schedule": schedule,
            "metrics": plain_metrics,
            "device": device,
            "mixed_precision": training.mixed_precision,
        },
        seat=seat,
        init=None if given.run.init is None else Path(given.run.init),
        metrics=[metric for metric in metrics if not metric.plain],
        validation=training.validation,
        restores_device=training.device == "auto",
        module_data=None if loaded is None else ModuleData(loaded.data, samples=loaded),
    )
    return _LocalModel(setup, device, facts, data_notes=train.main_notes if isinstance(train, Data) else ())


def _seat(given: PeerArguments) -> str:
    """Return the requested seat as text. It defaults to the peer's name."""
    if given.seat is None:
        return given.name
    return given.seat if isinstance(given.seat, str) else str(int(given.seat))


def _connection_config(given: ConnectionArguments) -> ConnectionConfig:
    """Return the checked options of the connection, with the network name and the addresses resolved."""
    connection = ConnectionConfig(
        ring=as_key_ring(given.key),
        identity=Path(given.identity) if isinstance(given.identity, str | os.PathLike) else given.identity,
        insecure=bool(given.insecure),
        interface=given.interface,
        port=None if given.port is None else int(given.port),
        announce=STRING.to_tuple("announce", given.announce),
        forwards=bool(given.forward),
        peers=STRING.to_tuple("peers", given.peers),
        wait_s=None if given.wait_s is None else float(given.wait_s),
        transport=given.transport,
        discovery=given.discovery,
        allowed_peers=given.only,
        process=given.process,
    ).resolve(given.network)
    arguments.check_connection(connection)
    return connection


def _release_config(
    given: PrivacyArguments, connection: ConnectionConfig, checkpoint: CheckpointMetadata | None
) -> ReleaseConfig:
    """Return the options of the release gate. A resumed run keeps its id in the privacy ledger."""
    uses_gate = (given.counted and connection.uses_http) or given.gate is not None
    if given.dataset and not uses_gate:
        arguments.warn_no_effect("dataset", "this peer keeps no privacy ledger")
    saved_id = checkpoint.run if checkpoint else ""
    return ReleaseConfig(uses_gate=uses_gate, run_name=saved_id or random_id(), dataset=given.dataset, gate=given.gate)


def _continue_from_earlier_model(training: LearnerSetup, share_init: bool) -> EarlierModel | None:
    """Read the checkpoint or initial model that the run starts from, pass it to the builder, and return it."""
    resumed_file = None
    if training.resumed is not None:
        _, generations = training.resumed
        resumed_file = generations.latest_valid_path
    earlier = EarlierModel.read(resumed_file, training.init, share_init)
    if isinstance(training.schema_source, PeerData):
        training.schema_source.continue_from(earlier)
    return earlier


def _sinks(given: PeerArguments, network: str, tracker_sink: TrackerSink | None) -> tuple[Sink, ...]:
    """Return the receivers of the run's events. Without any of the user's, warnings are logged."""
    sinks: list[Sink] = list(FUNCTION.to_tuple("sinks", given.output.sinks))
    logs_warnings = not sinks
    if logs_warnings:
        sinks.append(WarningLog(given.name))
    if tracker_sink is not None:
        sinks.append(tracker_sink)
    sinks.append(PeerProgressSink(given.output.progress, given.name, network, shows_warnings=not logs_warnings))
    return tuple(sinks)
