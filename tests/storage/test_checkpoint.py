"""Tests that checkpoints are written atomically, and that the previous checkpoint replaces a damaged one."""

import io
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors import safe_open

from p2pfl.errors import ModelError
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.storage.models.model_files import CheckpointMetadata, read_vector
from p2pfl.vectors.layout import ModelLayout
from p2pfl.vectors.state import State
from tests.support.checkpoint_process import (
    LARGE,
    SMALL,
    CheckpointFolder,
    run_in_child,
    save_forever,
    save_with_size_limit,
    save_without_permission,
    start_child,
)
from tests.support.messages import mentions, naming
from tests.support.platforms import needs_posix_signals, needs_resource_limits

METADATA = CheckpointMetadata(
    peer="a" * 52,
    seat="0",
    name="alice",
    network="home",
    incarnation=2 << 16,
    round=5,
    settings={"rounds": 3, "lr": 0.1},
    recipe={"rounds": 3, "lr": 0.1, "topology": "ring"},
    members=("127.0.0.1:4000", "[::1]:4001"),
)
MOMENTUM = State({"0/exp_avg": torch.arange(3.0), "0/step": torch.tensor(7.0)}, {"lr": [0.1, None]})
TRACKER = State({"y": torch.tensor([True, False]), "none": torch.zeros(0, 2)}, [1])


def latest_round_and_value(folder: Path) -> tuple[int, float]:
    """Return the round of the latest readable checkpoint and the first value of its model."""
    checkpoint = CheckpointFolder(folder).generations.read(SMALL)
    return checkpoint.metadata.round, checkpoint.vector[0].item()


# A single checkpoint


@pytest.mark.parametrize("is_model", [False, True])
def test_secure_average_is_stored_once(tmp_path: Path, is_model: bool) -> None:
    vector = torch.randn(SMALL.size)
    average = vector if is_model else vector + 1
    generations = CheckpointFolder(tmp_path).generations
    generations.write(CheckpointContents(METADATA, vector, secure_average=average), SMALL)
    assert torch.equal(generations.read(SMALL).secure_average, average)
    assert (b".secure_sum/average" in generations.path.read_bytes()) != is_model


def test_checkpoint_round_trips_exactly(tmp_path: Path) -> None:
    vector = torch.randn(SMALL.size)
    CheckpointFolder(tmp_path).generations.write(CheckpointContents(METADATA, vector, MOMENTUM, TRACKER), SMALL)
    generations = CheckpointFolder(tmp_path).generations
    assert generations.read_latest_metadata() == METADATA
    loaded = generations.read(SMALL)
    assert loaded.metadata == METADATA
    assert torch.equal(loaded.vector, vector)
    for actual, expected in ((loaded.learner, MOMENTUM), (loaded.algorithm, TRACKER)):
        assert actual is not None
        assert actual.facts == expected.facts
        assert actual.tensors.keys() == expected.tensors.keys()
        assert all(torch.equal(actual.tensors[name], expected.tensors[name]) for name in expected.tensors)
        assert all(actual.tensors[name].dtype == expected.tensors[name].dtype for name in expected.tensors)


def test_absent_states_are_read_as_none(tmp_path: Path) -> None:
    disk = CheckpointFolder(tmp_path)
    disk.generations.write(CheckpointContents(METADATA, torch.zeros(SMALL.size)), SMALL)
    loaded = disk.generations.read(SMALL)
    assert (loaded.learner, loaded.algorithm) == (None, None)


def test_checkpoint_is_valid_safetensors_and_model_file(tmp_path: Path) -> None:
    vector = torch.randn(SMALL.size)
    disk = CheckpointFolder(tmp_path)
    disk.generations.write(CheckpointContents(METADATA, vector, MOMENTUM), SMALL)
    with safe_open(disk.generations.path, framework="pt") as file:
        assert set(file.keys()) == {"a", "b", ".learner/0/exp_avg", ".learner/0/step"}
        assert torch.equal(file.get_tensor("a").reshape(-1), vector[:6])
    assert torch.equal(read_vector(disk.generations.path, SMALL), vector)


def test_layout_mismatch_names_differing_tensor(tmp_path: Path) -> None:
    disk = CheckpointFolder(tmp_path)
    disk.save(1)
    with pytest.raises(ModelError, match=naming("b", "[] torch.float32", "[1] torch.float32")):
        disk.generations.read(ModelLayout((("a", (2, 3)), ("b", (1,)))))


# Latest and previous checkpoints


