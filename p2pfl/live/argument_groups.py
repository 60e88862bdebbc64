"""Groups the arguments of `Peer` by topic, as the user has passed them. See `Peer` for the fields."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn

from p2pfl.averaging.method import CustomComponent
from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseAccount, ReleasePolicy
from p2pfl.data.examples import JSON, Task
from p2pfl.events import Sink
from p2pfl.learning.learner import DatasetLike, Loss, OptimizerFactory, ScheduleFactory
from p2pfl.learning.training.custom_metrics import MetricFunctions
from p2pfl.live.access.discovery import DiscoveryFactory
from p2pfl.live.driver.learner_setup import Build
from p2pfl.network.http.in_process_shortcut import InProcessRegistry
from p2pfl.network.transport import Transport
from p2pfl.recipe.topology_files import TopologyLike
from p2pfl.storage.keys.identities import LockedIdentity
from p2pfl.storage.models.model_files import ModelMetadata
from p2pfl.telemetry.trackers.tracker import Tracker
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from p2pfl.types import Missing, PeerId, Setting


@dataclass(frozen=True, kw_only=True)
class DataArguments:
    """The peer's data, and how to read it if it is a table."""

    train: DatasetLike | str | Path | None
    test: DatasetLike | None
    target: str | None
    task: Task | None
    missing: Missing | None
    ignore: Sequence[str]
    preparation: Mapping[str, JSON] | Path | str | None


@dataclass(frozen=True, kw_only=True)
class TrainingArguments:
    """The model, and how this peer trains and evaluates it."""

    model: nn.Module | Build | str
    loss: Loss | str | None
    optimizer: OptimizerFactory | str | None
    schedule: ScheduleFactory | None
    metrics: MetricFunctions | None
    validation: float
    device: str | torch.device
    mixed_precision: str
    share_cores: bool


@dataclass(frozen=True, kw_only=True)
class ConnectionArguments:
    """The network, and how the peer reaches the other members."""

    network: str | None
    key: str | NetworkKey | KeyRing | None
    insecure: bool
    identity: LockedIdentity | Identity | Path | str | None
    interface: str | None
    port: int | None
    announce: tuple[str, ...]
    forward: bool
    peers: tuple[str, ...]
    wait_s: float | None
    transport: Transport | None
    discovery: DiscoveryFactory | None
    only: frozenset[PeerId] | None
    process: InProcessRegistry | None


@dataclass(frozen=True, kw_only=True)
class RunArguments:
    """The run to join, its starting point, and this peer's role in it."""

    run_name: str
    hold: bool
    resume: bool
    init: Path | str | None
    share_init: bool
    alone: bool | None
    share_scores: bool
    attack_the_network: str | None


@dataclass(frozen=True, kw_only=True)
class OutputArguments:
    """The files that the peer writes, and the receivers of its events."""

    out: Path | str | None
    keep: str
    sinks: tuple[Sink, ...]
    facts: Callable[[], ModelMetadata] | None
    remembered: int
    progress: bool | None
    track: str | Tracker | None


@dataclass(frozen=True, kw_only=True)
class PrivacyArguments:
    """The privacy ledger, and the checks of outgoing models."""

    dataset: str | None
    counted: bool
    gate: Callable[[Account | None], ReleaseAccount] | ReleasePolicy | None


@dataclass(frozen=True, kw_only=True)
class PeerArguments:
    """All arguments of `Peer`."""

    name: str
    seat: str | int | None
    data: DataArguments
    training: TrainingArguments
    connection: ConnectionArguments
    run: RunArguments
    output: OutputArguments
    privacy: PrivacyArguments
    topology: TopologyLike | Callable[..., TopologyLike] | None
    asked: Mapping[str, Setting | CustomComponent | None]
