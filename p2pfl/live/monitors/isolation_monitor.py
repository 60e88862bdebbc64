"""Probes peers that send no models and reports the findings. The detection logic is in `isolation`."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace

import msgspec

from p2pfl.errors import Unreachable
from p2pfl.events import IsolationChanged, PeerJoined, RoundFinished, RunEvent
from p2pfl.limits import MAX_MEMBERS
from p2pfl.live.access.config import ConnectionConfig
from p2pfl.live.access.credentials import NetworkAccess
from p2pfl.live.driver.driver import PeerDriver
from p2pfl.live.monitors.isolation import MIN_FAILED_ROUNDS, IsolationDetector, PeerStatus, PortStatus
from p2pfl.network.addresses.port_probe import probe_tcp_port
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.http.transport import fetch_status
from p2pfl.network.transport import Transport
from p2pfl.protocol.membership.table import display_names
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.types import PeerId

_STATUS_TIMEOUT_S = 2.5


class IsolationMonitor:
    """A monitor that warns the user when a neighbor's models do not arrive or this peer is isolated."""

    def __init__(
        self,
        connection: ConnectionConfig,
        access: NetworkAccess,
        driver: PeerDriver,
        core: Callable[[], PeerCore | None],
        transport: Transport,
    ) -> None:
        """Create the monitor. Reporting starts when `run` is called."""
        self._connection = connection
        self._access = access
        self._driver = driver
        self._core, self._transport = core, transport
        self._detector = IsolationDetector(connection.network)
        self._last_addresses: dict[PeerId, str] = {}  # address of each peer when it last connected
        self._wakeup = asyncio.Event()
        self._last_round: RoundFinished | None = None
        self._reported_isolated = False

    @property
    def isolated(self) -> bool:
        """Whether this peer has not averaged with any other peer for several rounds."""
        return self._detector.isolated

    @property
    def ends_isolated(self) -> bool:
        return self._detector.ends_isolated

    @property
    def mixed_rounds(self) -> int:
        """The number of rounds in which this peer averaged with another peer."""
        return self._detector.mixed_rounds

    def record_common_model(self) -> None:
        """Count a final model of several members as a round of averaging, if there has been no other."""
        self._detector.mixed_rounds = max(1, self.mixed_rounds)

    def is_undelivered(self, sent_bytes: int, ran_all_rounds: bool) -> bool:
        """Return whether no other peer downloaded this peer's models in the last rounds, or in any round.

        Args:
            sent_bytes: The model bytes sent in the entire run, including earlier starts.
            ran_all_rounds: Whether the peer trained from the first round to the last. A peer that joins late or is
                stopped can lose a few models without any fault.
        """
        min_offers = 1 if ran_all_rounds else MIN_FAILED_ROUNDS
        return self._detector.undelivered or (not sent_bytes and self._driver.reporter.traffic.offers >= min_offers)

    def observe(self, event: RunEvent) -> None:
        now = time.monotonic()
        self._detector.offers = self._driver.reporter.traffic.offers
        self._detector.observe(event, now)
        if isinstance(event, PeerJoined):
            self._last_addresses[event.other] = next(iter(self._driver.known_addresses(event.other)), "")
            if len(self._last_addresses) > MAX_MEMBERS:
                del self._last_addresses[next(iter(self._last_addresses))]
        elif isinstance(event, RoundFinished):
            self._last_round = event
            if self.isolated != self._reported_isolated or self._detector.has_messages(now):
                self._wakeup.set()

    async def run(self) -> None:
        """Probe peers whose models are missing and emit warnings about them, until canceled."""
        reporter = self._driver.reporter
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            if self._last_round is not None and self.isolated != self._reported_isolated:
                self._reported_isolated = self.isolated
                reporter.emit(
                    IsolationChanged(peer=self._access.peer, round=self._last_round.round, isolated=self.isolated)
                )
            initial = self._peer_statuses()
            targets = {p: initial[p].address for p in self._detector.peers_to_probe(time.monotonic()) if p in initial}
            targets = {peer: address for peer, address in targets.items() if address}
            ports = await asyncio.gather(*(self._probe(peer, address) for peer, address in targets.items()))
            statuses = self._peer_statuses()
            for (peer, address), port in zip(targets.items(), ports, strict=True):
                if peer in statuses:
                    statuses[peer] = replace(statuses[peer], address=address, port=port)
            for text in self._detector.pop_messages(statuses, time.monotonic()):
                reporter.warn(text)

    def _peer_statuses(self) -> dict[PeerId, PeerStatus]:
        """Return the membership state and connection status of every other known peer."""
        core = self._core()
        if core is None:
            return {}
        names = display_names(core.members)
        return {
            member.peer: PeerStatus(
                names[member.peer],
                member.state,
                core.is_connected(member.peer) or not core.needs_link(member.peer),
                next(iter(self._driver.known_addresses(member.peer)), self._last_addresses.get(member.peer, "")),
                transfer_timed_out=member.peer in self._driver.reporter.timed_out_peers,
                banned=member.peer in self._access.banned,
                has_finished=member.state == "member" and core.has_finished(member.peer),
            )
            for member in core.members
            if member.peer != self._access.peer
        }

    async def _probe(self, peer: PeerId, address: str) -> PortStatus:
        """Probe a peer's address and return the port status, or an empty string if a custom transport is used."""
        if not self._connection.uses_http:
            return ""
        return await probe_peer(peer, address, self._access.credentials, self._connection.interface)


class _StatusId(msgspec.Struct, frozen=True):
    id: str


async def probe_peer(
    peer: PeerId, address: str, credentials: TlsCredentials | None, interface: str | None
) -> PortStatus:
    """Probe a peer's last known address, and return whether the peer answers, hangs, has exited or is unreachable."""
    try:
        status = await fetch_status(address, _STATUS_TIMEOUT_S, credentials, interface)
        return "answers" if msgspec.json.decode(status, type=_StatusId).id == peer else "closed"
    except Unreachable as error:
        if error.refused:
            return "closed"
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return "closed"  # another program is now using the port
    tcp = await probe_tcp_port(address, interface)
    return "mute" if tcp == "open" else tcp
