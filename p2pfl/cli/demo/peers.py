"""Launches the peers of a demo as local processes, and monitors them until they exit."""

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from p2pfl.cli.demo.page import DemoPage
from p2pfl.cli.output.live_table import LiveTable
from p2pfl.errors import UsageError
from p2pfl.events import NOT_ENCRYPTED, Listening, PeerJoined, RunEvent, Sink, Started, Warned
from p2pfl.printable import without_period

if TYPE_CHECKING:
    from p2pfl.live.processes.pool import ChildResult, PeerProcessPool, PeerSpec

_STOPPING_MESSAGE = "stopping: each peer is saving its model (press Ctrl-C again to quit immediately)"
_MDNS_TIMEOUT_S = 5.0  # if mDNS finds no peer in this time, the peers are sent the first peer's address


class DemoPeers:
    """Launches and monitors the peer processes of a demo.

    Attributes:
        failed_peers: Names of the peers whose process failed.
        partition: Number of samples per label that each peer reported, keyed by peer name.
        is_training: Whether the first round has started.
        stopped: Whether training was stopped, by the user or by an error that affects all peers.
        failure: The last message of the peer whose error stopped training, or None.
    """

    def __init__(
        self,
        processes: "PeerProcessPool",
        specs: "Sequence[PeerSpec]",
        page: DemoPage,
        sinks: Sequence[Sink],
        shared_processes: int = 0,
    ) -> None:
        """Store the configuration without starting any process.

        Args:
            sinks: Callbacks that receive the events of all peers.
            shared_processes: Number of processes that the peers share. With 0, each peer has its own process and
                discovers the others by mDNS.
        """
        self._page = page
        self._processes = processes
        self._specs = specs
        self._sinks = sinks
        self._shared_processes = shared_processes
        self._listening: dict[int, tuple[str, ...]] = {}  # listening addresses by process number
        self._found_by_mdns = False
        self.failed_peers: set[str] = set()
        self.results: dict[str, ChildResult] = {}  # the test results of the final models
        self.partition: dict[str, dict[str, int]] = {}
        self.is_training = False
        self.stopped = False
        self.failure: ChildResult | None = None

    def run(self, watch: LiveTable) -> None:
        """Launch all peers and display their progress until the last one exits.

        Raises:
            UsageError: A peer failed before the first round.
        """
        from p2pfl.runtime.signals import handle_interrupts

        with handle_interrupts(self._request_stop, watch.print_message, _STOPPING_MESSAGE):
            self._run(watch)

    def _request_stop(self) -> bool:
        """Request a graceful shutdown if training has started, and return whether it was requested."""
        self.stopped = self.is_training
        return self.is_training

    def _run(self, watch: LiveTable) -> None:
        from p2pfl.live.processes.pool import ChildResult, LabelCounts, PulseReply

        numbers = self._processes.launch_all(self._specs, self._shared_processes)
        names = {number: spec.name for number, spec in zip(numbers, self._specs, strict=True)}
        introduce_at: float | None = None
        introduced = len(names) < 2
        is_stopping = False
        while self._processes.has_children:
            if self.stopped and not is_stopping:
                is_stopping = True
                self._processes.stop()
            for number, message in self._processes.poll_messages(0.1):
                match message:
                    case ChildResult():
                        self._handle_exit(names[number], message, watch)
                    case LabelCounts(counts=counts):
                        self.partition[names[number]] = counts
                        self._page.show_partition(names[number], counts)
                    case PulseReply():
                        pass  # a demo does not request heartbeats
                    case _:
                        self._handle_event(number, names[number], message, watch)
            if introduce_at is None and len(self._listening) == len(names):
                introduce_at = time.monotonic() + (0.0 if self._shared_processes else _MDNS_TIMEOUT_S)
            if (
                not introduced
                and not self._found_by_mdns
                and introduce_at is not None
                and time.monotonic() > introduce_at
            ):
                introduced = True
                if not self._shared_processes:
                    problem = f"no peer was found by mDNS within {_MDNS_TIMEOUT_S:g} s"
                    watch.print_message(f"{problem}. Connecting the peers by address instead.")
                self._introduce_peers()
            watch.refresh()

    def _handle_exit(self, name: str, message: "ChildResult", watch: LiveTable) -> None:
        self.results[name] = message
        if not message.error:
            return
        self.failed_peers.add(name)
        watch.set_state(name, "died")
        self._page.show_peer_failure(name, message.error)
        if message.kind != "died" and self.is_training:  # stop gracefully so that the others save their models
            self.failure = self.failure or message
            self.stopped = True
            return
        if message.kind != "died":
            raise UsageError(message.error)
        if not self.is_training:  # the first round needs all peers, but later rounds do not
            raise UsageError(f"{name}: {message.error}")
        watch.print_message(f"{name}: {without_period(message.error)}. The other peers continue.")

    def _handle_event(self, number: int, name: str, event: RunEvent, watch: LiveTable) -> None:
        self._page.handle_event(event)
        for sink in self._sinks:
            sink(event)
        if not (isinstance(event, Warned) and event.reason == NOT_ENCRYPTED):  # the demo prints this warning once
            watch.handle_event(name, event)
        match event:
            case PeerJoined():
                self._found_by_mdns = True
            case Started():
                self.is_training = True
            case Listening(addresses=addresses):
                self._listening[number] = addresses
            case _:
                pass

    def _introduce_peers(self) -> None:
        """Send the first peer's address to all other peers, which learn the remaining addresses from it."""
        first, *others = self._listening
        for number in others:
            self._processes.send_command(number, "peer", self._listening[first][0])
