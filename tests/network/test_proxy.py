"""Tests how HTTPS_PROXY and NO_PROXY are read, and connections through a proxy on loopback."""

import asyncio
import base64
import socket
import ssl
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest

from p2pfl.errors import Unreachable
from p2pfl.network.addresses import proxy_logins, setup_times, sockets
from p2pfl.network.addresses.host_port import indirect_address, split_address
from p2pfl.network.addresses.proxy import Proxy, ProxyError, configured_proxy
from p2pfl.network.limits import TransportLimits
from p2pfl.network.paths.signal_link import LinkPath
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.members import members, until
from tests.support.skipping_clock import run_with_simulated_clock
from tests.support.transports import credentials, random_bytes, run

pytestmark = pytest.mark.slow

FAR_ADDRESS = "far.invalid:443"  # only the proxy knows this name


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch):
    for name in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(sockets, "_works_through_proxy", {})
    monkeypatch.setattr(proxy_logins, "_logins", {})
    monkeypatch.setattr(setup_times, "_seconds", {False: {}, True: {}})
    monkeypatch.setattr(sockets, "_ip_by_name", {"far.invalid": "", "lab.example": "127.0.0.1"})

    async def connect_on_loopback(address, *arguments, connect=sockets.connect_directly):
        if not address.startswith("127."):
            raise OSError("no route")
        return await connect(address, *arguments)

    monkeypatch.setattr(sockets, "connect_directly", connect_on_loopback)


