"""Tests how the seats of a sweep are assigned to machines."""

from p2pfl.sweeps.placement import Placement, extend_placement, place_by_name


def test_machines_take_turns_and_seats_never_move():
    names = {"3333": "c", "1111": "a", "2222": "b"}
    placement = extend_placement(Placement(), 4, names, {"3333": 1, "2222": 3})
    assert [peer.name for peer in placement.seats] == ["b", "c", "b.2", "b.3"]
    larger = extend_placement(placement, 9, names, {"1111": 1, "2222": 3})
    assert larger.seats[:4] == placement.seats
    assert larger.for_run(5).machines == {"2222": (0, 2, 3), "3333": (1,), "1111": (4,)}


def test_machines_with_one_name_stay_distinct():
    placement = extend_placement(Placement(), 3, {"1111": "pc", "2222": "pc"}, {"1111": 2, "2222": 2})
    assert [(peer.name, peer.machine) for peer in placement.seats] == [
        ("pc", "pc"),
        ("pc-2222", "pc-2222"),
        ("pc.2", "pc"),
    ]


def test_names_choose_the_seats_of_a_run():
    names = {"1111": "athens", "2222": "berlin", "3333": "Rome", "4444": "pc", "5555": "pc"}
    wanted = ["berlin", "berlin.2", "rome", "pc", "oslo", "rome.2"]
    placement = place_by_name(Placement(), wanted, names, dict.fromkeys(names, 1) | {"2222": 3})
    assert placement.names == ["berlin", "berlin.2", "Rome"]
    assert placement.find_missing(wanted) == ["pc", "oslo", "rome.2"]
    placement = place_by_name(placement, ["athens", "rome"], names, dict.fromkeys(names, 1))
    assert placement.for_run(2, ["athens", "rome"]).machines == {"1111": (0,), "3333": (1,)}
    assert placement.for_run(2).machines == {"2222": (0, 1)}
