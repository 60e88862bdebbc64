"""Joins this machine to a network with an invitation code.

A code is tried only once and with only one machine, because every retry would give an attacker who impersonates the
inviter another guess. A group code is longer, and can be tried a few times.
"""

import asyncio
import os
import socket
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from p2pfl.command_lines import command_line
from p2pfl.errors import NetworkError, ProtocolError, UsageError
from p2pfl.invitation.channel import EXCHANGE_TIMEOUT_S, KEY_NOT_STORED, InvitationChannel
from p2pfl.invitation.codes import InvitationCode, parse_code
from p2pfl.invitation.discovery import OpenInvitation, connect_to_invitation, find_invitations
from p2pfl.invitation.handover import NetworkKeyMessage
from p2pfl.network.addresses.host_port import join_address, split_address
from p2pfl.network.http.listeners import DEFAULT_PORT
from p2pfl.printable import printable
from p2pfl.protocol.membership.admissions import verify_admission
from p2pfl.storage.keys.admissions import store_admissions
from p2pfl.storage.keys.identities import load_or_create_identity
from p2pfl.storage.keys.known_peers import store_join_address
from p2pfl.storage.keys.network_keys import join_network, load_key_ring
from p2pfl.storage.keys.tried_codes import mark_code_used, network_for_code, record_joined_network
from p2pfl.trust.code_exchange import AuthenticatedPeer, Invitee
from p2pfl.trust.network_key import KeyRing

__all__ = ["JoinResult", "OpenInvitation", "find_invitations", "join", "join_by_code"]

_GROUP_ATTEMPTS = 5  # attempts with a group code, which allow for interruptions
_NEW_CODE_HINT = (
    "Get a new code from a member of the network, who can run p2pfl network invite or create an invitation on the "
    "web page."
)


@dataclass(frozen=True)
class JoinResult:
    """The result of joining a network with an invitation code.

    Args:
        ring: The network's keys, which are stored on this machine.
        inviter: The peer that admitted this machine, or None if the machine had already joined.
        address: The host:port address of the invitation.
        member_address: The address of a member that was stored for later commands, if the user provided an address.
    """

    ring: KeyRing
    inviter: AuthenticatedPeer | None = None
    address: str = ""
    member_address: str = ""


def join_by_code(
    code: str, *, name: str | None = None, interface: str | None = None, peer: str | None = None, replace: bool = False
) -> KeyRing:
    """Join a network with an invitation code, and store and return its keys. See `join` for the arguments."""
    return join(code, name=name, interface=interface, peer=peer, replace=replace).ring


def join(
    code: str, *, name: str | None = None, interface: str | None = None, peer: str | None = None, replace: bool = False
) -> JoinResult:
    """Join a network with an invitation code, and store the network key on this machine.

    If this machine has already joined with the same code, nothing is changed.

    Args:
        code: The invitation code or the line `CODE@HOST:PORT`, as entered by the user.
        name: The name of the peer that will run on this machine. Defaults to the host name.
        interface: The name or address of the network interface to use, or None for all interfaces.
        peer: The host:port address of the inviting machine, or of the member whose port the invitation uses.
        replace: Whether to replace the key of an existing network with the same name.

    Raises:
        UsageError: If the code is malformed, wrong or already used, or a network with the same name has another key.
        NetworkError: If the invitation was not found, or the connection failed.
    """
    parsed_code = parse_code(code)
    network = network_for_code(str(parsed_code))
    ring = load_key_ring(network) if network else None
    if ring is not None and not (replace and parsed_code.is_group):
        return JoinResult(ring)
    if network is not None and not parsed_code.is_group:
        raise UsageError(
            f"the code {parsed_code} has already been tried on this machine, and a code can be tried only once. "
            f"{_NEW_CODE_HINT}"
        )
    return asyncio.run(_connect_and_join(parsed_code, name or _machine_name(), interface, peer, replace))


async def _connect_and_join(
    code: InvitationCode, name: str, interface: str | None, peer: str | None, replace: bool
) -> JoinResult:
    channel, address, given = await connect_to_invitation(code, interface, peer)
    try:
        async with asyncio.timeout(EXCHANGE_TIMEOUT_S):
            return await _redeem_code(channel, address, given, code, name, replace)
    except TimeoutError as error:
        raise NetworkError(f"the inviting machine stopped responding. {_retry_hint(code)}") from error
    finally:
        await channel.close()


