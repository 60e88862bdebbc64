"""Invites another machine to a network by showing a short code and sending the key to the peer that has it.

The announcement on the LAN reveals only the invitation's number and port. An invitation for one machine ends after a
single attempt, whether or not it succeeds, or when it expires. See `group` for an invitation for several machines.

If other sites can dial a member, the invitation also has a long code with its own attempt. Only a connection with that
code's ticket reaches this attempt, and a failure with the short code does not end it.
"""

import asyncio
import secrets
import socket
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, suppress
from typing import Literal, TypeAlias

from p2pfl.command_lines import command_line
from p2pfl.errors import NetworkError, P2pflError, ProtocolError, UsageError
from p2pfl.invitation.channel import (
    EXCHANGE_TIMEOUT_S,
    INVITATION_PORTS,
    KEY_NOT_STORED,
    InvitationCertificate,
    InvitationChannel,
)
from p2pfl.invitation.codes import InvitationCode, generate_code, generate_long_code
from p2pfl.invitation.group import GroupAdmission
from p2pfl.invitation.handover import send_network_key
from p2pfl.limits import DEFAULT_INVITATION_MINUTES, MAX_INVITATION_MINUTES
from p2pfl.live.access.entry_points import choose_address, is_public, local_members, remote_members
from p2pfl.network.addresses.host_port import (
    join_address,
    parse_host,
    split_address,
    validate_announced_addresses,
    validate_seed_addresses,
)
from p2pfl.network.addresses.interfaces import advertised_addresses, list_interfaces, listening_hosts
from p2pfl.network.addresses.source_binding import is_lan_host, is_on_local_subnet
from p2pfl.network.discovery.candidates import Announcement, ignore
from p2pfl.network.discovery.mdns import MdnsDiscovery
from p2pfl.network.discovery.service_records import INVITATION_SERVICE_TYPE
from p2pfl.network.http.admission import ConnectionAcceptor
from p2pfl.network.http.guests import accept_guests
from p2pfl.network.http.listeners import DEFAULT_PORT, bind_listeners, local_port
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.limits import TransportLimits
from p2pfl.network.paths.tickets import Tickets
from p2pfl.network.transport import ignore_rejection
from p2pfl.printable import without_period
from p2pfl.protocol.membership.admissions import MAX_ADMISSIONS_PER_MEMBER
from p2pfl.storage.keys.network_keys import default_network, load_key_ring, networks
from p2pfl.storage.keys.tried_codes import record_joined_network
from p2pfl.trust.identity import SECRET_BYTES, Identity
from p2pfl.trust.network_key import KeyRing
from p2pfl.types import PeerId

InvitationState: TypeAlias = Literal["open", "used", "spent", "over"]

_POLL_INTERVAL_S = 1.0
_NUMBER_SCAN_S = 1.0  # time spent discovering the numbers of other open invitations
_SHUTDOWN_TIMEOUT_S = 5.0  # time allowed to withdraw the announcement
_LIMITS = TransportLimits(
    idle_s=EXCHANGE_TIMEOUT_S,
    max_connections=64,
    max_connections_per_host=8,
    max_handshakes=8,
    max_handshakes_per_host=4,
)
_GROUP_LIMITS = TransportLimits(idle_s=EXCHANGE_TIMEOUT_S)  # a whole class may connect at once from one address


