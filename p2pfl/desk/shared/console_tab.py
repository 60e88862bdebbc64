"""Defines the protocol of a console tab, and the network settings and connections that all tabs share."""

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

if TYPE_CHECKING:
    from p2pfl.grid.client import Network

TabAction: TypeAlias = Callable[[Mapping[str, Any]], Mapping[str, Any]]


class ConsoleTab(Protocol):
    """The backend of one console tab, which a module in `desk/web/` displays.

    Tabs are created when a browser first opens the console.

    Attributes:
        actions: The tab's actions by name. Each action takes and returns a JSON object, runs in its own thread, and may
            take as long as a user is willing to wait. On failure, it raises a `P2pflError` whose message includes the
            fix and is shown on the page.
    """

    @property
    def actions(self) -> Mapping[str, TabAction]: ...

    def state(self) -> Mapping[str, Any]:
        """Return the tab's state as JSON values. Called once per second while a browser shows the console."""
        ...

    def close(self) -> None:
        """Stop all threads, processes and connections that the tab has started."""
        ...


@dataclass
class ConsoleContext:
    """The network settings and the open connections that all console tabs share.

    Attributes:
        network: The name of the network, or None to use the only network that this machine has a key for.
        interface: The name or address of the network interface, or None for all interfaces.
        peers: The addresses of members to connect to directly, in case mDNS does not discover them.
        in_use_checks: One callback per tab that uses the connections, which returns whether the tab currently needs
            them.
    """

    network: str | None = None
    interface: str | None = None
    peers: tuple[str, ...] = ()
    in_use_checks: list[Callable[[], bool]] = field(default_factory=list, repr=False)
    _sessions: "dict[tuple[str | None, str | None], Network]" = field(default_factory=dict, repr=False)
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def session(self, network: str | None = None, name: str | None = None) -> "Network":
        """Return the scientist's connection to a network, connecting on first use.

        Args:
            name: The scientist name to connect as. Following a training run requires the name that proposed it.

        Raises:
            UsageError: If this machine has no key for the network, or another process is using the name.
        """
        from p2pfl.grid.client import connect
        from p2pfl.storage.keys.network_keys import default_network

        # Resolve the default network's name, so that the same scientist does not connect to that network twice.
        network_name = network or self.network or default_network()
        with self._lock:
            for key, session in list(self._sessions.items()):
                if session.failure is not None:  # for example, if this machine was banned and then invited again
                    del self._sessions[key]
                elif key[0] == network_name and name in (None, session.node.name):
                    return session
            new_session = connect(network_name, name=name, interface=self.interface, peers=self.peers)
            self._sessions[network_name, name] = new_session
            return new_session

    def close_if_idle(self) -> None:
        """Close all connections if no tab needs them, so that other processes can use the scientist's identity."""
        if not any(is_in_use() for is_in_use in self.in_use_checks):
            self.close()

    def close(self) -> None:
        """Close all network connections of the console."""
        with self._lock:
            while self._sessions:
                self._sessions.popitem()[1].close()
