"""Runs the owner nodes that serve this machine's published datasets, and tracks the connected members."""

import threading
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.errors import UsageError
from p2pfl.events import Listening, PeerGone, PeerJoined, RunEvent, Warned
from p2pfl.grid.owner_services import default_owner_name, owner_services
from p2pfl.live.monitors.lockout_monitor import LockoutDetector
from p2pfl.printable import printable
from p2pfl.storage.keys.identities import local_peer_ids, running_peers
from p2pfl.storage.keys.network_keys import networks
from p2pfl.storage.open_pages import list_open_pages
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.grid.node.session import Session

# Installs a system service that serves the datasets to a network, and returns the commands that manage the service.
ServiceInstaller: TypeAlias = Callable[[str], Mapping[str, str]]

_SERVICE_START_TIMEOUT_S = 60.0  # time allowed for a newly installed service to start


class ConnectedMemberTracker:
    """An event sink that tracks which members on other machines are connected to a data owner's node."""

    def __init__(self, network: str) -> None:
        self.network = network
        self.address = ""  # the node's address, once it is listening
        self.warning = ""  # the most recent warning
        self.is_banned = False
        self._connected: Mapping[PeerId, str] = {}
        self._lockout = LockoutDetector(network, ())

    def __call__(self, event: RunEvent) -> None:
        self._lockout.observe(event)
        self.is_banned = self._lockout.is_banned
        match event:
            case Listening(addresses=addresses):
                self.address = addresses[0]
            case PeerJoined(other=other, name=name) if other not in local_peer_ids(self.network).values():
                self._connected = {**self._connected, other: name}  # copied because other threads read it
            case PeerGone(other=other):
                self._connected = {peer: name for peer, name in self._connected.items() if peer != other}
            case Warned(text=text):
                self.warning = text

    @property
    def names(self) -> list[str]:
        """The sorted names of the currently connected members."""
        return sorted(map(printable, self._connected.values()))


class OwnerNodes:
    """The manager of the nodes that serve this machine's published datasets, with at most one node per network."""

    def __init__(
        self,
        context: ConsoleContext,
        member_tracker: ConnectedMemberTracker | None = None,
        install_service: ServiceInstaller | None = None,
    ) -> None:
        """Create the manager without starting any node.

        Args:
            member_tracker: The connection tracker of a node that this process already runs, as `p2pfl serve` does.
            install_service: Callback that installs a system service, so that the datasets stay available after this
                process exits.
        """
        self._context = context
        self._member_tracker = member_tracker
        self._service_installer = install_service
        self._service_installed_at: dict[str, float] = {}  # time at which each network's service was installed
        self._lock = threading.Lock()
        self._sessions: dict[str, tuple[Session, ConnectedMemberTracker]] = {}

    def state(self) -> list[dict[str, Any]]:
        """Return, for each network, whether and how this machine's datasets are being served.

        Returns:
            One dict per network, with these keys:

            - "network", "members": The network's name, and the names of the connected members.
            - "by": What runs the node: "page" for this console, "command" for the command of this process, "other" for
              another process, "service" for a system service that is starting, or "" if no node is running.
            - "page": The address of the other process's web page, if "by" is "other".
            - "address": The node's address, for members that cannot discover it automatically.
            - "trouble": The node's latest error or warning, or "".
            - "banned": Whether the members have banned this machine.
            - "keeps": Whether the node can be replaced with a system service by calling `install_service`.
        """
        return [self._network_state(network) for network in self._networks()]

    def start(self, network: str) -> None:
        """Start a node that serves the published datasets to a network, unless they are already being served.

        Raises:
            UsageError: If this machine has no key for the network, or another process is using the owner's identity.
            NetworkError: If the port is in use.
        """
        with self._lock:
            if network not in self._networks():
                raise UsageError(f"this machine has no key for network {network!r}. Join the network first.")
            if self._network_state(network)["by"]:
                return
            name = default_owner_name()
            if any(peer.name == name for peer in running_peers(network)):
                raise UsageError(
                    f"another p2pfl process is running as {name!r} in network {network!r}. If it is p2pfl serve, your "
                    "data is already available to members. Otherwise, stop that process and try again."
                )
            from p2pfl.grid.node.node import GridNode
            from p2pfl.grid.node.session import Session

            member_tracker = ConnectedMemberTracker(network)
            node = GridNode(
                name,
                network=network,
                interface=self._context.interface,
                peers=self._context.peers,
                sinks=(member_tracker,),
            )
            self._sessions[network] = Session(node, owner_services()), member_tracker

    def start_if_single_network(self) -> None:
        """Start an owner node if this machine belongs to exactly one network. Raises the same errors as `start`."""
        names = self._networks()
        if len(names) == 1:
            self.start(names[0])

    def stop(self, network: str) -> None:
        """Stop the owner node for a network, if this console started it."""
        with self._lock:
            if started := self._sessions.pop(network, None):
                started[0].close()

    def install_service(self, network: str) -> Mapping[str, str]:
        """Replace the console's node for a network with a system service, and return the commands that manage it.

        Raises:
            UsageError: If the service cannot be installed. The console's node then continues to serve the datasets.
        """
        if self._service_installer is None:
            raise UsageError("this page cannot install a system service. Run p2pfl page and use that page instead.")
        self.stop(network)  # the node and the service use the same identity
        try:
            commands = self._service_installer(network)
        except UsageError:
            self.start(network)
            raise
        self._service_installed_at[network] = time.monotonic()
        return commands

    def close(self) -> None:
        """Stop all owner nodes that this console started."""
        for network in [*self._sessions]:
            self.stop(network)

    def _networks(self) -> list[str]:
        """Return the name of the console's configured network or, if there is none, of all joined networks."""
        return [ring.name for ring in networks()] if self._context.network is None else [self._context.network]

    def _network_state(self, network: str) -> dict[str, Any]:
        """Return the state of the owner's node in a network as JSON values.

        The key "by" names what runs the node: the "command" that opened this page, this "page", an "other" page, a
        "service" that has just been installed, or nothing ("").
        """
        served_by = ""
        page = ""
        error_message = ""
        member_tracker: ConnectedMemberTracker | None = None
        if self._member_tracker is not None and self._member_tracker.network == network:
            served_by = "command"
            member_tracker = self._member_tracker
        elif started := self._sessions.get(network):
            session, session_tracker = started
            if session.failure is None:
                served_by = "page"
                member_tracker = session_tracker
            else:
                error_message = str(session.failure)
        if not served_by and (other_page := _other_owner_page_address(network)):
            served_by, page = "other", other_page
        installed_at = self._service_installed_at.get(network)
        if not served_by and installed_at is not None and time.monotonic() < installed_at + _SERVICE_START_TIMEOUT_S:
            served_by = "service"

        return {
            "network": network,
            "by": served_by,
            "members": member_tracker.names if member_tracker is not None else [],
            "page": page,
            "banned": member_tracker is not None and member_tracker.is_banned,
            "keeps": served_by == "page" and self._service_installer is not None,
            "address": member_tracker.address if member_tracker is not None else "",
            "trouble": printable(error_message or (member_tracker.warning if member_tracker is not None else "")),
        }


def _other_owner_page_address(network: str) -> str:
    """Return the page address of another process that serves this machine's datasets to a network, or ""."""
    return next(
        (page.address for page in list_open_pages() if page.kind == "owner" and page.network == network[:60]), ""
    )
