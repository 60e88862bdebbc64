"""Tests how the seats of a sweep are assigned to machines."""

from p2pfl.sweeps.placement import Placement, extend_placement


def test_machines_take_turns_and_seats_never_move():
    names = {"3333": "c", "1111": "a", "2222": "b"}
    placement = extend_placement(Placement(), 4, names, {"3333": 1, "2222": 3})
    assert [peer.name for peer in placement.seats] == ["b", "c", "b.2", "b.3"]
    larger = extend_placement(placement, 9, names, {"1111": 1, "2222": 3})
    assert larger.seats[:4] == placement.seats
    assert larger.machines(5) == {"2222": (0, 2, 3), "3333": (1,), "1111": (4,)}


def test_machines_with_one_name_stay_distinct():
    placement = extend_placement(Placement(), 3, {"1111": "pc", "2222": "pc"}, {"1111": 2, "2222": 2})
    assert [(peer.name, peer.machine) for peer in placement.seats] == [
        ("pc", "pc"),
        ("pc-2222", "pc-2222"),
        ("pc.2", "pc"),
    ]
