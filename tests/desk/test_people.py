"""Tests for the state and actions of the "Networks and people" tab that need no second machine."""

from collections.abc import Iterator

import pytest

from p2pfl.desk.people import PeopleTab
from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.errors import UsageError
from p2pfl.grid.node import key_distribution
from p2pfl.live.access import key_changes
from p2pfl.storage.keys.admissions import record_admission
from p2pfl.storage.keys.identities import lock_identity
from p2pfl.storage.keys.known_peers import KnownPeer, store_known_peers
from p2pfl.storage.keys.network_keys import create_network, load_key_ring
from p2pfl.trust.identity import Identity
from tests.support.bans import store_link
from tests.support.messages import mentions, naming

ANN, BOB, EVE = (Identity(bytes([number]) * 32) for number in (1, 2, 3))


@pytest.fixture
def people() -> Iterator[PeopleTab]:
    tab = PeopleTab(ConsoleContext(interface="127.0.0.1"))
    yield tab
    tab.close()


def members_by_name(people: PeopleTab) -> dict[str, dict]:
    (network,) = people.state()["networks"]
    return {member["name"]: member for member in network["people"]}


def test_create_network_normalizes_and_validates_name(people: PeopleTab) -> None:
    assert people.state()["networks"] == []
    assert people.actions["make"]({"name": " our clinics "}) == {"network": "our-clinics"}
    assert people.state()["networks"] == [{"name": "our-clinics", "people": [], "more": 0}]
    for name, expected in (("our clinics", "choose another name"), ("", "such as 'clinics'"), (7, "must be a string")):
        with pytest.raises(UsageError, match=expected):
            people.actions["make"]({"name": name})


def test_member_list_shows_known_and_admitted_peers_with_inviter(people: PeopleTab) -> None:
    create_network("lab")
    store_known_peers("lab", [KnownPeer(BOB.peer, "bob"), KnownPeer(EVE.peer, "eve\x1b[31m")])
    with lock_identity("lab", "own"):
        record_admission("lab", BOB.peer, "bob", inviter=ANN, inviter_name="ann")
        record_admission("lab", ANN.peer, "not yet here", inviter=EVE, inviter_name="eve")
    members = members_by_name(people)
    assert list(members) == ["bob", "eve[31m", "not yet here"]
    assert members["bob"]["let_in"].startswith("by ann, ")
    assert members["eve[31m"]["let_in"] == ""
    assert not any(member["present"] or member["here"] or member["out"] for member in members.values())


@pytest.mark.exhaustive
def test_ban_is_permanent_and_rotates_network_key(people: PeopleTab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_changes, "KEY_ADOPTION_TIMEOUT_S", 0.1)
    monkeypatch.setattr(key_distribution, "_DISCOVERY_TIMEOUT_S", 0.1)
    old_ring = create_network("lab")
    record_admission("lab", BOB.peer, "bob", inviter=ANN, inviter_name="ann")
    store_link("lab", ("bob", BOB), ("bob-scientist", EVE))
    store_known_peers("lab", [KnownPeer(EVE.peer, "bob-scientist")])
    record_admission("lab", Identity(b"\x04" * 32).peer, "made up", inviter=BOB, inviter_name="bob")
    assert list(members_by_name(people)) == ["ann", "bob", "bob-scientist", "made up"]
    with lock_identity("lab", "own") as local_peer:  # a local peer that never receives the new key
        local_peer.record_key_ring(old_ring)
        messages = people.actions["shut_out"]({"network": "lab", "id": BOB.peer})["told"]
        with pytest.raises(UsageError, match=naming("banned", "'lab'", "already")):
            people.actions["shut_out"]({"network": "lab", "id": BOB.peer})
        with pytest.raises(UsageError, match=naming("peer", "this machine")):
            people.actions["shut_out"]({"network": "lab", "id": local_peer.identity.peer})
    assert len(messages) == 3
    assert mentions(messages[0], "bob", "banned", "lab")
    assert mentions(messages[2], "No other member", "code")
    assert mentions(messages[1], "same machine", "bob-scientist")
    new_ring = load_key_ring("lab")
    assert new_ring is not None
    assert (new_ring.banned, new_ring.former, new_ring.key == old_ring.key) == ({BOB.peer, EVE.peer}, (), False)
    assert {name: member["out"] for name, member in members_by_name(people).items()} == {
        "ann": False,
        "bob-scientist": True,
        "bob": True,
    }
    with pytest.raises(UsageError, match=naming("no longer a member", "elsewhere")):
        people.actions["shut_out"]({"network": "elsewhere", "id": BOB.peer})
