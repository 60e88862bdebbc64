"""Discovers open invitations on the LAN or at a user-specified address, and connects to one of them."""

import asyncio
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass

from p2pfl.errors import NetworkError, ProtocolError, UsageError
from p2pfl.invitation.channel import INVITATION_PORTS, InvitationCertificate, InvitationChannel
from p2pfl.invitation.codes import InvitationCode
from p2pfl.network.addresses.host_port import join_address, split_address, validate_seed_addresses
from p2pfl.network.addresses.proxy import ProxyError, configured_proxy
from p2pfl.network.addresses.setup_times import extra_time_s
from p2pfl.network.addresses.sockets import open_socket, proxy_in_use, setup_time_s
from p2pfl.network.addresses.source_binding import resolve_for_interface
from p2pfl.network.discovery.candidates import PeerCandidate, ignore
from p2pfl.network.discovery.mdns import MdnsDiscovery
from p2pfl.network.discovery.service_records import INVITATION_SERVICE_TYPE
from p2pfl.network.http.connect_errors import is_unknown_key_error
from p2pfl.network.paths.tickets import open_with_ticket

_MAX_ADDRESSES = 8  # maximum number of addresses tried per invitation
_ANSWER_TIMEOUT_S = 3.0  # time allowed for an invitation to answer on an open connection
_REMOTE_TIMEOUT_S = 20.0  # the same through a member, which first has to reach the inviter
_LAN_SEARCH_S = 2.0  # time allowed to discover an invitation whose address has failed
_EXTRA_WAIT_S = 0.5  # time to wait for further responses after the first one
_DISCOVERY_TIMEOUT_S = 5.0  # time allowed to discover a specific invitation


@dataclass(frozen=True)
class OpenInvitation:
    """An open invitation discovered on the LAN, whose inviter has not been authenticated yet."""

    number: int
    addresses: tuple[str, ...]  # host:port addresses in order of preference

    @property
    def address(self) -> str:
        """The preferred host:port address of the invitation."""
        return self.addresses[0]


def find_invitations(
    interface: str | None = None, wait_s: float = 3.0, *, peer: str | None = None
) -> list[OpenInvitation]:
    """Return the open invitations on the LAN, sorted by number.

    Args:
        interface: The name or address of the network interface to use, or None for all interfaces.
        wait_s: The maximum time to wait for the first invitation.
        peer: The host:port address of an invitation or of a peer on the inviting machine. If set, only that machine is
            searched.

    Raises:
        UsageError: If the interface does not exist, or the address is malformed.
    """
    return asyncio.run(_discover_invitations(None, interface, wait_s) if peer is None else _probe_host(peer, interface))


async def connect_to_invitation(
    code: InvitationCode, interface: str | None, peer: str | None = None
) -> tuple[InvitationChannel, str, str]:
    """Connect to the invitation of a code, and return the connection, its address, and the user's address for it or "".

    Connecting does not count as an attempt to use the code. See `find_invitations` for `interface` and `peer`.

    Raises:
        UsageError: If multiple invitations have this number.
        NetworkError: If the invitation is not found or is unreachable.
    """
    given = dict.fromkeys(resolve_for_interface(interface, (code.address,)), code.address) if code.address else {}
    if code.ticket_digits and not (given or peer):
        raise UsageError("this code is for another site, and needs an address. Copy the whole line, CODE@HOST:PORT.")
    if peer is not None:
        given |= dict.fromkeys(_candidate_addresses(peer, interface), peer)
    given = given or dict.fromkeys(await _discover_addresses(code.number, interface), "")
    errors: list[Exception] = []
    async for address in _addresses_to_try(list(given), code, interface):
        try:
            channel, remote_number = await _connect(address, interface, code.ticket if code.ticket_digits else "")
        except (OSError, EOFError, ProtocolError) as error:  # OSError includes TimeoutError
            errors.append(error)
            continue
        if remote_number == code.number:
            return channel, address, given.get(address, "")
        await channel.close()
    if errors and isinstance(errors[0], ProxyError):
        advice = f"The connection failed because of the proxy: {errors[0]}"
    elif not code.ticket_digits:
        advice = (
            "Check the address shown on the inviting machine, and that no firewall blocks it. A short code needs the "
            "invitation's own port. From another site, use the line CODE@HOST:PORT that p2pfl network invite prints."
        )
    elif errors and isinstance(errors[0], ConnectionResetError | ConnectionAbortedError | EOFError):
        advice = "The connection was closed, so the number is mistyped or the invitation has ended. Get a new line."
        if proxy := proxy_in_use(next(iter(given))):
            advice += f" If that fails too, the proxy {proxy} blocks the connection."
    else:
        advice = "Check the host name, that the inviter and the member are running, and that the port is open there."
        if configured_proxy() is None:
            advice += " If this machine reaches the internet through a proxy, set HTTPS_PROXY."
    raise NetworkError(
        f"no invitation with number {code.number}{code.ticket_digits} responded at {' or '.join(given)}. The code has "
        f"not been used. {advice}"
    )


