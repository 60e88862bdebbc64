"""Selects and tries the compute device, explains its errors, and handles its dtypes and random generators."""

import math
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import TypeAlias

import torch

from p2pfl.errors import DataError, ModelError, TrainingError, UsageError
from p2pfl.printable import without_period
from p2pfl.runtime.random_state import DEFAULT_RNG_LOCK

_DEVICES_WITHOUT_FLOAT64 = frozenset({"mps"})  # Apple's GPUs
_SINGLE_THREADED_DEVICES = frozenset({"mps"})  # these crash if two threads of a process use them at once
_DEVICES_WITH_SLOW_CALLS = frozenset({"mps"})  # for a small model, these are slower than the CPU
_ASSUMED_FREE_BYTES = 8 << 30  # of a GPU whose backend does not report its memory
_TRIAL_TOLERANCE = 0.01  # relative, and above the rounding errors of TF32
# Only CUDA's allocator has an exception class. MPS, the CUDA driver, cuBLAS and cuDNN raise a `RuntimeError`.
_OUT_OF_MEMORY = re.compile(r"(CUDA|HIP|MPS|XPU)\b.* out of memory|_STATUS_\w*ALLOC\w*_FAILED")
_NO_GPU = re.compile(r"Found no NVIDIA driver|not compiled with CUDA|No CUDA GPUs are available")
_NUMPY_ON_GPU = "device type tensor to numpy"  # PyTorch's message has the remedy
_DEVICE_MISMATCH = re.compile(
    r"on the same device|not at the same device|Input type \(.*(cuda|MPS).* should be the same"
    r"|not been allocated on MPS|is on \w+,? but expected (it to be )?on"
    rf"|device type for generator but found|{_NUMPY_ON_GPU}|{_NO_GPU.pattern}"
)
_FIXED_DEVICE_ADVICE = "If your code uses a fixed device, pass it as --device NAME, or use the device of the inputs."
_NO_GPU_ADVICE = "Remove calls such as .cuda() from your code, or use the device of the inputs."

# The (get_state, set_state, manual_seed) functions of a default random number generator.
GeneratorFunctions: TypeAlias = tuple[
    Callable[[], torch.Tensor], Callable[[torch.Tensor], object], Callable[[int], object]
]


@dataclass(frozen=True)
class GpuFailure:
    """Why a GPU that PyTorch reports cannot run, and how to repair it."""

    problem: str
    fix: str


@dataclass(frozen=True)
class DeviceChoice:
    """A device that works, whether `auto` has chosen it, and any failure of the GPU."""

    name: str
    failure: GpuFailure | None = None
    is_automatic: bool = False

    @property
    def description(self) -> str:
        """The name of the device, with the product name of a CUDA GPU."""
        product = product_name(torch.device(self.name))
        return f"{self.name} ({product})" if product else self.name

    @property
    def warning(self) -> str:
        """The failure of the GPU and its consequence, or an empty string."""
        if self.failure is None:
            return ""
        if self.name != "cpu":
            return f"{self.failure.problem}, so the results may be wrong. Use --device cpu, or {self.failure.fix}."
        return f"{self.failure.problem}. Training uses the CPU instead. To use the GPU, {self.failure.fix}."


def try_device(device: str, model_device: torch.device | None = None) -> DeviceChoice:
    """Check a small computation on the requested device, or on the best one for `auto`, and return the device to use.

    Args:
        device: A PyTorch device name such as `cpu`, `cuda:1` or `mps`. `auto` prefers CUDA, then MPS, then the CPU.
        model_device: The device that the user's model is on. If it is a GPU, `auto` prefers it.

    Raises:
        UsageError: The device is not `auto`, and is not available or cannot run.
    """
    name = find_device(device)
    if device == "auto" and model_device is not None and is_gpu(model_device):
        name = str(model_device)
    failure = _gpu_failure(torch.device(name))
    if failure is None:
        return DeviceChoice(name, is_automatic=device == "auto")
    if device == "auto":
        return DeviceChoice("cpu", failure, is_automatic=True)
    raise UsageError(f"{failure.problem}. Use --device cpu, or {failure.fix}.")


def choose_device(device: str) -> str:
    """Return the name of the device that `try_device` chooses."""
    return try_device(device).name


def find_device(device: str) -> str:
    """Resolve `auto` from what PyTorch reports, without using a GPU. Raise `UsageError` for an unavailable device."""
    gpus = {kind: count for kind, count in _gpu_counts().items() if count}
    if device == "auto":
        return next(iter(gpus), "cpu")
    kind, separator, index = device.partition(":")
    count = math.inf if kind == "cpu" else gpus.get(kind, 0)
    if not count or (separator and not (re.fullmatch(r"0|[1-9][0-9]{0,2}", index) and int(index) < count)):
        names = [name if number == 1 else f"{name}:0 to {name}:{number - 1}" for name, number in gpus.items()]
        raise UsageError(
            f"device {device!r} is not available to PyTorch. Available devices: {', '.join(['cpu', *names])}."
            f"{'' if count else _missing_device_advice(kind)}"
        )
    return device


