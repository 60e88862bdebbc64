"""Tests for the warnings and the memory usage of a peer's run."""

import gc
import tracemalloc

import pytest
import torch
from torch import nn

from p2pfl.events import RoundFinished, RunEvent
from p2pfl.live.local import LocalNetwork
from p2pfl.live.run import deduplicate_messages


def test_repeated_warning_is_reported_once() -> None:
    warnings: list[str] = []
    warn = deduplicate_messages(lambda text, reason: warnings.append(text))
    for text in ("a", "b", "a"):
        warn(text)
    assert warnings == ["a", "b"]


@pytest.mark.exhaustive
def test_memory_does_not_grow_with_rounds() -> None:
    """Each retained event would take about 500 bytes."""
    used_bytes: dict[int, int] = {}

    def measure(event: RunEvent) -> None:
        if isinstance(event, RoundFinished) and event.round in (40, 120):
            gc.collect()
            used_bytes[event.round] = tracemalloc.get_traced_memory()[0]

    network = LocalNetwork(rounds=121, topology="complete", steps=1, batch_size=4, sinks=(measure,))
    for name in "ab":
        network.add(name, nn.Linear(1, 1), (torch.ones(4, 1), torch.ones(4, 1)), device="cpu", remembered=3)
    tracemalloc.start()
    try:
        results = network.run()
    finally:
        tracemalloc.stop()
    assert [event.round for event in results["a"].history] == [118, 119, 120]
    assert (used_bytes[120] - used_bytes[40]) / 160 < 600  # bytes per peer and round
