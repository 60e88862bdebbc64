"""Tests how runs end, with and without a common model, on the virtual network."""

import pytest
import torch

from p2pfl.events import RoundFinished, Told, Warned
from p2pfl.extensions.agreement.notices import split_tags, tag_of
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.trust.identity import is_valid_signature
from tests.support.invariants import outcome
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork, network


def common_weights(nodes):
    assert all(node.done is not None and outcome(node)["agreed"] for node in nodes)
    (weights,) = {tuple(node.core.final_model.vector.tolist()) for node in nodes}
    return torch.tensor(weights)


def wait(net, seconds):
    net.run(until=net.now + seconds)


def was_told(node, *facts):
    return any(mentions(event.text, *facts) for event in node.find_events(Told))


@pytest.mark.parametrize("peers", [2, 5, pytest.param(14, marks=pytest.mark.exhaustive)])
def test_ring_ends_with_the_mean_and_every_signature(peers):
    net = network(peers, common_model=True)
    net.run()
    torch.testing.assert_close(common_weights(net.nodes), torch.stack([n.core.model for n in net.nodes]).mean(0))
    result = outcome(net[0])
    assert (result["same_at"], result["members"], result["round"]) == (peers, peers, 5)
    assert result["contributors"] == sorted(node.name for node in net.nodes)
    for each in result["signatures"]:
        assert is_valid_signature(*map(bytes.fromhex, (each["key"], result["signed"], each["signature"])))


def test_peer_that_joins_after_the_best_round_saves_that_round():
    net = VirtualNetwork(min_peers=3, topology="complete", rounds=20, stop_after=99, common_model=True)
    for index in range(4):
        net.add(index, at=10 * (index == 3), validation_loss=lambda round: abs(round - 2) + 1)
    net.run()
    torch.testing.assert_close(common_weights(net.nodes), net[0].saves[3])
    assert [node.core.final_model.round for node in net.nodes] == [3] * 4
    assert outcome(net[3])["contributors"] == ["n0", "n1", "n2"]


@pytest.mark.parametrize("silent", [False, True])
def test_outage_pauses_the_run(silent):
    net = VirtualNetwork(min_peers=3, rounds=20, topology="complete", common_model=True)
    for index in range(3):
        net.add(index, train_s=lambda round: 0.02)
    net.run_to_round(3)
    for node in net.nodes:
        net.links.partition(node, silent=silent)
    wait(net, 40)
    assert max(node.core.round for node in net.nodes) <= 4
    assert was_told(net[0], "paused", "n1", "n2")
    net.links.heal(retransmits=True)
    net.run()
    common_weights(net.nodes)
    for node in net.nodes:
        assert sum(event.missing == event.neighbors for event in node.find_events(RoundFinished)) <= 3


def test_survivor_of_two_keeps_its_own_model_after_the_limit():
    net = VirtualNetwork(min_peers=2, rounds=20, common_model=True)
    net.quorum_wait_s = 30
    first, second = net.add(0), net.add(1)
    net.run_to_round(3)
    net.kill(second)
    killed_at = net.now
    net.run()
    assert 30 <= first.events[-1][0] - killed_at < 32
    assert not outcome(first)["agreed"]
    assert mentions(outcome(first)["text"], "n1.safetensors")


def test_survivor_of_two_continues_when_the_other_resumes():
    net = network(2, rounds=10, common_model=True)
    net.run_to_round(3)
    net.kill(net[1])
    resumed = net.add(1, at=net.now + 20, start_round=3, init=net[1].saves[3].tolist())
    net.run()
    common_weights([net[0], resumed])


def test_members_that_leave_one_by_one_do_not_pause_the_run():
    net = network(7, rounds=20, topology="complete", common_model=True)
    for index in range(5):
        net.run_to_round(2 * index + 1, net[6])
        net.stop(net[index])
    net.run()
    common_weights(net.nodes[5:])


def test_opener_ends_a_run_with_one_model():
    net = VirtualNetwork(rounds=0, common_model=True)
    teacher, *_ = (net.add(index, control={"holds": index == 0}) for index in range(5))
    wait(net, 2)
    teacher.control.give_order("started")
    net.run_to_round(3)
    teacher.control.give_order("ended")
    wait(net, 15)
    common_weights(net.nodes)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("delay_s", [step / 50 for step in range(15)])
