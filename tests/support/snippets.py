"""Runs the snippets of the README and the manual.

Each page runs from top to bottom in a folder that contains the examples, with its own `P2PFL_HOME`, and in a network
namespace that has only a loopback interface. The fence of a block determines what happens:

- `sh`: each command runs in its own terminal.
- `sh bob carol`: the commands run on each of these additional machines. A machine has its own `P2PFL_HOME` and a copy
  of the network key in the file `key`. Where the page has `--part 1/3`, each machine takes the next partition. Where
  it has `bob.csv` or `--name bob`, each machine takes its own name.
- `python`: the block runs as a program.
- `toml rows.toml` or `python mine.py`: the block is written to that file.
- Other blocks, such as `console` and `text`, are not run.
"""

import os
import re
import shutil
import signal
import subprocess
import threading
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.forked import commands
from tests.support.live import TIMEOUT_S, LiveProcess

ROOT = Path(__file__).resolve().parents[2]
COMMAND_TIMEOUT_S = 8 * TIMEOUT_S
# The README's first command starts with this prefix. The test removes it and runs the `p2pfl` under test instead.
INSTALL_PREFIX = "python3 -m venv .venv && .venv/bin/pip install . && .venv/bin/"

# Commands that contain one of these substrings are skipped for the stated reason.
SKIPPED = {
    "python3 -m venv": "takes minutes, and .ci/run starts with it",
    "pip install": "takes minutes, and .ci/run starts with it",
    "jupyter lab": "opens a browser; test_notebook.py runs the notebook",
    "python examples/": "test_examples.py runs a shortened version",
    "192.168.": "address of another machine",
    "10.1.0.": "address of another machine",
    "tensorboard --logdir": "starts a server; telemetry/test_tensorboard.py reads the log files",
    "p2pfl bench overlap": "is slow and needs root; bench/test_bench_overlap.py runs a small version",
    "--service": "installs a service on this machine; cli/test_service.py uses a fake systemd",
    "--out seen": "is slow; grid/test_auditing.py covers it",
}
# Larger values of these settings are reduced, because a short run is enough to show that a snippet works.
MAX_VALUES = {"rounds": 5, "evaluate-every": 5, "limit": 3}
# Commands that take too long for a test, and the output after which they are interrupted with Ctrl-C.
INTERRUPT_AFTER = {
    "p2pfl demo hospital": "round 1/20",
    "p2pfl demo": "round 1/40",
    "--out runs/lost": "0/9 runs",
    "--out runs/exact": "0/9 runs",
    "p2pfl sweep examples/algorithms/liars.toml": "0/720 runs",
}
# Commands that keep running in the background, and the output after which a reader continues with the page.
READY_AFTER = {
    "p2pfl start --standby": "standing by",
    "p2pfl start": "is listening in network",
    "p2pfl statistics": "waiting until",
    "p2pfl serve": "Press Ctrl-C to stop",
    "p2pfl relay": "no decryption key",
    "p2pfl page": "Press Ctrl-C to stop",
    "p2pfl network invite": "The code is valid for one attempt",
}
EXIT_STATUSES = {"p2pfl doctor": 1}  # reports that only the loopback interface is up
# Commands that run while peers are training. Any other command waits until the peers have finished.
CONCURRENT_COMMANDS = ("p2pfl start", "p2pfl peers", "p2pfl network", "p2pfl statistics")
ID_PLACEHOLDER = re.compile(r"\b(o22k|ju43kd7a)\b")  # replaced by the id of the newest request
CODE_PLACEHOLDER = "7-maple-violin"  # replaced by the code of the first machine's open invitation


@dataclass(frozen=True)
class Block:
    """A fenced code block of a page."""

    location: str  # the page, and the line of the opening fence
    language: str
    names: tuple[str, ...]  # machine names or a file name, given after the language
    text: str
    section: int


def read_blocks(page: str) -> list[Block]:
    blocks: list[Block] = []
    section, start, info = 0, 0, ""
    lines = (ROOT / page).read_text(encoding="utf-8").splitlines()
    for number, line in enumerate(lines):
        if start and line == "```":
            language, *names = info.split()
            text = "\n".join(lines[start:number])
            blocks.append(Block(f"{page}:{start}", language, tuple(names), text, section))
            start = 0
        elif not start and line.startswith("```"):
            start, info = number + 1, line.removeprefix("```")
        elif not start:
            section += line.startswith("#")
    return blocks