class Invitation:
    """An invitation to a network, served by a background thread until it ends or is closed.

    Attributes:
        network: The name of the network to join.
        machines: The number of machines that can join.
        code: The code to enter on a machine on the same LAN, such as `7-maple-violin`.
        line: The line `CODE@HOST:PORT` to send to another site, or empty if no address for other sites is known.
        note: Advice on inviting another site, or a warning that only `line` is still valid.
        number: The first part of the code, which is visible to all hosts on the LAN.
        expires_at: The expiration time as a Unix timestamp.
        addresses: The host:port addresses at which the invitation can be reached without multicast.
        state: "open" while waiting, "used" after a peer has joined, "spent" after a wrong code or an aborted attempt,
            or "over" if the invitation ended without an attempt. For several machines, the final state is "used" if
            any has joined, and "over" otherwise.
        newcomer_name: The name of the peer that joined, or empty if none has. See `progress` for a group.
        newcomer_id: The ID of the peer that joined.
    """

    def __init__(
        self,
        ring: KeyRing,
        interface: str | None,
        minutes: float,
        peer: str,
        port: int | None,
        announce: str,
        machines: int,
    ) -> None:
        """Open the invitation, which takes about one second. Use `invite` instead of calling this directly."""
        self.network = ring.name
        self.machines = machines
        self._group = GroupAdmission(machines, ring) if machines > 1 else None
        self.code = self.line = self.note = ""
        self.number = 0
        self.expires_at = 0.0
        self.addresses: tuple[str, ...] = ()
        self.state: InvitationState = "open"
        self.newcomer_name = ""
        self.newcomer_id: PeerId = ""
        self._ring = ring
        self._interface = interface
        self._peer = peer
        self._announce = announce
        running_here = local_members(ring.name)
        if port is None and announce and not peer and not running_here:
            port = DEFAULT_PORT
        # The port of a peer that starts later, on which the invitation listens in the meantime.
        self._member_port = None if any(split_address(member)[1] == port for member in running_here) else port
        self._lifetime_s = minutes * 60
        self._certificate = InvitationCertificate()
        self._attempt: asyncio.Task[None] | None = None  # the latest attempt to enter a code
        self._is_line_tried = False
        self._connection_tasks: set[asyncio.Task[None]] = set()
        self._error_message = ""
        self._has_kept_other_key = False  # what the joining machine claims, after it has received the key
        opened: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = Future()
        self._thread = threading.Thread(target=self._run, args=(opened,), name="p2pfl-invitation", daemon=True)
        self._thread.start()
        self._loop, self._ended = opened.result()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the invitation ends or the timeout expires, and return whether the invitation has ended."""
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def close(self) -> None:
        """Cancel the invitation, so that its code is no longer valid."""
        with suppress(RuntimeError):  # the event loop has already stopped
            self._loop.call_soon_threadsafe(self._ended.set)
        self._thread.join(_SHUTDOWN_TIMEOUT_S)

    @property
    def instructions(self) -> tuple[str, ...]:
        """The step-by-step instructions for joining the network from the other machine."""
        if self._group:
            return (
                f"On each machine, run  {command_line('start', '--join', self.code)}  (or enter the code on its web "
                "page).",
                "Each name appears here. After a typo or an interruption, run the same command again.",
            )
        return (
            "On the other machine, run  p2pfl start  (or open its web page and choose to join a network).",
            f"When prompted for the code, enter  {self.code}  (if there is no prompt, run  "
            f"{command_line('start', '--join', self.code)})",
            "The machine joins the network within a few seconds, and its name appears here.",
        )

    @property
    def newcomer_names(self) -> list[str]:
        """The names of the peers that have joined so far, in order."""
        return list(self._group.names.values() if self._group else filter(None, [self.newcomer_name]))

    @property
    def progress(self) -> str:
        """A sentence such as "2 of 8 machines have joined network 'lab': ann, bob."."""
        names = self.newcomer_names
        listed = f": {', '.join(names)}" if names else ""
        return f"{len(names)} of {self.machines} machines have joined network {self.network!r}{listed}."

    @property
    def outcome(self) -> str:
        """A message that describes how the invitation ended, or an empty string while it is open."""
        match self.state:
            case "open":
                return ""
            case "used" if self._group:
                return f"{self.progress} The code is no longer valid."
            case "used" if self._has_kept_other_key:
                return (
                    f"{self.newcomer_name} has received the key of network {self.network!r}, but reports that it keeps "
                    "another key of that name. Create a new invitation, and join there with --replace. If you did not "
                    f"expect this machine, run: {command_line('network ban', self.network, self.newcomer_id)}"
                )
            case "used":
                return f"{self.newcomer_name} has joined network {self.network!r}."
            case "spent" if self._error_message:
                return f"The invitation failed: {self._error_message}"
            case "spent":
                return (
                    "A machine entered a wrong code or disconnected. No machine joined, and the code is no longer "
                    "valid. If this was not the machine you invited, someone may be trying to "
                    "gain access. Create a new invitation."
                )
            case "over":
                return (
                    "The invitation code expired without being used. Create a new invitation when the other machine "
                    "is ready."
                )

    # Methods that run in the background thread

    def _run(self, opened: "Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]]") -> None:
        """Serve the invitation, and report an error through `opened` or, once that is resolved, through `state`."""
        try:
            asyncio.run(self._serve(opened))
        except Exception as error:
            if opened.done():
                self._error_message = str(error)
                self.state = "spent"
            else:
                opened.set_exception(error)

    async def _serve(self, opened: "Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]]") -> None:
        """Listen for joining machines and announce the invitation on the LAN, until it ends or expires.

        Once the codes can be used, `opened` receives this thread's event loop and the event that ends the invitation.
        """
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()
        hosts = listening_hosts(self._interface)
        listeners = _bind_listeners(hosts) if self._member_port is None else bind_listeners(hosts, self._member_port)
        try:
            port = local_port(next(iter(listeners.values())))  # all listeners have the same port
            own_hosts = advertised_addresses(list_interfaces(self._interface))
            self.addresses = tuple(join_address(host, port) for host in own_hosts)
            discovery = MdnsDiscovery(
                network=None,
                on_found=ignore,
                warn=ignore,
                interface=self._interface,
                service_type=INVITATION_SERVICE_TYPE,
            )
            async with discovery, AsyncExitStack() as stack:
                await asyncio.sleep(_NUMBER_SCAN_S)  # learn which numbers other invitations use
                short_code, long_code = self._draw_codes(discovery)

                tickets = await self._accept_long_code(stack, long_code, ended)
                acceptor = self._create_acceptor(short_code, ended, tickets)
                await stack.enter_async_context(acceptor.open(listeners.values()))
                await discovery.announce(_build_announcement(short_code.number, long_code.hint, hosts, port))

                self.expires_at = time.time() + self._lifetime_s
                opened.set_result((loop, ended))
                await self._wait_until_over(ended)
        finally:
            for listener in listeners.values():
                listener.close()
            if self.state == "open":
                self.state = "used" if self.newcomer_names else "over"

    async def _accept_long_code(self, stack: AsyncExitStack, code: InvitationCode, ended: asyncio.Event) -> Tickets:
        """Accept attempts with the long code until `stack` closes, and set `line` if other sites can connect.

        Returns:
            The tickets with which the invitation's own port passes on the connections that are meant for this code.
        """
        tickets = Tickets()
        guests = self._create_acceptor(code, ended)
        await stack.enter_async_context(guests.open(()))  # no listeners, because it is handed its connections

        has_member = bool(self._peer or self._member_port or local_members(self.network))
        address = await self._open_to_other_sites(stack, code.ticket, guests)
        if address:
            self.line = f"{code}@{address}"
        if not has_member and (self.note or not address):
            waiting_for_member = asyncio.create_task(self._use_late_member(code, guests))
            stack.callback(waiting_for_member.cancel)

        tickets.standing[code.ticket] = lambda sock: guests.adopt(sock, host="")
        return tickets

    def _draw_codes(self, discovery: MdnsDiscovery) -> tuple[InvitationCode, InvitationCode]:
        """Return the short and the long code, with a number that no other open invitation on the LAN has."""
        used_numbers = {int(other.network) for other in discovery.candidates() if other.network.isdecimal()}
        code = generate_code(used_numbers, self._group is not None)
        long_code = generate_long_code(code.number, code.is_group)
        self.code = str(code)
        self.number = code.number
        if code.is_group:  # this machine must not use up a place
            record_joined_network(str(code), self.network)
            record_joined_network(str(long_code), self.network)
        return code, long_code

    async def _wait_until_over(self, ended: asyncio.Event) -> None:
        """Wait until the invitation ends or expires. Attempts that have started before the deadline may finish."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._lifetime_s):
                await ended.wait()
        if ended.is_set():
            return
        if self._group:
            if self._connection_tasks:
                await asyncio.wait(self._connection_tasks)
        elif self._attempt:
            await asyncio.wait({self._attempt})

    async def _use_late_member(self, code: InvitationCode, guests: ConnectionAcceptor) -> None:
        """Add the line once a member starts listening on this machine, which takes a new peer several seconds."""
        while not local_members(self.network):  # noqa: ASYNC110  # the member is another process
            await asyncio.sleep(_POLL_INTERVAL_S)
        async with AsyncExitStack() as stack:
            with suppress(NetworkError):  # the member has stopped again
                if address := await self._open_to_other_sites(stack, code.ticket, guests):
                    self.line = f"{code}@{address}"
                    self.note = f"A member has started on this machine. Send this line to another site:  {self.line}"
            await asyncio.Event().wait()

    async def _open_to_other_sites(self, stack: AsyncExitStack, ticket: str, guests: ConnectionAcceptor) -> str:
        """Ask members to forward the connections with `ticket`, and return the address for other sites, or ""."""
        members = [self._peer] if self._peer else local_members(self.network)
        if not (self._peer or self._announce or self._member_port):
            members += remote_members(self.network)
        failures: list[str] = []
        credentials = TlsCredentials(Identity(secrets.token_bytes(SECRET_BYTES)), self._ring)
        reached = await stack.enter_async_context(
            accept_guests(ticket, members, credentials, guests, self._interface, failures.append)
        )
        following_keys = asyncio.create_task(_follow_key_changes(credentials))
        stack.callback(following_keys.cancel)

        problem = "".join(f"The invitation cannot use {without_period(failure)}. " for failure in failures[:3])
        own_address = self.addresses[0]
        needs_member = self._peer or (self._announce and not self._member_port)
        if needs_member and not reached:
            raise NetworkError(f"{problem}Start a member with an open port first, or pass its address with --peer.")

        # Prefer the announced address, then the port of the future member, then a running member.
        if self._announce:
            port = self._member_port or min(split_address(address)[1] for address in reached)
            return self._announce if parse_host(self._announce) else join_address(self._announce.strip("[]"), port)
        address = own_address if self._member_port else (choose_address(reached) or self._peer)
        if address:
            return address

        # Without a member, only the invitation's own port is left.
        if is_public(own_address) and not failures:
            self.note = (
                f"No peer is running here, so this line needs {own_address} to be open. To use the peer's port, "
                f"start the peer first, or invite with --port {DEFAULT_PORT}."
            )
            return own_address
        self.note = (
            f"{problem}To invite another site, run p2pfl network invite with --peer HOST:PORT of a member that other "
            "sites can dial, or with --announce HOST:PORT if they can dial this machine. If a peer with an open port "
            "is just starting here, wait until the line for other sites appears."
        )
        return ""

    def _create_acceptor(
        self, code: InvitationCode, ended: asyncio.Event, tickets: Tickets | None = None
    ) -> ConnectionAcceptor:
        """Return an acceptor whose connections may try `code`."""

        def on_connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            host, port = (writer.get_extra_info("peername") or ("",))[0], writer.get_extra_info("sockname")[1]
            if self._member_port and not (code.ticket_digits or is_lan_host(host) or is_on_local_subnet(host)):
                writer.transport.abort()  # this port is open to the internet, and anyone can guess a short number
                return
            is_member_port = self._member_port is not None or port != split_address(self.addresses[0])[1]
            channel = InvitationChannel(reader, writer, self._certificate)
            task = asyncio.create_task(self._handle_connection(channel, code, host, is_member_port, ended))
            self._connection_tasks.add(task)
            task.add_done_callback(self._connection_tasks.discard)

        def create_protocol() -> asyncio.Protocol:
            return asyncio.StreamReaderProtocol(asyncio.StreamReader(), on_connect)

        limits = _GROUP_LIMITS if self._group else _LIMITS
        return ConnectionAcceptor(limits, self._certificate.credentials(), create_protocol, ignore_rejection, tickets)

    async def _handle_connection(
        self, channel: InvitationChannel, code: InvitationCode, host: str, is_member_port: bool, ended: asyncio.Event
    ) -> None:
        """Handle a connection from a joining peer, and let it try `code` if an attempt is left."""
        with suppress(OSError, EOFError, ProtocolError):  # OSError includes TimeoutError
            async with asyncio.timeout(EXCHANGE_TIMEOUT_S):
                try:
                    await channel.send_number(self.number)
                    opening = await channel.receive()
                    is_tried = self._is_line_tried or (self._attempt and not code.ticket_digits) or self.state != "open"
                    if is_tried or time.time() > self.expires_at:  # the machine may have been suspended
                        return None
                    if self._group:
                        try:
                            return await self._group.attempt(channel, opening, code, host, is_member_port)
                        finally:
                            self.note = self._group.warning or self.note
                            if self._group.is_finished:
                                ended.set()
                    if self._attempt is not None:
                        self._attempt.cancel()  # a stalled attempt with the short code must not block the line
                    # Set before replying, so that disconnecting still uses up the attempt.
                    self._attempt = asyncio.current_task()
                    self._is_line_tried = bool(code.ticket_digits)
                    try:
                        newcomer = await send_network_key(channel, opening, str(code), self.network, is_member_port)
                        self.newcomer_name = newcomer.name
                        self.newcomer_id = newcomer.peer
                        self.state = "used"
                        self._has_kept_other_key = await channel.receive() == KEY_NOT_STORED  # or it disconnects
                    except P2pflError as error:
                        self._error_message = "" if isinstance(error, ProtocolError) else str(error)
                    finally:
                        if code.ticket_digits or not self.line or self.state == "used" or self._error_message:
                            if self.state == "open":
                                self.state = "spent"
                            ended.set()
                        elif not self._is_line_tried:
                            self.note = "A machine entered a wrong short code. Only the line is still valid."
                finally:
                    await channel.close()


