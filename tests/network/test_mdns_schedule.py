"""Tests for the timing of mDNS announcements and queries, using a simulated clock."""

import asyncio
import itertools
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import zeroconf

from p2pfl.network.addresses.interfaces import Interface
from p2pfl.network.discovery import mdns, multicast
from p2pfl.network.discovery.mdns import MdnsDiscovery
from p2pfl.network.discovery.multicast import MdnsSockets
from tests.support.announcements import announcement
from tests.support.skipping_clock import run_with_simulated_clock

DAY_S = 86_400.0
OLD_INTERFACE, NEW_INTERFACE = Interface("eth0", ("10.0.0.2",)), Interface("eth0", ("10.0.0.77",))


class RecordingSockets:
    """A fake `MdnsSockets` that records when each announcement and query is sent."""

    def __init__(self) -> None:
        self.queried: list[float] = []
        self.announced: list[tuple[float, list[str]]] = []
        self.reannounced: list[float] = []
        self._up: Sequence[Interface] = ()

    async def open(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def join(self, up: Sequence[Interface], *, reannounce: bool) -> tuple[bool, int]:
        if reannounce:
            self.reannounced.append(asyncio.get_running_loop().time())
        came_up, self._up = up != self._up, up
        return came_up, len(up)

    async def announce(self, build_service: Callable[[], zeroconf.ServiceInfo], *, is_new: bool) -> None:
        self.announced.append((asyncio.get_running_loop().time(), build_service().parsed_addresses()))

    def send_query(self, known_names: object) -> None:
        self.queried.append(asyncio.get_running_loop().time())


def record_traffic(
    monkeypatch: pytest.MonkeyPatch, duration_s: float, change_at_s: float = DAY_S, sleep_at_s: float = DAY_S
) -> RecordingSockets:
    """Run discovery for `duration_s` seconds, and return a record of what it sent.

    The peer's address changes at `change_at_s`. At `sleep_at_s`, the machine sleeps for an hour, during which the event
    loop's clock stops.
    """
    sockets = RecordingSockets()

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(time, "time", lambda: loop.time() + 3600.0 * (loop.time() >= sleep_at_s))
        monkeypatch.setattr(
            mdns, "list_interfaces", lambda name: (OLD_INTERFACE if loop.time() < change_at_s else NEW_INTERFACE,)
        )
        discovery = MdnsDiscovery("n", print, print)
        monkeypatch.setattr(discovery, "_multicast", sockets)
        async with discovery:
            await discovery.announce(announcement("a", "n", "0.0.0.0:7470"))
            await asyncio.sleep(duration_s)

    run_with_simulated_clock(scenario())
    return sockets


@pytest.mark.slow
def test_peer_is_reannounced_only_when_address_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    (_, first), (at_s, second) = record_traffic(monkeypatch, change_at_s=1005.0, duration_s=DAY_S / 4).announced
    assert (first, second) == (["10.0.0.2"], ["10.0.0.77"])
    assert 0 <= at_s - 1005.0 <= 10.0


@pytest.mark.exhaustive
def test_query_interval_backs_off_and_resets_after_address_change(monkeypatch: pytest.MonkeyPatch) -> None:
    queried = record_traffic(monkeypatch, change_at_s=DAY_S / 2, duration_s=DAY_S).queried
    before = [at for at in queried if at < DAY_S / 2]
    after = [at for at in queried if at >= DAY_S / 2]
    for times in (before, after):
        intervals = [later - earlier for earlier, later in itertools.pairwise(times)]
        assert intervals[0] == pytest.approx(1.1, abs=0.01)
        assert intervals[-1] == pytest.approx(3600.0, abs=0.01)
        assert all(later >= min(3600.0, 2 * earlier) - 0.01 for earlier, later in itertools.pairwise(intervals))


@pytest.mark.slow
def test_peer_reannounces_and_queries_after_system_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    sockets = record_traffic(monkeypatch, duration_s=DAY_S / 4, sleep_at_s=5005.0)
    [at_s] = sockets.reannounced
    assert 0 <= at_s - 5005.0 <= 10.0
    assert [round(at - at_s, 1) for at in sockets.queried if at_s <= at < at_s + 5] == [0.0, 1.1, 3.3]


def test_reconnected_cable_is_detected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The system's carrier counter also reveals a reconnection that happens between two polls."""
    monkeypatch.setattr(multicast, "_SYSFS_NET", tmp_path)
    counter_file = tmp_path / "eth0" / "carrier_up_count"
    counter_file.parent.mkdir()

    async def scenario() -> list[bool]:
        sockets = MdnsSockets(None, lambda *_: None, lambda _: None, list)
        detected = []
        for up_count, plugged in ((1, True), (1, True), (2, True), (2, False), (2, True), (2, True)):
            counter_file.write_text(f"{up_count}\n")
            detected.append((await sockets.join([replace(OLD_INTERFACE, has_carrier=plugged)]))[0])
        return detected

    assert asyncio.run(scenario()) == [True, False, True, False, True, False]


@pytest.mark.parametrize("steps", [1, 2, 3, 4])
def test_cancellation_while_opening_sockets_logs_no_error(steps: int) -> None:
    errors: list[dict[str, Any]] = []

    async def stop_early() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        opening = asyncio.ensure_future(MdnsSockets("127.0.0.1", lambda *_: None, lambda _: None, list).open())
        for _ in range(steps):
            await asyncio.sleep(0)
        opening.cancel()
        with suppress(asyncio.CancelledError):
            await opening
        for _ in range(5):
            await asyncio.sleep(0)

    asyncio.run(stop_early())
    assert errors == []
