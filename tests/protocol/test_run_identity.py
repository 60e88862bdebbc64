"""Tests a run's ID and end across restarts, and peers that are left over from another run, on the virtual network."""

from itertools import product

import msgspec
import pytest
import torch

from p2pfl.events import Started, Told, Warned
from p2pfl.extensions.agreement.consensus.notices import Record
from p2pfl.extensions.agreement.runs.handover import END
from p2pfl.extensions.agreement.runs.records import RunEnd
from p2pfl.protocol.membership.run_separation import belong_together
from p2pfl.protocol.messages import Extension, RunStanding
from tests.support.invariants import outcome
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork

COMMON = {"min_peers": 3, "rounds": 6, "topology": "complete", "common_model": True}


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a run whose peers store their votes and ends in files."""

    def start(**settings):
        settings = COMMON | settings
        net = VirtualNetwork(**settings)
        net.home = tmp_path
        net.quorum_wait_s = 20
        for index in range(settings["min_peers"]):
            net.add(index, train_s=lambda round: 0.2)
        net.run_to_round(2)
        return net

    return start


def finish(net, nodes):
    net.run(until=net.now + 200, when=lambda: all(node.done for node in nodes))
    assert all(node.done and not node.done.error for node in nodes)


def finish_without_last(net):
    net.stop(net[-1])
    finish(net, net.nodes)
    return net[0].folder.model


def start_next_run(net, indices, **arguments):
    asked = COMMON | {"min_peers": len(indices), "patience": 4.0}
    return [net.add(index, at=net.now, asked=asked, **arguments) for index in indices]


def was_told(node, *facts):
    return any(mentions(event.text, *facts) for _, event in node.events if isinstance(event, Told | Warned))


@pytest.mark.slow
@pytest.mark.parametrize("common_model", [False, True])
def test_id_survives_a_restart_and_more_rounds_are_a_new_run(start, common_model):
    net = start(common_model=common_model)
    (first,) = {node.agreement.lineage.id for node in net.nodes}
    for node in net.nodes:
        net.kill(node)
    resumed = [net.resume(node) for node in tuple(net.nodes)]
    finish(net, resumed)
    assert {node.folder.checkpoint.run_id for node in resumed} == {first}
    continued = [net.resume(node, {"rounds": 7}) for node in resumed]
    finish(net, continued)
    (second,) = {node.agreement.lineage for node in continued}
    assert second.id != second.predecessor == first != ""


@pytest.mark.slow
def test_finished_member_hands_the_model_over_and_then_exits(start):
    net = start()
    agreed = finish_without_last(net)
    helper, late, began = net.resume(net[0]), net.resume(net[2]), net.now
    finish(net, [helper, late])
    assert net.now - began < net.quorum_wait_s / 2
    assert helper.folder.model is agreed
    assert torch.equal(late.folder.model, agreed)
    assert outcome(helper)["same_at"] == outcome(late)["same_at"] == 3
    assert not helper.trains


@pytest.mark.slow
@pytest.mark.parametrize("network", ["test", "test/second"])
def test_sleeper_gets_its_model_from_the_next_run(start, network):
    net = start()
    net[2].is_suspended = True
    finish(net, net.nodes[:2])
    second = start_next_run(net, [0, 1], network=network)
    net.wake(net[2])
    finish(net, net.nodes)
    assert torch.equal(net[2].folder.model, net[0].folder.model)
    assert [(outcome(node)["same_at"], outcome(node)["members"]) for node in second] == [(2, 2)] * 2


@pytest.mark.slow
def test_withheld_result_is_not_handed_over(start):
    net = start()
    finish_without_last(net)
    net.resume(net[0], withheld=frozenset([net[2].peer]))
    late = net.resume(net[2])
    finish(net, [late])
    assert late.folder.model is None
    assert not outcome(late)["agreed"]


@pytest.mark.slow
def test_member_that_missed_the_end_continues_from_the_result(start):
    net = start()
    agreed = finish_without_last(net)
    # The member with the lowest seat states no rounds.
    nodes = [net.resume(net[0]), *(net.resume(net[index], {"rounds": 8}) for index in (1, 2))]
    finish(net, nodes)
    assert torch.equal(nodes[2].trains[6].vector, agreed)
    assert [node.folder.metadata.round for node in nodes] == [8] * 3


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("peers", [3, 6, 14])
def test_finished_members_follow_the_last_seat_into_more_rounds(start, peers):
    net = start(min_peers=peers, rounds=3, topology="ring")
    finish(net, net.nodes)
    *others, last = net.nodes
    nodes = [net.resume(last, {"rounds": 4, "patience": 4.0}), *(net.resume(node, at=net.now + 1) for node in others)]
    finish(net, nodes)
    assert {node.folder.metadata.round for node in nodes} == {4}


@pytest.mark.slow
def test_member_that_missed_the_convergence_trains_all_further_rounds():
    net = VirtualNetwork(**COMMON, stop_after=99)
    for index in range(3):
        net.add(index, validation_loss=lambda round: round + 1)
    net.run_to_round(2)
    agreed = finish_without_last(net)
    nodes = [net.resume(node, {"rounds": 8}, validation_loss=node.validation_loss) for node in tuple(net.nodes)]
    finish(net, nodes)
    assert torch.equal(nodes[2].trains[6].vector, agreed)
    assert nodes[2].rounds() == [6, 7]


@pytest.mark.slow
def test_class_with_dealt_partitions_repeats_its_command_to_hand_the_model_over():
    net = VirtualNetwork(**COMMON | {"rounds": 0, "min_peers": 2})
    teacher, ann, ben = (
        net.add(i, seat=f"s{i}", control={"holds": not i, "deals_part": True, "parts": 3}) for i in range(3)
    )
    net.run(until=30, when=lambda: len(teacher.control.status.ready) == 3)
    teacher.control.give_order("started")
    net.run_to_round(1)
    net.stop(ben)
    teacher.control.give_order("ended")
    finish(net, net.nodes)
    roles = [{"deals_part": True, "parts": 3, "part": node.control.part[0]} for node in (ann, ben)]
    finish(
        net,
        [net.resume(n, {"rounds": 0}, seat=n.name, control=role) for n, role in zip((ann, ben), roles, strict=True)],
    )
    assert all(torch.equal(node.folder.model, teacher.folder.model) for node in (ann, ben))


@pytest.mark.slow
def test_resumed_peer_does_not_capture_a_held_run(start):
    net = start(common_model=False, min_peers=2)
    for node in net.nodes:
        net.kill(node)
    teacher, pupil = net.add(5, at=net.now, control={"holds": True}), net.add(6, at=net.now)
    net.resume(net[0])
    net.run(until=net.now + 6)
    teacher.control.give_order("started")
    finish(net, [teacher, pupil])
    assert teacher.rounds()[0] == 0


def test_resumed_voter_starts_from_its_stored_promise(start):
    net = start(min_peers=2, rounds=3)
    voter = net[0].agreement.ending.voter
    net.run(when=lambda: voter._vote.promised[0] > 0)
    for node in net.nodes:
        net.kill(node)
    resumed = [net.resume(node) for node in tuple(net.nodes)]
    net.run(when=lambda: resumed[0].agreement.ending is not None)
    assert resumed[0].agreement.ending.voter._vote.promised == voter._vote.promised != (0, "")


@pytest.mark.slow
def test_accepted_weights_survive_the_restart_of_all_voters(start):
    net = start(topology="star")

    def accepted():
        return [value.record for n in net.nodes if (value := n.agreement.ending.voter._vote.value) and value.record]

    net.run(when=lambda: len(accepted()) >= 2)
    record = accepted()[0]
    for node in net.nodes:
        net.kill(node)
    assert all(node.folder.model is None for node in net.nodes)
    resumed = [net.resume(node) for node in tuple(net.nodes)]
    finish(net, resumed)
    assert {outcome(node)["hash"] for node in resumed} == {record.hash.hex()}


@pytest.mark.slow
def test_member_that_starts_again_without_a_checkpoint_ends_the_pause(start):
    net = start(min_peers=2)
    net.kill(net[1])
    again = net.add(1, at=net.now + 3)
    finish(net, [net[0], again])
    assert outcome(again)["same_at"] == 2


def test_paused_peer_with_other_settings_is_named_and_not_joined(start):
    net = start(min_peers=2)
    net.kill(net[1])
    new = net.add(1, at=net.now + 3, asked={"topology": "ring"})
    net.run(until=net.now + 12)
    assert new.done is None
    assert not new.find_events(Started)
    assert was_told(new, "n0", "topology", "--run")


def test_timeout_beside_a_paused_run_names_its_member(start):
    net = start(min_peers=2)
    net.kill(net[1])
    new = net.add(5, at=net.now + 3, wait_s=4)
    net.run(when=lambda: new.done)
    assert mentions(new.done.error, "n0", "earlier run")


@pytest.mark.slow
def test_conflict_with_a_living_run_names_a_member(start):
    net = start(min_peers=2)
    new = net.add(5, at=net.now, asked={"topology": "ring"}, discovers="first")
    net.run()
    assert mentions(new.done.error, "n0", "topology", "--run")


@pytest.mark.slow
def test_stranger_cannot_end_a_run(start):
    net = start()
    stranger = net.add(9, at=net.now, network="test/other")
    net.run(until=net.now + 0.2)
    lineage, state = net[0].agreement.lineage, net[0].agreement.ending.voter.state
    end = RunEnd(lineage, state.followed_by(record=Record(state.run, 1, "", b"x")), 1, {}, frozenset())
    net.links.inject(stranger, net[0], Extension(END, msgspec.msgpack.encode(end.signed_by(stranger.identity))))
    finish(net, net.nodes[:3])
    assert outcome(net[0])["round"] == 6


@pytest.mark.slow
@pytest.mark.parametrize(("common_model", "peers"), [(True, 3), (False, 2)])
def test_member_with_a_full_disk_is_not_counted_or_awaited(start, common_model, peers):
    net = start(common_model=common_model, min_peers=peers)
    net[-1].disk.is_full = True
    finish(net, net.nodes)
    assert (outcome(net[0])["same_at"], outcome(net[0])["members"]) == (peers - 1, peers)
    assert net.now < 15


@pytest.mark.slow
def test_secure_run_pauses_until_it_has_enough_members(start):
    net = start(min_peers=4, secure=True, rounds=14)
    net.stop(net[3])
    net.run(until=net.now + 5)
    assert max(node.core.round for node in net.nodes) <= 3
    assert was_told(net[0], "paused", "secure", "n3")
    nodes = [*net.nodes[:3], net.resume(net[3], train_s=lambda round: 0.2)]
    finish(net, nodes)
    assert [node.folder.metadata.round for node in nodes] == [14] * 4


@pytest.mark.slow
def test_secure_run_resumes_from_checkpoints_of_different_rounds(start):
    net = start(min_peers=4, secure=True, rounds=10)
    net[3].disk.is_full = True
    net.run_to_round(3)
    for node in net.nodes:
        net.kill(node)
    net[3].disk.is_full = False
    nodes = [net.resume(node, train_s=lambda round: 0.2) for node in tuple(net.nodes)]
    finish(net, nodes)
    assert [node.folder.metadata.round for node in nodes] == [10] * 4


@pytest.mark.slow
def test_result_does_not_depend_on_the_ids_of_the_peers():
    hashes = set()
    for offset in (0, 10):
        net = VirtualNetwork(min_peers=5, rounds=1, common_model=True)
        for index in range(5):
            target = torch.rand(16, generator=torch.Generator().manual_seed(index)).tolist()
            net.add(index, identity_number=offset + index, target=target, init=[0.0] * 16)
        net.run()
        hashes.add(outcome(net[0])["hash"])
    assert len(hashes) == 1


def test_both_ends_of_a_connection_decide_alike():
    phases = [("waiting", ""), ("resuming", ""), ("serving", ""), ("training", "r"), ("alone", "r"), ("stalled", "s")]
    standings = [
        RunStanding(phase, run, predecessor, ended=ended, recipe=recipe, is_bound=is_bound)
        for (phase, recipe), run, predecessor, ended, is_bound in product(phases, "ab", ["", "a"], [(), ("a",)], [0, 1])
        if phase == "resuming" or not is_bound
    ]
    assert all(belong_together(a, b) == belong_together(b, a) for a, b in product(standings, repeat=2))
