"""Splits and joins addresses of the form `host:port`."""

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
    if not (host and colon and port.isascii() and port.isdigit() and 0 < int(port[:6]) < 65536):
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