def _missing_device_advice(kind: str) -> str:
    if kind.isdecimal():
        return f" The CUDA GPU with this index is named cuda:{kind}."
    if kind != "cuda":
        return ""
    if torch.backends.cuda.is_built():  # type: ignore[no-untyped-call]  # untyped in torch
        return " If this machine has an NVIDIA GPU, check its driver with nvidia-smi, and check CUDA_VISIBLE_DEVICES."
    return (
        f" PyTorch {torch.__version__} was built without CUDA. For an NVIDIA GPU, install the CUDA builds of torch and "
        "torchvision from https://pytorch.org/get-started/locally/."
    )


def choose_device_for_dtype(device: str, dtype_name: str, tried: DeviceChoice | None = None) -> torch.device:
    """Choose a device like `choose_device`, but use the CPU for `auto` if the GPU does not support the dtype.

    Args:
        tried: The result of `try_device(device)`, if it is known.

    Raises:
        UsageError: The requested device is not available or does not support the dtype.
    """
    chosen = torch.device((tried or try_device(device)).name)
    if dtype_name != "float64" or widest_float_dtype(chosen) == torch.float64:
        return chosen
    if device != "auto":
        raise UsageError(
            f"dtype is float64, which device {device} does not support. Use --dtype float32 or --device cpu."
        )
    return torch.device("cpu")


def count_gpus(kind: str) -> int:
    """Return the number of GPUs of a type such as "cuda" that PyTorch reports, without using any."""
    return _gpu_counts().get(kind, 0)


def _gpu_counts() -> dict[str, int]:
    """Return the number of reported GPUs of each device type, with the preferred type first."""
    return {
        "cuda": torch.cuda.device_count() if torch.cuda.is_available() else 0,
        "mps": int(torch.backends.mps.is_available()),
    }


def _gpu_failure(device: torch.device) -> GpuFailure | None:
    if not is_gpu(device):
        return None
    try:
        with nullcontext() if is_thread_safe(device) else DEFAULT_RNG_LOCK:
            _run_trial_step(device)
    except Exception as error:  # the type depends on the build and the driver
        if is_out_of_memory(error):
            fix = "stop the other programs that use its memory"
        else:
            fix = "install a PyTorch build and a driver that support this GPU"
        if (count := count_gpus(device.type)) > 1:
            fix += f", or choose another GPU with --device {device.type}:N, where N is 0 to {count - 1}"
        return GpuFailure(f"device {device} cannot run: {_summarize(error)}", fix)
    return None


def _run_trial_step(device: torch.device) -> None:
    """Raise an exception unless the device computes a small gradient as the CPU does."""
    if not torch.allclose(_trial_gradient(device), _trial_gradient(torch.device("cpu")), rtol=_TRIAL_TOLERANCE):
        raise ArithmeticError("its gradient of a small computation differs from the CPU's")


def _trial_gradient(device: torch.device) -> torch.Tensor:
    """Differentiate a convolution and a matrix product, which use separate libraries, without random numbers."""
    with torch.inference_mode(False), torch.enable_grad(), torch.autocast(device.type, enabled=False):
        irregular = torch.arange(36, dtype=torch.float32, device="cpu") * 7 % 11 + 1  # positive, so nothing cancels
        values = irregular.view(2, 2, 3, 3).to(device).requires_grad_()
        features = torch.conv2d(values, values).flatten(1)
        (gradient,) = torch.autograd.grad((features @ features).sum(), values)
        return gradient.cpu()  # a GPU may only report an error when the result is read


@contextmanager
def explain_device_errors() -> Iterator[None]:
    """Add a remedy to an error that is caused by a lack of GPU memory or by tensors on different devices."""
    try:
        yield
    except (RuntimeError, TypeError, UsageError) as error:
        if cause := next(filter(is_out_of_memory, _causes(error)), None):
            raise TrainingError(
                f"the GPU ran out of memory ({_summarize(cause)}). Use a smaller --batch-size or model, run fewer "
                "peers or programs on the GPU, or use --device cpu."
            ) from error
        if is_device_mismatch(error) and is_gpu(torch.get_default_device()):
            raise UsageError(
                "PyTorch's default device is a GPU, but p2pfl needs to create tensors on the CPU. Remove "
                "torch.set_default_device and torch.set_default_tensor_type, and pass device= instead."
            ) from error
        if is_device_mismatch(error) and not _has_remedy(error):
            advice = _NO_GPU_ADVICE if _NO_GPU.search(str(error)) else _FIXED_DEVICE_ADVICE
            error_type = DataError if isinstance(error, DataError) else ModelError
            explained = error_type(f"{str(error).rstrip('.!')}. {advice}")
            explained.has_device_advice = True
            raise explained from error
        raise


