"""Copies many tensors between a CUDA GPU and main memory, without waiting for each of them.

A GPU reads and writes only pinned memory directly. A whole model would lock too much of it, so the values pass through
small pinned buffers. The CPU copies one of them while the GPU transfers the next ones.
"""

from collections import deque
from collections.abc import Iterable, Iterator

from p2pfl.lazy_torch import Tensor, torch

_CHUNK_BYTES = 16 << 20
_MAX_PENDING_CHUNKS = 4


def copy_tensors(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Copy each source into its target, given as (target, source) on any devices, and wait for the end."""
    pending: deque[tuple[torch.cuda.Event, Tensor, Tensor]] = deque()

    def finish_oldest() -> None:
        transferred, target, pinned = pending.popleft()
        transferred.synchronize()
        if target.is_cpu:
            target.copy_(pinned)

    for whole_target, whole_source in pairs:
        if not _crosses_bus(whole_target, whole_source):
            whole_target.copy_(whole_source)
            continue
        for target, source in _chunks(whole_target, whole_source):
            if source.is_cuda:
                pinned = source.to("cpu", non_blocking=True)
            else:
                pinned = source.pin_memory()
                target.copy_(pinned, non_blocking=True)
            stream = torch.cuda.current_stream(source.device if source.is_cuda else target.device)
            pending.append((stream.record_event(), target, pinned))
            if len(pending) > _MAX_PENDING_CHUNKS:
                finish_oldest()
    while pending:
        finish_oldest()


def _crosses_bus(target: Tensor, source: Tensor) -> bool:
    is_plain = type(target) is type(source) is torch.Tensor and target.ndim > 0
    return is_plain and {target.device.type, source.device.type} == {"cpu", "cuda"}


def _chunks(target: Tensor, source: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    rows = max(1, _CHUNK_BYTES * len(source) // max(1, source.nbytes))
    return zip(torch.split(target, rows), torch.split(source, rows), strict=True)