@asynccontextmanager
async def proxy(monkeypatch, target, response=b"HTTP/1.1 200 OK\r\n\r\n", delay_s=0):
    """Run a proxy that joins every client to `target`, and yield the requests that it receives."""
    requests, handlers = [], []

    async def copy(reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
        writer.close()

    async def handle(reader, writer):
        handlers.append(asyncio.current_task())
        try:
            requests.append((await reader.readuntil(b"\r\n\r\n")).decode())
        except asyncio.IncompleteReadError:
            writer.close()
            return
        await asyncio.sleep(delay_s)
        writer.write(response)
        far_reader, far_writer = await asyncio.open_connection(*split_address(target))
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        monkeypatch.setenv("HTTPS_PROXY", f"http://ward:s3cr%40t@127.0.0.1:{server.sockets[0].getsockname()[1]}")
        yield requests
    await asyncio.gather(*handlers)


@pytest.mark.parametrize(
    ("url", "address", "login"),
    [
        ("http://proxy.example:3128/", "proxy.example:3128", ""),
        (' "HTTP://proxy.example" ', "proxy.example:80", ""),
        ("10.0.0.1:8080", "10.0.0.1:8080", ""),
        ("http://ann:p%40ss@[fd00::1]:3128", "[fd00::1]:3128", "ann:p@ss"),
        ("http://WARD\\ann:p@s/s#1@proxy:3128", "proxy:3128", "WARD\\ann:p@s/s#1"),
        ("socks5://ann:secret@proxy:1080", "", ""),
        ("http://proxy:99999", "", ""),
    ],
)
def test_proxy_url_is_read_as_people_write_it(monkeypatch, url, address, login):
    monkeypatch.setenv("HTTPS_PROXY", url)
    assert configured_proxy() == Proxy(address, login)
    assert "ann" not in f"{configured_proxy()} {configured_proxy()!r}"


@pytest.mark.parametrize(
    ("no_proxy", "address", "uses_proxy"),
    [
        ("", "203.0.113.5:443", True),
        ("", FAR_ADDRESS, True),
        ("", "127.0.0.1:7470", False),
        ("", "lab.example:7470", False),
        ("", "192.168.77.5:7470", False),
        ("*", FAR_ADDRESS, False),
        ("a.example, .INVALID", FAR_ADDRESS, False),
        ("valid", FAR_ADDRESS, True),
        ("far.invalid:443", FAR_ADDRESS, False),
        ("far.invalid:80", FAR_ADDRESS, True),
        ("203.0.113.0/24", "203.0.113.5:443", False),
    ],
)
def test_lan_and_no_proxy_are_dialed_directly(monkeypatch, no_proxy, address, uses_proxy):
    monkeypatch.setenv("https_proxy", "http://proxy.example:3128")
    monkeypatch.setenv("NO_PROXY", no_proxy)
    assert (asyncio.run(sockets.proxy_for(address)) is not None) == uses_proxy


def test_peer_behind_a_proxy_connects_and_calls_back_through_it(monkeypatch):
    async def scenario():
        async with members() as start:
            hub, ward, data = await start(), await start(), random_bytes(100_000)
            async with proxy(monkeypatch, hub.address) as requests:
                ward.readers.append(asyncio.create_task(ward.accept(await ward.transport.connect(FAR_ADDRESS))))
                await until(lambda: ward.paths.path_to(hub.id) == LinkPath("called back"))
                assert await hub.download(ward, data) == data
                assert ward.paths.reachability.proxy == configured_proxy().address
                await ward.stop()
                await hub.stop()
            assert len(requests) == 2
            assert requests[0].startswith(f"CONNECT {FAR_ADDRESS} HTTP/1.1\r\n")
            assert base64.b64encode(b"ward:s3cr@t").decode() in requests[0]

    run(scenario())


@pytest.mark.exhaustive
@pytest.mark.waits(20)
def test_peer_behind_a_slow_proxy_is_called_back_and_forwarded(monkeypatch):
    async def scenario():
        async with members() as start:
            hub, ward, clinic, data = await start(), await start(), await start(is_hidden=True), random_bytes(1000)
            await clinic.link_to(hub)
            async with proxy(monkeypatch, hub.address, delay_s=5):  # longer than every limit for a LAN
                ward.readers.append(asyncio.create_task(ward.accept(await ward.transport.connect(FAR_ADDRESS))))
                await until(lambda: ward.paths.path_to(hub.id) == LinkPath("called back"))
                inward, outward = (
                    one.transport.connect(indirect_address(other.id)) for one, other in ((clinic, ward), (ward, clinic))
                )
                results = await asyncio.gather(hub.download(ward, data), inward, outward)
                assert [results[0], *(link.authenticated_peer for link in results[1:])] == [data, ward.id, clinic.id]
                for member in (ward, clinic, hub):
                    await member.stop()

    run(scenario())


def test_slow_name_lookup_does_not_count_against_the_limits_of_a_connection(monkeypatch):
    async def scenario():
        async with members() as start:
            hub, loop = await start(), asyncio.get_running_loop()
            ward = await start(limits=TransportLimits(connect_s=0.1, handshake_s=0.1))

            async def resolve(host, port, **_):
                await asyncio.sleep(0.3)
                return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port))]

            monkeypatch.setattr(loop, "getaddrinfo", resolve)
            assert (await ward.transport.connect(f"127.hub.invalid:{hub.transport.port}")).authenticated_peer == hub.id

    run(scenario())


