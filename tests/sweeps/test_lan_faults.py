"""Disturbs a sweep on the hosts of a virtual LAN, and compares its table with that of the simulation."""

import signal
import subprocess
from contextlib import suppress

import numpy as np
import pandas as pd
import pytest

import p2pfl
from tests.support.namespaces import namespace_blocker
from tests.support.standby_hosts import standby_lan

pytestmark = [pytest.mark.namespaces, pytest.mark.skipif(bool(namespace_blocker()), reason=str(namespace_blocker()))]

_SETTINGS = {"data": "digits", "peers": 2, "alpha": 0.3, "rounds": 10, "steps": 2}
_SWEEP = (
    *("sweep", "--on", "lan", "--out", "live", "--wait-for-all", "--model", "mine.py:net", "--grid", "seed=0,1"),
    *(f"--{name}={value}" for name, value in _SETTINGS.items()),
)
# While the file `hold` exists, the peer of the second run waits after its first round.
_MODEL = """\
import time
from pathlib import Path
from torch import nn

class Net(nn.Linear):
    def forward(self, x):
        records = sorted(Path("runs").glob("*/record.jsonl"))
        if len(records) == 2 and b'"entry":"round"' in records[1].read_bytes():
            while Path("hold").exists():
                Path("holding").touch()
                time.sleep(0.05)
        return super().forward(x.flatten(1))

def net():
    return Net(64, 10)
"""


class _HeldSweep:
    """A sweep of two runs on the machines a and b, which has finished one run and is in the middle of the other."""

    def __init__(self, machines) -> None:
        self.laptop, self.a, self.b = machines
        for machine in machines:
            (machine.folder / "mine.py").write_text(_MODEL)
            (machine.folder / "recipe.toml").write_text('model = "mine.py:net"\n')
        (self.b.folder / "hold").touch()
        self.first, self.second = self.a.stand_by(".", "--no-page"), self.b.stand_by(".", "--no-page")
        self.sweep = self.laptop.start(*_SWEEP)
        self.sweep.wait_until((self.b.folder / "holding").exists)

    def release(self) -> None:
        (self.b.folder / "hold").unlink()

    def assert_complete(self, runs_per_machine: int) -> None:
        self.sweep.finish()
        folder = self.laptop.folder
        model = f"{folder}/mine.py:net"
        truth = p2pfl.sweep(grid={"seed": [0, 1]}, model=model, out=folder / "simulated", workers=1, **_SETTINGS)
        scores = ["accuracy_mean", "accuracy_worst", "loss_mean"]
        np.testing.assert_allclose(pd.read_csv(folder / "live/results.csv")[scores], truth[scores], rtol=1e-4)
        assert len(list(self.a.folder.glob("runs/*/request.json"))) == runs_per_machine
        assert (self.first.children, self.second.children) == ([], [])


@pytest.fixture
def machines(tmp_path):
    with standby_lan(tmp_path, ["laptop", "a", "b"]) as machines:
        yield machines


@pytest.mark.waits(40)
def test_run_of_a_killed_submitter_is_collected_by_the_same_command(machines):
    held = _HeldSweep(machines)
    other = held.a.start(*_SWEEP).finish(status=2)
    assert "in use by" in other
    held.sweep.process.kill()
    held.release()
    held.second.wait_for("finished in", 2)
    held.sweep = held.laptop.start(*_SWEEP)
    held.assert_complete(runs_per_machine=2)


@pytest.mark.exhaustive
@pytest.mark.waits(40)
def test_ctrl_c_ends_the_run_on_all_machines(machines):
    held = _HeldSweep(machines)
    held.sweep.process.send_signal(signal.SIGINT)
    for machine in (held.first, held.second):
        machine.wait_for("ended early")
    held.sweep.process.wait()
    held.release()
    held.sweep = held.laptop.start(*_SWEEP)
    held.assert_complete(runs_per_machine=3)


@pytest.mark.exhaustive
@pytest.mark.waits(60)
@pytest.mark.parametrize("victim", ["child", "machine", "owner"])
def test_killed_machine_is_named(machines, victim):
    held = _HeldSweep(machines)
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
    held.assert_complete(runs_per_machine=3)


@pytest.mark.exhaustive
@pytest.mark.waits(60)
def test_sleeping_machine_is_named(machines):
    held = _HeldSweep(machines)
    held.second.signal_machine(signal.SIGSTOP)
    held.sweep.wait_for("b: it was asleep")
    held.release()
    held.second.signal_machine(signal.SIGCONT)
    held.assert_complete(runs_per_machine=3)


@pytest.mark.exhaustive
@pytest.mark.waits(40)
def test_machine_with_a_full_disk_is_named(machines):
    disk = machines[2].folder / "runs"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", disk], check=True)
    try:
        held = _HeldSweep(machines)
        with suppress(OSError):
            (disk / "filler").write_bytes(bytes(5 << 20))
        held.release()
        held.sweep.wait_for("waiting for b: its disk is full")
        assert "disturbed by b: its disk is full" in held.sweep.output
        (disk / "filler").unlink()
        held.assert_complete(runs_per_machine=3)
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
