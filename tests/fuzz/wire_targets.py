"""Fuzz targets for mDNS announcements, HTTP headers, statuses, certificates, settings, tokens and tensor headers."""

from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import msgspec

from p2pfl.errors import FetchError, ModelError, ProtocolError, UsageError
from p2pfl.protocol.messages import (
    PROTOCOL_VERSIONS,
    Settings,
)
from p2pfl.trust.network_key import NetworkKey
from tests.fuzz.message_targets import KEY, NETWORK, REMOTE, REQUESTED_SETTINGS

HTTP_HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\nDate: Mon, 23 Nov 2026 20:00:00 GMT\r\n\r\n"


# Discovery


def feed_announcement(data: bytes) -> None:
    from zeroconf import DNSIncoming
    from zeroconf._cache import DNSCache

    from p2pfl.doctor.multicast import parse_packet
    from p2pfl.network.discovery.service_records import PEER_SERVICE_TYPE, load_candidate

    parse_packet(data)
    incoming = DNSIncoming(data)
    if not incoming.valid:
        return
    cache = DNSCache()
    answers = incoming.answers()
    cache.async_add_records(answers)
    responder: Any = SimpleNamespace(cache=cache)
    for name in {record.name for record in answers} | {getattr(record, "alias", "") for record in answers}:
        if not name.lower().endswith(f".{PEER_SERVICE_TYPE}"):  # discovery filters out other service types earlier
            continue
        with suppress(ProtocolError):
            candidate = load_candidate(name, responder)
            if candidate is not None and (len(candidate.addresses) > 16 or not candidate.network.isprintable()):
                raise AssertionError("the candidate has too many addresses or an unprintable network name")


def announcement_seeds() -> list[bytes]:
    from zeroconf import DNSOutgoing, ServiceInfo

    from p2pfl.network.discovery.candidates import Announcement
    from p2pfl.network.discovery.service_records import PEER_SERVICE_TYPE, build_service_info

    def packet(service: ServiceInfo) -> bytes:
        out = DNSOutgoing(0x8400)
        for record in (
            service.dns_pointer(),
            service.dns_service(),
            service.dns_text(),
            *service.dns_addresses(),
        ):
            out.add_answer_at_time(record, 0)
        return out.packets()[0]

    announcement = Announcement("a" * 26, KEY.tag, ("0.0.0.0:7470",), PROTOCOL_VERSIONS[1])
    return [
        packet(build_service_info(announcement, ("10.0.0.2", "fe80::1"))),
        packet(
            ServiceInfo(PEER_SERVICE_TYPE, f"x.{PEER_SERVICE_TYPE}", port=0, properties={"v": "x"}, server="x.local.")
        ),
        packet(
            ServiceInfo(
                PEER_SERVICE_TYPE,
                f"z.{PEER_SERVICE_TYPE}",
                port=9,
                properties={"v": "1", "net": "z" * 200},
                server="z.local.",
            )
        ),
    ]


# HTTP


def feed_http_head(data: bytes) -> None:
    from aiohttp.http_exceptions import HttpProcessingError
    from aiohttp.http_parser import HttpResponseParser

    from p2pfl.live.probes.reachability import parse_date_header
    from p2pfl.network.http.client import _retry_after_s, _validate_response_headers

    parse_date_header(data)
    protocol: Any = SimpleNamespace(pause_reading=lambda: None, resume_reading=lambda **_: None, _reading_paused=False)
    loop: Any = SimpleNamespace()  # never used, but without a loop the parser would look up the thread's event loop
    try:
        parser = HttpResponseParser(protocol, loop, 2**16, auto_decompress=False)
        parsed, _, _ = parser.feed_data(data)
    except HttpProcessingError, ValueError:
        return
    for head, _ in parsed[:1]:
        response: Any = SimpleNamespace(status=head.code, headers=head.headers)
        if not 0 < _retry_after_s(response) < 100 and _retry_after_s(response) != 0:
            raise AssertionError("the retry delay is out of range")
        with suppress(FetchError):
            _validate_response_headers(response, 100)
            if head.headers.get("Content-Length") != "100":
                raise AssertionError("an unexpected Content-Length was accepted")


