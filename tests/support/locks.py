"""Lets tests reach the time limit of a file lock without waiting."""

from p2pfl.storage.files.file_lock import FileLock


def skip_lock_delays(monkeypatch):
    """Give up on a busy lock at once, and return the list that records the time that each wait would have taken."""
    delays_s = []
    acquire = FileLock.acquire

    def acquire_at_once(lock, timeout_s=0.0):
        is_acquired = acquire(lock, 0.0)
        if not is_acquired:
            delays_s.append(timeout_s)
        return is_acquired

    monkeypatch.setattr(FileLock, "acquire", acquire_at_once)
    return delays_s
