"""Runs standby machines and a submitter as commands, each on a host of a virtual LAN with its own home and folder."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.support.namespaces import Host, lan
from tests.support.slack import SLACK

_ROOT = Path(__file__).resolve().parents[2]
_TIMEOUT_S = 120.0 * SLACK


@dataclass
class Command:
    """A running `p2pfl` command, whose output goes to a file."""

    process: subprocess.Popen
    log: Path

    @property
    def output(self) -> str:
        return self.log.read_text(encoding="utf-8")

    @property
    def children(self) -> list[psutil.Process]:
        return psutil.Process(self.process.pid).children(recursive=True)

    def signal_machine(self, number: int) -> None:
        """Send a signal to the command and its children, as if it affected the whole machine."""
        for process in (*self.children, psutil.Process(self.process.pid)):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def wait_until(self, condition: Callable[[], object], within_s: float = _TIMEOUT_S) -> None:
        deadline = time.monotonic() + within_s
        while not condition():
            assert time.monotonic() < deadline, self.output
            assert self.process.poll() is None or condition(), self.output
            time.sleep(0.05)

    def wait_for(self, text: str, count: int = 1) -> None:
        self.wait_until(lambda: self.output.count(text) >= count)

    def finish(self, status: int = 0, within_s: float = _TIMEOUT_S) -> str:
        """Wait for the command to exit with a status, and return its output."""
        self.wait_until(lambda: self.process.poll() is not None, within_s)
        assert self.process.returncode == status, self.output
        return self.output


@dataclass
class Machine:
    """A host with a folder, in which its commands run."""

    host: Host
    folder: Path

    def start(self, *arguments: object, package: Path = _ROOT) -> Command:
        log = self.folder.with_name(f"{self.folder.name}-{len(self.host.processes)}.log")
        variables = {"P2PFL_HOME": str(self.folder / "home"), "PYTHONPATH": str(package), "COLUMNS": "200"}
        with log.open("wb") as file:
            process = self.host.start(
                [sys.executable, "-m", "p2pfl", *map(str, arguments)],
                cwd=self.folder,
                env=os.environ | variables | {"OMP_NUM_THREADS": "1"},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        return Command(process, log)

    def stand_by(self, *arguments: object) -> Command:
        return self.start("start", "--standby", "--name", self.folder.name, "--out", "runs", *arguments)


@contextmanager
def standby_lan(folder: Path, names: Sequence[str]) -> Iterator[list[Machine]]:
    """Yield machines that have joined the network "lab"."""
    with lan(len(names)) as hosts:
        machines = [Machine(host, folder / name) for host, name in zip(hosts, names, strict=True)]
        machines[0].folder.mkdir()
        machines[0].start("network", "create", "lab").finish()
        for machine in machines[1:]:
            shutil.copytree(machines[0].folder, machine.folder)
        yield machines


HELD_SETTINGS = {"data": "digits", "peers": 2, "alpha": 0.3, "rounds": 10, "steps": 2}
HELD_SWEEP = (
    *("sweep", "--on", "lan", "--out", "live", "--wait-for-all", "--model", "mine.py:net", "--grid", "seed=0,1"),
    *(f"--{name}={value}" for name, value in HELD_SETTINGS.items()),
)
# While the file `hold` exists, the peer of the second run waits after its first round.
_MODEL = """\
import time
from pathlib import Path
from torch import nn, optim

def sgd(parameters, lr):
    return optim.SGD(parameters, lr=lr)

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


class HeldSweep:
    """A sweep of two runs on the machines a and b, which has finished one run and is in the middle of the other."""

    def __init__(self, machines) -> None:
        self.laptop, self.a, self.b = machines
        for machine in machines:
            (machine.folder / "mine.py").write_text(_MODEL)
            (machine.folder / "recipe.toml").write_text('model = "mine.py:net"\noptimizer = "mine.py:sgd"\n')
        (self.b.folder / "hold").touch()
        self.first, self.second = self.a.stand_by(".", "--no-page"), self.b.stand_by(".", "--no-page")
        self.sweep = self.laptop.start(*HELD_SWEEP)
        self.sweep.wait_until((self.b.folder / "holding").exists)

    def release(self) -> None:
        (self.b.folder / "hold").unlink()