def http_head_seeds() -> list[bytes]:
    return [
        HTTP_HEAD,
        HTTP_HEAD.replace(b"Content-Length: 100", b"Transfer-Encoding: chunked"),
        HTTP_HEAD.replace(b"Content-Length", b"Content-Encoding: deflate\r\nContent-Length"),
        HTTP_HEAD.replace(b"200 OK", b"503 Service Unavailable\r\nRetry-After: 2"),
        HTTP_HEAD.replace(b"200 OK", b"404 Not Found"),
        HTTP_HEAD.replace(b"100", b"-1"),
    ]


def feed_status(data: bytes) -> None:
    from p2pfl.live.access.reported_status import parse_status

    status = parse_status(data)
    if status is not None and not all(
        text.isprintable() for text in (status.name, status.id, status.network, status.model, status.state)
    ):
        raise AssertionError("the status contains unprintable characters")


def status_seeds() -> list[bytes]:
    status = {
        "name": "bob",
        "id": REMOTE.peer,
        "addresses": ["10.0.0.2:7470"],
        "network": NETWORK,
        "model": "mlp",
        "round": 3,
        "state": "training",
    }
    return [msgspec.json.encode(status), msgspec.json.encode({**status, "name": "\x1b[2J"}), b"[]", b"{}"]


def feed_certificate(data: bytes) -> None:
    from p2pfl.network.http.tls import authenticated_peer_id

    tls: Any = SimpleNamespace(getpeercert=lambda binary_form: data)
    if len(authenticated_peer_id(tls)) not in (0, 52):
        raise AssertionError("the peer ID has the wrong length")


def certificate_seeds() -> list[bytes]:
    from cryptography.hazmat.primitives.serialization import Encoding

    from p2pfl.network.http.tls import create_ca_certificate, create_peer_certificate

    return [
        certificate.public_bytes(Encoding.DER)
        for certificate in (create_peer_certificate(REMOTE, KEY), create_ca_certificate(KEY))
    ]


# Settings, tokens, headers


def feed_settings(data: bytes) -> None:
    from p2pfl.recipe.from_settings import received_settings_error

    try:
        settings = msgspec.msgpack.decode(data, type=Settings)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return
    if not isinstance(received_settings_error(settings), str):
        raise AssertionError("the settings check did not return a string")


def settings_seeds() -> list[bytes]:
    return [
        msgspec.msgpack.encode(settings)
        for settings in (
            REQUESTED_SETTINGS,
            {"topology": "random-regular:k=4,seed=1", "lr": 0.1, "mixing": "metropolis"},
            {"topology": "base:k=4", "steps": 10, "epochs": 0, "seed": -1},
            {"topology": "one-peer-exponential", "alpha": 0.3, "min_peers": 10**9},
            {},
        )
    ]


def feed_token(data: bytes) -> None:
    text = data.decode(errors="replace")
    try:
        key = NetworkKey.of_token(text)
    except UsageError as error:
        if len(text) > 20 and text in str(error):
            raise AssertionError("the error message contains the token") from error
        return
    if NetworkKey.of_token(key.token) != key:
        raise AssertionError("the key changed in a token round trip")


def token_seeds() -> list[bytes]:
    return [KEY.token.encode(), KEY.token.replace("-", " ").upper().encode(), KEY.token[:-1].encode(), b"home:", b":"]


def feed_opening(data: bytes) -> None:
    from p2pfl.trust.code_exchange import Inviter

    inviter = Inviter("7-maple-violin", b"ours", b"theirs", lambda count: b"\x07" * count)
    with suppress(ProtocolError):
        if len(inviter.make_answer(data)) != 33:
            raise AssertionError("the answer has the wrong length")


def opening_seeds() -> list[bytes]:
    from p2pfl.trust.code_exchange import Invitee

    invitee = Invitee("7-maple-violin", b"theirs", b"ours", lambda count: b"\x08" * count)
    return [invitee.make_opening(), b"A" + (1).to_bytes(32, "little")]


def feed_header(data: bytes) -> None:
    from p2pfl.vectors import framing

    with suppress(ModelError):
        end = framing.header_bytes(data[:8], len(data))
        header = framing.read_header(data[8:end], len(data) - end)
        if sum(span.data_offsets[1] - span.data_offsets[0] for span in header.spans.values()) != len(data) - end:
            raise AssertionError("the tensors do not fill the data section")


def header_seeds() -> list[bytes]:
    from p2pfl.vectors import framing

    header = framing.encode_header([("0.weight", "F32", (2, 2)), ("0.bias", "F32", (2,))], {"p2pfl": "{}"})
    return [header + bytes(24), header, header[:20], (1 << 63).to_bytes(8, "little") + b"{}", bytes(8)]
