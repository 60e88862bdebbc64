"""Stores a run's identity in checkpoints and its end in the model file, and reads both for `--resume`."""

import msgspec
from msgspec.structs import replace

from p2pfl.extensions.agreement.outcome import describe_end
from p2pfl.extensions.agreement.runs.records import CheckpointedRun, ResumedFolder, RunEnd
from p2pfl.migrations.voters import unnamed_voters
from p2pfl.storage.models.model_files import CheckpointMetadata
from p2pfl.storage.models.model_metadata import ModelMetadata


def checkpoint_with_run(checkpoint: CheckpointMetadata, run: CheckpointedRun) -> CheckpointMetadata:
    """Add a run's identity to a checkpoint."""
    return replace(checkpoint, run_id=run.lineage.id, run_state=msgspec.to_builtins(run))


def model_with_end(metadata: ModelMetadata, end: RunEnd) -> ModelMetadata:
    """Add the end to an agreed model. Model files are passed on, so the members' names and keys are left out."""
    anonymous = replace(end, names={tag: tag for tag in end.names}, signatures={})
    run_ids = (end.lineage.id, end.lineage.predecessor, *end.lineage.merged)
    return replace(
        metadata,
        common_model=describe_end(end)["text"],
        result_of=tuple(run for run in run_ids if run),
        run_end=msgspec.to_builtins(anonymous, order="deterministic"),
    )


def read_folder(checkpoint: CheckpointMetadata, result: ModelMetadata | None, rounds: int | None) -> ResumedFolder:
    """Return what a resumed folder says about its run.

    Args:
        result: The metadata of the folder's model, if there is one.
        rounds: The number of rounds if the user has stated one.
    """
    run = msgspec.convert(checkpoint.run_state, CheckpointedRun)
    if result is not None and checkpoint.ends_with(result):  # the model is the result of the checkpoint's run
        return ResumedFolder(run, end=_read_end(result), requested_rounds=rounds)
    voter_count, vote_key = unnamed_voters(checkpoint)
    return ResumedFolder(run, end=None, requested_rounds=rounds, unnamed_voters=voter_count, vote_key=vote_key)


def _read_end(result: ModelMetadata) -> RunEnd | None:
    """Return the end of the run that is stored with its agreed model, or None if there is no valid one."""
    try:
        return msgspec.convert(result.run_end, RunEnd)
    except msgspec.ValidationError:
        return None