def test_previous_checkpoint_is_used_when_latest_is_missing(tmp_path: Path) -> None:
    disk = CheckpointFolder(tmp_path)
    assert not disk.generations.exists
    for round in (1, 2, 3):
        assert disk.save(round)
    assert disk.names == ["alice.previous.safetensors", "alice.safetensors"]
    assert latest_round_and_value(tmp_path) == (3, 3.0)
    disk.generations.path.unlink()
    reopened = CheckpointFolder(tmp_path)
    assert reopened.generations.exists
    assert reopened.generations.read_latest_metadata().round == 2
    (message,) = reopened.warnings
    assert mentions(message, "does not exist", disk.generations.path, "round 2")


def damage_file(path: Path, how: str) -> tuple[str, ...]:
    content = bytearray(path.read_bytes())
    match how:
        case "tensor bit flip":
            content[-3] ^= 1
            facts = ("damaged", "content")
        case "header bit flip":
            offset = content.index(b"alice")
            content[offset] ^= 1
            facts = ("damaged", "content")
        case "torn":
            del content[-1]
            facts = ("56 bytes", "contains 55")
        case "empty":
            content.clear()
            facts = ("0 bytes", "header")
        case "other version":
            content = content.replace(b'"sha256"', b'"sha512"')
            facts = ("not a checkpoint", "incompatible version")
    path.write_bytes(content)
    return facts


DAMAGE_KINDS = ("tensor bit flip", "header bit flip", "torn", "empty", "other version")


@pytest.mark.parametrize("how", DAMAGE_KINDS)
def test_damaged_checkpoint_is_skipped_with_path_reason_and_round(tmp_path: Path, how: str) -> None:
    writer = CheckpointFolder(tmp_path)
    writer.save(1)
    writer.save(2)
    facts = damage_file(writer.generations.path, how)
    reader = CheckpointFolder(tmp_path)
    assert reader.generations.read_latest_metadata().round == 1
    assert reader.generations.read(SMALL).vector[0] == 1.0
    (warning,) = reader.warnings
    assert str(reader.generations.path) in warning
    assert mentions(warning, *facts, "previous checkpoint", "round 1")


@pytest.mark.parametrize("how", DAMAGE_KINDS)
def test_damaged_checkpoint_never_replaces_valid_previous_one(tmp_path: Path, how: str) -> None:
    writer = CheckpointFolder(tmp_path)
    writer.save(1)
    writer.save(2)
    damage_file(writer.generations.path, how)
    resumed = CheckpointFolder(tmp_path)
    resumed.generations.read_latest_metadata()
    resumed.save(2)
    assert latest_round_and_value(tmp_path) == (2, 2.0)
    damage_file(resumed.generations.path, how)
    assert latest_round_and_value(tmp_path) == (1, 1.0)


def test_two_damaged_checkpoints_raise_one_error_with_both_reasons(tmp_path: Path) -> None:
    disk = CheckpointFolder(tmp_path)
    disk.save(1)
    disk.save(2)
    damage_file(disk.generations.path, "empty")
    damage_file(disk.generations.previous, "tensor bit flip")
    with pytest.raises(ModelError, match=naming("no checkpoint", "0 bytes", "damaged")) as caught:
        CheckpointFolder(tmp_path).generations.read_latest_metadata()
    assert mentions(caught.value, "backup", "--resume")
    assert "\n" not in str(caught.value)


def test_new_run_discards_checkpoints_of_earlier_run(tmp_path: Path) -> None:
    old = CheckpointFolder(tmp_path)
    old.save(7)
    old.save(8)
    new = CheckpointFolder(tmp_path)
    new.save(1)
    assert new.names == ["alice.safetensors"]
    new.save(2)
    damage_file(new.generations.path, "torn")
    assert latest_round_and_value(tmp_path) == (1, 1.0)


@pytest.mark.system
@given(st.integers(min_value=0), st.integers(0, 7))
def test_any_bit_flip_is_detected(tmp_path_factory: pytest.TempPathFactory, place: int, bit: int) -> None:
    disk = CheckpointFolder(tmp_path_factory.mktemp("bit"))
    disk.save(1)
    content = bytearray(disk.generations.path.read_bytes())
    content[place % len(content)] ^= 1 << bit
    disk.generations.path.write_bytes(content)
    with pytest.raises(ModelError):
        CheckpointFolder(disk.folder.parent).generations.read_latest_metadata()


# Fault 32: the disk is full or read-only


@pytest.fixture
def tiny_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a 64 KiB file system."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("mounting requires root on Linux; file size limits are tested separately")
    folder = tmp_path / "tiny"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", folder], check=True)


def fill(file: io.FileIO) -> None:
    while True:
        file.write(bytes(4096))


