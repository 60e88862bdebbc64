"""Imitates shared folders that lack features of a local disk."""

import errno
import os
import sys
from collections.abc import Callable
from typing import NoReturn

import pytest


def failing(code: int) -> Callable[..., NoReturn]:
    """Return a stand-in for a system call that fails with an error number."""

    def fail(*arguments: object, **options: object) -> NoReturn:
        raise OSError(code, os.strerror(code))

    return fail


def fail_syncs(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    monkeypatch.setattr(os, "fsync", failing(code))
    if sys.platform == "darwin":
        monkeypatch.setattr("fcntl.fcntl", failing(code))


def remove_locks(monkeypatch: pytest.MonkeyPatch, code: int = errno.ENOLCK) -> None:
    function = "filelock.BaseFileLock.acquire" if sys.platform == "win32" else "fcntl.flock"
    monkeypatch.setattr(function, failing(code))


def use_bare_share(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every folder lack syncing, locks, links, and changes of permissions and times."""
    fail_syncs(monkeypatch, errno.EINVAL)
    remove_locks(monkeypatch)
    for name in ("link", "symlink", "chmod", "utime"):
        monkeypatch.setattr(os, name, failing(errno.EPERM))
