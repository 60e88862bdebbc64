"""Disturbs a sweep on the hosts of a virtual LAN, and compares its table with that of the simulation."""

import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import p2pfl
from tests.support.namespaces import namespace_blocker
from tests.support.standby_hosts import HELD_SETTINGS, HELD_SWEEP, HeldSweep, standby_lan

pytestmark = [pytest.mark.namespaces, pytest.mark.skipif(bool(namespace_blocker()), reason=str(namespace_blocker()))]


def _assert_complete(held, runs_per_machine: int) -> None:
    held.sweep.finish()
    folder = held.laptop.folder
    model = f"{folder}/mine.py:net"
    truth = p2pfl.sweep(grid={"seed": [0, 1]}, model=model, out=folder / "simulated", workers=1, **HELD_SETTINGS)
    scores = ["accuracy_mean", "accuracy_worst", "loss_mean"]
    np.testing.assert_allclose(pd.read_csv(folder / "live/results.csv")[scores], truth[scores], rtol=1e-4)
    assert len(list(held.a.folder.glob("runs/*/request.json"))) == runs_per_machine
    assert (held.first.children, held.second.children) == ([], [])


@pytest.fixture
def machines(tmp_path):
    with standby_lan(tmp_path, ["laptop", "a", "b"]) as machines:
        yield machines


@pytest.mark.exhaustive
@pytest.mark.waits(40)
def test_run_of_a_killed_submitter_is_collected_by_the_same_command(machines):
    held = HeldSweep(machines)
    other = held.a.start(*HELD_SWEEP).finish(status=2)
    assert "in use by" in other
    assert "libtorch" not in Path(f"/proc/{held.first.process.pid}/maps").read_text()
    held.sweep.process.kill()
    held.release()
    held.second.wait_for("finished in", 2)
    held.sweep = held.laptop.start(*HELD_SWEEP)
    _assert_complete(held, runs_per_machine=2)


@pytest.mark.exhaustive
@pytest.mark.waits(40)
def test_ctrl_c_ends_the_run_on_all_machines(machines):
    held = HeldSweep(machines)
    held.sweep.process.send_signal(signal.SIGINT)
    for machine in (held.first, held.second):
        machine.wait_for("ended early")
    held.sweep.process.wait()
    held.release()
    held.sweep = held.laptop.start(*HELD_SWEEP)
    _assert_complete(held, runs_per_machine=3)


@pytest.mark.exhaustive
@pytest.mark.waits(60)
@pytest.mark.parametrize("victim", ["child", "machine", "owner"])
def test_killed_machine_is_named(machines, victim):
    held = HeldSweep(machines)
    if victim == "child":
        held.second.children[0].kill()
    elif victim == "machine":
        held.second.signal_machine(signal.SIGKILL)
    else:
        held.second.process.send_signal(signal.SIGINT)
    held.sweep.wait_for("b: its owner stopped it" if victim == "owner" else "b: its process was killed")
    held.release()
    if victim != "child":
        held.second.process.wait()
        held.second = held.b.stand_by(".", "--no-page")
    _assert_complete(held, runs_per_machine=3)


@pytest.mark.exhaustive
@pytest.mark.waits(60)
def test_sleeping_machine_is_named(machines):
    held = HeldSweep(machines)
    held.second.signal_machine(signal.SIGSTOP)
    held.sweep.wait_for("b: it was asleep")
    held.release()
    held.second.signal_machine(signal.SIGCONT)
    _assert_complete(held, runs_per_machine=3)


@pytest.mark.exhaustive
@pytest.mark.waits(40)
def test_machine_with_a_full_disk_is_named(machines):
    disk = machines[2].folder / "runs"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", disk], check=True)
    try:
        held = HeldSweep(machines)
        with suppress(OSError):
            (disk / "filler").write_bytes(bytes(5 << 20))
        held.release()
        held.sweep.wait_for("waiting for b: its disk is full")
        assert "disturbed by b: its disk is full" in held.sweep.output
        (disk / "filler").unlink()
        _assert_complete(held, runs_per_machine=3)
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.mark.exhaustive
@pytest.mark.waits(60)
def test_run_is_collected_after_an_outage_of_the_submitter(machines):
    held = HeldSweep(machines)
    held.laptop.host.set_cable("down")
    held.sweep.wait_for("no machine of")
    held.release()
    held.laptop.host.set_cable("up")
    _assert_complete(held, runs_per_machine=2)
