"""Tests for reporting the paths of links, and for listing the peers at their other ends."""

import asyncio
import json
from types import SimpleNamespace

import pytest

from p2pfl.events import LinkChanged, RunEvent, Told, Warned
from p2pfl.live.access.list_peers import KnownNetwork, ListedPeer, add_linked_peers, describe_links, merge_duplicates
from p2pfl.live.access.reported_status import ReportedLink, parse_status
from p2pfl.live.monitors import link_monitor
from p2pfl.live.monitors.link_monitor import LinkMonitor
from p2pfl.network.memory import MemoryNetwork
from p2pfl.network.paths.reachability import Reachability
from p2pfl.network.paths.signal_link import LinkPath
from p2pfl.protocol.messages import MemberRecord
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.messages import mentions
from tests.support.transports import credentials

DIRECT, CALLED_BACK, FORWARDED = LinkPath("direct"), LinkPath("called back"), LinkPath("forwarded", "hub-id")
LAN, VPN = "192.168.7.2", "10.8.0.2"


def make_monitor(
    monkeypatch: pytest.MonkeyPatch, paths: dict[str, LinkPath], events: list[RunEvent], has_forwarders=False
) -> LinkMonitor:
    """Create a monitor for the current contents of `paths`, whose keys are peer names."""
    finder = SimpleNamespace(path_to=lambda peer: paths[peer[:-3]], reachability=Reachability(is_dialable=False))
    finder.has_forwarders = has_forwarders
    finder.download_address = lambda peer: getattr(paths[peer[:-3]], "address", "")
    monkeypatch.setattr(link_monitor, "paths_of", lambda _: finder)
    monkeypatch.setattr(link_monitor, "_POLL_INTERVAL_S", 0)

    def members() -> list[MemberRecord]:
        return [MemberRecord(peer=f"{name}-id", seat=name, name=name, addresses=(), incarnation=0) for name in paths]

    return LinkMonitor("me", MemoryNetwork().create_transport(), members, events.append)


def report(monkeypatch: pytest.MonkeyPatch, seed: str, *stages: dict[str, LinkPath], **options) -> list[RunEvent]:
    """Return the events of a monitor whose links pass through `stages`, each longer than the warning delay."""
    paths: dict[str, LinkPath] = {}
    events: list[RunEvent] = []

    async def run() -> None:
        task = asyncio.create_task(make_monitor(monkeypatch, paths, events, **options).run([seed]))
        for stage in stages:
            paths.clear()
            paths.update(stage)
            for _ in range(30):
                await asyncio.sleep(0)
        assert task.cancel()

    asyncio.run(run())
    return events


def test_every_change_is_an_event_and_each_indirect_path_is_told_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The link to the hub goes through the hub's own port, which counts as direct."""
    stages = [{"hub": FORWARDED, "ann": path} for path in (FORWARDED, DIRECT, FORWARDED)]
    events = report(monkeypatch, "203.0.113.5:443", *stages)
    changes = [(event.other, event.kind, event.forwarder) for event in events if isinstance(event, LinkChanged)]
    forwarded = ("ann-id", "forwarded", "hub")
    assert changes == [("hub-id", "direct", ""), forwarded, ("ann-id", "direct", ""), forwarded]
    [told] = [event for event in events if isinstance(event, Told | Warned)]
    assert mentions(told.text, "ann", "forwarded by hub")


def test_each_new_address_is_reported_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.live.monitors.link_monitor._SETTLING_S", 0.0)
    lan, vpn = (SimpleNamespace(forwarder="", kind="direct", address=f"{host}:7470") for host in (LAN, VPN))
    events = report(monkeypatch, "192.168.1.5:7470", *[{"ann": lan}, {"ann": vpn}] * 5)
    assert [event.address for event in events if isinstance(event, LinkChanged)] == [lan.address, vpn.address] * 5
    told = [event.text for event in events if isinstance(event, Told)]
    assert len(told) == 4
    assert mentions(told[0], "ann", f"uses {VPN}")
    assert mentions(told[1], "ann", f"uses {LAN}")
    status = make_monitor(monkeypatch, {"ann": lan}, []).status()
    parsed = parse_status(json.dumps({"name": "me", "id": "me", **status}).encode())
    assert describe_links(parsed.links) == f"ann (direct, {LAN}:7470)"


def test_peer_without_links_warns_only_about_another_site(monkeypatch: pytest.MonkeyPatch) -> None:
    assert report(monkeypatch, "192.168.1.5:7470", {}) == []
    assert report(monkeypatch, "203.0.113.5:443", {}, {}, has_forwarders=True) == []
    [warned] = report(monkeypatch, "203.0.113.5:443", {}, {})
    assert isinstance(warned, Warned)
    assert mentions(warned.text, "no member", "203.0.113.5:443", "--announce", "p2pfl forward")


def test_loss_of_the_only_forwarder_is_reported_with_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    stages = [{"hub": CALLED_BACK, "ann": FORWARDED}, {"ann": FORWARDED}, {}]
    [warned] = [event for event in report(monkeypatch, "203.0.113.5:443", *stages) if isinstance(event, Warned)]
    assert mentions(warned.text, "cut off from ann", "hub returns")
    events = report(monkeypatch, "203.0.113.5:443", *stages, has_forwarders=True)
    assert not any(isinstance(event, Warned) for event in events)


def test_status_of_large_network_fits_and_keeps_indirect_links(monkeypatch: pytest.MonkeyPatch) -> None:
    paths = {f"{number:é>60}": DIRECT for number in range(500)} | {"hub": CALLED_BACK, "üna\x1b": FORWARDED}
    status = make_monitor(monkeypatch, paths, []).status()
    document = json.dumps({"name": "me", "id": "me", **status}).encode()
    assert len(document) < 64 << 10
    assert json.loads(document)["reachability"]["is_dialable"] is False
    parsed = parse_status(document)
    assert parsed is not None
    assert describe_links(parsed.links[:2]) == "hub (called back); üna (forwarded by hub)"


def test_linked_peer_is_listed_once_even_if_its_announced_address_does_not_answer() -> None:
    key = NetworkKey("home", bytes(32))
    links = (ReportedLink("ann", "1", "called back"), ReportedLink("ben", "2", "direct"))
    rows = [
        ListedPeer("hub", "0", ("10.0.0.1:1",), "home", "", 0, "waiting", True, links=links),
        ListedPeer("", key.alias("1"), ("10.0.0.2:1",), "home", "", None, "no answer", False),
        ListedPeer("ben", "2", ("10.0.0.3:1",), "home", "", 0, "waiting", True),
    ]
    listed = merge_duplicates(add_linked_peers(rows, [KnownNetwork("home", KeyRing(key), credentials(1))]))
    assert [(row.name, row.linked_to) for row in listed] == [("ben", ""), ("hub", ""), ("ann", "hub")]


def test_addresses_of_the_first_dials_are_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.live.monitors.link_monitor._SETTLING_S", 1e6)
    lan, vpn = (SimpleNamespace(forwarder="", kind="direct", address=f"{host}:7470") for host in (LAN, VPN))
    assert not any(
        isinstance(event, Told) for event in report(monkeypatch, "192.168.1.5:7470", {"ann": lan}, {"ann": vpn})
    )
