"""Generates docs/implementers/wire_protocol.md from the template beside this module and the message classes."""

import inspect
from collections.abc import Iterable
from pathlib import Path
from string import Template
from typing import Any, get_args

import msgspec
import msgspec.inspect

from p2pfl.grid.catalog.cards import Catalog
from p2pfl.grid.messages import questions, training
from p2pfl.grid.node import catalog_exchange
from p2pfl.grid.node.requests import MAX_INLINE_BYTES, Frame, Request, response_type
from p2pfl.grid.publication import model_download
from p2pfl.limits import MAX_MEMBERS
from p2pfl.live.driver.control_links import ControlLinkLimits
from p2pfl.network.limits import TransportLimits
from p2pfl.network.paths.signals import Signal
from p2pfl.protocol import messages
from p2pfl.protocol.starting.introducer import Introduction
from p2pfl.protocol.starting.lobby_gossip import LobbyNotice
from p2pfl.standby import messages as standby_messages
from tests.support.reference.formatting import page, paragraph, table
from tests.support.reference.structs import describe_type, nested_structs, parse_docstring, to_manual_text

_ROOT = Path(__file__).resolve().parents[3]
_TEMPLATE = Path(__file__).with_name("wire_protocol.template.md")
_REQUEST_MODULES = (catalog_exchange, model_download, questions, training, standby_messages)
# Records that are sent inside a binary field, where the type annotations do not lead to them.
_EMBEDDED_CONTROL_RECORDS = (messages.AdmissionRecord, Introduction, LobbyNotice)
_EMBEDDED_GRID_RECORDS = (Catalog,)


def render() -> str:
    """Return the Markdown source of the page."""
    lowest, highest = messages.PROTOCOL_VERSIONS
    text = Template(_TEMPLATE.read_text(encoding="utf-8")).substitute(
        versions=f"version {lowest}" if lowest == highest else f"versions {lowest} to {highest}",
        limits=_limit_rows(),
        signals=_signal_table(),
        max_inline=_format_size(MAX_INLINE_BYTES),
        control_messages=_tagged_table("Message", get_args(messages.Message)),
        control_records=_record_list(_control_records()),
        grid_frames=_tagged_table("Frame", get_args(Frame)),
        grid_requests=table(("Request", "Purpose", "Reply", "Maximum sizes"), map(_request_row, _requests())),
        grid_records=_record_list(_grid_records()),
    )
    return page("Wire protocol", text.rstrip())


def wire_structs() -> set[type]:
    """Return every message, frame, request and record that the page links to."""
    return {*get_args(messages.Message), *get_args(Frame), *_requests(), *_control_records(), *_grid_records()}


def _requests() -> list[type[Request[Any]]]:
    return _by_name({value for module in _REQUEST_MODULES for value in vars(module).values() if _is_request(value)})


def _control_records() -> set[type]:
    control = get_args(messages.Message)
    return nested_structs([*control, *_EMBEDDED_CONTROL_RECORDS]) - {*control}


def _grid_records() -> set[type]:
    requests = _requests()
    return nested_structs([*requests, *map(response_type, requests), *_EMBEDDED_GRID_RECORDS]) - {*requests}


def _signal_table() -> str:
    rows = (
        f"| `{signal.__name__}` | {', '.join(f'`{name}`' for name in signal.__struct_fields__)} | "
        f"{(signal.__doc__ or '').splitlines()[0]} |"
        for signal in get_args(Signal)
    )
    return "\n".join(("| Signal | Keys | Meaning |", "|---|---|---|", *rows))


def _is_request(value: object) -> bool:
    return isinstance(value, type) and Request in value.__bases__


def _tag(struct: type[msgspec.Struct]) -> int:
    tag = struct.__struct_config__.tag
    assert isinstance(tag, int)
    return tag


def _by_name(structs: Iterable[type]) -> list[type]:
    return sorted(structs, key=lambda struct: struct.__name__)


def _link_to_source(struct: type) -> str:
    path = Path(inspect.getfile(struct)).resolve().relative_to(_ROOT)
    return f"[`{struct.__name__}`](../../{path.as_posix()})"


def _purpose(struct: type) -> str:
    return to_manual_text(parse_docstring(struct)[0][0], on_page=())


def _tagged_table(kind: str, structs: Iterable[type[msgspec.Struct]]) -> str:
    rows = [(str(_tag(struct)), _link_to_source(struct), _purpose(struct)) for struct in sorted(structs, key=_tag)]
    return table(("Tag", kind, "Purpose"), rows)


def _record_list(records: Iterable[type]) -> str:
    return paragraph(", ".join(map(_link_to_source, _by_name(records))))


def _request_row(request: type[Request[Any]]) -> tuple[str, ...]:
    reply = describe_type(msgspec.inspect.type_info(response_type(request)), format_struct=_link_to_source)
    sizes = f"{_format_size(request.max_bytes)}, {_format_size(request.max_response_bytes)}"
    return _link_to_source(request), _purpose(request), reply, sizes


def _limit_rows() -> str:
    transport, control = TransportLimits(), ControlLinkLimits()
    limits = {
        "Size of a control message": _format_size(messages.MAX_MESSAGE_BYTES),
        "Members of a network": f"{MAX_MEMBERS:,}",
        "Control messages from one training peer": (
            f"{control.messages_per_s:,.0f} per second, in bursts of up to {control.burst:,.0f}"
        ),
        "Unsent control messages for one connection": _format_size(control.max_queued_bytes),
        "HTTP requests from one peer": f"{transport.max_requests_per_s:,.0f} per second",
        "Open connections": f"{transport.max_connections:,}, and {transport.max_connections_per_peer} per peer",
        "Connections that are not authenticated": f"{transport.max_connections_per_host} per host",
        "Forwarded connections": (
            f"{transport.max_forwarded_streams}, and {transport.max_forwarded_streams_per_peer} per requester"
        ),
        "Concurrent TLS handshakes": f"{transport.max_handshakes}, and {transport.max_handshakes_per_host} per host",
        "Concurrent uploads": f"{transport.max_uploads}, and {transport.max_uploads_per_peer} per peer",
        "Time to establish a connection": f"{transport.connect_s:g} s, and {transport.handshake_s:g} s more for TLS",
        "Time without a request on an HTTP connection": f"{transport.idle_s:g} s",
        "The same after an authenticated download": f"{transport.keep_s:,.0f} s",
        "Time without data during a transfer": f"{transport.stall_s:g} s",
        "Minimum average speed of a transfer": f"{_format_size(int(transport.min_bytes_per_s))} per second",
    }
    return "\n".join(f"| {name} | {value} |" for name, value in limits.items())


def _format_size(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):g} MiB" if size_bytes >= 1 << 20 else f"{size_bytes / (1 << 10):g} KiB"
