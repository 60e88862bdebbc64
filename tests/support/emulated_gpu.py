"""Emulates a GPU: a second PyTorch device, named "gpu", that keeps its tensors in main memory and runs CPU kernels.

Like CUDA, the device rejects operations on tensors of different devices, CPU generators, `.numpy()`, and the backward
pass of a recurrent layer in eval mode. It has its own default random generator. By default it also rejects what MPS
rejects: float64, `take`, adaptive average pooling to a size that does not divide the input size, and concurrent use by
two threads.

PyTorch cannot unregister a device, so only call `install` in a separate process, as `on_gpu` does. PyTorch aborts that
process if a Python exception is raised while it runs a backward function on the device.
"""

import contextvars
import functools
import importlib
import os
import pickle
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
from torch._C import DispatchKey, DispatchKeySet
from torch._ops import OpOverload
from torch.utils.backend_registration import _DummyBackendModule, _setup_privateuseone_for_python_backend

from p2pfl.learning import devices
from tests.support import programs

aten = torch.ops.aten

_CPU_KERNEL = DispatchKeySet(DispatchKey.CPU)
_CPU = torch.device("cpu")
# Operations whose CPU kernels only change or read sizes and strides, and therefore work on any device.
_METADATA_OPERATIONS = (
    *("as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "is_set_to"),
    *("set_.source_Storage", "set_.source_Tensor", "set_.source_Storage_storage_offset"),
)
# Operations whose default kernels for a new device would not reach the fallback, or would pass it a wrong output size.
_UNDECOMPOSED_OPERATIONS = ("convolution", "convolution_backward", "mse_loss", "smooth_l1_loss")
_INDEXING_OPERATIONS = ("aten::index", "aten::index_put_", "aten::_index_put_impl_")  # these accept CPU indices
_READING_OPERATIONS = ("aten::_local_scalar_dense", "aten::equal", "aten::nonzero")
_AUTOCAST_OPERATIONS = ("linear", "conv1d", "conv2d", "matmul", "mm", "bmm", "addmm")
_FLOAT32_OPERATIONS = ("cross_entropy_loss", "nll_loss", "mse_loss", "binary_cross_entropy_with_logits")

_generator = torch.Generator()
_libraries: list[torch.library.Library] = []  # kernels stay registered as long as their library exists
_is_like_mps = False
_in_use = threading.RLock()  # held while a thread runs an operation
operation_count = 0  # lets a test check that it has used the device
read_count = 0  # copies to main memory, for each of which a real GPU would have to finish all its work
write_count = 0  # copies from main memory
free_bytes = 16 << 30  # what the device reports; it does not enforce a limit
# Functions that a test adds to emulate a fault, by operation name. Each maps the arguments to those that are used.
faults: dict[str, Callable[..., tuple[Any, ...]]] = {}


class _DeviceModule(_DummyBackendModule):
    """The module `torch.gpu`, which corresponds to `torch.cuda`."""

    def manual_seed(self, seed: int) -> None:
        _generator.manual_seed(seed)

    manual_seed_all = manual_seed

    def get_rng_state(self, device: object = None) -> torch.Tensor:
        return _generator.get_state()

    def set_rng_state(self, state: torch.Tensor, device: object = None) -> None:
        _generator.set_state(state)

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.float16, torch.bfloat16]

    def mem_get_info(self, device: object = None) -> tuple[int, int]:
        return free_bytes, free_bytes

    def memory_allocated(self, device: object = None) -> int:
        return 0

    memory_reserved = memory_allocated

    def device(self, device: object) -> nullcontext[None]:
        return nullcontext()


