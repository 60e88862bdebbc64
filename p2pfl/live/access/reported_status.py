"""Defines and parses the status that a peer reports about itself and its links."""

from dataclasses import astuple, dataclass
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfl.printable import printable

MAX_TEXT_LENGTH = 128
_ShortString = Annotated[str, Meta(max_length=MAX_TEXT_LENGTH)]


@dataclass(frozen=True)
class ReportedLink:
    """A link that a peer reports to another peer. See `events.LinkChanged` for the last three fields."""

    name: _ShortString
    id: _ShortString
    kind: _ShortString
    forwarder: _ShortString = ""
    address: _ShortString = ""


class ReportedStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status that a peer reports about itself."""

    name: _ShortString
    id: _ShortString
    addresses: Annotated[tuple[_ShortString, ...], Meta(max_length=64)] = ()
    network: _ShortString = ""
    model: _ShortString = ""
    round: Annotated[int, Meta(ge=0, le=1 << 53)] = 0
    state: _ShortString = ""
    attacks: _ShortString = ""
    isolated: bool = False
    version: _ShortString = ""  # of p2pfl
    links: tuple[ReportedLink, ...] = ()


def parse_status(data: bytes) -> ReportedStatus | None:
    """Parse a peer's JSON status and strip control characters, or return None if the status is malformed."""
    try:
        status = msgspec.json.decode(data, type=ReportedStatus)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None
    return ReportedStatus(
        name=printable(status.name),
        id=printable(status.id),
        addresses=tuple(printable(address) for address in status.addresses),
        network=printable(status.network),
        model=printable(status.model),
        round=status.round,
        state=printable(status.state),
        attacks=printable(status.attacks),
        isolated=status.isolated,
        version=printable(status.version),
        links=tuple(ReportedLink(*map(printable, astuple(link))) for link in status.links),
    )