async def _addresses_to_try(given: list[str], code: InvitationCode, interface: str | None) -> AsyncIterator[str]:
    """Yield the given addresses, and for a line also those of the invitations with its number on this LAN.

    Many routers do not loop a connection to their public address back into their own LAN (hairpin NAT). Only an
    invitation that announces the code's hint is tried, so that strangers do not learn the ticket.
    """
    for address in given[:_MAX_ADDRESSES]:
        yield address
    if code.ticket_digits:
        nearby = await _discover_invitations(code.number, interface, _LAN_SEARCH_S, code.hint)
        for address in [a for each in nearby if each.number == code.number for a in each.addresses][:_MAX_ADDRESSES]:
            yield address


async def _discover_addresses(number: int, interface: str | None) -> tuple[str, ...]:
    invitations = await _discover_invitations(number, interface, _DISCOVERY_TIMEOUT_S)
    matches = [invitation for invitation in invitations if invitation.number == number]
    if len(matches) > 1:
        raise UsageError(
            f"{len(matches)} machines on this network have an open invitation with number {number}, and a code can be "
            "tried only once. Pass the address shown on the inviting machine with --peer HOST:PORT."
        )
    if not matches:
        other_numbers = ", ".join(str(invitation.number) for invitation in invitations)
        raise NetworkError(
            f"no open invitation with number {number} was found on this network"
            + (
                f". Check the code, because only these invitation numbers were found: {other_numbers}. "
                if other_numbers
                else ". "
            )
            + "If the invitation has ended, run p2pfl network invite on the inviting machine to get a new code. If "
            "it is still open, automatic discovery failed. In that case, pass the address shown on the inviting "
            "machine with --peer HOST:PORT."
        )
    return matches[0].addresses


async def _discover_invitations(
    number: int | None, interface: str | None, wait_s: float, hint: str = ""
) -> list[OpenInvitation]:
    """Discover invitations by mDNS until one matches `number` (any if None), then wait briefly for others."""
    match_event = asyncio.Event()

    def on_candidate(candidate: PeerCandidate) -> None:
        if number is None or (candidate.network == str(number) and candidate.peer.startswith(hint)):
            match_event.set()

    async with MdnsDiscovery(
        None, on_candidate, ignore, interface=interface, limit=256, service_type=INVITATION_SERVICE_TYPE
    ) as discovery:
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await match_event.wait()
                await asyncio.sleep(_EXTRA_WAIT_S)
        candidates = [entry for entry in discovery.candidates() if entry.peer.startswith(hint)]
    numbered = [entry for entry in candidates if re.fullmatch("[1-9][0-9]?", entry.network)]
    return sorted(
        (OpenInvitation(int(entry.network), entry.addresses) for entry in numbered), key=lambda entry: entry.number
    )


async def _probe_host(peer: str, interface: str | None) -> list[OpenInvitation]:
    invitations = []
    for address in _candidate_addresses(peer, interface):
        with suppress(OSError, EOFError, ProtocolError):
            channel, number = await _connect(address, interface)
            invitations.append(OpenInvitation(number, (address,)))
            await channel.close()
    return invitations


def _candidate_addresses(peer: str, interface: str | None) -> tuple[str, ...]:
    """Return the candidate invitation addresses on the host of `peer`: its port and the default invitation ports."""
    validate_seed_addresses((peer,))
    host, port = split_address(peer)
    ports = dict.fromkeys((port, *INVITATION_PORTS))
    return resolve_for_interface(interface, tuple(join_address(host, candidate_port) for candidate_port in ports))


async def _connect(address: str, interface: str | None, ticket: str = "") -> tuple[InvitationChannel, int]:
    """Connect to an invitation and return the connection and the invitation number. See `receive` for the errors."""
    certificate = InvitationCertificate()
    ((name, context),) = certificate.credentials().client_contexts()
    async with asyncio.timeout(None) as timer, AsyncExitStack() as on_failure:
        try:
            if ticket:
                connection = await open_with_ticket(address, ticket, interface)
            else:
                connection = await open_socket(address, interface, is_user_address=True)
            timeout_s = (_REMOTE_TIMEOUT_S if ticket else _ANSWER_TIMEOUT_S) + extra_time_s(setup_time_s(address))
            timer.reschedule(asyncio.get_running_loop().time() + timeout_s)
            reader, writer = await asyncio.open_connection(sock=connection, ssl=context, server_hostname=name)
        except ssl.SSLError as error:
            if (proxy := proxy_in_use(address)) is None or is_unknown_key_error(error):
                raise
            raise proxy.interception_error() from error
        channel = InvitationChannel(reader, writer, certificate)
        on_failure.push_async_callback(channel.close)
        number = await channel.receive_number()
        on_failure.pop_all()
        return channel, number