def on_gpu(test: Callable[..., None]) -> Callable[..., None]:
    """Decorate a test to run in a forked process that has the device. Its arguments must be picklable."""

    @functools.wraps(test)
    def run_in_process(**arguments: Any) -> None:
        payload = pickle.dumps((test.__module__, test.__name__, arguments))
        python_path = os.pathsep.join([str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")])
        program = f"from {__name__} import _run_test; _run_test({payload!r})"
        process = programs.python("-c", program, within_s=60, env={**os.environ, "PYTHONPATH": python_path})
        assert process.returncode == 0, process.stdout + process.stderr

    return run_in_process


def on_any_gpu(test: Callable[..., None]) -> Callable[..., None]:
    """Decorate a test to run on CUDA if the machine has it, and otherwise like `on_gpu`. It uses the device `auto`."""
    return test if torch.cuda.is_available() else on_gpu(test)


def _run_test(payload: bytes) -> None:
    module, name, arguments = pickle.loads(payload)
    install()
    getattr(importlib.import_module(module), name).__wrapped__(**arguments)


def install(*, like_mps: bool = True) -> None:
    """Add the device to this process permanently, and make p2pfl choose it for "auto". Call again to change modes."""
    global _is_like_mps
    _is_like_mps = like_mps
    devices._gpu_counts = lambda: {"gpu": 1}
    devices._DEVICES_WITHOUT_FLOAT64 = devices._SINGLE_THREADED_DEVICES = frozenset({"gpu"} if like_mps else ())
    if _libraries:
        return
    _setup_privateuseone_for_python_backend("gpu", _DeviceModule())
    torch.autograd._engine_run_backward = _run_backward
    torch.UntypedStorage.clone = _clone_storage
    devices._run_trial_step = _uncounted()(devices._run_trial_step)
    library, fallbacks = torch.library.Library("aten", "IMPL"), torch.library.Library("_", "IMPL")
    _libraries.extend([library, fallbacks])
    kernels: dict[str, Callable[..., Any]] = {
        **{name: functools.partial(_operation(name).redispatch, _CPU_KERNEL) for name in _METADATA_OPERATIONS},
        "_copy_from": _copy,
        "_to_copy": _to_copy,
        "native_dropout": _dropout,
        **{name: functools.partial(_run_on_host, _operation(name)) for name in _UNDECOMPOSED_OPERATIONS},
    }
    for name, kernel in kernels.items():
        library.impl(name, kernel, "PrivateUse1")
    fallbacks.fallback(_run_on_host, "PrivateUse1")
    for name in ("lstm.input", "gru.input", "rnn_tanh.input", "rnn_relu.input"):
        for key in ("AutogradPrivateUse1", "PrivateUse1"):
            library.impl(name, functools.partial(_recurrent_layer, _operation(name)), key)
    fallbacks.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in (*_AUTOCAST_OPERATIONS, *_FLOAT32_OPERATIONS):
        library.impl(name, functools.partial(_autocast, name), "AutocastPrivateUse1")


@contextmanager
def _uncounted() -> Iterator[None]:
    """Keep `operation_count` unchanged, so that trying the device does not count as training on it."""
    global operation_count
    count = operation_count
    yield
    operation_count = count


def _operation(name: str) -> OpOverload:
    packet, _, overload = name.partition(".")
    return getattr(getattr(aten, packet), overload or "default")


def _map_tensors(function: Callable[[torch.Tensor], Any], value: Any) -> Any:
    if isinstance(value, list | tuple):
        return type(value)(_map_tensors(function, item) for item in value)
    return function(value) if isinstance(value, torch.Tensor) else value


def _host_view(tensor: torch.Tensor) -> torch.Tensor:
    """Return a CPU tensor that shares the memory of a tensor on the device."""
    storage = getattr(tensor.untyped_storage(), "host", None)
    view = torch.empty(0, dtype=tensor.dtype)
    if storage is None:
        return view.view(tensor.shape)
    view.set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())
    torch._C._set_conj(view, tensor.is_conj())
    torch._C._set_neg(view, tensor.is_neg())
    return view


def _device_view(host: torch.Tensor, tensor: torch.Tensor | None = None) -> torch.Tensor:
    """Return a tensor on the device that shares the memory of a CPU tensor. If given, `tensor` becomes that tensor."""
    if _is_like_mps and host.dtype == torch.float64:
        raise TypeError("Cannot convert a gpu tensor to float64, which the device does not support")
    memory = host.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), torch.device("gpu:0"), memory.nbytes())
    storage.host = memory  # keeps the memory alive
    tensor = torch._C._acc.create_empty_tensor((0,), host.dtype) if tensor is None else tensor
    set_storage = aten.set_.source_Storage_storage_offset
    set_storage.redispatch(_CPU_KERNEL, tensor, storage, host.storage_offset(), host.shape, host.stride())
    return tensor


def _run_backward(*args: Any, **kwargs: Any) -> Any:
    """Run a backward pass in the calling thread, but without its context variables, as a GPU's own thread would.

    Autograd has no thread for the device if it ran before the device was added, possibly in the fork server's parent.
    """
    context = contextvars.Context() if torch._C._is_multithreading_enabled() else contextvars.copy_context()
    with torch.autograd.set_multithreading_enabled(False):
        return context.run(torch.autograd.graph._engine_run_backward, *args, **kwargs)


def _clone_storage(storage: torch.UntypedStorage) -> torch.UntypedStorage:
    """Copy a storage for `copy.deepcopy`, through a tensor because the device has no allocator."""
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage).clone().untyped_storage()


@contextmanager
def _using_device() -> Iterator[None]:
    global operation_count
    if not _in_use.acquire(blocking=not _is_like_mps):
        raise RuntimeError("Two threads use the gpu at the same time")
    try:
        operation_count += 1
        with torch._C.DisableTorchFunction():
            yield
    finally:
        _in_use.release()


