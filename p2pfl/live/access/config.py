"""Defines how a live peer or grid node connects to the other members of its network."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from p2pfl.errors import UsageError
from p2pfl.live.access.credentials import NetworkAccess
from p2pfl.live.access.discovery import DiscoveryFactory, lan_transport, mdns_factory
from p2pfl.network.addresses.host_port import validate_announced_addresses, validate_seed_addresses
from p2pfl.network.addresses.source_binding import resolve_added_address, resolve_for_interface
from p2pfl.network.http.in_process_shortcut import InProcessRegistry
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.transport import Transport
from p2pfl.storage.keys.identities import LockedIdentity
from p2pfl.storage.keys.network_keys import default_network
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing
from p2pfl.types import PeerId


@dataclass(frozen=True, kw_only=True)
class ConnectionConfig:
    """The network name, keys, addresses and transport of a peer. See `Peer` for the fields."""

    network: str = "home"  # set by `resolve`
    ring: KeyRing | None
    identity: LockedIdentity | Identity | Path | None
    interface: str | None
    port: int | None
    peers: tuple[str, ...]
    transport: Transport | None
    discovery: DiscoveryFactory | None
    insecure: bool = False
    allowed_peers: frozenset[PeerId] | None = None
    wait_s: float | None = None
    process: InProcessRegistry | None = None
    announce: tuple[str, ...] = ()
    forwards: bool = True

    def resolve(self, network: str | None) -> Self:
        """Validate the options, and return a copy with the network name, interface and peer IP addresses resolved.

        Raises:
            UsageError: If an address is invalid or unreachable, or the key conflicts with the other options.
        """
        validate_seed_addresses(self.peers)
        validate_announced_addresses(self.announce)
        if self.ring is not None:
            if self.insecure or network not in (None, self.ring.name):
                requested = "an unencrypted network" if self.insecure else f"network {network!r}"
                raise UsageError(
                    f"the key belongs to network {self.ring.name!r}, but you requested {requested}. Remove one of the "
                    "two options."
                )
            network = self.ring.name
        elif network is None and self.uses_tls:
            network = default_network()
        interface = (self.interface or "127.0.0.1") if self.insecure and self.uses_http else self.interface
        peers = resolve_for_interface(interface if self.uses_http else None, self.peers)
        return replace(self, network=network or "home", interface=interface, peers=peers)

    @property
    def uses_http(self) -> bool:
        """Whether the peer uses the built-in HTTP transport rather than a custom transport."""
        return self.transport is None

    @property
    def uses_tls(self) -> bool:
        """Whether the peer uses the built-in HTTP transport with TLS encryption."""
        return self.uses_http and not self.insecure

    @property
    def needs_key(self) -> bool:
        """Whether the peer needs a network key, either passed by the caller or stored on this machine."""
        return self.uses_tls or self.ring is not None

    def make_transport(self, access: NetworkAccess) -> Transport:
        """Return the custom transport if one was provided, or else a new HTTP transport."""
        return self.transport or lan_transport(
            self.interface,
            self.port,
            access.credentials,
            self.process,
            announced=self.announce,
            forwards=self.forwards,
            user_addresses=access.origins.user_provided,
        )

    def make_discovery(self, access: NetworkAccess) -> DiscoveryFactory:
        """Return the custom discovery factory if one was provided, or else a factory for mDNS discovery."""
        return self.discovery or mdns_factory(access.tags, self.interface)

    def announced_addresses(self, transport: Transport) -> tuple[str, ...]:
        """Return the addresses that this peer announces through discovery.

        The host 0.0.0.0 makes discovery announce the addresses of all interfaces and track changes to them.
        """
        if self.interface is None and self.uses_http and isinstance(transport, HttpTransport):
            return (f"0.0.0.0:{transport.port}",)
        return transport.addresses[len(self.announce) if self.uses_http else 0 :]

    def resolve_address(self, address: str) -> tuple[str, ...]:
        """Resolve a host:port that the user adds during a run to IP addresses.

        Raises:
            UsageError: If the address is unreachable.
        """
        return resolve_added_address(self.interface if self.uses_http else None, address)
