"""Tests held runs and dealt partitions on the virtual network."""

import pytest

from p2pfl.events import Told
from p2pfl.extensions.classroom.protocol import RUN_TOPIC
from p2pfl.protocol.participant import PostNotice, Stop
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork
from tests.support.virtual_peer import VirtualPeer


def add_pupil(net: VirtualNetwork, index: int, *, seat: str = "", **control: int) -> VirtualPeer:
    return net.add(index, at=net.now, seat=seat or f"n{index}", control={"deals_part": True, **control})


def add_teacher(net: VirtualNetwork, parts: int) -> VirtualPeer:
    return add_pupil(net, 99, holds=True, parts=parts)  # has the highest seat


def wait(net: VirtualNetwork, seconds: float) -> None:
    net.run(until=net.now + seconds)


def was_told(node: VirtualPeer, *facts: object) -> bool:
    return any(mentions(event.text, *facts) for event in node.find_events(Told))


def parts_of(net: VirtualNetwork) -> list[tuple[int, int]]:
    return sorted(node.control.part or (0, 0) for node in net.living)


def start_class(pupils: int, parts: int) -> VirtualNetwork:
    """Return a running class, whose first node is the teacher."""
    net = VirtualNetwork(rounds=0)
    teacher = add_teacher(net, parts)
    for index in range(pupils):
        add_pupil(net, index)
    net.run(until=20, when=lambda: len(teacher.control.status.ready) == pupils + 1)
    teacher.control.give_order("started")
    net.run_to_round(1)
    return net


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("pupils", "seed"), [(3, 0), (8, 1), (8, 2), (23, 3)])
def test_early_pupils_wait_get_different_parts_and_follow_the_opener(pupils: int, seed: int) -> None:
    net = VirtualNetwork(lambda rng: rng.uniform(0.001, 0.05), seed, rounds=0)
    for index in range(pupils):
        add_pupil(net, index)
    wait(net, 3)
    assert was_told(net[0], "--hold")
    teacher = add_teacher(net, pupils + 1)
    wait(net, 8)
    assert {node.core.state for node in net.nodes} == {"lobby"}
    assert parts_of(net) == [(part + 1, pupils + 1) for part in range(pupils + 1)]
    assert len(teacher.control.status.ready) == pupils + 1
    assert was_told(net[0], "waiting", "n99")
    assert was_told(teacher, "ready", "n0")
    net[0].control.give_order("started")
    wait(net, 1)
    assert net[0].core.state == "lobby"
    teacher.control.give_order("started")
    net.run_to_round(2)
    assert all(node.rounds()[0] == 0 for node in net.nodes)
    teacher.control.give_order("ended")
    wait(net, 3)
    assert all(node.done is not None and not node.done.error for node in net.nodes)
    assert all(was_told(node, "n99", "ended") for node in net.nodes)
    assert max(node.core.round for node in net.nodes) <= 4


@pytest.mark.slow
def test_latecomer_gets_a_free_part_and_one_too_many_is_refused() -> None:
    net = start_class(1, 3)
    late = add_pupil(net, 5)
    net.run_to_round(3, late)
    assert parts_of(net) == [(1, 3), (2, 3), (3, 3)]
    surplus = add_pupil(net, 6)
    wait(net, 3)
    assert surplus.done is not None
    assert mentions(surplus.done.error, 3, "taken")


@pytest.mark.slow
def test_restarted_pupil_keeps_its_part_and_a_resumed_one_its_saved_part() -> None:
    net = start_class(2, 30)
    part = net[1].control.part
    net.kill(net[1])
    restarted, resumed = add_pupil(net, 0), add_pupil(net, 7, part=29)
    net.run_to_round(3, restarted, resumed)
    assert (restarted.control.part, resumed.control.part) == (part, (29, 30))


@pytest.mark.slow
def test_parts_are_dealt_without_an_opener_around_fixed_parts() -> None:
    net = VirtualNetwork(rounds=1, min_peers=4)
    net.add(0, seat="1", control={"parts": 4})
    dealt = [add_pupil(net, 1, parts=4), add_pupil(net, 2), add_pupil(net, 3)]
    net.run(until=30)
    assert sorted(node.control.part or () for node in dealt) == [(1, 4), (3, 4), (4, 4)]
    assert all(node.rounds() == [0] for node in net.nodes)


@pytest.mark.slow
def test_other_number_of_parts_is_refused() -> None:
    net = start_class(1, 3)
    other = add_pupil(net, 5, parts=8)
    wait(net, 3)
    assert other.done is not None
    assert mentions(other.done.error, 3, 8)