def _run_on_host(operation: OpOverload, *args: Any, **kwargs: Any) -> Any:
    """Check the arguments of an operation as a GPU would, and run its CPU kernel on the same memory."""
    global read_count
    schema = operation._schema
    if schema.name in _READING_OPERATIONS:
        read_count += 1
    views: list[tuple[torch.Tensor, torch.Tensor]] = []

    def to_host(argument: torch.Argument, value: Any) -> Any:
        if isinstance(value, torch.Generator):
            raise RuntimeError(f"Expected a 'gpu' device type for generator but found 'cpu' in {operation}")
        is_written = argument.alias_info is not None and argument.alias_info.is_write
        is_index = argument.name == "indices" and schema.name in _INDEXING_OPERATIONS

        def view(tensor: torch.Tensor) -> torch.Tensor:
            if tensor.is_cpu and (is_written or tensor.dim()) and not is_index:
                raise RuntimeError(
                    f"Expected all tensors to be on the same device, but {argument.name} of {operation} is on the cpu"
                )
            host = tensor if tensor.is_cpu else _host_view(tensor)
            if is_written:
                views.append((host, tensor))
            return host

        return _CPU if isinstance(value, torch.device) else _map_tensors(view, value)

    with _using_device():
        arguments = {argument.name: argument for argument in schema.arguments}
        args = tuple(map(to_host, schema.arguments, args, strict=False))
        kwargs = {name: to_host(arguments[name], value) for name, value in kwargs.items()}
        if "generator" in arguments and arguments["generator"].kwarg_only:
            kwargs["generator"] = _generator
        if _is_like_mps and operation is aten._adaptive_avg_pool2d.default:
            _check_pooling_sizes(*args)
        if _is_like_mps and operation is aten.take.default:
            raise NotImplementedError("The operator 'aten::take' is not currently implemented for the gpu device")
        if schema.name in faults:
            args = faults[schema.name](*args)
        result = operation(*args, **kwargs)
        for host, tensor in views:
            if (host.shape, host.stride(), host.data_ptr()) != (tensor.shape, tensor.stride(), tensor.data_ptr()):
                _device_view(host, tensor)  # the kernel has resized its output
        written = {id(host): tensor for host, tensor in views}
        return _map_tensors(lambda host: written[id(host)] if id(host) in written else _device_view(host), result)


def _check_pooling_sizes(inputs: torch.Tensor, sizes: list[int]) -> None:
    if any(max(pair) % min(pair) for pair in zip(inputs.shape[-2:], sizes, strict=True)):
        raise RuntimeError("Adaptive pool gpu: input sizes must be divisible by output sizes")


def _copy(source: torch.Tensor, target: torch.Tensor, non_blocking: bool = False) -> torch.Tensor:
    global read_count, write_count
    if target.is_cpu:
        read_count += 1
    elif source.is_cpu:
        write_count += 1
    with _using_device():
        host_source, host_target = (tensor if tensor.is_cpu else _host_view(tensor) for tensor in (source, target))
        host_target.copy_(host_source)
    return target


def _to_copy(tensor: torch.Tensor, *, non_blocking: bool = False, **options: Any) -> torch.Tensor:
    """Convert or move a tensor, without the pinned memory that a non-blocking copy would need."""
    return aten.empty_like(tensor, **options).copy_(tensor)


def _dropout(inputs: torch.Tensor, p: float, train: bool | None) -> tuple[torch.Tensor, torch.Tensor]:
    """Apply dropout with the device's generator, which the CPU kernel cannot be given."""
    mask = torch.empty_like(inputs).bernoulli_(1 - p)
    return inputs * mask / (1 - p), mask.bool()


def _recurrent_layer(operation: OpOverload, *args: Any) -> tuple[torch.Tensor, ...]:
    """Run a recurrent layer on copies of its tensors, because PyTorch expects fused cells from a GPU."""

    def to_host(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.is_cpu:
            raise RuntimeError(f"Expected all tensors to be on the same device in {operation}")
        return tensor.cpu()

    def reject(gradient: torch.Tensor) -> None:
        raise RuntimeError("RNN backward can only be called in training mode")

    with torch.random.fork_rng([]):  # dropout between the layers draws from the device's generator
        torch.set_rng_state(_generator.get_state())
        outputs = operation(*_map_tensors(to_host, args))
        _generator.set_state(torch.get_rng_state())
    is_training = args[6]
    for output in outputs:
        if output.requires_grad and not is_training:
            output.register_hook(reject)
    return _map_tensors(lambda tensor: tensor.to("gpu"), outputs)


def _autocast(name: str, *args: Any, **kwargs: Any) -> torch.Tensor:
    dtype = torch.float32 if name in _FLOAT32_OPERATIONS else torch.get_autocast_dtype("gpu")

    def cast(tensor: torch.Tensor) -> torch.Tensor:
        return tensor.to(dtype) if tensor.is_floating_point() and tensor.dtype != torch.float64 else tensor

    with torch._C._ExcludeDispatchKeyGuard(DispatchKeySet(DispatchKey.AutocastPrivateUse1)):
        return _operation(name)(*_map_tensors(cast, args), **kwargs)
