"""Checks the arguments of `Peer` against each other, this machine and the run to resume."""

import logging
import re
from collections.abc import Callable, Container, Mapping
from pathlib import Path
from typing import TypeGuard

import torch
from torch import nn
from torch.utils.data import default_collate

from p2pfl.budget.gate import ReleasePolicy
from p2pfl.data.examples import Data
from p2pfl.data.sources.load import to_data
from p2pfl.data.sources.loaded_samples import find_loaded_samples
from p2pfl.errors import UsageError
from p2pfl.graphs.schedule import Schedule
from p2pfl.learning.devices import DeviceChoice, find_device, try_device
from p2pfl.learning.learner import DatasetLike
from p2pfl.learning.modules import check_is_model, module_device
from p2pfl.learning.step.loss import check_mixed_precision
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.live.access.config import ConnectionConfig
from p2pfl.live.driver.learner_setup import Build
from p2pfl.live.state.config import PeerConfig
from p2pfl.network.addresses.interfaces import listening_hosts
from p2pfl.network.http.in_process_shortcut import InProcessRegistry
from p2pfl.recipe.from_settings import build_network_recipe, pin_open_choices
from p2pfl.recipe.read_options import ReadOptions
from p2pfl.recipe.recipe import learning_rate_increase_warning
from p2pfl.recipe.topology_files import TopologyLike, load_schedule
from p2pfl.recipe.topology_writing import portable_topology
from p2pfl.specs.arguments import (
    COLLECTION,
    COUNT,
    FLAG,
    FRACTION,
    FUNCTION,
    INTEGER,
    PATH,
    SECONDS,
    STRING,
    ArgumentType,
    instance_of,
    with_method,
)
from p2pfl.storage.keys.identities import LockedIdentity
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from p2pfl.types import Seat, Setting

_PORT = ArgumentType("a port from 0 to 65535", lambda value: str(value).isdecimal() and int(value) < 2**16)
# The other arguments are checked where they are converted, such as the data, the topology and the settings.
_KEYWORDS_BY_TYPE = {
    FLAG: (
        "insecure",
        "alone",
        "share_scores",
        "forward",
        "hold",
        "resume",
        "share_init",
        "counted",
        "progress",
        "share_cores",
    ),
    STRING: ("name", "network", "keep", "mixed_precision", "interface", "run_name", "dataset", "attack_the_network"),
    FUNCTION: ("schedule", "discovery", "facts"),
    PATH: ("out", "init"),
    FRACTION: ("validation",),
    SECONDS: ("wait_s",),
    COUNT: ("remembered",),
    _PORT: ("port",),
    STRING | COUNT: ("seat",),
    STRING | INTEGER | COLLECTION: ("ignore",),
    FUNCTION | STRING: ("loss", "track"),
    FUNCTION | STRING | COLLECTION: ("metrics",),
    FUNCTION | instance_of("a ReleasePolicy", ReleasePolicy): ("gate",),
    PATH | instance_of("an Identity", Identity, LockedIdentity): ("identity",),
    instance_of("a token, or a NetworkKey", str, NetworkKey, KeyRing): ("key",),
    instance_of("a set of peer ids", Container): ("only",),
    instance_of("an InProcessRegistry", InProcessRegistry): ("process",),
    with_method("a Transport", "serve"): ("transport",),
}


def check_types(arguments: Mapping[str, object]) -> None:
    """Raise `UsageError` if one of these arguments of `Peer` has a type or range that the peer cannot use."""
    for expected, names in _KEYWORDS_BY_TYPE.items():
        expected.check(**{name: arguments.get(name) for name in names})


def check_names(name: str, run_name: str) -> None:
    """Raise `UsageError` if the name of the peer or of its run is invalid."""
    if not name or len(name) > 64:
        raise UsageError("the peer name must have 1 to 64 characters")
    if run_name and not re.fullmatch(r"\w[\w.-]{0,47}", run_name):
        raise UsageError(f"{run_name!r} is not a valid run name. Use up to 48 letters, digits, dots and hyphens.")


def check_folder(out: Path | str | None, keep: str, *, resume: bool) -> None:
    """Raise `UsageError` if an argument needs an output folder and there is none."""
    if keep and out is None:
        raise UsageError(f"keep = {keep} requires a folder for the saved models. Pass the folder as out.")
    if resume and out is None:
        raise UsageError("--resume requires --out, the folder of the run to resume")


def check_connection(connection: ConnectionConfig) -> None:
    """Raise `UsageError` for an unknown interface or an `only` without effect, and warn about unused addresses."""
    if connection.allowed_peers is not None and not connection.uses_tls:
        raise UsageError(
            "only cannot keep other peers out with insecure=True, a custom transport or a LocalNetwork, because their "
            "ids are not verified. Remove only, or use an encrypted network."
        )
    if connection.uses_http:
        listening_hosts(connection.interface)
        return
    for name in ("port", "announce", "process"):
        if getattr(connection, name):
            warn_no_effect(name, "the peer has a custom transport or is in a LocalNetwork")
    if connection.interface and connection.discovery is not None:
        warn_no_effect("interface", "the peer uses neither the built-in transport nor mDNS")


