"""Provides tensors that are stored on workers but behave like local ones, including in autograd and optimizers.

For simulated or mock data only: a scientist can read all data on a worker.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, NoReturn

import torch

from p2pfl.errors import UsageError
from p2pfl.grid.remote.location_errors import invalid_location_error
from p2pfl.grid.remote.operation_cache import IGNORED_ARGUMENTS, OPERATION_CACHE, add_to_cache
from p2pfl.grid.remote.operations import OpOverload, operation_name
from p2pfl.grid.remote.placement import Placement, TensorHandle, fetch_values, new_tensor_id
from p2pfl.grid.remote.prepared_operations import tensor_type
from p2pfl.grid.remote.workers import Location, RemoteWorker, RemoteWorkerGroup, fetch_tensors

_aten = torch.ops.aten
_ALIAS_OPS = (_aten.detach.default, _aten.alias.default)  # these return the same tensor, so workers are not involved
_TRUE, _FALSE = object(), object()  # stand-ins for booleans in cache keys, since True == 1


class RemoteTensor(torch.Tensor):
    """A tensor stored on a worker. Operations run asynchronously on the worker, and `get` fetches the value.

    The tensors of a model wrapped with `p2pfl.sendable` can also be local, in which case they behave like ordinary
    tensors.
    """

    held: TensorHandle
    __torch_function__: ClassVar[Any] = torch.nn.Parameter.__torch_function__  # disabled, as for a parameter

    @staticmethod
    def __new__(cls, handle: TensorHandle) -> "RemoteTensor":
        kind = handle.kind
        tensor: RemoteTensor = torch.Tensor._make_wrapper_subclass(
            cls, kind.shape, strides=kind.strides, dtype=kind.dtype
        )
        tensor.held = handle
        return tensor

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]  # PyTorch annotates it with the type of its no-op default
        cls, func: OpOverload, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        return _dispatch(func, args, kwargs or {})

    @property
    def location(self) -> Location | None:
        """The worker or worker group that stores the tensor, or None if the tensor is local."""
        handle = self.held
        return handle.location if handle.placement is None else handle.placement.location

    def get(self) -> torch.Tensor:
        """Fetch the value as an ordinary, detached tensor. For a worker group, return the mean over the workers.

        Blocks until all preceding operations have finished.

        Raises:
            TrainingError: An earlier operation failed. The message names the operation.
            UsageError: The tensor is on a group and is not floating-point. Use `get_per_worker` instead.
        """
        handle = self._synced_handle()
        if handle.location is None:
            assert handle.value is not None
            return handle.value.detach()
        return fetch_values([handle], handle.location)[0] if handle.known is None else handle.known

    def get_per_worker(self) -> dict[str, torch.Tensor]:
        """Fetch the tensor's value from each of its workers, as a dict keyed by worker name."""
        handle = self._synced_handle()
        if handle.location is None:
            raise UsageError(
                "this tensor is local, so it has no per-worker values. Call .get() instead of .get_per_worker()."
            )
        workers = handle.location.workers
        return {
            worker.name: values[0] for worker, values in zip(workers, fetch_tensors(workers, (handle.id,)), strict=True)
        }

    def send(self, location: Location) -> "RemoteTensor":
        """Return a detached copy of the tensor on a worker or group. Raise `UsageError` for other locations."""
        if not isinstance(location, RemoteWorker | RemoteWorkerGroup):
            raise invalid_location_error(self, location)
        value = self.get()
        handle = TensorHandle(tensor_type(value), location, new_tensor_id())
        for worker in location.workers:
            worker.send_tensors([handle.id], [value])
        return RemoteTensor(handle)

    def numpy(self, *, force: bool = False) -> Any:
        """Return the tensor as a NumPy array. Raise `UsageError` if the tensor is on a worker."""
        return self._local_value().numpy(force=force)

    def tolist(self) -> Any:
        """Return the tensor as a nested list. Raise `UsageError` if the tensor is on a worker."""
        return self._local_value().tolist()

    def share_memory_(self) -> NoReturn:
        """Raise `UsageError`, because this tensor has no storage that could be shared."""
        raise UsageError("a tensor that can be sent to workers cannot be moved to shared memory. Call .get() first.")

    def _local_value(self) -> torch.Tensor:
        if self.location is not None:
            raise UsageError(f"this tensor is stored on {self.location.name}. Call .get() first to fetch it.")
        return self.get()

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]  # untyped in PyTorch
        if self.location is None:
            return repr(self.get())
        description = f"{str(self.dtype).removeprefix('torch.')}{list(self.shape)}"
        return f"<{description} on {self.location.name}: call .get() to fetch it>"

    def _synced_handle(self) -> TensorHandle:
        _apply_pending_updates(self.held)
        return self.held