@pytest.mark.parametrize(
    ("proxy_s", "refuses", "direct_s", "expected"),
    [
        (0.1, True, 999, (3.1, "403")),
        (9, True, 999, (9, "403")),
        (999, False, 0.1, (1.6, "direct")),
        (15, False, 999, (15, "proxy")),
    ],
    ids=["refusal", "slow refusal", "silent proxy", "slow proxy"],
)
def test_neither_route_holds_up_the_other(monkeypatch, proxy_s, refuses, direct_s, expected):
    async def through(*_):
        await asyncio.sleep(proxy_s)
        if refuses:
            raise ProxyError("403")
        return "proxy"

    async def scenario():
        try:
            outcome = await sockets.open_socket(FAR_ADDRESS)
        except ProxyError as error:
            outcome = str(error)
        return round(asyncio.get_running_loop().time(), 3), outcome

    monkeypatch.setenv("HTTPS_PROXY", "proxy.invalid:3128")
    monkeypatch.setattr(sockets, "_connect_through", through)
    monkeypatch.setattr(sockets, "connect_directly", lambda *_: asyncio.sleep(direct_s, "direct"))
    assert run_with_simulated_clock(scenario()) == expected


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        (b"HTTP/1.1 407 No\r\n\r\n", "password"),
        (b"HTTP/1.0 403 No\r\n\r\n", "refused"),
        (b"HTTP/1.1 503 No\r\n\r\n", "cannot reach"),
        (b"SSH-2.0\r\n\r\n", "not an HTTP proxy"),
        (b"HTTP/1.1 200 OK\r\n\r\n", "intercepts TLS"),
    ],
    ids=["407", "403", "503", "other program", "interception"],
)
def test_proxy_is_named_as_the_cause_without_its_password(monkeypatch, response, cause):
    async def scenario():
        async with members() as start:
            foreign = credentials(9, KeyRing(NetworkKey("inspection", b"x" * 32)))
            (context,) = foreign._server_contexts.values()
            context.verify_mode = ssl.CERT_NONE
            foreign.server_context.sni_callback = lambda tls, *_: setattr(tls, "context", context)
            inspector, ward = await start(tls=foreign), await start()
            async with proxy(monkeypatch, inspector.address, response):
                with pytest.raises(Unreachable, match=cause) as failure:
                    await ward.transport.connect(FAR_ADDRESS)
            assert failure.value.reason == "proxy"
            assert "s3cr" not in str(failure.value)

    run(scenario())


def test_rejected_password_is_sent_three_times_in_half_an_hour(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(proxy_logins, "time", clock)

    async def scenario():
        async with members() as start:
            hub = await start()
            async with proxy(monkeypatch, hub.address, b"HTTP/1.1 407 No\r\n\r\n") as requests:
                for clock.now in range(0, 1800, 150):
                    attempts = (sockets.open_socket(f"far.invalid:{port}") for port in range(440, 446))
                    for error in await asyncio.gather(*attempts, return_exceptions=True):
                        assert isinstance(error, ProxyError)
                        assert "password" in str(error)
            assert len(requests) == 3

    run(scenario())


def test_address_that_the_proxy_refuses_is_dialed_directly(monkeypatch):
    monkeypatch.setattr(sockets, "is_on_local_subnet", lambda host: False)
    monkeypatch.setattr(sockets, "is_lan_host", lambda host: False)

    async def scenario():
        async with members() as start:
            hub, ward = await start(), await start()
            async with proxy(monkeypatch, hub.address, b"HTTP/1.1 403 No\r\n\r\n") as requests:
                for _ in range(2):
                    (await sockets.open_socket(hub.address)).close()
                assert (await ward.transport.connect(hub.address)).authenticated_peer == hub.id
            assert len(requests) == 1

    run(scenario())


def test_address_is_dialed_directly_after_the_proxy_has_intercepted_it(monkeypatch):
    monkeypatch.setattr(sockets, "is_on_local_subnet", lambda host: False)
    monkeypatch.setattr(sockets, "is_lan_host", lambda host: False)

    async def scenario():
        async with members() as start:
            hub, ward = await start(), await start()
            cutter = await start(limits=TransportLimits(max_connections_per_host=0))
            async with proxy(monkeypatch, cutter.address):
                with pytest.raises(Unreachable, match="intercepts"):
                    await ward.transport.connect(hub.address)
                assert (await ward.transport.connect(hub.address)).authenticated_peer == hub.id

    run(scenario())


def test_silent_address_of_a_host_name_does_not_block_the_next_one(monkeypatch):
    async def scenario():
        async with members() as start:
            hub, loop = await start(), asyncio.get_running_loop()
            connect, port = loop.sock_connect, hub.transport.port

            async def resolve(*args, **kwargs):
                return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (f"127.0.0.{n}", port)) for n in (2, 1)]

            async def connect_to_second(sock, address):
                await (connect(sock, address) if address[0] == "127.0.0.1" else asyncio.Event().wait())

            monkeypatch.setattr(loop, "getaddrinfo", resolve)
            monkeypatch.setattr(loop, "sock_connect", connect_to_second)
            with await sockets.open_socket(f"127.hub.invalid:{port}") as sock:
                assert sock.getpeername() == ("127.0.0.1", port)

    run(scenario())
