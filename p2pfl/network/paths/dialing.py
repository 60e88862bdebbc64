"""Connects to a peer that has several addresses by starting staggered attempts and using the first that succeeds.

This follows Happy Eyeballs (RFC 8305, section 5). An unresponsive address delays the next attempt only briefly, not by
a full timeout. A refused connection does not delay the next attempt at all.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from p2pfl.errors import ConnectionSymptom, Unreachable, UsageError
from p2pfl.network.addresses.host_port import indirect_address, join_address, parse_host, split_address
from p2pfl.network.addresses.interfaces import expand_scopes
from p2pfl.network.addresses.source_binding import current_routes, is_on_local_subnet
from p2pfl.network.paths.finder import paths_of
from p2pfl.network.transport import Link, Transport
from p2pfl.types import PeerId

MAX_ADDRESSES = 8  # addresses tried per peer, so that a forged record with thousands cannot cause a flood
_CLOSE_TIMEOUT_S = 0.5  # time allowed for surplus connections to close cleanly
_HEAD_START_S = 0.6  # time for direct attempts to another subnet before a forwarded connection is tried as well


async def connect_to_peer(transport: Transport, peer: PeerId, addresses: Sequence[str]) -> Link:
    """Connect to a known peer directly if possible, and otherwise through a forwarding member.

    A peer that may be on the LAN is only reached through a forwarder after all direct attempts have failed.

    Raises:
        Unreachable: Both ways failed. The error describes the direct attempts.
    """
    paths = paths_of(transport)
    if paths is None:
        return await connect_to_any(transport, addresses, expected_peer=peer)
    last_path = paths.path_to(peer)
    last_kind = None if last_path is None else last_path.kind
    may_be_near = last_kind != "forwarded" and any(is_on_local_subnet(parse_host(address)) for address in addresses)
    direct = asyncio.create_task(connect_to_any(transport, addresses, expected_peer=peer))
    attempts = [direct]
    try:
        # Give the direct attempt a head start, and then try a forwarder as well if that can help.
        await asyncio.wait(attempts, timeout=None if may_be_near else _HEAD_START_S)
        error = direct.exception() if direct.done() else None
        has_exited = isinstance(error, Unreachable) and error.refused and last_kind == "direct"
        needs_other_path = (error is not None or not direct.done()) and not has_exited
        if needs_other_path and paths.has_forwarders and not paths.has_direct_link(peer):
            attempts.append(asyncio.create_task(_connect_and_verify(transport, indirect_address(peer), peer)))

        # The first attempt that succeeds wins.
        while attempts:
            await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
            attempt = next(task for task in attempts if task.done())
            if attempt is not direct and attempt.exception() is None and paths.has_direct_link(peer):
                raise Unreachable("the peer has connected directly in the meantime")  # the forwarded link is closed
            attempts.remove(attempt)
            with suppress(Unreachable):
                return attempt.result()
    finally:
        await _cancel_attempts(attempts)
    if isinstance(error := direct.exception(), Unreachable) and last_kind == "forwarded":
        error.refused = False  # the peer's private address belongs to another machine at this site
    return direct.result()


async def connect_to_any(
    transport: Transport,
    addresses: Sequence[str],
    *,
    expected_peer: PeerId = "",
    subnet_only: bool = False,
    stagger_s: float = 0.25,
    timeout_s: float = 90.0,
) -> Link:
    """Try several addresses of a peer concurrently, and return the first connection that succeeds.

    Args:
        transport: Transport that opens the connections.
        addresses: Addresses as host:port, with the most likely to work first. Only the first `MAX_ADDRESSES` are tried.
            A link-local IPv6 address is tried on each network interface.
        expected_peer: ID of the expected peer. Addresses at which a different peer answers are skipped. If empty, any
            peer is accepted.
        subnet_only: Whether to skip addresses outside the local subnets of this machine.
        stagger_s: Delay before starting the next attempt while earlier ones are pending. A shorter delay finds a
            working address sooner, but opens more unneeded connections.
        timeout_s: Timeout for all attempts together, in case the transport does not limit them.

    Raises:
        Unreachable: No attempt succeeded in time. `refused` is set if every address refused the connection.
    """
    untried = dialable_addresses(addresses, transport, subnet_only)
    if not untried:
        raise Unreachable(
            "no address is known for the peer"
            if not addresses
            else f"this machine has no route to {', '.join(addresses)}"
        )
    attempts: list[asyncio.Task[Link]] = []
    failures: list[Unreachable] = []
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    link: Link | None = None
    try:
        while link is None and (untried or attempts):
            remaining_s = deadline - loop.time()
            if remaining_s <= 0:
                failures.append(Unreachable(f"no answer within {timeout_s:g} s"))
                break
            if untried:
                attempts.append(asyncio.create_task(_connect_and_verify(transport, untried.pop(0), expected_peer)))
            wait_s = min(stagger_s, remaining_s) if untried else remaining_s
            await asyncio.wait(attempts, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            for attempt in [task for task in attempts if task.done()]:
                attempts.remove(attempt)
                try:
                    link = attempt.result()
                    break
                except Unreachable as error:
                    failures.append(error)
    finally:
        try:
            await _cancel_attempts(attempts)
        except asyncio.CancelledError:
            if link is not None:
                await link.close("not needed")
            raise
    if link is None:
        raise _combine_failures(failures)
    return link


def _combine_failures(failures: Sequence[Unreachable]) -> Unreachable:
    """Return one error that describes the failed attempts at all addresses of a peer."""
    reason = next((failure.reason for failure in failures if failure.reason != "unreachable"), "unreachable")
    refused = all(failure.refused for failure in failures)
    answered = any(failure.answered for failure in failures)
    first, *others = failures
    detail = "; ".join([first.detail, *map(str, others)]).replace(".; ", "; ")  # some end with a period
    symptom: ConnectionSymptom = "" if others else first.symptom
    return Unreachable(
        detail, address=first.address, refused=refused, answered=answered, reason=reason, symptom=symptom
    )


def dialable_addresses(addresses: Sequence[str], transport: Transport, subnet_only: bool = False) -> list[str]:
    """Return the addresses that can be dialed through the network interfaces that the transport uses."""
    interface: str | None = getattr(transport, "interface", None)
    subnet_only &= hasattr(transport, "interface")  # the local subnets of a custom transport are unknown
    usable: dict[str, None] = {}
    for address in addresses:
        if interface is None and not subnet_only and not address.lower().startswith("[fe"):
            usable[address] = None
            continue
        with suppress(OSError, UsageError, ValueError):
            routes = current_routes(interface)
            host, port = split_address(address)
            # Host names raise ValueError here and are skipped, because a DNS query might use another interface.
            usable.update(
                (join_address(scoped_host, port), None)
                for scoped_host in expand_scopes(host, routes.selected_interfaces)
                if routes.route_to(scoped_host, subnet_only=subnet_only)
            )
    return list(usable)[:MAX_ADDRESSES]


async def _connect_and_verify(transport: Transport, address: str, expected_peer: PeerId) -> Link:
    """Connect to one address, and raise `Unreachable` if a peer other than `expected_peer` answers."""
    link = await transport.connect(address)
    if expected_peer and link.authenticated_peer and link.authenticated_peer != expected_peer:
        await link.close("wrong peer id")
        raise Unreachable("a different peer than expected is listening at this address", address=address, answered=True)
    return link


async def _cancel_attempts(attempts: Sequence[asyncio.Task[Link]]) -> None:
    """Cancel the remaining connection attempts, and close any connections that they have opened."""
    for attempt in attempts:
        attempt.cancel()
    results = await asyncio.gather(*attempts, return_exceptions=True)
    with suppress(TimeoutError):
        async with asyncio.timeout(_CLOSE_TIMEOUT_S):
            await asyncio.gather(*(link.close("not needed") for link in results if not isinstance(link, BaseException)))
