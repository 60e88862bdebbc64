"""Tests for the warnings and the memory usage of a peer's run."""

import json
import subprocess
import sys

import pytest

from p2pfl.live.run import deduplicate_messages
from tests.support.slack import SLACK

MEMORY_SCRIPT = """
import gc, json, sys, tracemalloc
import torch
from p2pfl.events import RoundFinished
from p2pfl.live.local import LocalNetwork

used_bytes = {}

def measure(event):
    if isinstance(event, RoundFinished) and event.round in (40, 120):
        gc.collect()
        # A `match` statement creates the string "__match_args__", and CPython's type cache keeps up to 4,096 copies.
        (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()
        used_bytes[event.round] = tracemalloc.get_traced_memory()[0]

network = LocalNetwork(rounds=121, topology="complete", steps=1, batch_size=4, sinks=(measure,))
for name in "ab":
    network.add(name, torch.nn.Linear(1, 1), (torch.ones(4, 1), torch.ones(4, 1)), device="cpu", remembered=3)
tracemalloc.start()
history = network.run()["a"].history
print(json.dumps([[event.round for event in history], used_bytes[120] - used_bytes[40]]))
"""


def test_repeated_warning_is_reported_once() -> None:
    warnings: list[str] = []
    warn = deduplicate_messages(lambda text, reason: warnings.append(text))
    for text in ("a", "b", "a"):
        warn(text)
    assert warnings == ["a", "b"]


@pytest.mark.exhaustive
def test_memory_does_not_grow_with_rounds() -> None:
    """Each retained event would take about 500 bytes.

    The peers run in a new process. Otherwise, a table that earlier tests have filled, such as the registry of
    `weakref.finalize`, may be reallocated during the run, and `tracemalloc` would count the whole table as growth.
    """
    command = [sys.executable, "-c", MEMORY_SCRIPT]
    process = subprocess.run(command, capture_output=True, text=True, timeout=120 * SLACK, check=False)
    assert process.returncode == 0, process.stderr
    remembered_rounds, growth_bytes = json.loads(process.stdout)
    assert remembered_rounds == [118, 119, 120]
    assert growth_bytes / 160 < 400  # bytes per peer and round
