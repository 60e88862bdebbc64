"""Reports what a peer waits for once it makes no progress, and why discovered peers cannot be reached."""

import asyncio
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache

from p2pfl.events import Sink, Told, Warned
from p2pfl.live.access.config import ConnectionConfig
from p2pfl.live.access.credentials import NetworkAccess
from p2pfl.live.probes.findings import MACOS_PERMISSION_FIX, Finding
from p2pfl.live.probes.reachability import check_reachability, probe_peers
from p2pfl.network.discovery.candidates import PeerCandidate
from p2pfl.network.paths.dialing import MAX_ADDRESSES
from p2pfl.printable import format_names, without_period
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.peer.waits import Wait
from p2pfl.types import PeerId

_POLL_INTERVAL_S = 1.0
_SILENT_POLLS = 15  # polls without progress before a report; unlike a clock, they stop while the process is suspended
_MIN_REPEAT_S = 60.0  # pause before the same text is reported again, which doubles each time
_MAX_REPEAT_S = 1800.0
_MAX_REMEMBERED = 256
_MAX_PROBED = 16  # anyone on the LAN can announce peers
_MAX_SHOWN = 3


@dataclass(frozen=True)
class UnconnectedPeers:
    """The discovered peers to which this peer should have a link, but has none."""

    connection: ConnectionConfig
    access: NetworkAccess
    core: PeerCore
    discovered: Callable[[], Sequence[PeerCandidate]]

    def candidates(self) -> list[PeerCandidate]:
        settled = {member.peer for member in self.core.members if not self._lacks_link(member)}
        ignored = {name for peer in settled | self.core.bridged_peers for name in (peer, *self.access.aliases(peer))}
        return [candidate for candidate in self.discovered() if candidate.addresses and candidate.peer not in ignored]

    def _lacks_link(self, member: MemberRecord) -> bool:
        if member.peer == self.access.peer or self.core.is_connected(member.peer):
            return False
        return member.state in ("dead", "left") or self.core.needs_link(member.peer)  # it may have been restarted

    async def diagnose(self) -> list[Finding]:
        """Probe the peers as `p2pfl doctor` does, and return the problems of those that still have no link."""
        if not self.connection.uses_http:
            return []
        targets = [
            (address, candidate.peer, candidate.network)
            for candidate in self.candidates()[:_MAX_PROBED]
            for address in candidate.addresses[:MAX_ADDRESSES]
        ]
        credentials = [] if self.access.credentials is None else [self.access.credentials]
        results = await probe_peers(targets, credentials, self.connection.interface)
        unconnected = {candidate.peer for candidate in self.candidates()}
        findings = check_reachability([result for result in results if result.peer in unconnected], self.access.tags)
        return [finding for finding in findings if finding.level == "problem"]


@dataclass
class _Repetition:
    """When one text may be reported again."""

    due_at: float = float("-inf")
    pause_s: float = _MIN_REPEAT_S


class WaitMonitor:
    """A monitor that explains every long wait of a peer, in any state."""

    def __init__(
        self, me: PeerId, current_wait: Callable[[], Wait | None], unconnected: UnconnectedPeers, emit: Sink
    ) -> None:
        """Create the monitor. Reporting starts when `run` is called."""
        self._me = me
        self._current_wait = current_wait
        self._unconnected = unconnected
        self._emit = emit
        self._repetition_of = lru_cache(_MAX_REMEMBERED)(lambda text: _Repetition())
        self._warn_once = lru_cache(_MAX_REMEMBERED)(lambda text: emit(Warned(peer=me, text=text)))

    async def run(self) -> None:
        """Report waits until canceled."""
        previous: Wait | None = None
        idle_polls = 0
        while True:
            wait = self._current_wait()
            if wait is None or previous is None or (wait.state, wait.round) != (previous.state, previous.round):
                idle_polls = 0
            elif idle_polls >= _SILENT_POLLS:
                await self._report(wait)
                idle_polls = 0
            previous = wait
            await asyncio.sleep(_POLL_INTERVAL_S)
            idle_polls += 1

    async def _report(self, wait: Wait) -> None:
        text = wait.text
        if addresses := sorted(candidate.addresses[0] for candidate in self._unconnected.candidates()):
            text += f" Discovered, but not connected: {format_names(addresses, _MAX_SHOWN)}."
        if sys.platform == "darwin" and len(self._unconnected.core.members) <= 1:
            text += f" Also, {MACOS_PERMISSION_FIX}."
        now = asyncio.get_running_loop().time()
        repetition = self._repetition_of(text)
        if now < repetition.due_at:
            return
        repetition.due_at = now + repetition.pause_s
        repetition.pause_s = min(2 * repetition.pause_s, _MAX_REPEAT_S)
        text = text if wait.round is None else f"round {wait.round + 1}: {text}"
        self._emit(Told(peer=self._me, text=text, is_waiting=True))
        for finding in (await self._unconnected.diagnose())[:_MAX_SHOWN]:
            cause, fix = without_period(finding.text), without_period(finding.mend)
            self._warn_once(f"cannot connect to {finding.place}: {cause}. To fix this: {fix}.")
