"""Builds and validates the DNS service records (RFC 6763) with which peers announce themselves.

Received records are not trusted. A record contains only an instance name, the network tag, a port, addresses and the
protocol version. If the network has a key, the name and tag are pseudonyms that only members can recognize.
"""

import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping, Sequence

from p2pfl.errors import ProtocolError, UsageError
from p2pfl.network.addresses.host_port import join_address, split_address
from p2pfl.network.addresses.interfaces import WILDCARDS
from p2pfl.network.discovery.candidates import Announcement, PeerCandidate
from p2pfl.network.discovery.library import DNSAddress, DNSCache, DNSPointer, DNSService, zeroconf

PEER_SERVICE_TYPE = "_p2pfl._tcp.local."  # service type of peers
INVITATION_SERVICE_TYPE = "_p2pfl-invite._tcp.local."  # service type of `p2pfl.invitation`

_INSTANCE_PATTERN = re.compile(r"[A-Za-z0-9_-]{1,63}")  # one label of a DNS name
_MAX_TAG_BYTES = 128  # a TXT string holds at most 255 bytes, including its key
_RECORDS_BETWEEN_PRUNES = (
    4000  # new records between prunings, which keep the `zeroconf` cache below its limit of 10,000
)
_MAX_ADDRESSES = 16  # addresses sent or accepted per peer; any further addresses are dropped


def validate_announcement(announcement: Announcement) -> None:
    """Raise `UsageError` if an announcement cannot be encoded as a DNS service record."""
    if not _INSTANCE_PATTERN.fullmatch(announcement.peer):
        raise UsageError(f"peer ID {announcement.peer!r} must consist of 1 to 63 letters, digits, '-' or '_'")
    if not _is_valid_tag(announcement.network):
        raise UsageError(
            f"network name {announcement.network!r} must be printable and 1 to {_MAX_TAG_BYTES} bytes long"
        )
    try:
        ports = {split_address(address)[1] for address in announcement.addresses}
        for address in announcement.addresses:
            ipaddress.ip_address(split_address(address)[0])
    except ValueError as error:
        raise UsageError(
            f"cannot announce the addresses {', '.join(announcement.addresses)} on the LAN: {error}"
        ) from error
    if len(ports) != 1:
        raise UsageError(
            "an mDNS announcement needs at least one address, and all of its addresses must use the same port"
        )


def announced_hosts(announcement: Announcement, hosts: Sequence[str]) -> tuple[str, ...]:
    """Return the IP addresses to announce, without scope IDs and with each wildcard replaced by `hosts`."""
    listed_hosts = (split_address(address)[0] for address in announcement.addresses)
    expanded = (
        expanded_host.partition("%")[0]
        for host in listed_hosts
        for expanded_host in (hosts if host in WILDCARDS else (host,))
    )
    return tuple(dict.fromkeys(expanded))[:_MAX_ADDRESSES]


def build_service_info(
    announcement: Announcement, hosts: Sequence[str], service_type: str = PEER_SERVICE_TYPE
) -> zeroconf.ServiceInfo:
    instance = announcement.peer
    return zeroconf.ServiceInfo(
        service_type,
        f"{instance}.{service_type}",
        port=split_address(announcement.addresses[0])[1],
        properties={"v": str(announcement.version), "net": announcement.network},
        server=f"{instance}.local.",
        parsed_addresses=list(hosts),
    )


def instance_name(name: str, service_type: str = PEER_SERVICE_TYPE) -> str:
    """Extract the instance name from the full DNS name of a service."""
    return name[: -len(service_type) - 1]


def load_candidate(
    name: str, responder: zeroconf.Zeroconf, service_type: str = PEER_SERVICE_TYPE
) -> PeerCandidate | None:
    """Build a peer candidate from the cached DNS records of a service, or return None if any are missing."""
    instance = instance_name(name, service_type)
    if not _INSTANCE_PATTERN.fullmatch(instance):
        raise ProtocolError("bad name")
    try:
        info = zeroconf.ServiceInfo(service_type, name)
    except zeroconf.Error as error:  # the library rejects uppercase letters in the service name
        raise ProtocolError("bad name") from error
    if not info.load_from_cache(responder):
        return None
    return parse_candidate(instance, info.properties, info.port, info.parsed_scoped_addresses())


