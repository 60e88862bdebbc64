"""Defines the configuration that all runs of a peer share.

See `Peer` for the fields. Each option is a field of one of these dataclasses, and is read where it is used.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseAccount, ReleaseGate, ReleasePolicy
from p2pfl.events import Sink
from p2pfl.learning.training.earlier_model import EarlierModel
from p2pfl.live.access.config import ConnectionConfig
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.live.state.peer_files import PeerFiles
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
)
from p2pfl.privacy.provenance import Provenance
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.saved_rounds import SavedRounds
from p2pfl.storage.models.model_files import CheckpointMetadata, ModelMetadata
from p2pfl.storage.models.model_metadata import UNACCOUNTED
from p2pfl.telemetry.peer_warnings import WarningLog


@dataclass(frozen=True, kw_only=True)
class OutputConfig:
    """The options for a peer's output files, event sinks and round history."""

    files: PeerFiles | None
    sinks: tuple[Sink, ...]
    facts: Callable[[], ModelMetadata]
    keep: SavedRounds
    history_size: int
    has_checkpoints: bool = True  # whether `files` also receives checkpoints


@dataclass(frozen=True, kw_only=True)
class ReleaseConfig:
    """The options for checking and recording the models that a peer sends."""

    uses_gate: bool  # whether outgoing models pass through the release gate
    run_name: str  # the run's id in the privacy ledger
    dataset: str | None
    gate: Callable[[Account | None], ReleaseAccount] | ReleasePolicy | None


@dataclass(frozen=True, kw_only=True)
class PeerConfig:
    """The validated arguments of `Peer`."""

    name: str
    training: LearnerSetup
    connection: ConnectionConfig
    output: OutputConfig
    release: ReleaseConfig
    options: Mapping[str, Any]  # the options of the extensions, by name
    status: Mapping[str, str]  # additional fields for the peer's status
    share_cores: bool
    run_name: str = ""
    earlier: EarlierModel | None = None  # the checkpoint or initial model that the run continues from
    local_provenance: Callable[[], Provenance] = Provenance  # what the weights of a peer without a gate have learned

    @property
    def checkpoint(self) -> CheckpointMetadata | None:
        return self.training.resumed[0] if self.training.resumed is not None else None

    @property
    def pretrained(self) -> bool:
        """Whether the run was initialized from a model file, either now or before it was resumed."""
        return self.training.init is not None or (self.checkpoint is not None and self.checkpoint.pretrained)

    def log_warning(self, text: str) -> None:
        """Log a warning that has no event, unless the caller has its own sinks, and so its own output."""
        for sink in self.output.sinks:
            if isinstance(sink, WarningLog):
                sink.log(text)

    def model_metadata(
        self, round: int, recipe: NetworkRecipe | None = None, gate: ReleaseGate | None = None
    ) -> ModelMetadata:
        """Return the metadata to store in the model file after `round` completed rounds."""
        privacy = UNACCOUNTED if gate is None else gate.model_privacy
        has_noise = (recipe is not None and recipe.privacy is not None) or (gate is not None and gate.has_noise)
        facts = msgspec.structs.replace(self.output.facts(), privacy=privacy if has_noise else msgspec.UNSET)
        provenance = self.local_provenance() if gate is None else gate.provenance.current
        facts = msgspec.structs.replace(facts, provenance=provenance if gate or provenance.runs else msgspec.UNSET)
        if has_noise:
            facts = msgspec.structs.replace(facts, reading=msgspec.UNSET)
        split = (CURRENT_READING if self.earlier is None else self.earlier.metadata.reading_version).model_split
        return msgspec.structs.replace(facts, network=self.connection.network, peer=self.name, round=round, split=split)
