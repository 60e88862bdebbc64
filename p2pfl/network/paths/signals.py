"""Defines the signals with which transports arrange connections, below the protocol.

A signal is a JSON object in a WebSocket text frame. Signals are only sent if the dialer's request has the header
`SIGNALS_HEADER`, so that any other dialer can still read why its protocol version is refused.
"""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.types import PeerId

SIGNALS_HEADER = "P2pfl-Signals"  # its value is "direct" or "forwarded"
MAX_LISTED_PEERS = 256
MAX_LISTED_ADDRESSES = 6
MAX_REASON_LENGTH = 128

_Text: TypeAlias = Annotated[str, Meta(max_length=MAX_REASON_LENGTH)]
_Peer: TypeAlias = Annotated[PeerId, Meta(pattern=r"^[a-z0-9]{0,64}\Z")]
_Addresses: TypeAlias = Annotated[tuple[_Text, ...], Meta(max_length=MAX_LISTED_ADDRESSES)]
_Ticket: TypeAlias = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class Greeting(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The first signal on a link. The accepting end sends it first.

    Attributes:
        network: The name of the sender's network.
        addresses: The addresses at which the sender may be reached, those for other sites first.
        observed: The receiver's address as the sender sees it: the dialed host:port, or the source host.
        forwards: Whether the sender forwards connections for other members.
        announced: The address that the dialer's user has announced, which the receiver tries to dial.
        port: The dialer's listening port, which is tried otherwise. 0 if the dialer is behind a proxy.
        probe_ticket: The ticket for that attempt, or None if the receiver should not try.
        guest_ticket: A ticket with which anyone may be forwarded to the sender.
        forwarder: The member through which the dialer opened this link, or "" if the link is direct.
        setup_s: The seconds that the dialer needs to open a connection, for which call backs get more time.
    """

    network: _Text
    addresses: _Addresses = ()
    observed: _Text = ""
    forwards: bool = False
    announced: _Text = ""
    port: Annotated[int, Meta(ge=0, le=65535)] = 0
    probe_ticket: _Ticket | None = None
    guest_ticket: _Ticket | None = None
    forwarder: _Peer = ""
    setup_s: Annotated[float, Meta(ge=0)] = 0.0


class Probed(msgspec.Struct, frozen=True, tag=True):
    """The accepting end's report of the address at which it could dial the dialer, or "" if it could not."""

    address: _Text


class CallBack(msgspec.Struct, frozen=True, tag=True):
    """A request to the dialer of a link to dial again, and to start that connection with `ticket`."""

    ticket: _Ticket


class Forward(msgspec.Struct, frozen=True, tag=True):
    """A request to be connected to `peer`. The connection to the sender is identified by `ticket`."""

    ticket: _Ticket
    peer: _Peer


class Declined(msgspec.Struct, frozen=True, tag=True):
    """The reply to a `Forward` or `CallBack` request that cannot be fulfilled."""

    ticket: _Ticket
    reason: _Text


class Registered(msgspec.Struct, frozen=True, tag=True):
    """The reply to the greeting on a forwarder link, with the addresses of the other peers of the same network."""

    peers: Annotated[dict[_Peer, _Addresses], Meta(max_length=MAX_LISTED_PEERS)]


Signal: TypeAlias = Greeting | Probed | CallBack | Forward | Declined | Registered
_decoder: msgspec.json.Decoder[Signal] = msgspec.json.Decoder(Signal)


def encode_signal(signal: Signal) -> str:
    return msgspec.json.encode(signal).decode()


def decode_signal(text: str) -> Signal | None:
    """Decode a signal, or return None if it is invalid or unknown."""
    try:
        return _decoder.decode(text)
    except msgspec.DecodeError, RecursionError:
        return None
