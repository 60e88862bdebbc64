"""Tests for moving the downloads from a peer to its fastest address."""

import asyncio
from ipaddress import ip_network

import pytest

from p2pfl.errors import FetchError, Unreachable
from p2pfl.network.addresses.interfaces import Interface
from p2pfl.network.addresses.source_binding import RouteSelector
from p2pfl.network.paths import fastest_address
from p2pfl.network.paths.body_fetcher import BodyFetcher
from p2pfl.network.paths.fastest_address import AddressTimes, addresses_on_other_interfaces
from tests.support.members import members, until

LAN, VPN = "192.168.7.2:7470", "10.8.0.2:7470"


class Paths:
    """Addresses with a fixed transfer time each. Other addresses are silent."""

    def __init__(self, seconds: dict[str, float]) -> None:
        self.seconds = seconds
        self.timed: list[str] = []
        self.times = AddressTimes("bob", self.time_transfer)

    async def time_transfer(self, peer: str, address: str) -> float:
        self.timed.append(address)
        if address not in self.seconds:
            raise Unreachable("no answer")
        return self.seconds[address]

    def find_faster(self, current: str, other: str) -> str | None:
        return asyncio.run(self.times.find_faster(current, [other]))


@pytest.mark.parametrize(("lan_s", "expected"), [(0.001, LAN), (0.019, LAN), (0.021, None), (0.1, None)])
def test_address_must_be_twice_as_fast(lan_s, expected):
    assert Paths({LAN: lan_s, VPN: 0.04}).find_faster(VPN, LAN) == expected


def test_busy_address_keeps_its_best_time():
    paths = Paths({LAN: 0.001, VPN: 0.04})
    paths.find_faster(LAN, VPN)
    paths.seconds[LAN] = 0.5
    assert paths.find_faster(LAN, VPN) is None


def test_noise_that_hides_a_difference_at_first_does_not_end_the_comparison():
    paths = Paths({LAN: 0.03, VPN: 0.04})
    assert [paths.find_faster(VPN, LAN) for _ in range(10)] == [None] * 10
    paths.seconds[LAN] = 0.001
    assert paths.find_faster(VPN, LAN) == LAN


def test_slower_address_is_left_alone_but_faster_one_is_tried_until_it_returns():
    paths = Paths({LAN: 0.001, VPN: 0.04})
    for _ in range(10):
        paths.find_faster(LAN, VPN)
    assert paths.timed == [VPN, LAN] * 3
    del paths.seconds[LAN]
    assert [paths.find_faster(VPN, LAN) for _ in range(10)] == [None] * 10
    assert paths.timed[6:] == [LAN] * 10
    paths.seconds[LAN] = 0.001
    assert paths.find_faster(VPN, LAN) == LAN


def test_only_addresses_behind_other_interfaces_are_compared(monkeypatch):
    subnets = {"eth0": "192.168.7", "tap0": "10.8.0", "docker0": "172.17.0"}
    nics = tuple(Interface(name, (f"{net}.1",), (ip_network(f"{net}.0/24"),)) for name, net in subnets.items())
    routes = RouteSelector(nics, nics, lambda host: "192.168.7.1")
    monkeypatch.setattr(fastest_address, "current_routes", lambda interface: routes)
    addresses = [LAN, "192.168.7.3:7470", VPN, "172.17.0.1:7470", "[fe80::2]:7470", "bob.example:7470", "nonsense"]
    assert addresses_on_other_interfaces("192.168.7.2", addresses, None) == [VPN]
    assert addresses_on_other_interfaces("10.8.0.2", addresses, None) == [LAN, "192.168.7.3:7470"]
    assert addresses_on_other_interfaces("127.0.0.1", addresses, None) == []


def test_only_the_expected_peer_is_timed():
    async def scenario():
        async with members() as start:
            ann, bob = await start(), await start()
            assert await ann.paths._time_transfer(bob.id, bob.address) > 0
            with pytest.raises(Unreachable) as failure:
                await ann.paths._time_transfer(bob.id, ann.address)
            assert failure.value.answered

    asyncio.run(scenario())


@pytest.mark.parametrize("failure", [FetchError("unreachable"), asyncio.CancelledError()])
def test_downloads_leave_a_failed_address_and_return_to_it(monkeypatch, failure):
    """A download is canceled if the round's deadline comes before the connection's timeout."""
    monkeypatch.setattr(fastest_address, "_MIN_PAUSE_S", 0.002)
    monkeypatch.setattr(fastest_address, "_device_for", lambda host, interface: host)

    async def scenario():
        async with members() as start:
            ann, bob = await start(), await start()
            paths, used = Paths({LAN: 0.001, bob.address: 0.04}), []

            async def fetch(address, *_):
                if address not in paths.seconds:
                    raise failure
                used.append(address)

            async def download():
                await asyncio.gather(fetcher.fetch(bob.id, [bob.address], "t", memoryview(b"")), return_exceptions=True)

            ann.paths._time_transfer, ann.transport.fetch = paths.time_transfer, fetch
            fetcher = BodyFetcher(ann.id, ann.transport, lambda peer: None)
            ann.paths.compare_addresses(await ann.link_to(bob), [LAN])
            for _ in range(2):
                paths.seconds[LAN] = 0.001
                await until(lambda: ann.paths.download_address(bob.id) == LAN)
                await download()
                assert used[-1] == LAN
                del paths.seconds[LAN]
                await download()
                assert ann.paths.download_address(bob.id) == bob.address
                await download()
                assert used[-1] == bob.address

    asyncio.run(scenario())