async def _redeem_code(
    channel: InvitationChannel, address: str, given: str, code: InvitationCode, name: str, replace: bool
) -> JoinResult:
    """Prove knowledge of the invitation code to the inviter, then receive and store the network key."""
    attempts = [f"{code} {index}" for index in range(_GROUP_ATTEMPTS)] if code.is_group else [str(code)]
    if not any(map(mark_code_used, attempts)):  # count the attempt before sending anything derived from the code
        limit = f"{_GROUP_ATTEMPTS} times" if code.is_group else "once"
        raise UsageError(
            f"the code {code} has already been tried on this machine, and a code can be tried only {limit}. "
            f"{_NEW_CODE_HINT}"
        )

    # Before each step, `failure` is set to what an error in that step would mean.
    exchange = Invitee(str(code), channel.local_certificate, channel.remote_certificate, os.urandom)
    failure = "the invitation has expired or was used by another machine"
    if code.is_group:
        failure += ", or too many attempts have failed"
    try:
        await channel.send(exchange.make_opening())
        proof = exchange.make_proof(await channel.receive())
        cause = "or the invitation has just ended" if code.is_group else "or it is only the first half of a group code"
        failure = f"{code} is not the correct code for this invitation, {cause}"
        await channel.send(proof)
        welcome = await channel.receive()
        failure = "the responding machine does not know the code and is impersonating the inviter"
        inviter = exchange.verify_welcome(welcome)
        failure = "the connection to the inviting machine was lost"
        await channel.send(exchange.make_introduction(load_or_create_identity(inviter.network, name), name))
        handover = msgspec.msgpack.decode(exchange.decrypt_secret(await channel.receive()), type=NetworkKeyMessage)
    except (EOFError, OSError, ProtocolError, msgspec.MsgspecError) as error:
        raise UsageError(f"{failure}. {_retry_hint(code)}") from error

    if handover.refused not in ("", "banned"):
        raise UsageError(f"this machine was refused, because {printable(handover.refused)}. {_NEW_CODE_HINT}")
    if handover.refused:
        raise UsageError(
            f"this peer is banned from network {inviter.network!r}. To join as a new peer, first run  "
            f"{command_line('network remove', inviter.network)}  on this machine. {_NEW_CODE_HINT}"
        )

    # Store the key, unless that would overwrite another key of the same name without permission.
    stored = None if replace else load_key_ring(inviter.network)
    if stored is not None and stored.key != KeyRing.of_token(handover.token).key:
        if not code.is_group:
            with suppress(OSError):
                await channel.send(KEY_NOT_STORED)
        raise UsageError(_describe_other_key(stored.name, code, name))
    ring = join_network(handover.token, replace=replace)
    record_joined_network(str(code), ring.name)
    if handover.admission is not None:
        with suppress(ProtocolError):  # skip an admission with an invalid signature, which no peer would accept
            verify_admission(handover.admission, ring.name)
            store_admissions(ring.name, (handover.admission,))

    # Remember the address that the user has given, for connecting to the network later.
    if given and not handover.is_member_port and split_address(given)[1] == split_address(address)[1]:
        given = join_address(split_address(given)[0], DEFAULT_PORT)  # the invitation's own port is about to close
    if given:
        store_join_address(ring.name, given)
    if code.is_group:
        with suppress(OSError):  # without this confirmation, the invitation only stays open longer
            await channel.send(b"stored")
    return JoinResult(ring, inviter, address, given)


def _retry_hint(code: InvitationCode) -> str:
    hint = "Try again if the invitation is still open." if code.is_group else "A code can be tried only once."
    return f"{hint} {_NEW_CODE_HINT}"


def _describe_other_key(network: str, code: InvitationCode, name: str) -> str:
    """Return the error for a machine whose network of the same name has another key."""
    problem = f"this machine already has a network named {network!r} with another key, which was not replaced."
    if code.is_group:
        typed = f"{code}@{code.address}" if code.address else str(code)
        command = command_line("network join", typed, "--replace", "--name", name)
        return f"{problem} Its place is reserved. To replace the key, run: {command}"
    return (
        f"{problem} If you created it by mistake or its key has changed, the key must be replaced. {_NEW_CODE_HINT} "
        "Then join again with the option to replace the key (in a terminal: p2pfl network join --replace CODE)."
    )


def _machine_name() -> str:
    return socket.gethostname().partition(".")[0] or "peer"
