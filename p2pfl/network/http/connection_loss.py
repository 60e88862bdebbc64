"""Detects lost connections with TCP keepalive, and hides the errors that asyncio logs for them."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from p2pfl.network.addresses.sockets import set_keepalive

# TCP keepalive options: seconds before the first probe (named differently across platforms), seconds between probes,
# number of probes, and milliseconds before the system gives up. A machine that is merely busy still answers probes.
_KEEPALIVE_OPTIONS = {
    "TCP_KEEPIDLE": 2,
    "TCP_KEEPALIVE": 2,
    "TCP_KEEPINTVL": 1,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 5000,
}


def enable_keepalive(transport: asyncio.Transport) -> None:
    """Enable TCP keepalive, so that the connection closes about five seconds after the remote end is lost.

    Without keepalive, a connection that is only waiting for data would not detect that the remote machine or its
    address has disappeared.
    """
    connection = transport.get_extra_info("socket")
    if connection is not None:
        set_keepalive(connection, _KEEPALIVE_OPTIONS)


@contextmanager
def suppress_double_close_errors() -> Iterator[None]:
    """Suppress the error that asyncio logs when it handles the loss of the same connection twice.

    If a closing connection becomes writable again, its protocol may write more data. If the remote end has disconnected
    by then, asyncio closes the connection twice. The second close fails harmlessly in a callback. On Windows, the same
    callback fails when it shuts down a socket that the remote end has reset.
    """
    loop = asyncio.get_running_loop()
    previous_handler = loop.get_exception_handler()

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        is_harmless = isinstance(context.get("exception"), AttributeError | ConnectionError)
        if is_harmless and "_call_connection_lost" in context["message"]:
            return
        if previous_handler is None:
            loop.default_exception_handler(context)
        else:
            previous_handler(loop, context)

    loop.set_exception_handler(handle)
    try:
        yield
    finally:
        loop.set_exception_handler(previous_handler)
