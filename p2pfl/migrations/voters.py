"""Reads the voters on a common model from the checkpoints that were stored before runs had an ID."""

from p2pfl.storage.models.model_files import CheckpointMetadata


def unnamed_voters(checkpoint: CheckpointMetadata) -> tuple[int, str]:
    """Return the number of voters of a run whose checkpoint does not name them, and the key of its stored votes.

    The number is 0 for any other checkpoint.
    """
    if checkpoint.run_id:
        return 0, ""
    return checkpoint.voters, checkpoint.agreement
