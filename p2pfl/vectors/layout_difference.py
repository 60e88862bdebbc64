"""Describes how the tensors of two models differ, for error messages."""

from collections.abc import Sequence
from itertools import zip_longest


def describe_tensor_difference(
    local_tensors: Sequence[str], other_tensors: Sequence[str], other_name: str = "the network"
) -> str:
    """Describe the first difference between this peer's model tensors and those of another model."""
    local_names = set(map(_tensor_name, local_tensors))
    other_names = set(map(_tensor_name, other_tensors))
    for local, other in zip_longest(local_tensors, other_tensors):
        if local == other:
            continue
        is_local_extra = local is not None and _tensor_name(local) not in other_names
        is_other_extra = other is not None and _tensor_name(other) not in local_names
        if is_local_extra and not is_other_extra:
            return f"this peer has {local}, which may be missing, frozen or tied in the model of {other_name}"
        if is_other_extra and not is_local_extra:
            return f"{other_name} has {other}, which may be missing, frozen or tied in the model of this peer"
        return f"this peer has {local}, but {other_name} has {other}"
    return f"they differ after the first {len(local_tensors)} tensors"


def _tensor_name(description: str) -> str:
    """Return the name in an entry of `ModelLayout.describe`."""
    return description.rpartition(" [")[0]
