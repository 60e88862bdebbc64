"""Tests that a peer returns freed memory to the operating system."""

import sys

import pytest

from p2pfl.runtime import malloc_trim
from p2pfl.runtime.malloc_trim import MemoryTrimmer


@pytest.mark.skipif(sys.platform != "linux", reason="other systems release freed memory automatically")
def test_memory_is_trimmed_once_per_minute(monkeypatch) -> None:
    now_s, calls = [100.0], []
    monkeypatch.setattr(malloc_trim.time, "monotonic", lambda: now_s[0])
    trimmer = MemoryTrimmer()
    trimmer._trim = calls.append
    for now_s[0] in (159.0, 160.0, 161.0, 219.0, 220.0):
        trimmer.trim_if_due()
    assert len(calls) == 2
    trimmer.trim()  # regardless of the interval
    assert len(calls) == 3
    MemoryTrimmer()._trim(0)  # the real function exists and returns
