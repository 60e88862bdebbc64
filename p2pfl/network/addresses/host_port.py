"""Splits, joins and validates addresses of the form `host:port`."""

import ipaddress
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress

from p2pfl.errors import UsageError
from p2pfl.printable import without_period

MAX_ANNOUNCED, _MAX_ANNOUNCED_CHARS = 4, 120  # other peers dial only the first few addresses of a member
_HOST_NAME_PATTERN = re.compile(r"(?!-)[\w-]{1,63}(\.(?!-)[\w-]{1,63})*\.?")  # allows underscores and non-ASCII letters
_NUMERIC_HOST_PATTERN = re.compile(r"[0-9.]+")
_INDIRECT_SUFFIX = ".indirect.invalid"  # the domain .invalid never resolves (RFC 6761)


def join_address(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_address(address: str) -> tuple[str, int]:
    """Split a `host:port` string into host and port, removing the brackets around an IPv6 host.

    Raises:
        ValueError: The address is malformed, or the port is outside the range 1–65535.
    """
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""  # an IPv6 address without brackets is ambiguous
    is_valid_port = port.isascii() and port.isdigit() and 0 < int(port[:6]) < 65536
    if not (host and colon and is_valid_port):
        raise ValueError(f"{address!r} is not a valid host:port address")
    return host, int(port)


def indirect_address(peer: str) -> str:
    """Return the address that makes a transport reach a peer by call back or through a forwarding member."""
    return f"{peer}{_INDIRECT_SUFFIX}:1"


def indirect_peer(address: str) -> str:
    """Return the peer ID in an `indirect_address`, or an empty string for any other address."""
    host = parse_host(address)
    return host.removesuffix(_INDIRECT_SUFFIX) if host.endswith(_INDIRECT_SUFFIX) else ""


def parse_host(address: str) -> str:
    """Return the host part of a `host:port` string, or an empty string if the address is malformed.

    An IPv6 scope ID is removed, because it is only valid on one machine.
    """
    try:
        return split_address(address)[0].partition("%")[0]
    except ValueError:
        return ""


def validate_seed_addresses(addresses: Iterable[str]) -> None:
    """Raise `UsageError` if an address passed with --peer is not a valid `host:port` address."""
    for address in addresses:
        try:
            _validate_host(split_address(address)[0])
        except ValueError as error:
            raise UsageError(
                f"--peer: {without_period(error)}. Use the form HOST:PORT, for example 192.168.1.20:7470."
            ) from error


def validate_announced_addresses(addresses: Sequence[str] | None) -> Sequence[str]:
    """Return the values of --announce, or raise `UsageError` unless another machine could dial each of them."""
    addresses = addresses or ()
    if len(addresses) > MAX_ANNOUNCED:
        raise UsageError(f"--announce has {len(addresses)} addresses. Pass at most {MAX_ANNOUNCED} addresses.")
    for address in addresses:
        try:
            has_port = address.count(":") == 1 or "]:" in address
            host = split_address(address)[0] if has_port else address.strip("[]")
            _validate_host(host)
            if not host.strip("0.:") or len(address) > _MAX_ANNOUNCED_CHARS:
                raise ValueError(f"other machines cannot dial {address!r}")
        except ValueError as error:
            raise UsageError(
                f"--announce: {without_period(error)}. Use the form HOST or HOST:PORT, for example hub.example.org:443."
            ) from error
    return addresses


def _validate_host(host: str) -> None:
    """Raise `ValueError` if `host` is neither a valid IP address nor a valid host name."""
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return
    if ":" in host or _NUMERIC_HOST_PATTERN.fullmatch(host):
        raise ValueError(f"{host!r} is not a valid IP address")
    if not _HOST_NAME_PATTERN.fullmatch(host):
        raise ValueError(f"{host!r} is not a valid host name")


def is_loopback_host(host: str) -> bool:
    """Return whether only this machine can reach a server that listens at a host name or IP address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