def combine_into_group(tensors: Sequence[torch.Tensor], group: RemoteWorkerGroup) -> RemoteTensor:
    """Combine one tensor from each worker of a group into a single tensor located on that group.

    The tensors must have the same shape and be in the order of the group's workers.
    """
    handles = [tensor.held for tensor in tensors if isinstance(tensor, RemoteTensor)]
    if len(handles) == 1:
        return RemoteTensor(handles[0])
    key = id(_aten.alias.default), handles[0].kind
    cached = OPERATION_CACHE.get(key) or add_to_cache(key, _aten.alias.default, tensors[:1], {}, key[1:], ())
    combined = TensorHandle(handles[0].kind, group, new_tensor_id())
    for handle, worker in zip(handles, group.workers, strict=True):
        worker.queue_call(cached.template, (handle.id,), (combined.id,))
    return RemoteTensor(combined)


def _apply_pending_updates(handle: TensorHandle) -> None:
    placement = handle.placement
    if placement is not None:
        if handle.per_worker:
            placement.average_gradients()
        if placement.has_pending_move:
            placement.move_tensors()


def _dispatch(func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Queue an operation on the workers that store its input tensors, or run it directly if they are local."""
    key, inputs, numbers, has_local = _scan_arguments(func, args, kwargs)
    placement, location = _common_location(inputs)
    if location is None:
        return _run_locally(func, args, kwargs, None if has_local else placement)
    if func in _ALIAS_OPS:
        return RemoteTensor(inputs[0])
    if has_local:
        operation_name(func)  # report an unsupported operation before any other error
        remote_args = [_send_scalar_argument(value, func, location) for value in args]
        remote_kwargs = {name: _send_scalar_argument(value, func, location) for name, value in kwargs.items()}
        return _dispatch(func, remote_args, remote_kwargs)
    cached = OPERATION_CACHE.get(key)
    if cached is None:
        cached = add_to_cache(key, func, args, kwargs, tuple(handle.kind for handle in inputs), numbers)
    ids = tuple([handle.id for handle in inputs])
    if cached.is_in_place:
        inputs[0].known = None
        for worker in location.workers:
            worker.queue_call(cached.template, ids, (), tuple(numbers))
        return args[0]

    # Assign an ID to each result, and queue the call that computes the results under these IDs.
    result_handles: list[TensorHandle | None] = []
    output_ids = []
    for kind in cached.result_types:
        if kind is None:
            result_handles.append(None)
            output_ids.append(0)
        else:
            output_id = new_tensor_id()
            result_handles.append(TensorHandle(kind, location, output_id, None, placement))
            output_ids.append(output_id)
    outputs = tuple(output_ids)
    for worker in location.workers:
        worker.queue_call(cached.template, ids, outputs, tuple(numbers))
    if isinstance(location, RemoteWorkerGroup) and placement is None:
        location.recent_scalars.extend(
            weakref.ref(handle) for handle in result_handles if handle is not None and handle.kind.is_float_scalar
        )

    if cached.container_type is None:
        (handle,) = result_handles
        assert handle is not None
        return RemoteTensor(handle)
    return cached.container_type([None if handle is None else RemoteTensor(handle) for handle in result_handles])


def _scan_arguments(
    func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[tuple[object, ...], list[TensorHandle], list[float], bool]:
    """Return a call's key in `OPERATION_CACHE`, its remote tensors, its floats, and whether it has a plain tensor.

    This runs for every operation, so it makes a single pass over the arguments.
    """
    key: list[object] = [id(func)]  # PyTorch never frees operations, and hashing them is slow
    inputs: list[TensorHandle] = []
    nested: list[TensorHandle] = []
    numbers: list[float] = []
    has_local = False
    for name, value in (*enumerate(args), *kwargs.items()) if kwargs else enumerate(args):
        if name in IGNORED_ARGUMENTS:
            continue
        kind = type(value)
        if kwargs and type(name) is str:
            key.append(name)
        if isinstance(value, RemoteTensor):
            inputs.append(value.held)
            key.append(value.held.kind)
        elif kind is float:
            numbers.append(value)
            key.append(float)
        elif kind is bool:
            key.append(_TRUE if value else _FALSE)
        elif kind is list or kind is tuple:
            key.append(list)
            for part in value:
                if isinstance(part, RemoteTensor):
                    nested.append(part.held)
                    key.append(part.held.kind)
                elif isinstance(part, torch.Tensor):
                    has_local = True
                else:
                    key.append(part if type(part) is int else (type(part), part))
            key.append(tuple)
        elif isinstance(value, torch.Tensor):
            has_local = True
        else:
            key.append(value)
    return tuple(key), inputs + nested, numbers, has_local


def _common_location(inputs: Sequence[TensorHandle]) -> tuple[Placement | None, Location | None]:
    """Return the model placement (or None) and the location that all input tensors have in common.

    Pending moves are applied first. Raises `UsageError` if the tensors are at different locations.
    """
    placement = inputs[0].placement
    for handle in inputs:
        if handle.placement is not None:
            _apply_pending_updates(handle)
        if handle.placement is not placement:
            placement = None
    location = inputs[0].location
    for handle in inputs:
        if handle.location is not location and handle.location != location:
            names = sorted({"the local process" if other.location is None else other.location.name for other in inputs})
            raise UsageError(
                "expected all tensors of an operation to be at the same location, but found tensors on "
                f"{' and on '.join(names)}. Send the model to the data first: model.send(data.location)"
            )
    return placement, location


def _send_scalar_argument(value: Any, func: OpOverload, location: Location) -> Any:
    """Send a local 0-dimensional tensor argument to the worker, as PyTorch does for GPU operations.

    Raises `UsageError` for any other local tensor. All other arguments are returned unchanged.
    """
    if isinstance(value, list | tuple):
        return [_send_scalar_argument(part, func, location) for part in value]
    if isinstance(value, RemoteTensor) or not isinstance(value, torch.Tensor):
        return value
    if value.ndim:
        raise UsageError(
            f"{func.overloadpacket.__name__} received both a tensor on {location.name} and a local tensor. Send the "
            "local tensor or model first: p2pfl.sendable(x).send(data.location)"
        )
    return wrap_local_tensor(value, None).send(location)


def _run_locally(func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any], placement: Placement | None) -> Any:
    """Run an operation in the local process. If `placement` is set, the result belongs to that model."""
    result = func(*_unwrap(args), **{name: _unwrap(value) for name, value in kwargs.items()})
    if func.overloadpacket.__name__.endswith("_"):
        return args[0]
    return result if placement is None else _wrap_result(result, placement)


def _unwrap(value: Any) -> Any:
    if isinstance(value, RemoteTensor):
        return value.held.value
    return type(value)(_unwrap(part) for part in value) if isinstance(value, list | tuple) else value


def _wrap_result(result: Any, placement: Placement) -> Any:
    if isinstance(result, torch.Tensor):
        return wrap_local_tensor(result, placement)
    return (
        type(result)(_wrap_result(part, placement) for part in result) if isinstance(result, list | tuple) else result
    )


def wrap_local_tensor(value: torch.Tensor, placement: Placement | None) -> RemoteTensor:
    """Wrap an ordinary tensor in a local `RemoteTensor`, so that it can be sent to a worker."""
    value = value.cpu()  # workers compute on the CPU
    return RemoteTensor(TensorHandle(tensor_type(value), None, 0, value, placement))


Hook = Callable[[torch.Tensor], None]


def make_gradient_hook(placement: Placement) -> Hook:
    """Return a parameter hook that makes gradients move with the model and marks them for group averaging."""

    def on_gradient_accumulated(parameter: torch.Tensor) -> None:
        gradient = parameter.grad
        if gradient is None:
            return
        if not isinstance(gradient, RemoteTensor):
            parameter.grad = wrap_local_tensor(gradient, placement)
            return
        handle = gradient.held
        handle.placement = placement
        handle.per_worker = handle.location is not None and len(handle.location.workers) > 1
        placement.handles.add(handle)

    return on_gradient_accumulated