def invite(
    network: str | None = None,
    *,
    interface: str | None = None,
    machines: int = 1,
    minutes: float = DEFAULT_INVITATION_MINUTES,
    peer: str = "",
    port: int | None = None,
    announce: str = "",
) -> Invitation:
    """Open an invitation that lets one machine, or several machines with one code, join a network.

    Args:
        network: The name of the network. Defaults to the only network whose key is on this machine.
        interface: The name or address of the network interface to use, or None for all interfaces.
        machines: The number of machines that can join, at most 4,096.
        minutes: The lifetime of the invitation, at most 60 minutes.
        peer: The host:port address of a member that other sites can dial. Defaults to a running or known member.
        port: This machine's open port, on which the invitation listens unless a member already does.
        announce: The host or host:port at which other sites reach this machine, or the member at `peer`.

    Raises:
        UsageError: If the network is ambiguous, its key is not on this machine, or the interface does not exist.
        NetworkError: If no port is available, or the requested member does not answer.
    """
    chosen = network or default_network()
    ring = load_key_ring(chosen) if chosen else None
    if ring is None:
        raise UsageError(_missing_network_message(chosen, [ring.name for ring in networks()]))
    if not 0 < minutes <= MAX_INVITATION_MINUTES:
        raise UsageError(
            f"the lifetime of an invitation must be greater than 0 and at most {MAX_INVITATION_MINUTES} minutes, got "
            f"{minutes:g}"
        )
    if type(machines) is not int or not 1 <= machines <= MAX_ADMISSIONS_PER_MEMBER:
        raise UsageError(f"the number of machines must be from 1 to {MAX_ADMISSIONS_PER_MEMBER}, got {machines!r}")
    validate_seed_addresses([peer] if peer else [])
    validate_announced_addresses([announce] if announce else [])
    return Invitation(ring, interface, minutes, peer, port, announce, machines)


