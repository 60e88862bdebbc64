"""Defines the hooks through which an optional feature takes part in the run of a live peer, and the run's state."""

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.budget.gate import ReleaseGate
from p2pfl.events import RoundFinished, RunEvent
from p2pfl.learning.learner import Learner
from p2pfl.live.access.credentials import NetworkAccess
from p2pfl.live.driver.driver import PeerDriver, RunOutcome
from p2pfl.live.driver.event_reporter import RunCounters
from p2pfl.live.monitors.isolation_monitor import IsolationMonitor
from p2pfl.live.result import Result
from p2pfl.live.state.config import PeerConfig
from p2pfl.live.state.peer_files import ModelSaveResult
from p2pfl.privacy.provenance import ProvenanceTracker
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.prepared import Prepared
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.saved_rounds import BestRound
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.storage.models.model_metadata import ModelMetadata
from p2pfl.types import Setting
from p2pfl.vectors.layout import Vector


class LiveExtension:
    """The base class of an extension's `live.py`. Each run has its own instance, and every hook is optional."""

    def __init__(self, run: "RunState") -> None:
        self.run, self.options = run, run.config.options

    @classmethod
    def configure(cls, config: PeerConfig) -> PeerConfig:
        """Check `config.options` when the `Peer` is created, and return the configuration for its runs."""
        return config

    def attach(self, core: PeerCore) -> None:
        """Add the extension's protocol part with `core.attach`. Not called if the peer is stopped before it listens."""

    async def run_beside(self) -> None:
        """Run on the event loop from the peer's first event, until canceled at the end of the run."""

    def on_event(self, event: RunEvent) -> None:
        """Observe an event of the run, such as `RoundFinished`, on the event loop."""

    def on_learner_built(self, prepared: Prepared, learner: Learner, recipe: NetworkRecipe) -> Prepared:
        """Return the description of a newly built model, or raise `UsageError`. Called in the worker thread."""
        return prepared

    def on_checkpoint(self, saved: CheckpointContents) -> CheckpointContents:
        """Return a round's checkpoint with the extension's state."""
        return saved

    def describe_model(self, metadata: ModelMetadata) -> ModelMetadata:
        """Return the metadata of the final model with the extension's fields."""
        return metadata

    def on_model_saved(self, vector: Vector | None, outcome: RunOutcome) -> None:
        """Use the learner for the last time. It must end with `vector`. Called outside the event loop."""

    def on_result(self, result: Result) -> Result:
        """Return the result with the extension's fields. Entries in `extras` are added to summary.json."""
        return result

    async def after_run(self, result: Result, stopped: threading.Event) -> Result:
        """Complete the result after the peer has left the network. Long work ends early once `stopped` is set."""
        return result


@dataclass
class RunState:
    """The state of one run of a live peer, which its components and extensions share."""

    config: PeerConfig
    access: NetworkAccess
    proposed_settings: dict[str, Setting]
    warn: Callable[..., None]  # takes a text and an optional reason code, from any thread
    history: deque[RoundFinished]
    driver: PeerDriver = field(init=False)
    isolation: IsolationMonitor = field(init=False)
    counters: RunCounters = field(init=False)
    extensions: dict[str, LiveExtension] = field(default_factory=dict)  # by folder name
    core: PeerCore | None = None  # set once the peer is listening
    recipe: NetworkRecipe | None = None  # this and the next three fields are set when the learner is built
    settings: dict[str, Setting] = field(default_factory=dict)
    schema: str = ""  # the agreed schema of the model's inputs and outputs
    gate: ReleaseGate | None = None  # None unless releases are recorded
    provenance: ProvenanceTracker = field(default_factory=lambda: ProvenanceTracker(threading.Lock()))
    member_snapshot: tuple[MemberRecord, ...] = ()  # a copy for the gate, which runs in other threads
    best: BestRound | None = None  # by this peer's own validation data
    required_settings: dict[str, Setting] = field(default_factory=dict)  # those that the user has stated
    saved_early: ModelSaveResult | None = None  # see `final_model.save_before_leaving`
    save_lock: threading.Lock = field(default_factory=threading.Lock)
    threads: int = 0  # this peer's share of the machine's cores, or 0 for PyTorch's default
    model_file: Path | None = None  # the file of the final model, once it is saved
    result: Result | None = None

    @property
    def members(self) -> tuple[MemberRecord, ...]:
        return self.core.members if self.core is not None else ()

    def other_members(self) -> list[MemberRecord]:
        """Return the other members. May be called from any thread."""
        return [member for member in self.member_snapshot if member.peer != self.access.peer]