@pytest.mark.fault(32)
def test_full_disk_is_reported_once_and_writing_resumes(tiny_disk: Path) -> None:
    disk = CheckpointFolder(tiny_disk)
    assert disk.save(1)
    filler = tiny_disk / "filler"
    with filler.open("wb", buffering=0) as file, pytest.raises(OSError, match="No space left"):
        fill(file)
    assert [disk.save(round) for round in (2, 3, 4)] == [False] * 3
    assert len(disk.warnings) == 1
    assert mentions(disk.warnings[0], "round 2", "could not be written", "[Errno 28]", "Training continues")
    assert disk.names == ["alice.safetensors"]
    assert latest_round_and_value(tiny_disk) == (1, 1.0)
    filler.unlink()
    assert disk.save(5)
    (message,) = disk.warnings[1:]
    assert mentions(message, "written again", "round 5")
    assert disk.names == ["alice.previous.safetensors", "alice.safetensors"]
    assert latest_round_and_value(tiny_disk) == (5, 5.0)


@pytest.mark.fault(32)
def test_read_only_disk_is_reported_once(tiny_disk: Path) -> None:
    disk = CheckpointFolder(tiny_disk)
    assert disk.save(1)
    subprocess.run(["mount", "-o", "remount,ro", tiny_disk], check=True)
    assert [disk.save(round) for round in (2, 3)] == [False] * 2
    assert len(disk.warnings) == 1
    assert "Read-only file system" in disk.warnings[0]
    assert latest_round_and_value(tiny_disk) == (1, 1.0)
    subprocess.run(["mount", "-o", "remount,rw", tiny_disk], check=True)
    assert disk.save(4)
    assert latest_round_and_value(tiny_disk) == (4, 4.0)
    assert disk.names == ["alice.previous.safetensors", "alice.safetensors"]


@pytest.mark.slow
@pytest.mark.fault(32)
@needs_resource_limits
def test_file_size_limit_is_reported_once_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    succeeded, names, warnings = run_in_child(save_with_size_limit, tmp_path)
    assert succeeded == [True, False, False, True]
    assert names == ["alice.safetensors"]
    failure, recovery = warnings
    assert mentions(failure, "File too large")
    assert mentions(recovery, "written again", "round 4")
    assert latest_round_and_value(tmp_path) == (4, 4.0)


@pytest.mark.slow
@pytest.mark.fault(32)
@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="switching users requires root")
def test_unwritable_folder_is_reported_once() -> None:
    with tempfile.TemporaryDirectory() as name:  # unlike tmp_path, other users can reach this folder
        folder = Path(name)
        folder.chmod(0o755)
        CheckpointFolder(folder).save(1)
        succeeded, names, warnings = run_in_child(save_without_permission, folder)
        assert (succeeded, names, len(warnings)) == ([False, False], ["alice.safetensors"], 1)
        assert "Permission denied" in warnings[0]
        assert latest_round_and_value(folder) == (1, 1.0)


# Fault 47: the process is killed while writing a checkpoint

KILLS = 100


def stop_during_write(pid: int, folder: Path) -> None:
    """Suspend a process at a moment when it has a temporary file."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        os.kill(pid, signal.SIGSTOP)
        if any(folder.rglob("*.tmp")):
            return
        os.kill(pid, signal.SIGCONT)
        time.sleep(0.001)
    pytest.fail("the process wrote no temporary file")


@pytest.mark.exhaustive
@pytest.mark.fault(47)
@needs_posix_signals
def test_checkpoint_stays_complete_after_100_random_kills(tmp_path: Path) -> None:
    rng = random.Random(47)
    written, torn, exit_codes = 0, 0, set()
    for kill in range(KILLS):
        process, report = start_child(save_forever, tmp_path)
        assert report.poll(60)  # wait until the child is writing
        time.sleep(rng.uniform(0, 0.03))  # the random timing of the kill is what is being tested
        if kill % 4 == 0:  # on a busy disk, that delay may end before the next write begins
            stop_during_write(process.pid, tmp_path)
        process.kill()
        process.join()
        exit_codes.add(process.exitcode)
        with suppress(EOFError):
            while report.poll():
                message = report.recv()
                assert isinstance(message, int), message  # the child never found a damaged checkpoint
                written = message
        report.close()
        disk = CheckpointFolder(tmp_path)
        temporaries = sum(name.endswith(".tmp") for name in disk.names)
        assert temporaries <= 2  # each start removes stale temporary files
        torn += temporaries > 0
        checkpoint = disk.generations.read(LARGE)
        assert disk.warnings == []
        assert checkpoint.metadata.round >= written
        assert checkpoint.learner is not None
        assert checkpoint.learner.facts == checkpoint.metadata.round
        assert checkpoint.vector.eq(checkpoint.metadata.round).all()
        assert checkpoint.learner.tensors["m"].eq(checkpoint.metadata.round).all()
    print(f"{torn} of {KILLS} kills left a temporary file; {written} checkpoints were written")
    assert exit_codes == {-signal.SIGKILL}
    assert torn >= KILLS // 10
