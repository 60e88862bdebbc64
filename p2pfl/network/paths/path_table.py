"""Tracks the links of an encrypted transport, and answers how each peer can be reached."""

from p2pfl.network.paths.reachability import Reachability, summarize_reachability
from p2pfl.network.paths.signal_link import LinkPath, SignalLink
from p2pfl.types import PeerId

_MAX_FORWARDERS_LISTED = 4
_MAX_REMEMBERED_PEERS = 4096


class PathTable:
    """The open links of a transport, and the last known path to each disconnected peer. It performs no I/O."""

    def __init__(self) -> None:
        self._links: dict[PeerId, list[SignalLink]] = {}  # oldest first
        self._last_paths: dict[PeerId, LinkPath] = {}  # of peers whose control link has closed
        self._entry_addresses: dict[PeerId, str] = {}  # see `lost_entry_addresses`

    def _add(self, link: SignalLink) -> None:
        if link.is_control and link.address:  # a restarted member may have a new identity
            self._entry_addresses = {peer: old for peer, old in self._entry_addresses.items() if old != link.address}
        self._links.setdefault(link.peer, []).append(link)

    def _remove(self, link: SignalLink) -> None:
        if link.is_control:
            remember(self._last_paths, link.peer, link.path)
            if link.address and (link.probed_address == "" or (link.probed_address and not link.is_on_lan)):
                remember(self._entry_addresses, link.peer, link.address)
        self._links[link.peer].remove(link)
        if not self._links[link.peer]:
            del self._links[link.peer]

    def path_to(self, peer: PeerId) -> LinkPath | None:
        """Return how a peer is connected, or was last connected. None if it has never been."""
        link = self._control_link(peer)
        return link.path if link is not None else self._last_paths.get(peer)

    def needs_indirect(self, peer: PeerId) -> bool:
        """Return whether connections to a peer must be called back or forwarded, since no dial is known to work."""
        link = self._control_link(peer)
        if link is None:
            return peer in self._last_paths and self._last_paths[peer].kind == "forwarded"
        return link.is_forwarded or (link.has_signals and not link.dialable_address)

    def has_direct_link(self, peer: PeerId) -> bool:
        link = self._control_link(peer)
        return link is not None and not link.is_forwarded

    def download_address(self, peer: PeerId) -> str:
        """Return the address for downloads from a connected peer, at which it has answered, or ""."""
        link = self._control_link(peer)
        return link.download_address if link is not None else ""

    def fall_back(self, peer: PeerId, address: str = "") -> None:
        """Replace the download address of a peer after it has failed, by default with that of the control link."""
        link = self._control_link(peer)
        if link is not None and link.chosen_address != address:
            link.chosen_address = address
            link.download_failed.set()

    def forwarded_peers(self) -> dict[PeerId, tuple[str, ...]]:
        """Return the peers that are connected only through a forwarder, with the addresses that they have reported."""
        links = filter(None, map(self._control_link, self._links))
        return {link.peer: link.greeting.addresses for link in links if link.is_forwarded and link.greeting is not None}

    def lost_entry_addresses(self) -> list[str]:
        """Return where this peer had dialed members that are now disconnected and may be unable to dial it."""
        return [address for peer, address in self._entry_addresses.items() if self._control_link(peer) is None]

    def forget_entry(self, peer: PeerId) -> None:
        """Remove a member from `lost_entry_addresses`, because its link was closed by agreement."""
        self._entry_addresses.pop(peer, None)

    def entry_forwarders(self) -> set[PeerId]:
        """Return the forwarding members that this peer has dialed, and that cannot dial it."""
        links = (link for link in self._all_links() if link.is_control and link.offers_forwarding)
        return {link.peer for link in links if link.address and link.probed_address == ""}

    def forwarders_in_use(self) -> set[PeerId]:
        """Return the members that forward one of this peer's links, or a connection that this peer has opened."""
        links = self._all_links()
        with_streams = {link.peer for link in links if any(sock.fileno() >= 0 for sock in link.forwarded_sockets)}
        return with_streams | {link.forwarder for link in links if link.forwarder}

    @property
    def reachability(self) -> Reachability:
        """What other members report about this peer's address, and whether they can dial it."""
        return summarize_reachability(self._all_links())

    @property
    def has_forwarders(self) -> bool:
        return any(link.offers_forwarding for link in self._all_links())

    def forwarder_addresses(self) -> tuple[str, ...]:
        """Return the addresses of a few forwarding members, in an order on which members agree, other sites first."""
        links = [link for link in self._all_links() if link.offers_forwarding and link.dialable_address]
        links.sort(key=lambda link: (link.is_on_lan, link.peer))
        return tuple(dict.fromkeys(link.dialable_address for link in links))[:_MAX_FORWARDERS_LISTED]

    def forwarder_link(self, address: str) -> SignalLink | None:
        """Return the open forwarder link to an address, or None."""
        return next((link for link in self._all_links() if not link.is_control and link.address == address), None)

    def _all_links(self) -> list[SignalLink]:
        return [link for links in self._links.values() for link in links]

    def _control_link(self, peer: PeerId) -> SignalLink | None:
        """Return the most direct control link to a peer, and among equals the newest."""
        links = (link for link in reversed(self._links.get(peer, ())) if link.is_control)
        return min(links, key=lambda link: (link.is_forwarded, not link.dialable_address), default=None)


def remember[T](table: dict[PeerId, T], peer: PeerId, value: T) -> None:
    """Store a value for a peer, and forget the oldest entry of a full table."""
    table[peer] = value
    if len(table) > _MAX_REMEMBERED_PEERS:
        del table[next(iter(table))]