def parse_candidate(
    instance: str, text: Mapping[bytes, bytes | None], port: int | None, hosts: Sequence[str]
) -> PeerCandidate:
    """Validate the contents of a service's DNS records, and build a peer candidate from them.

    Args:
        text: Key-value pairs of the TXT record.
        port: Port in the SRV record.
        hosts: IP addresses of the service.

    Raises:
        ProtocolError: A record is malformed. The reason is `bad name`, `bad text` or `bad address`.
    """
    if not _INSTANCE_PATTERN.fullmatch(instance):
        raise ProtocolError("bad name")
    if not re.fullmatch(rb"[0-9]{1,6}", text.get(b"v") or b""):
        raise ProtocolError("bad text")
    try:
        network = (text.get(b"net") or b"").decode()
    except UnicodeDecodeError:
        raise ProtocolError("bad text") from None
    if not _is_valid_tag(network):
        raise ProtocolError("bad text")
    # DNS records are unordered, so sort the addresses to get equal candidates from equal records.
    parsed = sorted({ipaddress.ip_address(host) for host in hosts}, key=lambda host: (host.version, int(host)))
    usable = [host for host in parsed if not (host.is_unspecified or host.is_multicast or host.is_reserved)]
    if not usable or port is None or not 0 < port < 65536:
        raise ProtocolError("bad address")
    return PeerCandidate(instance, network, tuple(join_address(str(host), port) for host in usable[:_MAX_ADDRESSES]))


class ServiceListener(zeroconf.RecordUpdateListener):
    """An mDNS listener that reports every service mentioned in a received packet, even if it is unchanged.

    The browser in `zeroconf` only reports changes, so a candidate evicted from a full table would never be
    rediscovered.

    Args:
        on_seen: Callback that is called for each packet about a service, with the service name and the responder.
        on_removed: Callback that receives the name of a service that was withdrawn or whose record has expired.
        names_to_keep: Function that returns the names of the services to retain when the `zeroconf` cache fills up.
        service_type: DNS-SD service type.
    """

    def __init__(
        self,
        on_seen: Callable[[str, zeroconf.Zeroconf], None],
        on_removed: Callable[[str], None],
        names_to_keep: Callable[[], Iterable[str]],
        service_type: str = PEER_SERVICE_TYPE,
    ) -> None:
        super().__init__()
        self._on_seen = on_seen
        self._on_removed = on_removed
        self._names_to_keep = names_to_keep
        self._service_type = service_type
        self._new_record_count = 0  # number of new records since the cache was last pruned
        self._seen: dict[str, zeroconf.Zeroconf] = {}
        self._expired: set[str] = set()
        self._responder: zeroconf.Zeroconf | None = None

    def async_update_records(self, zc: zeroconf.Zeroconf, now: float, records: list[zeroconf.RecordUpdate]) -> None:
        for update in records:
            record = update.new
            self._new_record_count += update.old is None
            self._responder = zc
            if isinstance(record, DNSPointer):
                names = [record.alias] if record.name.lower() == self._service_type else []
            elif isinstance(record, DNSAddress):
                names = [service.name for service in zc.cache.async_entries_with_server(record.name)]
            else:
                names = [record.name]
            # Only PTR records matter for expiry. The others expire after two minutes and are not needed once the
            # service is known.
            is_pointer = isinstance(record, DNSPointer)
            for name in names:
                if not name.lower().endswith(f".{self._service_type}"):
                    continue
                if is_pointer and record.is_expired(now):
                    self._expired.add(name)
                else:
                    self._seen[name] = zc

    def async_update_records_complete(self) -> None:
        seen, self._seen = self._seen, {}
        expired, self._expired = self._expired, set()
        for name in expired:
            self._on_removed(name)
        for name, responder in seen.items():
            if name not in expired:
                self._on_seen(name, responder)
        if self._new_record_count > _RECORDS_BETWEEN_PRUNES and self._responder is not None:
            self._new_record_count = 0
            prune_dns_cache(self._responder.cache, self._names_to_keep())


def prune_dns_cache(cache: DNSCache, names: Iterable[str]) -> None:
    """Delete all records from the `zeroconf` cache except those of the services in `names`.

    The cache holds at most 10,000 records and evicts those that expire first. If an attacker filled it with long-lived
    records, the records of legitimate services would be evicted immediately.
    """
    retained = {name.lower() for name in names}
    servers = {
        record.server_key
        for name in retained
        for record in cache.entries_with_name(name)
        if isinstance(record, DNSService)
    }
    unneeded = [
        record
        for name in cache.names()
        for record in cache.entries_with_name(name)
        if not (
            name in retained or name in servers or (isinstance(record, DNSPointer) and record.alias.lower() in retained)
        )
    ]
    cache.async_remove_records(unneeded)


def _is_valid_tag(network: str) -> bool:
    return bool(network) and network.isprintable() and len(network.encode()) <= _MAX_TAG_BYTES
