"""Limits the resources that remote machines can use in this process: sizes, counts, rates and timeouts."""

from collections import Counter
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address

_MAX_TRACKED_SENDERS = 4096  # maximum number of senders tracked, so that many addresses cannot exhaust memory
_CONTROL_HEARTBEAT_FACTOR = 6


@dataclass(frozen=True)
class TransportLimits:
    """The limits and timeouts that a transport applies to remote peers.

    The limits for opening a connection grow on a path that is measured to be slow (see `addresses.setup_times`).

    Attributes:
        max_message_bytes: Maximum size of a control message in bytes. A higher value lets remote peers use more memory.
        idle_s: Time after which an idle connection is closed, plus up to one second. A lower value may disconnect slow
            machines.
        keep_s: Time for which an encrypted connection stays open after a download, unless the control link to that peer
            closes. A lower value frees memory sooner, but longer rounds then need a new TLS handshake.
        connect_s: Connection timeout. Increase it for slow links, or decrease it to try the next address sooner.
        handshake_s: Further time for the TLS handshake once a machine has accepted the connection. With a lower
            value, the dialers of a busy peer give up and retry, which makes that peer busier.
        indirect_connect_s: Time allowed for a peer to call back, or for one member to start forwarding.
        stall_s: Time without data after which a transfer is aborted.
        min_bytes_per_s: Average speed below which a transfer is aborted.
        retired_key_grace_s: Time after which connections that use a retired key are closed. Members receive the new key
            over them.
        heartbeat_s: Silence after which a forwarder link is pinged. It is lost if no reply arrives within half of that
            time. Control connections get several times as long, because the failure detector watches them.
        max_connections: Maximum number of connections, each of which uses a file descriptor. Increase it for larger
            networks.
        max_connections_per_host: Maximum number of unauthenticated connections from one host. A higher value lets more
            peers of one site connect at once, but leaves fewer connections for other hosts.
        max_connections_per_peer: Maximum number of authenticated connections from one peer.
        max_forwarded_streams: Maximum number of connections forwarded for other members. Each uses two file
            descriptors, and up to half a megabyte while data flows.
        max_forwarded_streams_per_peer: Maximum number of connections forwarded at the request of one member.
        max_handshakes: Maximum number of concurrent TLS handshakes. Each uses a quarter of a megabyte.
        max_handshakes_per_host: Maximum number of concurrent TLS handshakes from one host. A lower value leaves more
            for other hosts if one host is slow.
        max_uploads: Maximum number of concurrent uploads. Each uses about two megabytes.
        max_uploads_per_peer: Maximum number of concurrent uploads to one peer. A higher value suits peers that fetch
            several bodies concurrently, but leaves fewer uploads for other peers.
        max_requests_per_s: Maximum request rate per peer, or per host without TLS. A burst may contain five times as
            many requests.
    """

    max_message_bytes: int = 1 << 18
    idle_s: float = 4.0
    keep_s: float = 1200.0
    connect_s: float = 3.0
    handshake_s: float = 12.0
    indirect_connect_s: float = 4.0
    stall_s: float = 20.0
    min_bytes_per_s: float = 16 * 1024
    retired_key_grace_s: float = 10.0
    heartbeat_s: float = 5.0
    max_connections: int = 1024
    max_connections_per_host: int = 256
    max_connections_per_peer: int = 64
    max_forwarded_streams: int = 400
    max_forwarded_streams_per_peer: int = 96
    max_handshakes: int = 64
    max_handshakes_per_host: int = 32
    max_uploads: int = 64
    max_uploads_per_peer: int = 8
    max_requests_per_s: float = 200.0

    def heartbeat_for(self, is_control: bool) -> float:
        """Return the heartbeat interval of a control connection or of a forwarder link."""
        return self.heartbeat_s * (_CONTROL_HEARTBEAT_FACTOR if is_control else 1)


class SlotLimiter:
    """A non-blocking concurrency limiter with a total limit and a limit per holder."""

    def __init__(self, max_total: int, max_per_holder: int) -> None:
        self._max_total = max_total
        self._max_per_holder = max_per_holder
        self._count_by_holder: Counter[str] = Counter()
        self._in_use = 0

    def try_acquire(self, holder: str) -> bool:
        """Acquire a slot for `holder` without blocking, and return False if none is free.

        The caller must release the slot with `release`.
        """
        if self._in_use >= self._max_total or self._count_by_holder[holder] >= self._max_per_holder:
            return False
        self._in_use += 1
        self._count_by_holder[holder] += 1
        return True

    def release(self, holder: str) -> None:
        self._in_use -= 1
        self._count_by_holder[holder] -= 1
        if not self._count_by_holder[holder]:
            del self._count_by_holder[holder]

    def count_held_by(self, holder: str) -> int:
        """Return the number of slots currently held by `holder`."""
        return self._count_by_holder.get(holder, 0)

    @property
    def in_use(self) -> int:
        return self._in_use


class SenderRateLimiter:
    """A token-bucket rate limiter with one bucket per sender."""

    def __init__(self, per_s: float, burst: float) -> None:
        self._per_s = per_s
        self._burst = burst
        self._buckets: dict[str, tuple[float, float]] = {}  # token count and last update time, oldest first

    def try_acquire(self, sender: str, now: float) -> bool:
        """Consume a token from the sender's bucket, and return False if the sender has exceeded the rate limit.

        `now` is the time of a monotonic clock, in seconds.
        """
        tokens, updated_at = self._buckets.pop(sender, (self._burst, now))
        tokens = min(self._burst, tokens + (now - updated_at) * self._per_s)
        admitted = tokens >= 1
        self._buckets[sender] = (tokens - admitted, now)
        if len(self._buckets) > _MAX_TRACKED_SENDERS:
            del self._buckets[next(iter(self._buckets))]
        return admitted


def site_key(host: str) -> str:
    """Return the key under which per-host limits are counted: an IPv4 address, or an IPv6 address's /64 network.

    This key is called a site.

    Source: RFC 4291, section 2.5.1: a machine can use any number of addresses in its /64 network.
    """
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return host
    if not isinstance(address, IPv6Address):
        return host
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return f"{IPv6Address(int(address) >> 64 << 64)}/64"
