"""Tracks the location of each tensor. Data stays on its worker, and the tensors of a model move together.

A tensor that is computed only from a model's tensors belongs to that model. Examples are momentum buffers, Adam's
moments and gradient norms. The optimizer state therefore follows the model, and the optimizer needs to be created only
once. Tensors move lazily on their next use, so nothing is transferred if the model has returned by then.
"""

import itertools
import weakref
from collections.abc import Sequence

import torch

from p2pfl.errors import UsageError
from p2pfl.grid.remote.prepared_operations import TensorType, tensor_type
from p2pfl.grid.remote.workers import Location, RemoteWorkerGroup, ScalarHandle, fetch_tensors

_ids = itertools.count(1)


def new_tensor_id() -> int:
    """Return a new tensor ID that is unique across all workers of this process."""
    return next(_ids)


class TensorHandle:
    """A reference to a tensor's storage: either an ID on one or more workers, or a local value."""

    __slots__ = ("__weakref__", "id", "kind", "known", "location", "per_worker", "placement", "value")

    def __init__(
        self,
        kind: TensorType,
        location: Location | None,
        id: int,
        value: torch.Tensor | None = None,
        placement: "Placement | None" = None,
    ) -> None:
        self.kind = kind
        self.location = location
        self.id = id
        self.value = value
        self.placement = placement
        self.per_worker = False  # whether this is a gradient that differs between the workers of a group
        self.known: torch.Tensor | None = None  # cached value, if an earlier response included it
        if placement is not None:
            placement.handles.add(self)

    def __del__(self) -> None:
        self.free()

    def free(self) -> None:
        """Queue the tensor for deletion on its workers. The deletion is sent with the next message."""
        if self.location is not None:
            for worker in self.location.workers:
                worker.freed_ids.append(self.id)


class Placement:
    """The set of tensors that belong to one model and are kept at the same location."""

    def __init__(self) -> None:
        self.handles: weakref.WeakSet[TensorHandle] = weakref.WeakSet()
        self.location: Location | None = None  # where the model was last sent; None if local
        self.has_pending_move = False  # whether some tensors may not have been moved yet

    def move_to(self, location: Location | None) -> None:
        """Set the model's target location. The tensors are transferred when they are next used."""
        if location != self.location:
            self.location = location
            self.has_pending_move = True

    def move_tensors(self) -> None:
        """Transfer all of the model's tensors that are not yet at the target location."""
        self.has_pending_move = False
        by_location: dict[Location | None, list[TensorHandle]] = {}
        for handle in self.handles:
            if handle.location != self.location:
                by_location.setdefault(handle.location, []).append(handle)
        if any(handle.per_worker for handles in by_location.values() for handle in handles):
            self.average_gradients()
        for source, handles in by_location.items():
            self._move(sorted(handles, key=lambda handle: handle.id), source)

    def average_gradients(self) -> None:
        """Replace the per-worker gradients of a worker group with their mean.

        All workers then take the same step with any optimizer, so their models stay identical, as if one worker had
        trained on all batches.
        """
        per_worker = sorted((handle for handle in self.handles if handle.per_worker), key=lambda handle: handle.id)
        if not per_worker:
            return
        location = per_worker[0].location
        assert isinstance(location, RemoteWorkerGroup)
        recent = [handle for reference in location.recent_scalars if (handle := reference()) is not None]
        location.recent_scalars.clear()
        values = fetch_values([*per_worker, *recent], location)
        for handle, value in zip(recent, values[len(per_worker) :], strict=True):
            handle.known = value  # so that printing the loss afterwards needs no further round trip
        for handle in per_worker:
            handle.free()
            handle.id, handle.per_worker = new_tensor_id(), False
        for worker in location.workers:
            worker.send_tensors([handle.id for handle in per_worker], values[: len(per_worker)])

    def _move(self, handles: Sequence[TensorHandle], source: Location | None) -> None:
        """Move tensors from `source` to `self.location`. For both, None means this process."""
        old_workers = () if source is None else source.workers
        new_workers = () if self.location is None else self.location.workers
        if new_workers and set(new_workers) <= set(old_workers):
            # The new workers already have the tensors, so only the copies on the other workers must be freed.
            for handle in handles:
                handle.location = self.location
                for worker in set(old_workers).difference(new_workers):
                    worker.freed_ids.append(handle.id)
            return

        if source is None:
            values = [handle.value for handle in handles if handle.value is not None]
        else:  # all workers of a location have identical copies of the model's tensors
            values = fetch_tensors(source.workers[:1], tuple(handle.id for handle in handles))[0]

        for handle, value in zip(handles, values, strict=True):
            handle.free()
            handle.id = new_tensor_id()
            handle.location = self.location
            handle.value = None if new_workers else value
            handle.kind = tensor_type(value)
        for worker in new_workers:
            worker.send_tensors([handle.id for handle in handles], values)


def fetch_values(handles: Sequence[ScalarHandle], location: Location) -> list[torch.Tensor]:
    """Fetch the values of tensors from a worker, or their mean over the workers of a group.

    Raises:
        UsageError: The location is a group, and a tensor is not floating-point.
    """
    worker_values = fetch_tensors(location.workers, tuple(handle.id for handle in handles))
    if len(worker_values) == 1:
        return worker_values[0]
    for handle in handles:
        if not handle.kind.dtype.is_floating_point:
            raise UsageError(
                f"cannot average an integer tensor over the workers {location.name}. Call .get_per_worker() to get "
                "the value on each worker."
            )
    return [torch.stack(values).mean(0) for values in zip(*worker_values, strict=True)]
