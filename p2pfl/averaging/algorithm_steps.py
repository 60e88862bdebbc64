"""Applies an algorithm's functions to one or many peers to correct steps, compute shares and update models.

Models are stored as rows of a [peers, size] tensor, with a single row for one peer. Each tensor of the algorithm state
(`memory`) has shape [peers, size] or [peers, 1]. Most functions are elementwise, so they are applied to chunks that fit
in the CPU cache together with all intermediate results.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Literal

from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, Memory, StepCorrection
from p2pfl.averaging.algorithms.fedprox import add_proximal_step
from p2pfl.averaging.shares.share import split_share
from p2pfl.averaging.shares.shared_tensors import SharedTensors
from p2pfl.lazy_torch import Tensor
from p2pfl.vectors.chunks import chunk_size_on
from p2pfl.vectors.row_views import select_rows

_CHUNK_SIZE = 1 << 16  # elements of each tensor processed per call


def compute_step_correction(
    algorithm: Algorithm, memory: Memory, models: Tensor, shrink_factor: float, shared: SharedTensors
) -> tuple[StepCorrection | None, Tensor | None]:
    """Return the correction for a round's local steps, and the momentum buffer that those steps update.

    Args:
        memory: Algorithm state, which owns the returned momentum buffer.
        models: Full models at the start of the round, of shape [..., size].
        shrink_factor: FedProx shrink factor (see `algorithms.fedprox`), or 1 without FedProx.
        shared: Tensors that the algorithm operates on. The returned correction is expanded to the full model.
    """
    correction = None if algorithm.step_correction is None else algorithm.step_correction(memory)
    velocity = None if correction is None else correction.velocity
    if shrink_factor != 1:
        correction = add_proximal_step(correction, shared.extract(models), shrink_factor)
    return shared.expand_correction(correction), velocity


def rescale_memory(algorithm: Algorithm, models: Tensor, memory: Memory, factor: Tensor | float) -> None:
    """Rescale the algorithm state in place after the learning rate has changed.

    Args:
        models: Models at the start of the round, of shape [peers, size].
        factor: Ratio of the new learning rate to the previous one. Has shape [peers, 1] if it differs between peers.
    """
    if algorithm.rescale is not None:
        for name, values in algorithm.rescale(models, memory, factor).items():
            _copy_unless_aliased(memory[name], values)


def store_velocity(velocity: Tensor | None, updated_velocity: Tensor | None, shared: SharedTensors) -> None:
    """Copy the momentum buffer updated by local training back into the algorithm state."""
    if velocity is not None and updated_velocity is not None and updated_velocity is not velocity:
        velocity.copy_(shared.extract(updated_velocity))


def choose_recovery(algorithm: Algorithm, diverged_before: bool) -> Literal["skip", "restart", "update"]:
    """Choose how a peer recovers after its local model has diverged.

    Args:
        diverged_before: Whether the model also diverged in the previous round.

    Returns:
        `skip`: Keep the model and state from before the round, because the neighbors also leave this peer out.
        `restart`: Use the averaged model and reset the state, which belongs to the discarded model.
        `update`: Update as usual, because the state holds push-sum weight that must not be lost.
    """
    if algorithm.balanced and not diverged_before:
        return "skip"
    return "update" if algorithm.exchange == "push" else "restart"


def skip_round(memory: Memory) -> None:
    """Reset the momentum in a peer's algorithm state after it skipped a round because its model diverged.

    Gradient corrections are kept. They sum to zero over all peers, so resetting one would permanently bias the network
    average.
    """
    if "velocity" in memory:  # accumulated during the steps that diverged
        memory["velocity"].zero_()


def write_shares(algorithm: Algorithm, local: LocalResult, memory: Memory, shares: Tensor) -> None:
    """Compute the payload that each peer sends to its neighbors and write it to `shares`.

    `shares` has shape [peers, share_size] and may be the same tensor as the trained models.
    """
    size = local.before.shape[1]
    parts = split_share(shares, size, algorithm)
    for rows, columns in _chunk_slices(algorithm, local.before):
        computed_parts = algorithm.send(
            _slice_local_result(local, rows, columns), _slice_memory(memory, rows, columns, size)
        )
        for part, values in zip(parts, computed_parts, strict=True):
            _copy_unless_aliased(_slice_chunk(part, rows, columns, size), values)


def update_models(
    algorithm: Algorithm,
    local: LocalResult,
    local_shares: Tensor,
    mixed: Tensor,
    memory: Memory,
    models: Tensor,
    parameter_count: int,
) -> None:
    """Compute the next models and algorithm state from the result of averaging with neighbors.

    Args:
        local_shares: Each peer's outgoing share, of shape [peers, share_size].
        mixed: Each peer's weighted average of shares, of shape [peers, share_size].
        memory: Algorithm state, updated in place.
        models: Output tensor of shape [peers, size]. May share storage with `local_shares` or `mixed`.
        parameter_count: Number of leading elements of a model that are parameters rather than buffers.
    """
    size = models.shape[1]
    averages_buffers = parameter_count < size and not algorithm.updates_buffers
    mixed_buffers = mixed[:, parameter_count:size].clone() if averages_buffers else None
    # Clone state that has one value per row, because every chunk of the row must see the previous value.
    previous_memory = {name: tensor if tensor.shape[1] == size else tensor.clone() for name, tensor in memory.items()}
    local_parts, mixed_parts = split_share(local_shares, size, algorithm), split_share(mixed, size, algorithm)
    for rows, columns in _chunk_slices(algorithm, models):
        next_models, next_memory = algorithm.update(
            _slice_local_result(local, rows, columns),
            tuple(_slice_chunk(part, rows, columns, size) for part in local_parts),
            tuple(_slice_chunk(part, rows, columns, size) for part in mixed_parts),
            _slice_memory(previous_memory, rows, columns, size),
        )
        for name, value in next_memory.items():  # before the models, since the state may be a view of them
            _copy_unless_aliased(_slice_chunk(memory[name], rows, columns, size), value)
        _copy_unless_aliased(_slice_chunk(models, rows, columns, size), next_models)
    if mixed_buffers is not None:
        models[:, parameter_count:] = mixed_buffers


def _copy_unless_aliased(destination: Tensor, source: Tensor) -> None:
    """Copy `source` into `destination` unless both tensors start at the same memory address."""
    if destination.data_ptr() != source.data_ptr():
        destination.copy_(source)


def _chunk_slices(algorithm: Algorithm, models: Tensor) -> Iterator[tuple[slice, slice]]:
    """Yield the row and column slices that split a [peers, size] tensor into cache-sized chunks.

    A chunk spans several short rows or a part of one long row. Algorithms that are not elementwise get one full row per
    chunk.
    """
    peers, size = models.shape
    chunk_size = chunk_size_on(models.device, _CHUNK_SIZE)
    height, width = (max(1, chunk_size // size), min(size, chunk_size)) if algorithm.elementwise else (1, size)
    for top in range(0, peers, height):
        for left in range(0, size, width):
            yield slice(top, min(top + height, peers)), slice(left, min(left + width, size))


def _slice_local_result(local: LocalResult, rows: slice, columns: slice) -> LocalResult:
    if (rows.stop - rows.start, columns.stop - columns.start) == local.before.shape:
        return local
    steps = local.steps if isinstance(local.steps, int) else local.steps[rows]
    before, after = local.before[rows, columns], local.after[rows, columns]
    return replace(local, before=before, after=after, steps=steps, seats=local.seats[rows])


def _slice_memory(memory: Memory, rows: slice, columns: slice, size: int) -> dict[str, Tensor]:
    return {name: _slice_chunk(tensor, rows, columns, size) for name, tensor in memory.items()}


def _slice_chunk(values: Tensor, rows: slice, columns: slice, size: int) -> Tensor:
    """Slice a chunk out of a [peers, size] tensor, or only the rows out of a [peers, 1] tensor."""
    if values.shape[1] != size or columns == slice(0, size):
        return select_rows(values, rows)
    return values[rows, columns]
