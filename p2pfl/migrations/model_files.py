"""Infers what the model files and checkpoints of earlier releases do not state."""


def is_unlisted_buffer(tensor_name: str) -> bool:
    """Return whether a tensor is a buffer, although its file has no list of buffers."""
    return tensor_name.endswith(("running_mean", "running_var"))


def is_result_without_run_id(*, is_common_model: bool, rounds_done: int, checkpoint_round: int) -> bool:
    """Return whether a model is the agreed result of a run whose checkpoint has no run ID."""
    return is_common_model and rounds_done >= checkpoint_round
