import gc
import random
import threading
from collections.abc import Callable
from contextlib import suppress

import numpy as np
import pytest
import torch

from p2pfl.network.buffers import Buffer, BufferPool

VIEWS: dict[str, Callable[[Buffer], object]] = {
    "tensor": lambda buffer: torch.frombuffer(buffer.data, dtype=torch.float32, offset=8),
    "tensor slice": lambda buffer: torch.frombuffer(buffer.data, dtype=torch.uint8)[3:5],
    "tensor of the array": lambda buffer: torch.from_numpy(buffer),
    "numpy of a tensor": lambda buffer: torch.frombuffer(buffer.data, dtype=torch.float64).numpy().view("uint8").data,
    "memoryview": lambda buffer: buffer.data,
    "memoryview slice": lambda buffer: buffer.data[4:9][1:],
    "array": lambda buffer: np.asarray(buffer),
    "array slice": lambda buffer: buffer[2:7][1:],
    "array of another type": lambda buffer: buffer.view(np.float32),
    "array of a subclass": lambda buffer: buffer.view(np.matrix),
    "array of an array": lambda buffer: buffer.view(np.ndarray)[1:],
}


def address(buffer: Buffer) -> int:
    return int(buffer.__array_interface__["data"][0])


@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
def test_buffer_returns_to_pool_only_after_last_view_is_released(view: Callable[[Buffer], object]) -> None:
    pool = BufferPool()
    buffer = pool.take(64)
    live_view = view(buffer)
    del buffer
    assert pool.num_free == 0
    assert pool.take(64) is not None
    assert pool.allocated == 2  # the first buffer is still in use
    del live_view
    assert pool.num_free == 2


def test_returned_buffer_is_reused() -> None:
    pool = BufferPool()
    buffer = pool.take(100)
    first_address = address(buffer)
    del buffer
    assert address(pool.take(100)) == first_address


def test_allocation_count_stays_constant_over_rounds() -> None:
    pool = BufferPool()
    vectors = [torch.frombuffer(pool.take(4096).data, dtype=torch.float32) for _ in range(4)]
    for round in range(200):
        vectors[round % 4] = torch.frombuffer(pool.take(4096).data, dtype=torch.float32)
    assert pool.allocated == 5  # an old vector is released only after its replacement exists
    assert len({vector.data_ptr() for vector in vectors}) == 4


def test_buffers_in_use_never_share_memory() -> None:
    pool, rng = BufferPool(), random.Random(1)
    taken: list[Buffer] = []
    for number in range(500):
        if taken and rng.random() < 0.5:
            buffer = taken.pop(rng.randrange(len(taken)))
            assert len(set(buffer.tolist())) == 1
        buffer = pool.take(rng.choice((8, 16, 24)))
        buffer.fill(number % 251)
        taken.append(buffer)
    assert len({address(buffer) for buffer in taken}) == len(taken)


def test_max_free_limits_pool_to_newest_buffers() -> None:
    pool = BufferPool(max_free=3)
    taken = [pool.take(32) for _ in range(10)]
    newest = {address(buffer) for buffer in taken[-3:]}
    while taken:
        del taken[0]
    assert pool.num_free == 3
    assert {address(buffer) for buffer in [pool.take(32) for _ in range(3)]} == newest


def test_max_free_zero_disables_pooling() -> None:
    pool = BufferPool(max_free=0)
    pool.take(32)
    assert pool.num_free == 0


def test_buffers_are_pooled_by_size() -> None:
    pool = BufferPool()
    sizes = (10, 20, 30)
    addresses = {}
    for size in sizes:
        buffer = pool.take(size)
        addresses[size] = address(buffer)
        del buffer
    for size in (20, 10, 30):
        buffer = pool.take(size)
        assert buffer.nbytes == size
        assert address(buffer) == addresses[size]
        del buffer
    assert pool.allocated == 3


def test_buffer_is_writable_and_has_exact_length() -> None:
    view = BufferPool().take(5).data
    view[1:3] = b"ab"
    assert (view.format, len(view), bytes(view)) == ("B", 5, b"\0ab\0\0")


@pytest.mark.exhaustive
def test_buffers_can_be_released_concurrently_from_other_threads() -> None:
    pool = BufferPool(max_free=4)
    to_release: list[Buffer] = []
    finished = threading.Event()

    def release_buffers() -> None:
        while not finished.is_set() or to_release:
            with suppress(IndexError):
                to_release.pop()

    threads = [threading.Thread(target=release_buffers) for _ in range(3)]
    for thread in threads:
        thread.start()
    try:
        for number in range(3000):
            buffer = pool.take(16 + 8 * (number % 3))
            assert buffer.nbytes == 16 + 8 * (number % 3)
            to_release.append(buffer)
            del buffer
    finally:
        finished.set()
        for thread in threads:
            thread.join()
    gc.collect()
    assert pool.num_free == 4


def test_release_large_buffers_keeps_small_and_in_use_buffers() -> None:
    pool = BufferPool()
    small, large, used = pool.take(100), pool.take(1 << 25), pool.take(1 << 25)
    used[:2] = (7, 8)
    del small, large
    assert pool.num_free == 2
    pool.release_large_buffers()
    assert pool.num_free == 1
    assert used[:2].tolist() == [7, 8]
    pool.take(100)
    assert pool.allocated == 3  # the small buffer was reused


@pytest.mark.slow
def test_concurrent_threads_get_distinct_buffers() -> None:
    pool, num_threads = BufferPool(), 4
    barrier = threading.Barrier(num_threads)
    corrupted: list[int] = []

    def work(number: int) -> None:
        for _ in range(300):
            barrier.wait(10)
            buffer = pool.take(4096)
            buffer[:] = number
            barrier.wait(10)
            if not (buffer == number).all():
                corrupted.append(number)
            del buffer

    workers = [threading.Thread(target=work, args=(number,)) for number in range(num_threads)]
    for thread in workers:
        thread.start()
    for thread in workers:
        thread.join()
    assert corrupted == []
    assert pool.allocated == pool.num_free <= 8