def warn_no_effect(name: str, reason: str) -> None:
    """Log a warning about a harmless argument that has no effect."""
    logging.getLogger("p2pfl").warning("%s has no effect, because %s.", name, reason)


def check_model(
    model: nn.Module | Build | str, mixed_precision: str, *, reads_file: bool, has_training_objects: bool
) -> None:
    """Raise `UsageError` if an argument does not apply to this kind of model.

    Args:
        reads_file: Whether the data is given by name, or with options for reading a table.
        has_training_objects: Whether the loss, the optimizer or the schedule is given as an object.
    """
    if mixed_precision and not isinstance(model, nn.Module | str):
        raise UsageError("mixed_precision has no effect if model is a function. Pass it to TorchLearner there.")
    if not isinstance(model, str):
        if reads_file:
            raise UsageError(
                'a dataset name and table options can only be used with a model name such as "mlp". For a torch '
                "module, pass them to load_data, and its result as train."
            )
        check_is_model(model)
    elif has_training_objects:
        raise UsageError(
            "loss, optimizer and schedule objects cannot be used with a model name. Pass a torch module as model."
        )
    check_mixed_precision(mixed_precision, torch.float32)  # the model's dtype is checked when it is built


def warn_if_unused(model: nn.Module | Build | str, **arguments: object) -> None:
    """Log a warning if `arguments` are set although the model is a function, which builds the whole learner."""
    unused = [name for name, value in arguments.items() if value is not None]
    if unused and not isinstance(model, nn.Module | str):
        logging.getLogger("p2pfl").warning(
            "model is a function, so the peer ignores %s. Pass that to TorchLearner in the function.", ", ".join(unused)
        )


def topology_setting(topology: TopologyLike | Callable[..., TopologyLike]) -> str:
    """Return the recipe's setting for a topology, and log a warning if it is a disconnected graph or matrix."""
    setting = portable_topology(topology)
    if is_graph_object(topology):
        warn_if_disconnected(load_schedule(topology))
    return setting


def is_graph_object(topology: object) -> TypeGuard[TopologyLike]:
    """Return whether a topology is a graph or a matrix, rather than a name, a file or a function."""
    return not callable(topology) and not isinstance(topology, str | Path | None)


def warn_if_disconnected(schedule: Schedule) -> None:
    """Log a warning if the graphs of a periodic schedule together do not connect all peers."""
    from p2pfl.graphs.connectivity import disconnection_warning

    if schedule.period and (warning := disconnection_warning(schedule, schedule.period)):
        logging.getLogger("p2pfl").warning(warning)


def training_device(model: nn.Module | Build | str, device: str) -> DeviceChoice:
    """Try the device that the model will train on. Raise `UsageError` if a requested device is unusable."""
    if isinstance(model, nn.Module):
        return try_device(device, module_device(model))
    if isinstance(model, str):
        return try_device(device)
    return DeviceChoice(find_device(device))  # a function places its own learner, and a trial would take GPU memory


def named_model_builder(
    model: str,
    train: DatasetLike | str | None,
    test: DatasetLike | None,
    device: DeviceChoice,
    seat: Seat,
    options: ReadOptions,
) -> LearnerBuilder:
    """Return a learner builder for a model given by name, with data given in memory or by name."""
    if train is None:
        raise UsageError('a model given by name requires training data. Pass it as train, for example "patients.csv".')
    if isinstance(train, str) and test is not None:
        raise UsageError(f"the dataset {train} provides its own test split. Remove the test argument.")
    if not isinstance(train, str) and (unused := sorted(options.keys() - {"target", "task", "missing", "ignore"})):
        raise UsageError(
            f"{unused[0]} only applies to a dataset given by name, but train is already loaded. Pass {unused[0]} to "
            "load_data instead."
        )
    data = train if isinstance(train, str) else _select_data(train, test, options)
    return LearnerBuilder(data=data, device=device, seat=seat, own_model=model, options=options)


def _select_data(train: DatasetLike, test: DatasetLike | None, options: ReadOptions) -> Data:
    if not options:
        loaded = None if isinstance(train, Data) and test is None else find_loaded_samples(train, test)
        has_collate = any(getattr(part, "collate_fn", default_collate) is not default_collate for part in (train, test))
        return to_data(train, test) if loaded is None or has_collate else loaded.data
    from p2pfl.data.sources.fields import check_read_options, select_fields

    check_read_options(train, options)
    hidden = options.get("ignore", ())
    target = options.get("target") or ""
    return to_data(select_fields(train, hidden, target), select_fields(test, hidden, target))


def proposed_settings(
    config: PeerConfig, required: dict[str, Setting], warn: Callable[[str], None]
) -> dict[str, Setting]:
    """Check the settings that the user requires, and return them together with those of the run to resume."""
    checkpoint, files = config.checkpoint, config.output.files
    settings = pin_open_choices(files.resume_settings(checkpoint, required)) if checkpoint and files else required
    recipe = build_network_recipe(settings)
    if recipe.proximal_warning:
        warn(recipe.proximal_warning)
    if checkpoint is not None:
        saved = build_network_recipe(checkpoint.settings)
        if warning := learning_rate_increase_warning(saved, recipe, checkpoint.round):
            warn(warning)
    return settings