@pytest.mark.slow
def test_run_outlives_its_opener_and_no_later_member_takes_over() -> None:
    net = start_class(2, 4)
    net.kill(net[0])
    usurper = net.add(5, at=0.0, seat="n5", control={"holds": True})  # claims to have started first
    net.run_to_round(4, net[1], net[2], usurper)
    assert was_told(usurper, "n99", "--run")
    net.feed(usurper, PostNotice(RUN_TOPIC, b"\x92\x00\xa5ended"))
    net.feed(net[1], PostNotice(RUN_TOPIC, b"\xc1 malformed"))
    wait(net, 3)
    assert len(net.living) == 3
    returned = add_teacher(net, 4)
    wait(net, 1)
    returned.control.give_order("ended")
    wait(net, 4)
    assert not net.living


@pytest.mark.slow
def test_peers_keep_waiting_if_the_opener_disappears_before_the_start() -> None:
    net = VirtualNetwork(rounds=1)
    teacher = net.add(9, control={"holds": True})
    net.add(1), net.add(2)
    wait(net, 2)
    net.kill(teacher)
    wait(net, 2)
    first_seat = net.add(0, at=net.now, wait_s=3)
    wait(net, 4)
    assert first_seat.done is not None
    assert mentions(first_seat.done.error, "gone")
    assert [node.core.state for node in net.living] == ["lobby", "lobby"]
    successor = net.add(8, at=net.now, control={"holds": True})
    wait(net, 1)
    successor.control.give_order("started")
    wait(net, 10)
    assert net[1].rounds() == successor.rounds() == [0]


def test_peer_with_an_earlier_clock_does_not_take_over_a_waiting_class() -> None:
    net = VirtualNetwork(rounds=1)
    net.add(1, control={"deals_part": True})
    teacher = net.add(9, at=1.0, control={"holds": True, "parts": 10})
    wait(net, 3)
    rival = net.add(5, at=0.0, control={"holds": True})
    rival.control.give_order("started")
    wait(net, 3)
    assert (teacher.control.status.is_opener, rival.control.status.is_opener) == (True, False)
    assert [node.control.status.state for node in net.living] == ["held"] * 3


def test_deeply_nested_notice_is_ignored() -> None:
    net = VirtualNetwork(rounds=1)
    teacher, other = net.add(0, control={"holds": True}), net.add(1)
    wait(net, 1)
    fields = min(other.core.notices(RUN_TOPIC).values(), key=len)[1:]  # any notice without its array header
    other.control.deadline = None  # keeps the author from replacing its notice
    net.feed(other, PostNotice(RUN_TOPIC, b"\x9c" + fields + b"\x91" * 3900 + b"\x00"))
    wait(net, 1)
    assert teacher.control.status.state == "held"


@pytest.mark.slow
def test_pupil_gives_up_on_a_run_without_partitions() -> None:
    net = VirtualNetwork(rounds=0)
    net.add(0), net.add(1)
    net.run_to_round(1)
    pupil = add_pupil(net, 5)
    wait(net, 11)
    assert pupil.done is not None
    assert mentions(pupil.done.error, "number of partitions")


@pytest.mark.parametrize("parts", [3, 4])
@pytest.mark.exhaustive
def test_latecomer_takes_partition_of_sleeping_pupil_only_if_none_is_unused(parts: int) -> None:
    for index in range(10, 14):
        net = start_class(2, parts)
        net.suspend(net[1], 20)
        wait(net, 10)
        latecomer = add_pupil(net, index)
        wait(net, 25)
        is_shared = latecomer.control.part == net[1].control.part
        assert is_shared == (parts == 3)
        assert was_told(latecomer, "n0", "same partition") == is_shared


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("awake_s", [0, 0.5, 3])
@pytest.mark.parametrize("asleep_s", [6, 20])
def test_teacher_who_ends_the_run_on_waking_reports_the_round_of_her_model(asleep_s: float, awake_s: float) -> None:
    net = start_class(2, 3)
    teacher = net[0]
    net.suspend(teacher, asleep_s)
    wait(net, asleep_s + awake_s)
    teacher.control.give_order("ended")
    wait(net, 5)
    assert teacher.done.round == teacher.rounds()[-1] + 1


@pytest.mark.slow
def test_peer_that_stops_before_its_first_model_arrives_reports_no_rounds() -> None:
    net = start_class(2, 4)
    late = add_pupil(net, 5)
    net.run(until=net.now + 30, when=lambda: late.core.state == "joining" and late.core.round > 0)
    assert late.core.state == "joining"
    net.feed(late, Stop())
    assert late.done.round == 0
