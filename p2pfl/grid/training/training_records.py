"""Stores the progress and results of the training runs in which this data owner takes part.

trainings/ID/training.json    the training record, rewritten after each round
trainings/ID/models/          the trained model
trainings/ID/checkpoints/     checkpoints for resuming after a restart
"""

from contextlib import suppress
from pathlib import Path
from typing import Literal, TypeAlias

import msgspec

from p2pfl.errors import ModelError
from p2pfl.grid.messages.training import AveragingHistory
from p2pfl.grid.policy.reason_codes import ReasonCode
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN
from p2pfl.storage.files.home import home
from p2pfl.storage.files.json_file import JsonFile, read_json_files
from p2pfl.storage.models.model_metadata import ModelMetadata, peek_model_metadata
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.types import PeerId

State: TypeAlias = Literal["running", "done", "failed"]

# Reasons why a run ended before this owner could take part. They are sent to the proposer and stored in records, where
# their exact text identifies them, so `display_reason` rewords them for users.
FINISHED_ELSEWHERE = "the other owners finished it while this one was away"
ENDED_BEFORE_JOINING = "it was over before this owner could take part"
ENDED_BEFORE_DECISION = "it was over before the owner decided"
OWNERS_BANNED = "too few of the owners are left, because the others are banned from the network"
DIVERGED = "training diverged, so the model was discarded. Propose a lower learning rate"
_DISPLAY_REASONS = {
    FINISHED_ELSEWHERE: "the other owners finished the run while this owner was offline",
    ENDED_BEFORE_JOINING: "the run ended before this owner could join",
    ENDED_BEFORE_DECISION: "the run ended before the owner decided",
}


class TrainingRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A data owner's local record of the progress and results of one training run.

    Attributes:
        request: The ID of the training request.
        why: The reason, if the run failed or ended early.
        round: The number of finished rounds.
        members: The names of all participating owners.
        metrics: The metrics on this owner's test samples after the latest round.
        alone: The test metrics of a baseline trained for the same number of rounds on this owner's data only. The
            baseline is never shared. Empty until it has been trained.
        tested: The number of test samples.
        told: The metrics that are disclosed to the proposer.
        averaged: The averaging history with each other owner, or None if it was not recorded.
    """

    request: str
    state: State
    why: str = ""
    round: int = 0
    rounds: int = 0
    members: tuple[str, ...] = ()
    metrics: dict[str, float] = {}
    alone: dict[str, float] = {}
    tested: int = 0
    told: dict[str, float] = {}
    averaged: dict[PeerId, AveragingHistory] | None = None

    @property
    def has_started(self) -> bool:
        """Whether the training run has started or ended, rather than still waiting for other owners."""
        return self.state != "running" or bool(self.members or self.round)

    @property
    def never_averaged(self) -> bool:
        """Whether it is known that this owner never averaged with another owner's model."""
        return self.averaged == {}

    @property
    def folder(self) -> Path:
        return training_folder(self.request)

    def save(self) -> None:
        """Write the training record to disk, raising `UsageError` if that fails."""
        JsonFile(self.folder / "training.json", TrainingRecord).write(self)


def display_reason(reason: str) -> str:
    """Return the wording that users see for the reason why a run waits or ended. Others are returned unchanged."""
    # A remark about unlisted owners adds nothing to this reason.
    if reason.startswith(ReasonCode.UNLISTED_PROPOSER):
        others = (each for each in reason.split("; ")[1:] if not each.endswith("are not listed in the policy"))
        return "; ".join(["its policy requires manual approval for this proposer", *others])
    return _DISPLAY_REASONS.get(reason, reason)


def training_folder(request_id: str) -> Path:
    """Return the folder of the training run for a request ID. The folder may not exist."""
    return home() / "trainings" / request_id


def trained_model_file(request_id: str) -> Path | None:
    """Return the path of the trained model for a request ID, or None if there is no model."""
    return next(iter(RunFolder(training_folder(request_id)).model_files()), None)


def trained_model_metadata(request_id: str) -> ModelMetadata:
    """Return the metadata of a request's model. Without a readable file, it has an unknown origin and no epsilon."""
    if (file := trained_model_file(request_id)) is not None:
        with suppress(OSError, ModelError):
            if (metadata := peek_model_metadata(file)) is not None:
                return metadata
    return ModelMetadata(provenance=UNKNOWN_ORIGIN)


def read_training(request_id: str) -> TrainingRecord | None:
    """Return the training record for a request ID, or None if training has not started.

    Raises:
        UsageError: If the file is corrupt.
    """
    return JsonFile(training_folder(request_id) / "training.json", TrainingRecord).read()


def read_trainings() -> list[TrainingRecord]:
    """Return all local training records, sorted by request ID. Raises `UsageError` if a file is corrupt."""
    return read_json_files(sorted((home() / "trainings").glob("*/training.json")), TrainingRecord)
