"""Tests for validating --peer addresses, and for the warnings about addresses that cannot be reached."""

import asyncio
import socket

import pytest

from p2pfl.errors import Unreachable, UsageError
from p2pfl.network.addresses.host_port import validate_seed_addresses
from p2pfl.network.addresses.seed_addresses import SeedFailureReporter
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.transport import TransportHandlers
from tests.support.messages import mentions, naming


@pytest.mark.parametrize(
    "address",
    ["alice.lan:7470", "alice:1", "192.168.1.20:7470", "[fe80::1%eth0]:7470", "büro_2.example.:65535", "localhost:7"],
)
def test_host_name_or_ip_address_with_port_is_accepted(address: str) -> None:
    validate_seed_addresses([address])


@pytest.mark.parametrize(
    ("address", "facts"),
    [
        ("alice.lan", ("'alice.lan'", "host:port", "192.168.1.20:7470")),
        ("http://alice.lan:7470", ("'http://alice.lan:7470'", "host:port")),
        ("alice.lan:7470/", ("'alice.lan:7470/'", "host:port")),
        ("alice.lan:74700", ("'alice.lan:74700'", "host:port")),
        ("192.168.1.300:7470", ("'192.168.1.300'", "IP address")),
        ("192.168.1:7470", ("'192.168.1'", "IP address")),
        ("[fe80::1::2]:7470", ("'fe80::1::2'", "IP address")),
        ("alice lan:7470", ("'alice lan'", "name", "host")),
        ("alice..lan:7470", ("'alice..lan'", "name", "host")),
        ("-v:7470", ("'-v'", "name", "host")),
    ],
)
def test_invalid_address_is_rejected(address: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError, match=naming("--peer", *facts)):
        validate_seed_addresses(["10.0.0.1:7470", address])


def test_persistent_failure_is_reported_once() -> None:
    warnings: list[str] = []
    reporter = SeedFailureReporter(warnings.append)
    refused = Unreachable("Connection refused", address="192.0.2.7:7470", refused=True)
    for time_s in (0.0, 1.0, 2.9):
        reporter.record_failure("192.0.2.7:7470", refused, time_s, time_s)
    assert warnings == []  # the other peer may still be starting
    for time_s in (4.0, 8.0):
        reporter.record_failure("192.0.2.7:7470", refused, time_s, time_s)
    (message,) = warnings
    assert mentions(message, "--peer 192.0.2.7:7470", "nothing is listening", "port 7470")


def test_each_failure_cause_has_specific_message() -> None:
    warnings: list[str] = []
    reporter = SeedFailureReporter(warnings.append)
    reporter.record_failure(
        "192.0.2.7:7470", Unreachable("no answer", address="192.0.2.7:7470", symptom="no answer"), 0.0, 5.0
    )
    reporter.record_failure("192.0.2.8:7470", Unreachable("No route to host", address="192.0.2.8:7470"), 0.0, 5.0)
    reporter.record_failure(
        "192.0.2.7:22", Unreachable("speaks no TLS", address="192.0.2.7:22", answered=True), 0.0, 5.0
    )
    reporter.record_failure(
        "192.0.2.7:7471", Unreachable("of another network", address="192.0.2.7:7471", reason="other key"), 0.0, 5.0
    )
    reporter.report_self_connection("192.0.2.1:7470")
    assert len(warnings) == 5
    assert all(warning.count("192.0.2.") == 1 for warning in warnings)
    assert mentions(warnings[0], "--peer 192.0.2.7:7470", "does not respond", "TCP port 7470", "firewall")
    assert not mentions(warnings[0], "No route to host")
    assert not mentions(warnings[0], "no answer")
    assert mentions(warnings[1], "--peer 192.0.2.8:7470", "No route to host", "TCP port 7470", "firewall")
    assert mentions(warnings[2], "--peer 192.0.2.7:22", "no TLS", "port")
    assert mentions(warnings[3], "--peer 192.0.2.7:7471", "another network")
    assert mentions(warnings[4], "--peer 192.0.2.1:7470", "own address")


@pytest.mark.parametrize(
    ("error", "facts"),
    [
        (socket.EAI_NONAME, ("resolved", "spelling", "IP address")),
        (socket.EAI_AGAIN, ("resolved", "DNS server", "spelling")),
    ],
)
def test_unresolvable_name_is_reported_immediately(
    monkeypatch: pytest.MonkeyPatch, error: int, facts: tuple[str, ...]
) -> None:
    def failing_lookup(*_: object, **__: object) -> None:
        raise socket.gaierror(error, "unknown")

    async def connect() -> Unreachable:
        transport = HttpTransport(("127.0.0.1",), 0)
        async with transport.serve(TransportHandlers(ignore_link, lambda *_: None, lambda *_: None, lambda: b"{}")):
            monkeypatch.setattr(socket, "getaddrinfo", failing_lookup)
            with pytest.raises(Unreachable) as failure:
                await transport.connect("alicee.lan:7470")
            return failure.value

    warnings: list[str] = []
    SeedFailureReporter(warnings.append).record_failure("alicee.lan:7470", asyncio.run(connect()), 0.0, 0.0)
    [message] = warnings
    assert mentions(message, "--peer alicee.lan:7470", *facts)
    assert mentions(message, "DNS server") == (error == socket.EAI_AGAIN)


async def ignore_link(link: object) -> None:
    pass
