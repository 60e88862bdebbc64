"""Resolves host names and explains DNS resolution failures."""

import asyncio
import socket
from collections.abc import Sequence
from typing import Final

from aiohappyeyeballs import AddrInfoType

UNKNOWN_NAME: Final = "unknown name"
UNKNOWN_NAME_FIX: Final = "Check the spelling, or use the IP address instead."
_LOOKUP_TIMEOUT_S = 12.0  # resolvers wait 5 s for each DNS server, so the third one may still answer
_LOOPBACK_OF_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # Linux dials these, but Windows rejects a wildcard


async def look_up(host: str, port: int) -> Sequence[AddrInfoType]:
    """Return the TCP addresses of a host name or IP address, or raise `socket.gaierror`."""
    host = _LOOPBACK_OF_WILDCARD.get(host, host)
    try:  # an IP address needs no lookup, and therefore no thread
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        pass
    try:
        async with asyncio.timeout(_LOOKUP_TIMEOUT_S):
            return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except TimeoutError:
        raise socket.gaierror(socket.EAI_AGAIN, "no DNS server responds") from None


def describe_dns_failure(host: str, error: OSError | None) -> str:
    """Return why a host name cannot be resolved, as a sentence without a period.

    Args:
        host: Host name that was looked up.
        error: Error raised by the system resolver, or None if the lookup timed out.
    """
    if error is None or error.errno == socket.EAI_AGAIN:
        return f"the host name {host!r} cannot be resolved because no DNS server responds"
    return f"the host name {host!r} cannot be resolved"
