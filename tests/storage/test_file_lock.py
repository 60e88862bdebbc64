"""Tests for acquiring a lock file, and that inspecting it does not disturb other processes."""

import os
import sys
from pathlib import Path
from threading import Timer

import pytest

from p2pfl.errors import UsageError
from p2pfl.storage.files.file_lock import FileLock, read_lock_note
from tests.support.locks import skip_lock_delays
from tests.support.messages import mentions, naming
from tests.support.platforms import needs_flock


@pytest.fixture
def shared_lock(tmp_path):
    """Hold a shared lock on `tmp_path / "lock"`, like a process that inspects it. Yield a function that unlocks it."""
    import fcntl

    handle = os.open(tmp_path / "lock", os.O_RDWR | os.O_CREAT)
    fcntl.flock(handle, fcntl.LOCK_SH)
    yield lambda: fcntl.flock(handle, fcntl.LOCK_UN)
    os.close(handle)


@needs_flock
def test_acquire_succeeds_while_another_process_inspects_lock(tmp_path, shared_lock, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda seconds: shared_lock())  # the reader finishes during the wait
    lock = FileLock(tmp_path / "lock")
    assert lock.acquire()
    lock.release()


@needs_flock
def test_concurrent_readers_do_not_mistake_each_other_for_holder(tmp_path, shared_lock):
    assert read_lock_note(tmp_path / "lock") is None


def test_held_lock_cannot_be_acquired_and_exposes_its_note(tmp_path):
    holder, other = FileLock(tmp_path / "lock"), FileLock(tmp_path / "lock")
    assert holder.acquire()
    holder.write_note(b"alice\r\n\x1abob")  # in text mode, Windows would stop reading at \x1a
    assert not other.acquire()
    assert read_lock_note(tmp_path / "lock") == b"alice\r\n\x1abob"
    holder.release()
    assert read_lock_note(tmp_path / "lock") is None
    assert other.acquire()
    other.release(remove=True)
    assert not (tmp_path / "lock").exists()


def test_lock_does_not_create_a_missing_folder(tmp_path):
    with pytest.raises(FileNotFoundError):
        FileLock(tmp_path / "removed" / "lock").acquire()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_waiting_outlasts_the_retries_of_a_busy_lock(tmp_path):
    holder, other = FileLock(tmp_path / "lock"), FileLock(tmp_path / "lock")
    assert holder.acquire()
    release = Timer(0.2, holder.release, kwargs={"remove": True})
    release.start()
    other.wait_and_acquire()
    release.join()
    assert not holder.acquire()
    other.release()


@pytest.mark.parametrize("has_note", [True, False])
def test_wait_is_reported_and_ends_after_a_minute(tmp_path, monkeypatch, caplog, has_note):
    delays_s = skip_lock_delays(monkeypatch)
    holder = FileLock(tmp_path / "lock")
    holder.wait_and_acquire() if has_note else holder.acquire()
    facts = (holder.path, os.getpid() if has_note else "another process")
    for _ in range(2):  # the second attempt does not wait again
        with pytest.raises(UsageError, match=naming(*facts)):
            FileLock(holder.path).wait_and_acquire()
    holder.release()
    assert sum(delays_s) == pytest.approx(60, abs=1)
    [warning] = caplog.messages
    assert mentions(warning, *facts)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc, in which creating a file reports a missing path")
def test_lock_that_cannot_be_created_is_not_reported_as_busy() -> None:
    with pytest.raises(FileNotFoundError):
        FileLock(Path("/proc/self/run.lock")).acquire()
