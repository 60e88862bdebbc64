"""Downloads bodies (large payloads such as models) from a peer, trying each of its addresses in turn.

The address of the last successful download is tried first. If the link to the peer has a new address since then,
because the peer has moved or a faster one was found (see `fastest_address`), that address is tried first instead. A
peer that cannot be dialed is reached by call back or through a forwarding member.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice

from p2pfl.errors import FetchError
from p2pfl.network.addresses.host_port import indirect_address
from p2pfl.network.paths.dialing import dialable_addresses
from p2pfl.network.paths.finder import paths_of
from p2pfl.network.transport import Transport
from p2pfl.types import PeerId

_MAX_ADDRESSES_TRIED = 4  # maximum number of addresses tried per download
_NOT_DIALABLE_REASONS = ("unreachable", "wrong peer")
_TRY_NEXT_REASONS = (*_NOT_DIALABLE_REASONS, "broken off")  # failures after which the next address is tried
_DECLINED_REASONS = ("gone", "busy")  # failures at an address that works


class BodyFetcher:
    """A downloader that fetches bodies from other peers and caches the working address of each peer.

    Args:
        local_peer: ID of the local peer.
        transport: Transport that downloads from a single address.
        control_address: Function that returns the remote address of the control connection to a peer, or None if there
            is no connection.
    """

    def __init__(
        self, local_peer: PeerId, transport: Transport, control_address: Callable[[PeerId], str | None]
    ) -> None:
        self._local_peer = local_peer
        self._transport = transport
        self._link_address = control_address
        # Last working address of each peer, and the address of its control connection at that time.
        self._last_working: dict[PeerId, tuple[str, str | None]] = {}

    async def fetch(self, owner: PeerId, announced: Sequence[str], token: str, into: memoryview) -> None:
        """Download a body from another peer into a buffer of the same length.

        Args:
            owner: Peer that serves the body.
            announced: Addresses announced by `owner`.
            token: Identifier of the body.
            into: Destination buffer.

        Raises:
            FetchError: The download failed.
        """
        paths = paths_of(self._transport)
        if paths is None or not paths.needs_indirect(owner):
            try:
                return await self._fetch_directly(owner, announced, token, into)
            except FetchError as error:
                if paths is None or error.reason not in _NOT_DIALABLE_REASONS or not paths.switch_to_call_back(owner):
                    raise
        return await self._transport.fetch(indirect_address(owner), token, self._local_peer, into, owner)

    async def _fetch_directly(self, owner: PeerId, announced: Sequence[str], token: str, into: memoryview) -> None:
        paths = paths_of(self._transport)
        control_address = self._control_address(owner)
        try:
            addresses = self.ordered_addresses(owner, announced)
            last_working, _ = self._last_working.get(owner, ("", None))
            address = await fetch_from_any(
                self._transport, addresses, token, self._local_peer, into, owner, last_working
            )
        except BaseException as error:  # includes cancellation after a timeout
            self._last_working.pop(owner, None)
            is_declined = isinstance(error, FetchError) and error.reason in _DECLINED_REASONS
            if paths is not None and not is_declined:
                paths.fall_back(owner)
            raise
        if paths is not None and address != control_address and paths.download_address(owner) == control_address:
            paths.fall_back(owner, address)
            control_address = address
        self._last_working[owner] = address, control_address

    def _control_address(self, peer: PeerId) -> str | None:
        paths = paths_of(self._transport)
        return (paths.download_address(peer) if paths is not None else "") or self._link_address(peer)

    def ordered_addresses(self, peer: PeerId, announced: Sequence[str]) -> list[str]:
        """Return the addresses of a peer in the order in which they should be tried.

        The announced addresses are last, because the peer may only know its own loopback address.
        """
        control_address = self._control_address(peer)
        last_working, previous_control_address = self._last_working.get(peer, (None, None))
        has_moved = bool(control_address) and control_address != previous_control_address
        ordered = (
            (control_address, last_working, *announced) if has_moved else (last_working, control_address, *announced)
        )
        return list(dict.fromkeys(address for address in ordered if address))


async def fetch_from_any(
    transport: Transport,
    addresses: Sequence[str],
    token: str,
    peer: PeerId,
    into: memoryview,
    owner: PeerId,
    last_working: str = "",
) -> str:
    """Download a body from the first working address of the peer `owner`, and return that address.

    If a transfer is interrupted, the next address is tried. `last_working` is the address returned by a previous call.
    See `Transport.fetch` for the other arguments.

    Raises:
        FetchError: The download failed.
    """
    failure = FetchError("unreachable", "no address is known for the peer")
    for address in islice(_addresses_to_try(addresses, transport, last_working), _MAX_ADDRESSES_TRIED):
        try:
            await transport.fetch(address, token, peer, into, owner)
        except FetchError as error:
            if error.reason not in _TRY_NEXT_REASONS:
                raise
            if failure.reason != "broken off":  # an interrupted transfer is worth retrying, so keep that error
                failure = error
        else:
            return address
    raise failure


def _addresses_to_try(addresses: Sequence[str], transport: Transport, last_working: str) -> Iterator[str]:
    """Yield the addresses to try for a download, starting with the last working address if it is listed first.

    The local network interfaces are only read if the first address is new or fails.
    """
    first = last_working if last_working in addresses[:1] else ""
    if first:
        yield first
    yield from (address for address in dialable_addresses(addresses, transport) if address != first)
