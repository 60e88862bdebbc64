"""Detects and reports that other members reject this peer because of a key change or a ban.

A rejection is not proof. The peer at a member's address may now belong to another network, and a member may falsely
claim a ban. A rejection therefore only counts while no other peer is connected. It only ends a run if all participants
report the ban. A ban includes the other peers of this machine, so their connections do not contradict it.
"""

import asyncio
from collections.abc import Callable, Iterable

from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.events import PeerGone, PeerJoined, Refusal, RunEvent, Started
from p2pfl.storage.keys.identities import local_peer_ids
from p2pfl.storage.keys.network_keys import other_networks_hint
from p2pfl.types import PeerId

LOCKOUT_DELAY_S = 3.0  # delay before reporting a lockout, which gives other members time to accept this peer


class LockoutDetector:
    """A detector that infers from a run's events whether the other members have locked this peer out.

    Args:
        network: The name of the network.
        addresses: The addresses of members in earlier runs.
        is_relevant: Returns whether this peer has or wants a link to a member. Other members never get to reject it.
    """

    def __init__(self, network: str, addresses: Iterable[str], is_relevant: Callable[[PeerId], bool] = bool) -> None:
        self._is_relevant = is_relevant
        self._network = network
        self._addresses = frozenset(addresses)
        self._connected: set[PeerId] = set()
        self._banned_by: set[PeerId] = set()
        self._has_key_mismatch = False
        self._has_started = False
        self._reported: set[str] = set()

    def observe(self, event: RunEvent) -> bool:
        """Process an event, and return whether `is_banned_by_all` and `pop_warning` should be checked after a delay."""
        match event:
            case PeerJoined(other=other):
                self._connected.add(other)
                self._banned_by.discard(other)
                self._has_key_mismatch = False
            case PeerGone(other=other):
                self._connected.discard(other)
                return bool(self.message)
            case Started():
                self._has_started = True
            case Refusal(reason="other key", other=other, remote=remote):
                # A peer that was dialed by id was a member. A peer that was dialed at a known address may have been
                # one.
                was_member = bool(other) or not self._addresses.isdisjoint(remote.split(", "))
                self._has_key_mismatch |= was_member
                return was_member
            case Refusal(reason="banned there", other=other):
                self._banned_by.add(other)
                self._connected.discard(other)
                return True
            case _:
                pass
        return False

    @property
    def is_banned(self) -> bool:
        """Whether a member has reported a ban of this peer, and no peer of another machine is connected."""
        if not self._banned_by:
            return False
        try:
            local_peers = set(local_peer_ids(self._network).values())
        except UsageError:  # the commands that need the damaged file report it
            local_peers = set()
        return not any(map(self._is_relevant, self._connected - local_peers))

    @property
    def is_banned_by_all(self) -> bool:
        """Whether the run must end because it has started and all other participants have banned this peer."""
        return self._has_started and self.is_banned

    @property
    def message(self) -> str:
        """The message that explains the lockout. Empty if another peer is connected or no member rejected this peer."""
        if self.is_banned:
            return f"this peer was banned from network {self._network!r} by one of its members"
        if any(map(self._is_relevant, self._connected)):
            return ""
        if self._has_key_mismatch:
            return (
                f"former members of network {self._network!r} now use another key. The key was probably "
                "changed while this machine was offline, or this peer was banned. Run  "
                f"{command_line('network token', self._network)}  on a member's machine, then enter that token into  "
                f"p2pfl network join --replace -  on this machine.{other_networks_hint(self._network)}"
            )
        return ""

    def pop_warning(self) -> str:
        """Return the lockout message, or an empty string if already reported."""
        text = self.message
        if text in self._reported:
            return ""
        self._reported.add(text)
        return text


class LockoutMonitor:
    """A monitor that warns or stops the run if other members still reject this peer after a grace period.

    Attributes:
        banned: Whether the run was stopped because all other participants banned this peer.
    """

    def __init__(self, detector: LockoutDetector, stop: Callable[[], None], warn: Callable[[str], None]) -> None:
        self._detector = detector
        self._stop = stop
        self._warn = warn
        self._timer: asyncio.TimerHandle | None = None
        self.banned = False

    @property
    def message(self) -> str:
        """The message that explains the lockout, or an empty string. See `LockoutDetector.message`."""
        return self._detector.message

    def observe(self, event: RunEvent) -> None:
        """Process an event on the event loop, and schedule a delayed check if it indicates a lockout."""
        if self._detector.observe(event) and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LOCKOUT_DELAY_S, self._check_lockout)

    def close(self) -> None:
        """Cancel the pending lockout check at the end of the run."""
        if self._timer is not None:
            self._timer.cancel()

    def _check_lockout(self) -> None:
        self._timer = None
        if self._detector.is_banned_by_all:
            self.banned = True
            self._stop()
        elif text := self._detector.pop_warning():
            self._warn(text)
