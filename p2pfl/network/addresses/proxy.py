"""Reads the proxy from HTTPS_PROXY and NO_PROXY, and opens tunnels through it with HTTP CONNECT.

Source: RFC 9110, section 9.3.6.
"""

import asyncio
import base64
import ipaddress
import os
import re
import socket
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import unquote

from p2pfl.network.addresses.host_port import join_address, split_address

_MAX_RESPONSE_BYTES = 1 << 14
# The password extends to the last @, so it may contain special characters with or without percent-encoding.
_PROXY_URL = re.compile(
    r"(?:(?P<scheme>\w+)://)?(?:(?P<login>.*)@)?(?P<host>\[[\w:.%]+\]|[\w.-]+)(?::(?P<port>[0-9]{1,5}))?/?"
)


class ProxyError(OSError):
    """The error raised when a connection through the proxy fails.

    Attributes:
        problem: The cause, as a sentence without a period.
        fix: What the user can do, in full sentences.
    """

    def __init__(self, problem: str, fix: str = "") -> None:
        super().__init__(f"{problem}. {fix}" if fix else problem)
        self.problem = problem
        self.fix = fix


class LoginRejected(ProxyError):
    """The error raised when the proxy asks for a password, or rejects the one that was sent."""


@dataclass(frozen=True)
class Proxy:
    """An HTTP proxy. Its text form omits the password.

    Attributes:
        address: The proxy's host:port, or "" if HTTPS_PROXY is not the URL of an HTTP proxy.
        login: `USER:PASSWORD`, or "" if the proxy needs none.
        exceptions: The entries of NO_PROXY, in lowercase.
    """

    address: str
    login: str = field(default="", repr=False)
    exceptions: tuple[str, ...] = ()

    def __str__(self) -> str:
        return self.address or "in HTTPS_PROXY"

    def is_bypassed(self, address: str) -> bool:
        """Return whether NO_PROXY lists `*`, or the host, a parent domain, a subnet or the host:port of an address."""
        host = split_address(address)[0].lower().rstrip(".")
        for entry in self.exceptions:
            name = entry.lstrip("*.").strip("[]")
            if entry in ("*", address.lower()) or host == name or host.endswith(f".{name}"):
                return True
            with suppress(ValueError):
                if ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False):
                    return True
        return False

    def interception_error(self) -> ProxyError:
        """Return the error for a TLS handshake through the proxy that a program other than p2pfl has answered."""
        return ProxyError(
            f"the proxy {self} intercepts TLS, or no p2pfl member accepts connections at this address: the handshake "
            "was cut off or answered by another program",
            "Ask your administrator to exempt this address from TLS inspection.",
        )

    async def open_tunnel(self, sock: socket.socket, address: str) -> None:
        """Ask the proxy to join `sock`, which is connected to it, to `address`. Raise `ProxyError` if it refuses."""
        host, port = split_address(address)
        target = join_address(host.encode("idna").decode(), port)
        if not re.fullmatch(r"[\w.:\[\]-]+", target):  # the address may come from another peer
            raise ValueError(f"{host!r} is not a valid host name or IP address")
        request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n"
        if self.login:
            request += f"Proxy-Authorization: Basic {base64.b64encode(os.fsencode(self.login)).decode()}\r\n"
        loop, response = asyncio.get_running_loop(), b""
        await loop.sock_sendall(sock, f"{request}\r\n".encode())
        # The remote end sends nothing until it has received data, so this reads no bytes of the tunnel.
        while not re.search(rb"\r?\n\r?\n", response) and len(response) < _MAX_RESPONSE_BYTES:
            if not (received := await loop.sock_recv(sock, _MAX_RESPONSE_BYTES)):
                break
            response += received
        status = re.match(rb"HTTP/1\.[01] ([0-9]{3})", response)
        if status is None:
            raise ProxyError(f"{self} is not an HTTP proxy", "Correct HTTPS_PROXY.")
        if not status[1].startswith(b"2"):
            raise self._status_error(int(status[1]), port)

    def _status_error(self, status: int, port: int) -> ProxyError:
        if status in (401, 407):
            problem = "rejected the user name or password" if self.login else "requires a password"
            return LoginRejected(
                f"the proxy {self} {problem}",
                f"Set HTTPS_PROXY=http://USER:PASSWORD@{self} (only Basic authentication is supported).",
            )
        if status >= 500:
            return ProxyError(
                f"the proxy {self} cannot reach this address (HTTP status {status})",
                "Check the address, and that the member there is running.",
            )
        fix = "Ask"
        if port != 443:
            fix = "Many proxies allow only port 443. Open that port to the member and set --announce there, or ask"
        return ProxyError(
            f"the proxy {self} refused the connection (HTTP status {status})", f"{fix} your administrator to allow it."
        )


def configured_proxy() -> Proxy | None:
    """Return the proxy that the environment names in `https_proxy` or `HTTPS_PROXY`, or None if there is none."""
    url = _environment_value("https_proxy")
    if not url:
        return None
    exceptions = tuple(_environment_value("no_proxy").lower().replace(",", " ").split())
    match = _PROXY_URL.fullmatch(url)
    port = int(match["port"] or 80) if match else 0
    if match is None or (match["scheme"] or "http").lower() != "http" or not 0 < port < 65536:
        return Proxy("", exceptions=exceptions)
    return Proxy(f"{match['host']}:{port}", unquote(match["login"] or ""), exceptions)


def _environment_value(name: str) -> str:
    return (os.environ.get(name) or os.environ.get(name.upper(), "")).strip().strip("\"'")
