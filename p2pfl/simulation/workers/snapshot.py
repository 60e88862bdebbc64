"""Copies Python objects to a new interpreter, with nearly the same result as `fork`.

The user's code is sent by value (see `user_code`). The worker therefore imports no script, and
scripts need no `__main__` guard. Tensors in the shared arena stay shared. Other large arrays, such as the dataset, are
stored once for all workers, which map them copy-on-write.

This is the only module that unpickles. A snapshot travels only from a process to its own children.
"""

import functools
import gc
import io
import mmap
import pickle
import threading
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn
from torch.nn.utils import parametrize

from p2pfl.graphs.schedule import Schedule
from p2pfl.learning.modules import gradient_hooks
from p2pfl.runtime.resources import machine_memory_bytes
from p2pfl.runtime.shared_memory import MemorySpan, Segment, SharedArena
from p2pfl.simulation.workers.user_code import UserCodePickler, reduce_with_state

_MIN_MAPPED_BYTES = 2048  # each worker gets its own copy of a smaller array
_LOCK_FACTORIES = {type(threading.Lock()): threading.Lock, type(threading.RLock()): threading.RLock}


@dataclass(frozen=True)
class _MappedBuffer:
    span: MemorySpan
    copy_on_write: bool


@dataclass(frozen=True)
class ObjectSnapshot:
    """A serialized object, and the locations of the arrays that it refers to."""

    pickled: MemorySpan
    buffers: list[_MappedBuffer]

    def load(self) -> Any:
        """Return a new copy of the object."""
        map_once = functools.cache(Segment.map)

        def view(span: MemorySpan, copy_on_write: bool) -> memoryview:
            return map_once(span.segment, copy_on_write=copy_on_write)[span.start : span.stop]

        views = [view(buffer.span, buffer.copy_on_write) for buffer in self.buffers]
        return pickle.loads(view(self.pickled, copy_on_write=True), buffers=views)


def take_snapshot(value: object, shared: SharedArena, copies: SharedArena) -> ObjectSnapshot:
    """Serialize an object. An object that cannot be serialized may raise any exception.

    Args:
        shared: The arena whose tensors, and contiguous NumPy views of them, stay shared.
        copies: The arena that receives the other large arrays.
    """
    buffers: list[_MappedBuffer] = []
    max_bytes = machine_memory_bytes() // 3

    def place_buffer(buffer: pickle.PickleBuffer) -> bool:
        """Record where workers find the buffer, or return True to include the buffer in the pickle."""
        memory = buffer.raw()
        if span := shared.locate(memory):
            buffers.append(_MappedBuffer(span, copy_on_write=False))
        elif memory.nbytes >= _MIN_MAPPED_BYTES:
            if copies.size + memory.nbytes > max_bytes:
                raise MemoryError("a copy of the arrays would need more than a third of this machine's memory")
            buffers.append(_MappedBuffer(copies.store(memory), copy_on_write=True))
        else:
            return True
        return False

    file = io.BytesIO()
    pickler = _SnapshotPickler(file, protocol=5, buffer_callback=place_buffer)
    try:
        pickler.dump(value)
    except (TypeError, pickle.PicklingError) as error:
        if name := _variable_name(pickler.latest[0]):
            raise pickle.PicklingError(f"variable {name!r}: {error}") from error
        raise
    return ObjectSnapshot(copies.store(file.getbuffer()), buffers)


def restore_parametrized_class(layer: Any) -> None:
    """Turn a layer that was serialized with its plain class back into a parametrized layer."""
    parametrize._inject_new_class(layer)
    for name in layer.parametrizations:
        parametrize._inject_property(layer, name)


def _variable_name(value: object) -> str:
    """Return the name of a global or an attribute that holds the value, or "" if there is none."""
    namespaces = [holder for holder in gc.get_referrers(value) if isinstance(holder, dict)]
    return next((str(name) for each in namespaces for name, item in each.items() if item is value), "")


