"""Tests that a file is replaced completely or not at all, however the writer ends."""

import errno
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

import pytest

from p2pfl.storage.files import atomic_files
from tests.support.platforms import needs_fifos, needs_permission_bits, needs_resource_limits, needs_symlinks
from tests.support.shares import fail_syncs, failing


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


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_failed_sync_keeps_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    fail_syncs(monkeypatch, code)
    with pytest.raises(OSError, match=os.strerror(code)):
        atomic_files.write(path, b"new")
    assert path.read_bytes() == b"old"


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOTSUP, errno.ENOSYS])
def test_file_is_written_where_nothing_can_be_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    fail_syncs(monkeypatch, code)
    atomic_files.write(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"new"


def test_write_is_repeated_if_another_machine_deletes_its_temporary_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def delete_first(source: Path, target: Path) -> None:
        monkeypatch.undo()
        source.unlink()
        source.replace(target)

    monkeypatch.setattr(Path, "replace", delete_first)
    atomic_files.write(tmp_path / "file", b"whole")
    assert (tmp_path / "file").read_bytes() == b"whole"


@pytest.mark.parametrize("code", [errno.EACCES, errno.EBUSY, errno.ETXTBSY])
def test_write_waits_while_a_share_reports_the_file_as_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def refuse_once(*_: object) -> None:
        monkeypatch.undo()
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(Path, "replace", refuse_once)
    atomic_files.write(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"new"


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_first_of_concurrent_creators_wins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_hard_links: bool
) -> None:
    if not has_hard_links:
        monkeypatch.setattr(Path, "hardlink_to", failing(errno.EPERM))
    writers = Barrier(4, timeout=30)
    monkeypatch.setattr(atomic_files, "sync", lambda descriptor: writers.wait())
    with ThreadPoolExecutor(4) as pool:
        has_won = list(pool.map(lambda number: atomic_files.create(tmp_path / "key", bytes([number])), range(4)))
    assert has_won.count(True) == 1
    assert (tmp_path / "key").read_bytes() == bytes([has_won.index(True)])
    assert file_names(tmp_path) == ["key"]


def test_claim_of_crashed_creator_only_delays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "hardlink_to", failing(errno.EPERM))
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    (tmp_path / ".key.claim").mkdir()
    assert atomic_files.create(tmp_path / "key", b"secret")
    assert file_names(tmp_path) == ["key"]


@needs_symlinks
@needs_permission_bits
def test_overwrite_keeps_link_and_permissions(tmp_path: Path) -> None:
    target, link = tmp_path / "target", tmp_path / "link"
    target.touch(0o600)
    link.symlink_to(target)
    atomic_files.overwrite(link, b"new")
    assert link.is_symlink()
    assert (target.read_bytes(), target.stat().st_mode & 0o777) == (b"new", 0o600)


@needs_fifos
def test_overwrite_writes_into_a_pipe(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    with os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        atomic_files.overwrite(pipe, b"new")
        assert reader.read() == b"new"


def test_overwrite_writes_in_place_only_if_the_file_cannot_be_replaced(tmp_path: Path, monkeypatch) -> None:
    path = tmp_path / "mounted"
    path.write_bytes(b"old")
    monkeypatch.setattr(atomic_files, "replace_path", failing(errno.ENOSPC))
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        atomic_files.overwrite(path, b"new")
    assert path.read_bytes() == b"old"
    monkeypatch.setattr(atomic_files, "replace_path", failing(errno.EBUSY))
    atomic_files.overwrite(path, b"new")
    assert path.read_bytes() == b"new"
