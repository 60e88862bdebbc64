"""Runs a script of `examples/own_loop` as three processes that find each other by mDNS. Use a network namespace.

python -m tests.support.loop_scripts plain FOLDER  # prints the scores together, and of one site without p2pfl
python -m tests.support.loop_scripts plain FOLDER --restart  # kills one site, which then joins late
"""

import os
import re
import runpy
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import torch

EXAMPLES = Path(__file__).resolve().parents[2] / "examples" / "own_loop"
SCRIPTS = ("plain", "with_lightning", "with_lora", "with_monai", "gan")
TIMEOUT_S = 400
_PACE_FILE = "pace"  # while it exists, it holds the seconds by which each step is delayed, or "hold"
_FIRST_HELD_STEP = 100


def without_p2pfl(name):
    """Return a script as it was before it became a peer, and the number of lines that differ apart from indentation."""
    source = (EXAMPLES / f"{name}.py").read_text(encoding="utf-8")
    source, blocks = re.subn(r"^with p2pfl.*", "if True:", source, flags=re.M)
    source, lines = re.subn(r"^.*(p2pfl|GossipCallback|peer\.).*\n", "", source, flags=re.M)
    return source, blocks + lines


class Sites(ExitStack):
    """The processes of one script, with a new network and a common working folder."""

    def __init__(self, name, folder):
        super().__init__()
        self._name, self.folder = name, Path(folder)
        self._environment = {**os.environ, "P2PFL_HOME": str(self.folder / "home"), "OMP_NUM_THREADS": "1"}
        self.folder.mkdir(parents=True, exist_ok=True)
        self.run("-c", "import p2pfl; p2pfl.create_network('home')", log="network").wait(TIMEOUT_S)

    def run(self, *arguments, log):
        with (self.folder / f"{log}.log").open("w") as file:
            command = [sys.executable, *arguments]
            process = subprocess.Popen(command, cwd=self.folder, env=self._environment, stdout=file, stderr=file)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def start(self, site):
        return self.run("-m", __spec__.name, "--paced", str(EXAMPLES / f"{self._name}.py"), str(site), log=site)

    def output(self, log):
        return (self.folder / f"{log}.log").read_text(encoding="utf-8")

    def wait_for(self, log, text):
        deadline = time.monotonic() + TIMEOUT_S
        while text not in self.output(log):
            assert time.monotonic() < deadline, self.output(log)
            assert "Traceback" not in self.output(log), self.output(log)
            time.sleep(0.1)

    def score(self, process, log):
        assert process.wait(TIMEOUT_S) == 0, self.output(log)
        return float(re.findall(r"^(?:score|mean brightness).* ([\d.]+)$", self.output(log), re.M)[-1])

    def score_alone(self):
        (self.folder / "alone.py").write_text(without_p2pfl(self._name)[0])
        return self.score(self.run("alone.py", "1", log="alone"), "alone")

    def scores_together(self):
        return [self.score(process, site) for site, process in enumerate([*map(self.start, range(3))])]

    def scores_after_restart(self):
        """Kill one site during training, start it again, and let it join the run late."""
        pace = self.folder / _PACE_FILE
        pace.write_text("hold")
        processes = [*map(self.start, range(3))]
        self.wait_for(2, "held")
        processes[2].kill()
        processes[2].wait()
        processes[2] = self.start(2)
        self.wait_for(2, "waiting for other peers")
        pace.write_text("0.05")
        self.wait_for(2, "starts with")
        pace.unlink()
        return [self.score(process, site) for site, process in enumerate(processes)]

    def have_same_weights(self):
        """Return whether the saved floating-point tensors are identical. BatchNorm's step counters may differ."""
        first, *others = (torch.load(self.folder / f"model-{site}.pt") for site in range(3))
        names = [name for name, tensor in first.items() if tensor.is_floating_point()]
        return all(torch.equal(first[name], other[name]) for name in names for other in others)


def _run_paced(script, *arguments):
    """Run a script whose optimizer steps `Sites` can delay."""
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    steps = iter(range(1 << 30))

    def read_pace():
        try:
            return Path(_PACE_FILE).read_text(encoding="utf-8") or "0"
        except FileNotFoundError:
            return "0"

    def delay(*_):
        if next(steps) >= _FIRST_HELD_STEP:
            while (pace := read_pace()) == "hold":
                print("held", flush=True)
                time.sleep(0.5)
            time.sleep(float(pace))

    register_optimizer_step_pre_hook(delay)
    sys.argv = [script, *arguments]
    runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    if sys.argv[1] == "--paced":
        _run_paced(*sys.argv[2:])
    else:
        with Sites(*sys.argv[1:3]) as sites:
            restarts = sys.argv[3:] == ["--restart"]
            scores = sites.scores_after_restart() if restarts else sites.scores_together()
            print(f"together {scores}, identical weights: {sites.have_same_weights()}")
            print("" if restarts else f"alone {sites.score_alone()}")
