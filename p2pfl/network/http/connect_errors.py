"""Translates low-level connection errors into `Unreachable` errors with readable messages."""

import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import aiohttp

from p2pfl.errors import ConnectionSymptom, Unreachable
from p2pfl.network.addresses.dns import UNKNOWN_NAME, UNKNOWN_NAME_FIX, describe_dns_failure
from p2pfl.network.addresses.proxy import ProxyError
from p2pfl.network.transport import BANNED_STATUS

NOT_A_PEER = "not a p2pfl peer"


class _Explanation(NamedTuple):
    text: str
    symptom: ConnectionSymptom = ""


_NO_ANSWER = _Explanation("no answer", "no answer")


class WrongPeerError(Exception):
    """The error raised when the peer that answers a connection is banned or is not the expected peer."""


class UnreachableThroughProxy(Unreachable):
    """The error raised when a peer is unreachable because the connection through the proxy fails."""

    def __init__(self, address: str, proxy_error: ProxyError) -> None:
        super().__init__(str(proxy_error), address=address, reason="proxy")
        self.proxy_error = proxy_error

    def __reduce__(self) -> tuple[type["UnreachableThroughProxy"], tuple[str, ProxyError]]:
        return type(self), (self.address, self.proxy_error)


@asynccontextmanager
async def translate_connection_errors(address: str, encrypted: bool) -> AsyncIterator[None]:
    """Convert any connection error raised in the context to an `Unreachable` error that explains the cause."""
    try:
        yield
    except aiohttp.ClientConnectorError as error:
        if isinstance(error.os_error, socket.gaierror):
            text = f"{describe_dns_failure(error.host, error.os_error)}. {UNKNOWN_NAME_FIX}"
            raise Unreachable(text, address=address, reason=UNKNOWN_NAME) from error
        if isinstance(error.os_error, ProxyError):
            raise UnreachableThroughProxy(address, error.os_error) from error
        answered = isinstance(error.os_error, ssl.SSLError | ConnectionResetError)
        refused = is_connection_refused(error.os_error)
        reason = "other key" if is_unknown_key_error(error.os_error) else "unreachable"
        text, symptom = _explain_connect_error(error.os_error)
        raise Unreachable(
            text, address=address, refused=refused, answered=answered, reason=reason, symptom=symptom
        ) from error
    except TimeoutError as error:
        raise Unreachable("no answer", address=address, symptom="no answer") from error
    except WrongPeerError as error:
        raise Unreachable(str(error), address=address, answered=True) from error
    except (aiohttp.ServerDisconnectedError, ConnectionError) as error:
        text, symptom = _explain_missing_response(error, encrypted)
        raise Unreachable(text, address=address, answered=True, symptom=symptom) from error
    except aiohttp.ClientResponseError as error:
        reason = "banned there" if encrypted and error.status == BANNED_STATUS else "unreachable"
        text, symptom = _explain_error_response(error)
        raise Unreachable(text, address=address, answered=True, reason=reason, symptom=symptom) from error
    except (aiohttp.ClientError, OSError, ValueError) as error:
        text, symptom = _explain_missing_response(error, encrypted)
        raise Unreachable(text, address=address, symptom=symptom) from error


def is_connection_refused(error: OSError) -> bool:
    """Return whether the operating system reports that no program listens on a port.

    On Windows, asyncio raises this error with the number EINVAL. A forwarding member's refusal has no number.
    """
    return isinstance(error, ConnectionRefusedError) and error.errno is not None


def _explain_connect_error(error: OSError) -> _Explanation:
    """Return a readable explanation of an operating system or TLS error that occurred while connecting."""
    reason = str(getattr(error, "reason", None) or "")
    if is_unknown_key_error(error):
        return _Explanation(
            "the peer is a member of another network, or the network key has changed. Join the network with its "
            "current key.",
            "other network",
        )
    is_invalid_record = "record layer failure" in str(error)  # Python 3.12 has no name for this reason
    if is_invalid_record or reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNEXPECTED_MESSAGE"):
        return _Explanation(
            "the remote end does not use TLS, so it is either a peer "
            "started with --insecure"
            " (unlike this one) or another program"
        )
    if isinstance(error, ssl.SSLCertVerificationError):
        return _Explanation(
            "the peer is a member of another network (its certificate was signed with a different network key)",
            "other network",
        )
    if "PROTOCOL_VERSION" in reason or reason == "UNSUPPORTED_PROTOCOL":
        return _Explanation("the remote end only supports TLS versions older than 1.3")
    if isinstance(error, ssl.SSLError):
        return _Explanation(f"the TLS handshake failed: {reason or error}")
    if isinstance(error, ConnectionResetError):
        return _Explanation(
            "the peer closed the connection during the handshake, so it has too many connections or is a member of "
            "another network",
            "other network",
        )
    text = error.strerror or str(error)
    return _Explanation(text) if text else _NO_ANSWER


def _explain_missing_response(error: Exception, encrypted: bool) -> _Explanation:
    """Return a readable explanation of why a connection was closed without a response.

    In TLS 1.3, a client only learns at this stage that its certificate was rejected.
    """
    text = str(error)
    if not encrypted:
        return _Explanation(text) if text else _NO_ANSWER
    if "UNKNOWN_CA" in text or "CERTIFICATE" in text:
        return _Explanation(
            "the remote peer rejected this peer's certificate, so it is a member of another network", "other network"
        )
    return _Explanation(
        "the peer closed the connection without responding, so it has too many connections or is shutting down"
    )


def _explain_error_response(error: aiohttp.ClientResponseError) -> _Explanation:
    """Return a readable explanation of an HTTP error response from a peer."""
    if "\\x15\\x03" in error.message or "\x15\x03" in error.message:
        return _Explanation("the remote peer uses TLS, but this peer was started with --insecure")
    if error.status == BANNED_STATUS:
        return _Explanation("the remote peer has banned this peer")
    if error.status == 503:
        return _Explanation("the peer has too many connections or is shutting down")
    return _Explanation(f"{NOT_A_PEER} (HTTP status {error.status})", "bad response")


def is_unknown_key_error(error: OSError) -> bool:
    """Return whether the remote peer rejected the TLS handshake because it does not know the network key."""
    return "UNRECOGNIZED_NAME" in str(getattr(error, "reason", None))
