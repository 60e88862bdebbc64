"""Tests which members an invitation uses, and which address it offers to other sites."""

import pytest

from p2pfl.live.access import entry_points
from p2pfl.live.access.entry_points import choose_address, local_members, remote_members
from p2pfl.storage.keys.identities import lock_identity
from p2pfl.storage.keys.known_peers import KnownPeer, store_join_address, store_known_peers
from p2pfl.storage.keys.network_keys import create_network

LOCAL, OWN = "127.0.0.1:7470", "203.0.113.5:7470"


@pytest.fixture(autouse=True)
def _interfaces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_points, "is_on_local_subnet", lambda host: host.startswith(("127.", "192.168.1.")))
    monkeypatch.setattr(entry_points, "is_local_address", lambda host: host == "203.0.113.5")


@pytest.mark.parametrize(
    ("reached", "expected"),
    [
        ({}, ""),
        ({LOCAL: ["192.168.1.5:7470", "[2001:db8::5]:7470"]}, ""),
        ({LOCAL: ["[2001:db8::5]:7470"]}, "[2001:db8::5]:7470"),
        ({LOCAL: ["hub.example.org:443", "172.17.0.2:7470"]}, "hub.example.org:443"),
        ({"127.0.0.1:7471": ["203.0.113.5:7471"], LOCAL: [OWN]}, OWN),
        ({LOCAL: [OWN], "198.51.100.1:8443": ["10.0.0.1:7470"]}, "198.51.100.1:8443"),
        ({"192.168.1.9:7470": ["hub.example.org:443"]}, "hub.example.org:443"),
        ({"192.168.1.9:7470": ["192.168.1.9:7470"]}, ""),
        ({"10.8.0.1:7470": []}, "10.8.0.1:7470"),
        ({LOCAL: ["hub\x1b[31m:443", "no port", "$(reboot) now:443"]}, ""),
    ],
)
def test_address_for_other_sites(reached: dict[str, list[str]], expected: str) -> None:
    assert choose_address(reached) == expected


def test_members_come_from_running_peers_and_stored_addresses() -> None:
    ring = create_network("lab")
    store_join_address("lab", "joined:443")
    store_known_peers(
        "lab",
        [
            KnownPeer("a", addresses=("10.0.0.1:7470",), given=("given:443",)),
            KnownPeer("b", addresses=("announced:443", "192.168.1.9:7470")),
            KnownPeer("c", addresses=("192.168.1.7:7470",)),
        ],
    )
    with lock_identity("lab", "own") as running:
        running.record_key_ring(ring, ("0.0.0.0:7470", "flag:443"))
        assert local_members("lab") == [LOCAL]
        assert remote_members("lab") == ["flag:443", "joined:443", "given:443", "announced:443", "192.168.1.9:7470"]
    assert local_members("lab") == []
