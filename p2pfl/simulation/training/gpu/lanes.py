"""Runs the training steps of several peers side by side, each in a lane with its own random generator.

One peer's step consists of hundreds of short kernels. Python needs longer to start them than the GPU to run them, and
each kernel uses a small part of the GPU. On CUDA, a lane therefore replays its step as a graph on its own stream.
"""

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol, TypeAlias

import torch

from p2pfl.learning.devices import default_generators

# Takes the batch size. It must only read and write tensors that stay in place, and must not wait for the device.
Step: TypeAlias = Callable[[int], None]

_MAX_GRAPHS_PER_LANE = 64  # one for each batch size


class Lanes(Protocol):
    """A fixed number of lanes, each of which has one step."""

    def seed(self, seeds: Sequence[int]) -> None:
        """Seed the generators of the first lanes. A lane's step draws from it instead of the device's default one."""
        ...

    def run(self, batch_sizes: Sequence[int]) -> None:
        """Take the steps of the first lanes, except where the size is 0. The device's next work waits for all steps."""
        ...


def create_lanes(steps: Sequence[Step], device: torch.device) -> Lanes:
    return _CudaLanes(steps, device) if device.type == "cuda" else _SequentialLanes(steps, device)


class _SequentialLanes:
    """Lanes that take turns, for a GPU without graphs."""

    def __init__(self, steps: Sequence[Step], device: torch.device) -> None:
        self._steps = steps
        self._get_state, self._set_state, self._manual_seed = default_generators(device)[-1]
        self._states = [self._get_state()] * len(steps)

    def seed(self, seeds: Sequence[int]) -> None:
        original = self._get_state()
        for lane, seed in enumerate(seeds):
            self._manual_seed(seed)
            self._states[lane] = self._get_state()
        self._set_state(original)

    def run(self, batch_sizes: Sequence[int]) -> None:
        original = self._get_state()
        try:
            for lane, batch_size in enumerate(batch_sizes):
                if batch_size:
                    self._set_state(self._states[lane])
                    self._steps[lane](batch_size)
                    self._states[lane] = self._get_state()
        finally:
            self._set_state(original)


class _CudaLanes:
    """Lanes that run at the same time."""

    def __init__(self, steps: Sequence[Step], device: torch.device) -> None:
        self._device = device
        with torch.cuda.device(device):
            self._lanes = [_CudaLane(step) for step in steps]
        self._inputs_ready = torch.cuda.Event()  # type: ignore[no-untyped-call]  # untyped in torch

    def seed(self, seeds: Sequence[int]) -> None:
        for lane, seed in zip(self._lanes, seeds, strict=False):
            lane.generator.manual_seed(seed)

    def run(self, batch_sizes: Sequence[int]) -> None:
        active = [(lane, size) for lane, size in zip(self._lanes, batch_sizes, strict=False) if size]
        with torch.cuda.device(self._device):
            main_stream = torch.cuda.current_stream()
            self._inputs_ready.record(main_stream)
            try:
                for lane, batch_size in active:
                    self._inputs_ready.wait(lane.stream)
                    torch.cuda.set_stream(lane.stream)
                    lane.run(batch_size)
            finally:
                torch.cuda.set_stream(main_stream)
                for lane, _ in active:
                    lane.done.record(lane.stream)
                    lane.done.wait(main_stream)


class _CudaLane:
    """A stream of the current GPU, with a graph of the step for each batch size that has occurred twice."""

    def __init__(self, step: Step) -> None:
        index = torch.cuda.current_device()
        self.stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]  # untyped in torch
        self.done = torch.cuda.Event()  # type: ignore[no-untyped-call]  # untyped in torch
        self.generator = torch.Generator(torch.device("cuda", index))
        self._default_generator = torch.cuda.default_generators[index]
        self._step = step
        self._memory_pool = torch.cuda.graph_pool_handle()  # a lane's graphs never run at the same time
        self._graphs: dict[int, torch.cuda.CUDAGraph] = {}
        self._known_sizes: set[int] = set()

    def run(self, batch_size: int) -> None:
        """Take the step on the current stream, which must be the lane's."""
        is_new = batch_size not in self._known_sizes  # libraries prepare their kernels then, which cannot be captured
        if not is_new and batch_size not in self._graphs and len(self._graphs) < _MAX_GRAPHS_PER_LANE:
            self._graphs[batch_size] = self._capture(batch_size)
        if graph := self._graphs.get(batch_size):
            graph.replay()
            return
        with self._own_generator():
            self._step(batch_size)
        self._known_sizes.add(batch_size)

    def _capture(self, batch_size: int) -> torch.cuda.CUDAGraph:
        # `torch.cuda.graph` would wait for all lanes and empty the allocator's cache, which takes longer than this.
        graph = torch.cuda.CUDAGraph()
        with self._own_generator(), _paused_garbage_collection():
            graph.capture_begin(self._memory_pool, capture_error_mode="thread_local")
            try:
                self._step(batch_size)
            finally:
                graph.capture_end()
        return graph

    @contextmanager
    def _own_generator(self) -> Iterator[None]:
        original = self._default_generator.graphsafe_get_state()
        self._default_generator.graphsafe_set_state(self.generator)
        try:
            yield
        finally:
            self._default_generator.graphsafe_set_state(original)


@contextmanager
def _paused_garbage_collection() -> Iterator[None]:
    """Keep Python from destroying an earlier graph, which CUDA forbids during a capture."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
