"""Imitates the files in which Linux reports the limits of a container, in a temporary folder."""

import os
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from p2pfl.runtime import resources

HOST_CORES = 16
HOST_BYTES = 1 << 40


def use_system_files(monkeypatch: pytest.MonkeyPatch, root: Path, files: Mapping[str, object]) -> None:
    """Make p2pfl see a host with `HOST_CORES` and `HOST_BYTES`, and only the given files in /proc and /sys."""
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}\n", encoding="utf-8")
    monkeypatch.setattr(resources, "_ROOT", root)
    monkeypatch.setattr(os, "cpu_count", lambda: HOST_CORES)
    monkeypatch.setattr(os, "process_cpu_count", lambda: HOST_CORES)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=HOST_BYTES, available=HOST_BYTES))


def use_container(
    monkeypatch: pytest.MonkeyPatch, root: Path, *, cores: int = HOST_CORES, memory_bytes: int = HOST_BYTES
) -> None:
    """Make p2pfl see the limits of an empty container with cgroup v2."""
    files = {
        "sys/fs/cgroup/cpu.max": f"{cores * 100_000} 100000",
        "sys/fs/cgroup/memory.max": memory_bytes,
    }
    use_system_files(monkeypatch, root, files)
