"""Tests for storing and describing admissions, which record the member that admitted each peer."""

from datetime import UTC, datetime
from pathlib import Path

from p2pfl.protocol.membership.admissions import find_machine_peers, verify_admission
from p2pfl.storage.keys.admissions import (
    admissions_to_json,
    describe_admissions,
    group_by_admitted_peer,
    link_local_peers,
    load_admissions,
    record_admission,
    store_admissions,
)
from p2pfl.storage.keys.identities import load_or_create_identity
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.trust.identity import Identity
from tests.support.messages import mentions
from tests.support.platforms import has_mode

ANN, BOB, EVE = (Identity(bytes([number]) * 32) for number in (1, 2, 3))
MAY = datetime(2026, 5, 3, 12, tzinfo=UTC)


def test_admission_is_stored_with_valid_signature(home: Path) -> None:
    create_network("lab")
    admission = record_admission("lab", BOB.peer, "bob", inviter=ANN, inviter_name="ann", at=MAY.timestamp())
    verify_admission(admission, "lab")
    assert load_admissions("lab") == (admission,)
    assert has_mode(home / "networks" / "lab" / "admissions.json", 0o600)
    assert admissions_to_json([admission]) == [
        {"id": BOB.peer, "name": "bob", "by": "ann", "by_id": ANN.peer, "at": int(MAY.timestamp()), "way": "code"}
    ]


def test_received_admissions_are_merged_and_damaged_file_is_ignored(home: Path) -> None:
    create_network("lab")
    admission = record_admission("lab", BOB.peer, "bob", inviter=ANN, inviter_name="ann")
    other = record_admission("elsewhere", EVE.peer, "eve", inviter=ANN, inviter_name="ann")
    store_admissions("lab", [admission, other])
    assert set(load_admissions("lab")) == {admission, other}
    (home / "networks" / "lab" / "admissions.json").write_text("[{")
    assert load_admissions("lab") == ()
    store_admissions("lab", [admission])
    assert load_admissions("lab") == (admission,)


def test_description_lists_inviters_without_control_characters() -> None:
    first = record_admission("lab", BOB.peer, "bob", inviter=ANN, inviter_name="a\x1b[31mnn", at=MAY.timestamp())
    second = record_admission("lab", BOB.peer, "bob", inviter=EVE, inviter_name="eve", at=MAY.timestamp() + 86400)
    assert group_by_admitted_peer([second, first]) == {BOB.peer: [first, second]}
    assert describe_admissions([first, second], MAY) == "by a[31mnn, 3 May and by eve, 4 May"
    assert describe_admissions([first], MAY.replace(year=2027)) == "by a[31mnn, 3 May 2026"
    assert describe_admissions([]) == ""


def test_admitted_peer_vouches_for_second_local_peer() -> None:
    create_network("lab")
    north, second = (load_or_create_identity("lab", name) for name in ("north", "north-scientist"))
    admission = record_admission("lab", north.peer, "north", inviter=ANN, inviter_name="ann")
    for identity, name in ((second, "north-scientist"), (second, "north-scientist"), (north, "north")):
        link_local_peers("lab", identity, name)
    records = load_admissions("lab")
    assert len(records) == 3
    for record in records:
        verify_admission(record, "lab")
    shown = group_by_admitted_peer(records)
    assert shown[north.peer] == [admission]
    assert mentions(describe_admissions(shown[second.peer]), "north", "same machine")
    assert len(admissions_to_json(records)) == 2


def test_all_peers_of_a_machine_are_linked_without_an_invitation() -> None:
    create_network("lab")
    peers = set()
    for name in "abcdefgh":
        identity = load_or_create_identity("lab", name)
        link_local_peers("lab", identity, name)
        peers.add(identity.peer)
    records = load_admissions("lab")
    assert all(find_machine_peers(records, peer) == peers for peer in peers)
    assert group_by_admitted_peer(records) == {}


def test_identity_from_outside_the_home_folder_is_not_linked() -> None:
    create_network("lab")
    link_local_peers("lab", ANN, "ann")  # as with --identity FILE
    bob, scientist = (load_or_create_identity("lab", name) for name in ("bob", "bob-scientist"))
    link_local_peers("lab", ANN, "ann")
    assert find_machine_peers(load_admissions("lab"), bob.peer) == {bob.peer, scientist.peer}


def test_one_sided_record_of_an_earlier_release_is_completed() -> None:
    create_network("lab")
    north, second = (load_or_create_identity("lab", name) for name in ("north", "north-scientist"))
    old = record_admission("lab", second.peer, "north-scientist", inviter=north, inviter_name="north", way="machine")
    assert find_machine_peers(load_admissions("lab"), north.peer) == {north.peer}
    link_local_peers("lab", second, "north-scientist")
    assert find_machine_peers(load_admissions("lab"), north.peer) == {north.peer, second.peer}
    assert old in load_admissions("lab")
