"""Manages the peer processes of a soak test: starts, kills and pauses them, and samples their resource usage."""

import mmap
import os
import shutil
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal

from p2pfl.bench.chaos.descriptors import count_descriptors
from p2pfl.bench.chaos.guarantees import GuaranteeChecker, ProcessRecord, ResourceSnapshot
from p2pfl.bench.chaos.hosts import Host
from p2pfl.bench.chaos.model import DATA, PACED_MODEL
from p2pfl.events import Listening, RunEvent, Sink
from p2pfl.live.processes.pool import ChildResult, PeerProcessPool, PeerSpec, PulseReply, enter_namespace
from p2pfl.storage.run_layout import CHECKPOINTS_DIR
from p2pfl.trust.network_key import NetworkKey
from p2pfl.types import Setting


class Swarm:
    """The peer processes of a soak test, addressed by position. Each position has one process at a time."""

    def __init__(
        self,
        processes: PeerProcessPool,
        checker: GuaranteeChecker,
        key: NetworkKey,
        settings: Mapping[str, Setting],
        folder: Path | None,
        hosts: Sequence[Host] = (),
        sink: Sink | None = None,
        opener: int | None = None,
    ) -> None:
        """Create the swarm without starting any process.

        Args:
            folder: Parent of the peers' output folders. If None, the peers write no files.
            hosts: Emulated host of each peer. If empty, all peers use the loopback interface.
            sink: Callback that receives the events of all peers.
            opener: Position of the peer that holds the run, if any.
        """
        self.processes = processes
        self.checker = checker
        self.key = key
        self.hosts = tuple(hosts)
        self._settings = dict(settings)
        self._folder = folder
        self._opener = opener
        self._sink = sink or (lambda event: None)
        self._start_time = time.monotonic()
        self._records: dict[int, ProcessRecord] = {}  # process records by task ID
        self._task_ids: dict[int, int] = {}  # task ID of the current process at each position
        self._copies: dict[int, Counter[str]] = {}  # evidence counters of duplicate peers, by task ID
        self._folders = [folder / name if folder is not None else None for name in checker.names]
        self._addresses: dict[int, tuple[str, ...]] = {}
        self._task_counts: dict[int, int] = {}
        self._sampled_s = 0.0

    @property
    def now_s(self) -> float:
        """The number of seconds since the swarm was created."""
        return time.monotonic() - self._start_time

    # Controlling the peers

    def launch(self, position: int, *, newcomer: bool = False) -> None:
        """Start a peer from its latest checkpoint, if any, or with a new identity if `newcomer` is set."""
        names = self.checker.names
        if newcomer:
            process_count = len(self.checker.process_history[position])
            if self._folder is not None:
                self._folders[position] = self._folder / f"{names[position]}-{process_count + 1}"
        process = self.checker.record_start(position, self.now_s)
        task_id = self.processes.launch(self._peer_spec(position, self._folders[position], position))
        self._records[task_id] = process
        self._task_ids[position] = task_id

    def _peer_spec(self, position: int, folder: Path | None, host: int) -> PeerSpec:
        """Return the launch settings of the peer at `position`, to run on the host with index `host`."""
        names = self.checker.names
        return PeerSpec(
            name=names[position],
            seat=str(position),
            network=self.key.name,
            key=self.key.token,
            identity=str(folder / "identity.json") if folder is not None else None,
            data=DATA,
            part=(position + 1, len(names)),
            settings=self._settings,
            own_model=PACED_MODEL,
            out=str(folder) if folder is not None else None,
            resume=folder is not None and any(folder.glob("checkpoints/*")),
            hold=position == self._opener,
            namespace=self.hosts[host].namespace if self.hosts else None,
            interface="eth0" if self.hosts else "127.0.0.1",
        )

    def run_duplicate(self, position: int, host: int, seconds: float, evidence: Counter[str]) -> Generator[None]:
        """Run a copy of a peer, with the same identity and checkpoints, on another host for `seconds` seconds.

        Args:
            evidence: Counter to update when the copy reports the duplicate identity.
        """
        original = self._folders[position]
        assert original is not None  # requires a swarm with an output folder
        folder = original.with_name(f"{original.name}-copy-{int(self.now_s)}")
        # a temporary file may be renamed during the copy; the other files are still copied
        with suppress(shutil.Error):
            shutil.copytree(original, folder)
        task_id = self.processes.launch(self._peer_spec(position, folder, host))
        self._copies[task_id] = evidence
        until_s = self.now_s + seconds
        try:
            while self.now_s < until_s:
                yield
        finally:
            self.processes.send_command(task_id, "stop")

    def pid(self, position: int) -> int | None:
        """Return the process ID of a peer, or None if its process has exited."""
        task_id = self._task_ids[position]
        return self.processes.pid(task_id) if self.checker.current_process(position).ended_s is None else None

    def signal(self, position: int, signal_number: signal.Signals) -> None:
        pid = self.pid(position)
        if pid is not None:
            with suppress(ProcessLookupError):
                os.kill(pid, signal_number)

    def kill(self, position: int) -> None:
        """Kill a peer's process with SIGKILL."""
        self.checker.current_process(position).is_exit_expected = True
        self.signal(position, signal.SIGKILL)

    def leave(self, position: int) -> None:
        """Ask a peer to leave the network and shut down cleanly."""
        self.checker.current_process(position).is_exit_expected = True
        self.processes.send_command(self._task_ids[position], "stop")

    def give_order(self, order: Literal["start", "end"]) -> None:
        """Make the opener start or end the run. The order is lost if that peer has not opened the run yet."""
        assert self._opener is not None
        self.processes.send_command(self._task_ids[self._opener], order)

    def call(self, position: int, function: str) -> None:
        """Make a peer's process call a function, which is specified as `package.module:function`."""
        self.processes.send_command(self._task_ids[position], "call", function)

    def limit_file_size(self, position: int, max_bytes: int | None) -> None:
        """Limit the size of the files that a peer may write, or remove the limit if `max_bytes` is None."""
        pid = self.pid(position)
        if pid is None or sys.platform != "linux":
            return
        import resource

        with suppress(ProcessLookupError):
            _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard if max_bytes is None else max_bytes, hard))

    def add_address(self, position: int, address: str) -> None:
        """Give a peer a new address to connect to."""
        self.processes.send_command(self._task_ids[position], "peer", address)

    def is_paused(self, position: int) -> bool:
        """Return whether a peer's process is paused by SIGSTOP."""
        pid = self.pid(position)
        try:
            return pid is not None and Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
        except OSError:
            return False

    def checkpoint_folder(self, position: int) -> Path:
        folder = self._folders[position]
        assert folder is not None  # requires a swarm with an output folder
        return folder / CHECKPOINTS_DIR

    def address(self, position: int) -> tuple[str, int] | None:
        """Return the host and port on which a peer listens, or None if it is not listening yet."""
        addresses = self._addresses.get(position)
        if not addresses:
            return None
        host, _, port = addresses[0].rpartition(":")
        return self.hosts[position].address if self.hosts else host.strip("[]"), int(port)

    def socket(self, position: int) -> socket.socket:
        """Create a TCP socket on the host of the peer at position `position`. The caller must close the socket."""
        if not self.hosts:
            return socket.socket()
        sockets: list[socket.socket] = []

        def create() -> None:  # entering a namespace only affects the calling thread
            enter_namespace(self.hosts[position].namespace)
            sockets.append(socket.socket())

        thread = threading.Thread(target=create)
        thread.start()
        thread.join()
        return sockets[0]

    # Monitoring the peers

    def poll_events(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for messages from the peer processes and pass them to the guarantee checker."""
        for task_id, message in self.processes.poll_messages(timeout_s):
            if task_id in self._copies:
                self._copies[task_id]["told"] += "identity" in (
                    getattr(message, "error", "") or getattr(message, "text", "")
                )
                continue
            process, now_s = self._records[task_id], self.now_s
            if isinstance(message, ChildResult):
                self.checker.record_exit(process, now_s, message.error)
            elif isinstance(message, PulseReply):
                self._task_counts[task_id] = message.tasks
            elif isinstance(message, RunEvent):
                if isinstance(message, Listening):
                    self._addresses[process.position] = message.addresses
                self._sink(message)
                self.checker.handle_event(process, message, now_s)

    def sample_resources(self, every_s: float = 2.0) -> None:
        """Record the memory use, file descriptors and tasks of each peer, at most once every `every_s` seconds."""
        if self.now_s - self._sampled_s < every_s:
            return
        self._sampled_s = self.now_s
        descriptors = count_descriptors(filter(None, map(self.pid, self._task_ids)))
        for position, task_id in self._task_ids.items():
            pid, process = self.pid(position), self.checker.current_process(position)
            if pid is None or pid not in descriptors or process.rounds == 0 or self.is_paused(position):
                continue
            try:
                memory_mb = int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * mmap.PAGESIZE / 1e6
            except OSError:
                continue
            if task_id in self._task_counts:
                process.snapshots.append(
                    ResourceSnapshot(self.now_s, memory_mb, descriptors[pid].others, self._task_counts[task_id])
                )
            self.processes.send_command(task_id, "pulse")

    @property
    def running_positions(self) -> list[int]:
        """The positions of the peers whose process is running."""
        return [position for position in self._task_ids if self.checker.current_process(position).ended_s is None]
