"""Names temporary files and folders so that no two writers collide, and removes those that a crash has left.

Several machines and containers may share a folder. A name therefore includes the writer's machine as well as its PID.
`tempfile` would not do, because it leaves the files of a killed process forever, and they may contain private data.
"""

import hashlib
import itertools
import os
import secrets
import shutil
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

# Identifies this process together with the PID, which is often reused after a container restarts.
_PROCESS_TAG = secrets.token_hex(4)
_ABANDONED_AFTER_S = 3600.0  # age from which another machine's temporary file counts as left by a crash
_SUFFIX = ".tmp"
_numbers = itertools.count()


@contextmanager
def temporary_path(path: Path) -> Iterator[Path]:
    """Yield an unused path beside `path`, and afterward delete any file or folder that is still there.

    The temporary paths that crashed processes have left for the same `path` are deleted first.
    """
    prefix = f".{path.name}."
    machine = _machine_tag()
    _remove_abandoned(path.parent, prefix, machine)
    temporary = path.with_name(f"{prefix}{os.getpid()}-{_PROCESS_TAG}-{next(_numbers)}-{machine}{_SUFFIX}")
    try:
        yield temporary
    finally:
        _remove(temporary)


def _machine_tag() -> str:
    """Return a name that only the processes which see the same PIDs have in common. Each container has its own.

    The name must not be cached, because a forked process may be in another PID namespace than its parent.
    """
    parts = [socket.gethostname()]
    with suppress(OSError):  # only Linux has these
        parts.append(str(Path("/proc/self/ns/pid").readlink()))
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8"))
    return hashlib.blake2b(repr(parts).encode(), digest_size=4).hexdigest()


def _remove_abandoned(folder: Path, prefix: str, own_machine: str) -> None:
    try:
        names = [entry.name for entry in folder.iterdir()]
    except OSError:
        return
    for name in names:
        if name.startswith(prefix) and name.endswith(_SUFFIX):
            with suppress(OSError):
                if _is_abandoned(folder / name, name[len(prefix) : -len(_SUFFIX)], own_machine):
                    _remove(folder / name)


def _is_abandoned(temporary: Path, writer_id: str, own_machine: str) -> bool:
    """Return whether the writer of a temporary path has exited. Its PID only has a meaning on its own machine."""
    match writer_id.split("-"):
        case [pid, tag, _, machine] if pid.isdecimal() and machine == own_machine:
            return not _is_process_alive(int(pid), tag)
        case [pid, _, *_] if pid.isdecimal():
            modified = max(entry.lstat().st_mtime for entry in (temporary, *temporary.rglob("*")))
            return time.time() - modified > _ABANDONED_AFTER_S
    return False


def _remove(temporary: Path) -> None:
    with suppress(OSError):
        if temporary.is_dir():
            shutil.rmtree(temporary)
        else:
            temporary.unlink()


def _is_process_alive(pid: int, tag: str) -> bool:
    """Return whether the process that created a temporary file may still be running."""
    import psutil

    if pid == os.getpid():
        return tag == _PROCESS_TAG
    return pid < 1 << 31 and psutil.pid_exists(pid)