def shell_commands(block: Block) -> list[str]:
    """Return the commands of an `sh` block that are not skipped."""
    lines = [line.removeprefix(INSTALL_PREFIX) for line in block.text.replace("\\\n", "").splitlines()]
    return [line for line in lines if not any(part in line for part in SKIPPED)]


def is_runnable(block: Block) -> bool:
    if block.language == "sh":
        return bool(shell_commands(block))
    return block.language == "python" and not block.names


def shorten(text: str) -> str:
    """Reduce the settings of a command or program to `MAX_VALUES`."""
    if text.startswith("p2pfl start") and not re.search("--(rounds|resume|epsilon|join|standby)", text):
        text = text.replace("p2pfl start", f"p2pfl start --rounds {MAX_VALUES['rounds']}", 1)
    return re.sub(
        rf"\b({'|'.join(MAX_VALUES)})(\"?[ =:]+)(\d+)\b",
        lambda match: f"{match[1]}{match[2]}{min(int(match[3]), MAX_VALUES[match[1]])}",
        text,
    )


class SnippetRunner:
    """Runs snippets on simulated machines and tracks the commands that are still running."""

    def __init__(self, folder: Path, programs: Path, namespace: str, *, shortens: bool) -> None:
        self.folder = folder
        self.processes: list[LiveProcess] = []  # all that were started
        self._adapt = shorten if shortens else str
        self._section = ("", 0)
        self._path = f"{programs}:{os.environ['PATH']}"
        self._enter_namespace = ("ip", "netns", "exec", namespace)
        self._output_changed = threading.Condition()
        self._running: list[tuple[str, LiveProcess]] = []

    def run_blocks(self, blocks: Sequence[Block]) -> None:
        """Run the blocks of a page, after creating a network unless they do so themselves."""
        if not any("p2pfl network create" in block.text for block in blocks if block.language == "sh"):
            self.run_command("p2pfl network create home", "before the guide")
        for block in blocks:
            self.run_block(block)
        self.wait_for_peers(stop_others=True)

    def run_block(self, block: Block) -> None:
        """Run a block. After a heading, first wait for the peers of the previous section."""
        section = (block.location.partition(":")[0], block.section)
        if section != self._section:
            self.wait_for_peers()
        self._section = section
        if block.language == "toml":
            name = block.names[0] if block.names else "recipe.toml"
            (self.folder / name).write_text(block.text, encoding="utf-8")
        elif block.language == "python" and block.names:
            (self.folder / block.names[0]).write_text(block.text, encoding="utf-8")
        elif block.language == "python":
            program = f"{re.sub(r'[^a-z0-9]', '_', block.location)}.py"
            (self.folder / program).write_text(self._adapt(block.text), encoding="utf-8")
            self.run_command(f"python {program}", block.location)
        elif block.language == "sh":
            for number, machine in enumerate(block.names or ("",), start=1):
                for line in shell_commands(block):
                    command = re.sub(r"--part 1/(?=[3-9])", f"--part {number}/", line)
                    if block.names:
                        command = command.replace(f"{block.names[0]}.csv", f"{machine}.csv")
                        command = command.replace(f"--name {block.names[0]}", f"--name {machine}")
                    self.run_command(self._adapt(command), block.location, machine)

    def run_command(self, line: str, location: str, machine: str = "") -> None:
        """Start a command, and wait until it exits or is ready for the next step."""
        if not line.startswith(CONCURRENT_COMMANDS):
            self.wait_for_peers()
        home = self.folder / "homes" / (machine or "first")
        for key in (self.folder / "homes" / "first").glob("networks/*/key"):
            shutil.copy(key, self.folder / "key")
        if ID_PLACEHOLDER.search(line):
            requests = [*home.glob("requests/*.json"), *home.glob("proposals/*")]
            newest = max(requests, key=lambda path: path.stat().st_mtime)
            line = ID_PLACEHOLDER.sub(newest.stem[:8], line)
        if line.startswith("p2pfl start") and any(home.glob("networks/*/key")):  # the pages say to omit --join then
            line = line.replace(f"--join {CODE_PLACEHOLDER} ", "")
        if CODE_PLACEHOLDER in line:
            line = line.replace(CODE_PLACEHOLDER, self._invitation_code(location))
        child = subprocess.Popen(
            [*self._enter_namespace, "bash", "-ec", line],
            cwd=self.folder,
            env={**os.environ, "PATH": self._path, "P2PFL_HOME": str(home), "COLUMNS": "100"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        assert child.stdout is not None
        assert child.stderr is not None
        process = LiveProcess(f"{location}, {line}", child, child.stdout, child.stderr, self._output_changed)
        self._running.append((line, process))
        self.processes.append(process)
        ready_text = _lookup(READY_AFTER, line)
        interrupt_text = _lookup(INTERRUPT_AFTER, line)
        awaited = [text for text in (ready_text, interrupt_text) if text]
        with self._output_changed:
            is_done = self._output_changed.wait_for(
                lambda: process.ended or any(map(process.output_contains, awaited)), COMMAND_TIMEOUT_S
            )
        assert is_done, f"{process.name} timed out\n{process.output_tail()}"
        if not ready_text or process.ended:
            self._close(process, interrupt=bool(interrupt_text))
            self._running.remove((line, process))

    def _invitation_code(self, location: str) -> str:
        """Return the code of an open invitation, and create one if the page leaves that step to the reader."""
        invite = "p2pfl network invite"
        if not any(line.startswith(invite) and not process.ended for line, process in self._running):
            self.run_command(invite, location)
        output = next(process.out for line, process in reversed(self._running) if line.startswith(invite))
        return next(line.strip() for line in output if re.fullmatch(r" +\d+-[a-z]+-[a-z]+", line))

    def wait_for_peers(self, *, stop_others: bool = False) -> None:
        """Wait until peers that train together have finished. With `stop_others`, interrupt all other commands."""
        servers = ("p2pfl serve", "p2pfl relay", "p2pfl network", "p2pfl start --standby")
        peers = [
            process for line, process in self._running if not line.startswith(servers) and "--rounds 0" not in line
        ]
        for line, process in list(self._running):
            will_finish = process in peers and len(peers) > 1
            if will_finish or stop_others:
                self._close(process, interrupt=not will_finish)
                self._running.remove((line, process))

    def kill(self) -> None:
        for _, process in self._running:
            process.kill()

    def _close(self, process: LiveProcess, interrupt: bool) -> None:
        if interrupt and not process.ended:
            os.killpg(process.pid, signal.SIGINT)
            with self._output_changed:
                self._output_changed.wait_for(
                    lambda: process.ended or process.output_contains("Ctrl-C again"), TIMEOUT_S
                )
            if not process.ended:
                os.killpg(process.pid, signal.SIGINT)
        status = process.wait_for_exit(COMMAND_TIMEOUT_S)
        process.kill()  # closes its streams
        expected = _lookup(EXIT_STATUSES, process.name) or 0
        allowed = (expected, 130) if interrupt else (expected,)
        assert status in allowed, f"{process.name} exited with {status}\n{process.output_tail()}"
        assert not process.output_contains("Traceback"), f"{process.name}\n{process.output_tail()}"


def _lookup[T](table: Mapping[str, T], line: str) -> T | None:
    """Return the value of the first key that occurs in a command line."""
    return next((value for command, value in table.items() if command in line), None)


@contextmanager
def open_runner(folder: Path, *, shortens: bool = True) -> Iterator[SnippetRunner]:
    """Yield a runner in its own folder and network namespace. Processes that outlive it are killed."""
    for name in ("examples", "topologies"):
        (folder / name).symlink_to(ROOT / name)
    programs = folder / "bin"
    programs.mkdir()
    namespace = f"guide-{uuid.uuid4().hex[:8]}"
    with ExitStack() as stack:
        stack.enter_context(commands(programs))
        subprocess.run(["ip", "netns", "add", namespace], check=True)
        stack.callback(subprocess.run, ["ip", "netns", "del", namespace], check=True)
        subprocess.run(["ip", "-n", namespace, "link", "set", "lo", "up"], check=True)
        runner = SnippetRunner(folder, programs, namespace, shortens=shortens)
        stack.callback(runner.kill)
        stack.callback(_kill_namespace_processes, namespace)
        yield runner


def _kill_namespace_processes(namespace: str) -> None:
    listing = subprocess.run(["ip", "netns", "pids", namespace], check=True, capture_output=True, text=True)
    for pid in listing.stdout.split():
        with suppress(ProcessLookupError):  # the process has just exited
            os.kill(int(pid), signal.SIGKILL)