def _has_remedy(error: BaseException) -> bool:
    """Return whether PyTorch or an inner `explain_device_errors` has already added a remedy to an error."""
    if _NUMPY_ON_GPU in str(error):
        return True
    return any(isinstance(cause, UsageError) and cause.has_device_advice for cause in _causes(error))


def is_device_mismatch(error: BaseException) -> bool:
    """Return whether an error was caused by an operation on tensors of different devices."""
    return any(_DEVICE_MISMATCH.search(str(cause)) for cause in _causes(error))


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error means that a GPU has run out of memory."""
    if isinstance(error, torch.OutOfMemoryError):
        return "CPUAllocator" not in str(error)
    return isinstance(error, RuntimeError) and _OUT_OF_MEMORY.search(str(error)) is not None


def _causes(error: BaseException | None) -> list[BaseException]:
    chain: list[BaseException] = []
    while error is not None and error not in chain:
        chain.append(error)
        error = error.__cause__
    return chain


def _summarize(error: BaseException) -> str:
    """Return the first two sentences of PyTorch's message, which continues with advice for debugging."""
    line = str(error).strip().partition("\n")[0] or type(error).__name__
    return without_period(". ".join(line.split(". ")[:2]))


def product_name(device: torch.device) -> str:
    """Return the product name of a CUDA GPU, or an empty string for any other device."""
    return torch.cuda.get_device_name(device) if device.type == "cuda" else ""


def device_facts(device: torch.device) -> dict[str, str]:
    """Return the entries of a simulation's summary that name its device."""
    product = product_name(device)
    return {"device": str(device), "gpu": product} if product else {"device": str(device)}


def is_gpu(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


def free_memory_bytes(device: torch.device) -> int:
    """Return how much of a GPU's memory this process can still use, including what PyTorch keeps for reuse."""
    if device.type == "mps":
        return max(0, torch.mps.recommended_max_memory() - torch.mps.current_allocated_memory())
    module = torch.get_device_module(device)
    if not hasattr(module, "mem_get_info"):
        return _ASSUMED_FREE_BYTES
    unreserved_bytes, _ = module.mem_get_info(device)
    return int(unreserved_bytes + module.memory_reserved(device) - module.memory_allocated(device))


def widest_float_dtype(device: torch.device) -> torch.dtype:
    """Return the most precise floating-point dtype that the device supports."""
    return torch.float32 if device.type in _DEVICES_WITHOUT_FLOAT64 else torch.float64


def is_thread_safe(device: torch.device) -> bool:
    """Return whether several threads may use the device at the same time."""
    return device.type not in _SINGLE_THREADED_DEVICES


def has_slow_calls(device: torch.device) -> bool:
    """Return whether the device needs so long to start a kernel that the CPU trains a small model faster."""
    return device.type in _DEVICES_WITH_SLOW_CALLS


def check_dtype_supported(dtype: torch.dtype, device: torch.device) -> None:
    """Raise `ModelError` if the device does not support the model's dtype."""
    if dtype == torch.float64 != widest_float_dtype(device):
        raise ModelError(
            f"the model uses float64, which the {device.type} device does not support. Use the cpu device, or convert "
            "the model with model.float()."
        )


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Move a tensor to a device, casting float64 to float32 if the device does not support float64."""
    return tensor.to(device, widest_float_dtype(device) if tensor.dtype == torch.float64 else tensor.dtype)


@contextmanager
def fork_default_rng(device: torch.device, seed: int | None = None) -> Iterator[None]:
    """Save the default random number generator states of the CPU and the device, and restore them on exit.

    If `seed` is provided, the generators are seeded with it on entry.
    """
    generators = default_generators(device)
    states = [get_state() for get_state, _, _ in generators]
    try:
        if seed is not None:
            for _, _, manual_seed in generators:
                manual_seed(seed)
        yield
    finally:
        for (_, set_state, _), state in zip(generators, states, strict=True):
            set_state(state)


def default_generators(device: torch.device) -> list[GeneratorFunctions]:
    """Return the default random number generators of the CPU and the device."""
    generator = torch.default_generator
    return [(generator.get_state, generator.set_state, generator.manual_seed), *_device_generators(device)]


def _device_generators(device: torch.device) -> list[GeneratorFunctions]:
    if device.type == "cpu":
        return []
    module = torch.get_device_module(device)
    if device.type == "cuda":  # `torch.cuda.manual_seed` seeds the current GPU, which may be another one
        current_index = module.current_device()  # also initializes CUDA, which creates the generators
        generator = module.default_generators[current_index if device.index is None else device.index]
        return [(generator.get_state, generator.set_state, generator.manual_seed)]
    return [(module.get_rng_state, module.set_rng_state, module.manual_seed)]
