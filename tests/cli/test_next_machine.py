"""Tests for the command that a waiting peer leaves for an invitation."""

from contextlib import closing
from io import StringIO
from types import SimpleNamespace

from rich.console import Console

from p2pfl.cli.options.suggested_commands import join_command
from p2pfl.cli.peer.network import _print_waiting_peer
from p2pfl.cli.peer.next_machine import NextMachineRecorder, added_min_peers, is_last_part
from p2pfl.events import Listening, PeerGone, PeerJoined, Started
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.storage.keys.waiting_peer import find_waiting_peer


def recorder(name, part):
    return closing(NextMachineRecorder("lab", name, part, lambda part: join_command("lab", "digits", part, "")))


def test_only_the_first_part_adds_a_number_of_peers_and_only_if_none_is_stated():
    assert added_min_peers((1, 5), {"alpha": 0.1}) == 5
    assert added_min_peers((1, 5), {"min_peers": 3}) is None
    assert [added_min_peers(part, {}) for part in ((2, 5), (1, 2), (0, 5), None)] == [None] * 4


def test_no_machine_follows_the_last_of_several_parts():
    assert [part for part in ((5, 5), (4, 5), (1, 1), (0, 0), None) if is_last_part(part)] == [(5, 5)]


def test_command_names_a_free_part_until_the_run_starts():
    create_network("lab")
    with recorder("ann", (1, 4)) as record:
        steps = [
            (Listening("ann", "0", (), peer="a"), "--part 2/4"),
            (PeerJoined("b", "bob", "1", peer="a"), "--part 3/4"),
            (PeerJoined("c", "cem", "2", peer="a"), "--part 4/4"),
            (PeerGone("b", "bob", "left", peer="a"), "--part 2/4"),
        ]
        for event, part in steps:
            record(event)
            assert find_waiting_peer("lab").command == f"p2pfl start --data digits {part}"
        record(Started(peer="a", settings={}, round=0, members=("ann",)))
        assert find_waiting_peer("lab") is None


def test_invitation_prints_the_command_with_its_code():
    create_network("lab")
    out = StringIO()
    with recorder("ann", (1, 2)) as record:
        record(Listening("ann", "0", (), peer="a"))
        _print_waiting_peer(Console(file=out), SimpleNamespace(network="lab", machines=1, line="", code="7-oak-tuba"))
    assert "p2pfl start --data digits --part 2/2 --join 7-oak-tuba" in out.getvalue()


def test_second_peer_on_a_machine_leaves_the_record_of_the_first():
    create_network("lab")
    with recorder("ann", None) as first:
        first(Listening("ann", "ann", (), peer="a"))
        with recorder("bob", None) as second:
            second(Listening("bob", "bob", (), peer="b"))
        assert find_waiting_peer("lab").name == "ann"
