"""Tests that a file is replaced completely or not at all, however the writer ends."""

import errno
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from p2pfl.storage.files import atomic_files
from tests.support.platforms import needs_permission_bits, needs_resource_limits

OTHER_PROCESS_TAG = "0" * 8  # the tag of an earlier process that had the same PID


def file_names(folder: Path) -> list[str]:
    return sorted(entry.name for entry in folder.iterdir())


def test_write_joins_parts_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    atomic_files.write(path, b"ab", memoryview(b"cd"), b"", memoryview(bytearray(b"ef")))
    assert path.read_bytes() == b"abcdef"
    atomic_files.write(path)
    assert path.read_bytes() == b""
    assert file_names(tmp_path) == ["file"]


@needs_permission_bits
def test_mode_applies_when_replacing_world_readable_file(tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.write_bytes(b"old")
    path.chmod(0o666)
    atomic_files.write(path, b"secret", mode=0o600)
    assert path.stat().st_mode & 0o777 == 0o600


def test_previous_version_is_kept_on_request(tmp_path: Path) -> None:
    path, previous = tmp_path / "file", tmp_path / "previous"
    atomic_files.write(path, b"1", previous=previous)
    assert file_names(tmp_path) == ["file"]
    atomic_files.write(path, b"2", previous=previous)
    atomic_files.write(path, b"3", previous=previous)
    assert (path.read_bytes(), previous.read_bytes()) == (b"3", b"2")


def test_previous_version_is_kept_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "no hard links")

    path, previous = tmp_path / "file", tmp_path / "previous"
    monkeypatch.setattr(Path, "hardlink_to", refuse)
    for content in (b"1", b"2", b"3"):
        atomic_files.write(path, content, previous=previous)
    assert (path.read_bytes(), previous.read_bytes()) == (b"3", b"2")
    assert file_names(tmp_path) == ["file", "previous"]


def test_write_recovers_from_crash_before_final_rename(
    tmp_path: Path,
) -> None:
    path, previous = tmp_path / "file", tmp_path / "previous"
    path.write_bytes(b"1")
    previous.hardlink_to(path)
    atomic_files.write(path, b"2", previous=previous)
    assert (path.read_bytes(), previous.read_bytes()) == (b"2", b"1")
    assert file_names(tmp_path) == ["file", "previous"]


@pytest.mark.parametrize(
    "writer_id", [f"{os.getpid()}-{OTHER_PROCESS_TAG}-0", "4194999-12345678-7"], ids=["reused pid", "dead pid"]
)
def test_temporary_file_of_dead_writer_is_removed(tmp_path: Path, writer_id: str) -> None:
    stale = tmp_path / f".file.{writer_id}.tmp"
    stale.write_bytes(b"half")
    atomic_files.write(tmp_path / "file", b"whole")
    assert file_names(tmp_path) == ["file"]


def test_temporary_file_of_another_machine_is_removed_only_when_old(tmp_path: Path) -> None:
    active, old = (tmp_path / f".file.4194999-12345678-{number}-0000abcd.tmp" for number in (0, 1))
    active.touch()
    old.touch()
    os.utime(old, (0, 0))
    atomic_files.write(tmp_path / "file", b"whole")
    assert file_names(tmp_path) == [active.name, "file"]


def test_unrelated_and_active_temporary_files_are_kept(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-S", "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE
    ) as writer:
        active = f".file.{writer.pid}-{OTHER_PROCESS_TAG}-0.tmp"
        others = [active, ".file.txt.tmp", f".other.4194999-{OTHER_PROCESS_TAG}-0.tmp", "file.tmp"]
        for name in others:
            (tmp_path / name).touch()
        atomic_files.write(tmp_path / "file", b"whole")
    assert file_names(tmp_path) == sorted([*others, "file"])


def test_file_is_replaced_although_a_reader_has_it_open_briefly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with path.open("rb") as reader:
        monkeypatch.setattr("time.sleep", lambda seconds: reader.close())  # the reader finishes during the wait
        atomic_files.write(path, b"new")
    assert path.read_bytes() == b"new"


def test_missing_folder_raises_file_not_found(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        atomic_files.write(tmp_path / "none" / "file", b"x")


def test_failed_rename_leaves_no_temporary_file(tmp_path: Path) -> None:
    (tmp_path / "file").mkdir()
    with pytest.raises(OSError, match="file"):
        atomic_files.write(tmp_path / "file", b"x")
    assert file_names(tmp_path) == ["file"]


SIZE_LIMITED_SCRIPT = """
import os, resource, signal, sys
from pathlib import Path
from p2pfl.storage.files import atomic_files
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (100, 100))
try:
    atomic_files.write(Path(sys.argv[1]), b"n" * 60, b"n" * 60)
except OSError as error:
    print(error.errno)
"""


@needs_resource_limits
def test_full_disk_during_write_keeps_old_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    process = subprocess.run(
        [sys.executable, "-c", SIZE_LIMITED_SCRIPT, path], capture_output=True, text=True, timeout=60, check=True
    )
    assert (process.stdout, process.stderr) == (f"{errno.EFBIG}\n", "")
    assert path.read_bytes() == b"old"
    assert file_names(tmp_path) == ["file"]


def test_concurrent_writes_leave_one_complete_version(tmp_path: Path) -> None:
    path = tmp_path / "file"
    contents = [bytes([number]) * 100_000 for number in range(8)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda content: atomic_files.write(path, content), contents * 4))
    assert path.read_bytes() in contents
    assert file_names(tmp_path) == ["file"]
