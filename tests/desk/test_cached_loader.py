"""Tests that a tab's state is reloaded only when it may have changed, and that loading does not block other tabs."""

import threading

import pytest

from p2pfl.desk.shared import cached_loader as module
from p2pfl.desk.shared.cached_loader import CachedLoader
from p2pfl.errors import UsageError


@pytest.fixture
def long_load_wait(monkeypatch):
    """Make `state()` wait for the load to finish, even on a busy machine."""
    monkeypatch.setattr(module, "_LOAD_WAIT_S", 60.0)


def test_state_is_loaded_once_per_stamp(long_load_wait):
    stamps, reads = [1], []

    def read():
        reads.append(stamps[0])
        return {"read": stamps[0]}

    loader = CachedLoader(read, lambda: stamps[0])
    assert loader.state() == loader.state() == {"read": 1}
    stamps[0] = 2
    assert loader.state() == {"read": 2}
    assert reads == [1, 2]


@pytest.mark.slow
def test_slow_load_does_not_block_state():
    may_finish = threading.Event()
    loader = CachedLoader(lambda: {"read": may_finish.wait(60)}, lambda: 1)
    assert loader.state() == {}
    may_finish.set()
    while not loader.state():
        pass
    assert loader.state() == {"read": True}


def test_load_error_is_reported_without_control_characters(long_load_wait):
    def read():
        raise UsageError("the ledger\x1b is damaged")

    assert CachedLoader(read, lambda: 1).state() == {"trouble": "the ledger is damaged"}