async def _follow_key_changes(credentials: TlsCredentials) -> None:
    """Keep `credentials` equal to the stored key ring, so that members keep forwarding after a ban or a rotation."""
    while True:
        await asyncio.sleep(_POLL_INTERVAL_S)
        with suppress(UsageError):  # a damaged key file is reported when the key is handed over
            credentials.set_key_ring(load_key_ring(credentials.ring.name) or credentials.ring)


def _build_announcement(number: int, hint: str, hosts: Sequence[str], port: int) -> Announcement:
    """Return an invitation's announcement on the LAN, under a random name that starts with the long code's `hint`."""
    hosts_without_scope = [host.partition("%")[0] for host in hosts]
    addresses = tuple(join_address(host, port) for host in hosts_without_scope)
    name = (hint + secrets.token_hex(8))[:16]
    return Announcement(peer=name, network=str(number), addresses=addresses)


def _bind_listeners(hosts: Sequence[str]) -> dict[str, socket.socket]:
    """Bind listening sockets to the first free invitation port, or to any free port if all are in use.

    The default peer port stays free for a peer that starts later.

    Raises:
        NetworkError: If no port can be bound.
    """
    for port in INVITATION_PORTS:
        with suppress(NetworkError):  # the port is in use
            return bind_listeners(hosts, port)
    return bind_listeners(hosts, 0)


def _missing_network_message(requested: str | None, available: Sequence[str]) -> str:
    if requested is None and available:
        return (
            "no network was specified for the invitation. Run "
            f"{' or '.join(command_line('network invite', name) for name in available)}"
        )
    hint = (
        f". The available networks are: {', '.join(available)}."
        if available
        else f". To create a network, run: {command_line('network create', requested or 'home')}"
    )
    return f"this machine has {f'no key for network {requested!r}' if requested else 'no network key'}{hint}"
