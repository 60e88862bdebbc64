"""Sends the network key to a joining peer after both sides have proven that they know the invitation code."""

import os
import socket
from collections.abc import Callable

import msgspec

from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.invitation.channel import InvitationChannel
from p2pfl.protocol.messages import AdmissionRecord
from p2pfl.storage.keys.admissions import record_admission
from p2pfl.storage.keys.identities import load_or_create_identity, local_peer_ids, running_peers
from p2pfl.storage.keys.network_keys import load_key_ring
from p2pfl.trust.code_exchange import AuthenticatedPeer, Inviter
from p2pfl.trust.network_key import KeyRing


class NetworkKeyMessage(msgspec.Struct, frozen=True):
    """The final message of an invitation, containing either the network key or the reason for refusing it.

    Args:
        token: The network key, in the format of a member's `key` file.
        refused: The string "banned" if the joining peer is banned from the network, another reason, or empty.
        admission: The inviter's signed statement that it admitted the peer, which the peer can forward to others.
        is_member_port: Whether the peer connected to a member's port, which stays in use after the invitation.
    """

    token: str = ""
    refused: str = ""
    admission: AdmissionRecord | None = None
    is_member_port: bool = False

    def __repr__(self) -> str:
        return f"Handover(refused={self.refused!r})"  # omit the secret token


async def send_network_key(
    channel: InvitationChannel,
    first_message: bytes,
    code: str,
    network: str,
    is_member_port: bool,
    admit: Callable[[AuthenticatedPeer, KeyRing], str] = lambda newcomer, ring: "",
) -> AuthenticatedPeer:
    """Verify that a joining peer knows the invitation code, send it the network key, and return its identity.

    Args:
        first_message: The first message that the joining peer sent.
        admit: Called just before the key is sent. Returns the reason for refusing the peer, or "" to admit it.

    Raises:
        ProtocolError: If the joining peer has the wrong code or violates the protocol.
        OSError: If the connection failed.
        EOFError: If the joining peer closed the connection.
        UsageError: If the code is correct, but the peer disconnected or cannot be given the key.
    """
    name = _inviter_name(network)
    exchange = Inviter(code, channel.local_certificate, channel.remote_certificate, os.urandom)
    await channel.send(exchange.make_answer(first_message))
    proof = await channel.receive()
    identity = load_or_create_identity(network, name)
    await channel.send(exchange.make_welcome(proof, identity, name, network))
    try:
        newcomer = exchange.verify_introduction(await channel.receive())
    except (OSError, EOFError) as error:
        raise UsageError(
            "the joining machine had the correct code but disconnected before receiving the key of network "
            f"{network!r}. Check the error shown on that machine, which may already be in a network with this name. "
            "Then create a new invitation."
        ) from error
    ring = load_key_ring(network)  # reload, since the keys may have changed during the exchange
    if ring is None:
        raise UsageError(f"the key of network {network!r} was removed from this machine while the invitation was open")
    if newcomer.peer in ring.banned:
        await channel.send(exchange.encrypt_secret(msgspec.msgpack.encode(NetworkKeyMessage(refused="banned"))))
        raise UsageError(
            f"{newcomer.name} is permanently banned from network {network!r}. To join as a new peer, that machine must "
            f"first run: {command_line('network remove', network)}"
        )
    if reason := admit(newcomer, ring):
        await channel.send(exchange.encrypt_secret(msgspec.msgpack.encode(NetworkKeyMessage(refused=reason))))
        raise UsageError(f"{newcomer.name} was refused, because {reason}")
    # Record the admission before sending the key, so that no peer can join without the other members being notified.
    admission = record_admission(network, newcomer.peer, newcomer.name, inviter=identity, inviter_name=name)
    handover = NetworkKeyMessage(ring.token, admission=admission, is_member_port=is_member_port)
    await channel.send(exchange.encrypt_secret(msgspec.msgpack.encode(handover)))
    return newcomer


def _inviter_name(network: str) -> str:
    """Return the inviter's display name: the name of a running or past local peer, or else the host name."""
    names = [peer.name for peer in running_peers(network)] or list(local_peer_ids(network))
    return names[0] if names else socket.gethostname().partition(".")[0] or "peer"