class _SnapshotPickler(UserCodePickler):
    """A pickler that also copies what cloudpickle rejects, drops, duplicates or would compute again."""

    latest: tuple[object] = (None,)  # the object that was reached last, in a tuple so that it has no name here

    def reducer_override(self, value: Any) -> Any:
        self.latest = (value,)
        if isinstance(value, torch.Tensor):
            return _reduce_tensor(value)
        if isinstance(value, torch.UntypedStorage) and value.device.type == "cpu":
            content = torch.empty(0, dtype=torch.uint8, device="cpu").set_(value).numpy()
            return _load_storage, (pickle.PickleBuffer(content.data),)
        if type(value) in (np.ndarray, np.memmap):
            return _reduce_array(value)
        if isinstance(value, nn.Module) and parametrize.is_parametrized(value):
            plain_class = parametrize.type_before_parametrizations(value)
            return reduce_with_state(object.__new__, (plain_class,), vars(value), _restore_parametrized)
        if isinstance(value, Schedule):
            return _reduce_schedule(value)
        if type(value) in _LOCK_FACTORIES:
            return _LOCK_FACTORIES[type(value)], ()
        return super().reducer_override(value)


def _reduce_schedule(schedule: Schedule) -> Any:
    """Send the graphs themselves. A schedule's own pickling would build them again, from a file or a function."""
    if schedule.static:
        topology = schedule.at(0)
        return Schedule, (schedule.name, schedule.nodes, 1, lambda _: topology, schedule.settled_after)
    return Schedule, (schedule.name, schedule.nodes, schedule.period, schedule.draw, schedule.settled_after)


def _reduce_array(array: npt.NDArray[Any]) -> Any:
    """Keep a view a view, and a mapped file a mapped file. NumPy would pickle a copy of all their elements."""
    owner = _memory_owner(array)
    if owner is not array and owner.flags.forc and array.size and array.dtype.kind in "biufc":
        offset = array.ctypes.data - owner.ctypes.data
        return np.ndarray, (array.shape, array.dtype, owner, offset, array.strides)
    if isinstance(array, np.memmap) and _equals_its_file(array):
        order = "C" if array.flags.c_contiguous else "F"
        mode = "r" if array.mode == "r" else "r+"  # "w+" would erase the file
        return np.memmap, (array.filename, array.dtype, mode, array.offset, array.shape, order)
    return NotImplemented


def _memory_owner(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return the outermost array of which an array is a view, or the array itself."""
    base: object = array.base
    while base is not None:
        if isinstance(base, np.ndarray):
            array = base
        base = getattr(base, "base", None)
    return array


def _equals_its_file(array: "np.memmap[Any, Any]") -> bool:
    base: object = array.base
    return isinstance(base, mmap.mmap) and array.filename is not None and array.mode != "c"


def _reduce_tensor(tensor: torch.Tensor) -> Any:
    """Keep gradient hooks, and keep views of one storage together. PyTorch's own pickling does neither."""
    if hooks := gradient_hooks(tensor):
        create, arguments = tensor.__reduce_ex__(5)  # type: ignore[no-untyped-call]  # untyped in torch
        return reduce_with_state(create, arguments, hooks, _register_hooks)
    if _is_plain(tensor):
        geometry = tensor.storage_offset(), tensor.shape, tensor.stride()
        return _load_view, (tensor.untyped_storage(), tensor.dtype, *geometry)
    return NotImplemented


def _is_plain(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is fully described by its storage, dtype and geometry."""
    if type(tensor) is not torch.Tensor or not tensor.is_cpu or tensor.layout != torch.strided:
        return False
    return not any(
        [tensor.requires_grad, tensor.is_quantized, tensor.is_nested, tensor.is_conj(), tensor.is_neg(), vars(tensor)]
    )


def _load_storage(memory: bytearray | memoryview) -> torch.UntypedStorage:
    if not memory:
        return torch.empty(0).untyped_storage()
    content = torch.frombuffer(memory, dtype=torch.uint8)
    if isinstance(memory, bytearray):  # it was part of the pickle, and lacks PyTorch's alignment
        content = content.clone()
    return content.untyped_storage()


def _load_view(
    storage: torch.UntypedStorage, dtype: torch.dtype, offset: int, shape: torch.Size, strides: tuple[int, ...]
) -> torch.Tensor:
    return torch.empty(0, dtype=dtype).set_(storage, offset, shape, strides)


def _register_hooks(tensor: torch.Tensor, hooks: list[tuple[Any, Any]]) -> None:
    for register, hook in hooks:
        register(tensor, hook)


def _restore_parametrized(layer: nn.Module, state: dict[str, Any]) -> None:
    vars(layer).update(state)
    restore_parametrized_class(layer)
