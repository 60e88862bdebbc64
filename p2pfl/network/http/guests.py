"""Lets a stranger who knows a ticket reach a listener of this process through the port of a member."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from p2pfl.errors import Unreachable
from p2pfl.network.http.admission import ConnectionAcceptor
from p2pfl.network.http.client import open_client
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.limits import TransportLimits
from p2pfl.network.paths.finder import LocalEndpoint, PathFinder


@asynccontextmanager
async def accept_guests(
    ticket: str,
    addresses: Sequence[str],
    credentials: TlsCredentials,
    acceptor: ConnectionAcceptor,
    interface: str | None,
    on_failure: Callable[[str], None],
) -> AsyncIterator[dict[str, tuple[str, ...]]]:
    """Pass the connections that present `ticket` at the given members to `acceptor` while the context is active.

    Guests connect with `open_with_ticket`. Yields the addresses of the members that have agreed to forward, each with
    the addresses under which that member is known.

    Args:
        ticket: 32 hexadecimal digits that strangers cannot guess.
        credentials: The credentials of a member of the network.
        on_failure: Callback that receives the reason for each address at which no member has agreed.
    """
    limits, reached = TransportLimits(), {}
    endpoint = LocalEndpoint(
        peer=credentials.peer,
        network="",
        is_banned=credentials.is_banned,
        adopt=acceptor.adopt,
        interface=interface,
        guest_ticket=ticket,
    )
    async with open_client(limits, credentials, interface, user_addresses=addresses) as client:
        paths = PathFinder(endpoint, limits, client.open_forwarder_link, client.time_transfer)

        async def register(address: str) -> None:
            try:
                greeting = (await paths.connect_to_forwarder(address)).greeting
                if greeting is None or not greeting.forwards:
                    raise Unreachable("the member does not forward connections", address=address)
                reached[address] = greeting.addresses
            except Unreachable as error:
                on_failure(str(error))

        try:
            await asyncio.gather(*map(register, addresses))
            yield reached
        finally:
            await paths.close()