def test_result_survives_the_loss_of_a_minority_with_the_leader(delay_s):
    net = network(5, common_model=True)
    net.run(when=lambda: all(node.core.state == "finished" for node in net.nodes))
    wait(net, delay_s)
    by_tag = sorted(net.nodes, key=lambda node: tag_of(node.peer))
    for node in by_tag[:2]:
        net.kill(node)
    net.run()
    common_weights(by_tag[2:])


def test_secure_run_sends_no_closing_model_and_no_model_of_an_incomplete_sum():
    net = network(4, topology="complete", secure=True, common_model=True)
    net.download_filters.append(lambda owner, node, offer, body: "gone" if offer.masked and offer.round == 4 else body)
    net.run()
    torch.testing.assert_close(common_weights(net.nodes), net[0].saves[4])
    assert outcome(net[0])["round"] == 4
    assert sum(token.startswith("extension-") for node in net.nodes for token in node.bodies) <= 3
    assert len({token.partition(".")[0] for node in net.nodes for token in node.bodies if "extension" in token}) <= 1


def test_secure_topology_whose_every_result_reveals_a_model_is_refused():
    """Six peers with four neighbors each form three pairs that receive the same sum."""
    net = network(6, topology="random-regular:k=4", secure=True, common_model=True)
    net.run()
    assert all(mentions(node.done.error, "--secure", "--common-model") and not node.trains for node in net.nodes)


@pytest.mark.parametrize("is_set", [False, True])
def test_joining_peer_that_asks_for_the_opposite_stops(is_set):
    net = network(2, common_model=is_set)
    late = net.add(2, at=1, asked={"common_model": not is_set})
    net.run()
    assert mentions(late.done.error, f"common_model = {str(is_set).lower()}")
    assert [node.done.round for node in net.nodes[:2]] == [5, 5]


def test_robust_peers_leave_a_distant_model_out():
    net = network(5, topology="complete", robust=True, common_model=True)
    net[0].stopping.final_model = lambda: RoundModel(torch.full((3,), -50.0), 5)
    net.run(until=300)
    torch.testing.assert_close(common_weights(net.nodes[1:]), net[1].core.model)
    assert not outcome(net[0])["agreed"]


def start_apart(first, second):
    net = VirtualNetwork()
    for index, asked in enumerate([first] * 3 + [second] * 2):
        net.add(index, asked={"min_peers": 2, "rounds": 40, "topology": "complete", **asked})
    net.links.partition(*net.nodes[:3])
    net.run_to_round(4)
    net.links.heal()
    net.run()
    return net


def test_runs_with_one_recipe_that_meet_have_one_result():
    net = start_apart({"common_model": True}, {"common_model": True})
    common_weights(net.nodes)
    assert len(split_tags(net[0].agreement.ending.voter.state.voters)) == 5


def test_smaller_of_two_different_runs_stops_with_the_reason():
    net = start_apart({}, {"patience": 4.0})
    assert [node.done.round for node in net.nodes[:3]] == [40] * 3
    assert all(mentions(node.done.error, "patience") for node in net.nodes[3:])
    assert any(mentions(event.text, "patience") for node in net.nodes[:3] for event in node.find_events(Warned))


def test_nobody_waits_for_a_peer_that_has_stopped_a_round_earlier():
    net = network(2, stop_after=99)
    net.run_to_round(2)
    net[0].stopping.review_round = lambda now: ([], "end")
    net.run()
    assert max(node.events[-1][0] for node in net.nodes) < 10


@pytest.mark.parametrize(("peers", "is_same"), [(2, True), (5, False)])
def test_run_without_the_setting_reports_whether_the_models_differ(peers, is_same):
    net = network(peers)
    net.run()
    assert (len({tuple(node.model_values()) for node in net.nodes}) == 1) == is_same
    for result in map(outcome, net.nodes):
        assert not result["required"]
        assert (result["same_at"] == peers) == is_same
        assert mentions(result["text"], "--common-model") != is_same
