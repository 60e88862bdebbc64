"""Tests how runs end, with and without a common model, on the virtual network."""

import re

import msgspec
import pytest
import torch

from p2pfl.events import RoundFinished, Told, Warned
from p2pfl.extensions.agreement.consensus.notices import (
    STATE_TOPIC,
    Record,
    State,
    Status,
    decode,
    join_tags,
    split_tags,
    tag_of,
)
from p2pfl.extensions.agreement.consensus.proposals import propose_result
from p2pfl.extensions.agreement.runs.records import ResumedFolder
from p2pfl.extensions.agreement.runs.standing import recipe_digest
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_peer_that_joins_after_the_best_round_saves_that_round():
    net = VirtualNetwork(min_peers=3, topology="complete", rounds=20, stop_after=99, common_model=True)
    for index in range(4):
        net.add(index, at=10 * (index == 3), validation_loss=lambda round: abs(round - 2) + 1)
    net.run()
    torch.testing.assert_close(common_weights(net.nodes), net[0].saves[3])
    assert [node.core.final_model.round for node in net.nodes] == [3] * 4
    assert outcome(net[3])["contributors"] == ["n0", "n1", "n2"]


def lowest_in_round_3(round):
    return abs(round - 2) + 1


def test_only_member_reports_no_discarded_rounds_after_its_best_round():
    net = VirtualNetwork(min_peers=1, rounds=9, stop_after=2, common_model=True)
    net.add(0, validation_loss=lowest_in_round_3)
    net.run()
    assert (outcome(net[0])["round"], net[0].agreement.discarded_rounds) == (3, 0)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("peers", "restarted", "round", "stop_after"),
    [(2, 1, 5, 99), (3, 2, 5, 99), (2, 1, 10, 99), (2, 1, 11, 99), (2, 1, 5, 6), (2, 1, 7, 6), (2, 1, 8, 6)],
)
def test_restart_without_a_checkpoint_keeps_the_best_round(peers, restarted, round, stop_after):
    net = VirtualNetwork(min_peers=peers, topology="complete", rounds=14, stop_after=stop_after, common_model=True)
    for index in range(peers):
        net.add(index, validation_loss=lowest_in_round_3)
    net.run_to_round(round)
    for index in range(restarted):
        net.stop(net[index])
        net.add(index, at=net.now + 3, validation_loss=lowest_in_round_3)
    net.run()
    torch.testing.assert_close(common_weights(net.nodes[restarted:]), net[0].saves[3])


@pytest.mark.exhaustive
@pytest.mark.parametrize(("late_loss", "best"), [(lowest_in_round_3, 3), (lambda round: 5 * (14 - round), 14)])
def test_late_majority_gets_the_round_with_the_lowest_total_loss(late_loss, best):
    net = VirtualNetwork(min_peers=2, topology="complete", rounds=14, stop_after=99, common_model=True)
    for index in range(2):
        net.add(index, validation_loss=lambda round: 20 + lowest_in_round_3(round))
    for index in range(2, 5):
        net.add(index, at=5, validation_loss=late_loss)
    net.run()
    torch.testing.assert_close(common_weights(net.nodes), net[0].saves[best])


@pytest.mark.parametrize(
    ("offers", "chosen"),
    [
        ([(3, ()), (9, [(0, 3)]), (9, [(0, 8)])], 3),
        ([(3, ()), (9, [(0, 2)]), (9, [(3, 8)])], 9),  # all have seen both rounds
        ([(6, ()), (2, [(2, 8)]), (2, [(2, 99)])], 6),  # two have resumed old checkpoints
        ([(2, [(2, 99)]), (9, [(0, 5)])], 9),  # nobody has seen both
        ([(1, [(1, 2)]), (2, [(2, 3)]), (3, [(0, 1)])], 3),  # each overrules another
    ],
)
def test_member_defers_to_one_that_has_compared_both_rounds(offers, chosen):
    statuses = {
        str(index): Status("run", "finished", Record("run", round, "a", bytes([round])), unscored_rounds=tuple(gaps))
        for index, (round, gaps) in enumerate(offers)
    }
    assert propose_result(State("run", "", 3, ""), statuses, may_average=True).record.round == chosen


@pytest.mark.slow
@pytest.mark.parametrize("silent", [pytest.param(False, marks=pytest.mark.fast), True])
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


@pytest.mark.slow
def test_first_peers_to_meet_after_an_outage_dial_the_third_at_once():
    net = network(3, rounds=20, topology="complete", common_model=True)
    net.run_to_round(1)
    for node in net.nodes:
        net.links.partition(node, silent=False)
    wait(net, 20)
    net.links.heal()
    net.run(when=lambda: any(node.ends for node in net.nodes))
    wait(net, 0.1)
    assert all(node.ends for node in net.nodes)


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
    resumed = net.resume(net[1], at=net.now + 20)
    net.run()
    common_weights([net[0], resumed])


@pytest.mark.exhaustive
def test_members_that_leave_one_by_one_do_not_pause_the_run():
    net = network(7, rounds=20, topology="complete", common_model=True)
    for index in range(5):
        net.run_to_round(2 * index + 1, net[6])
        net.stop(net[index])
    net.run()
    common_weights(net.nodes[5:])


@pytest.mark.exhaustive
def test_opener_ends_a_run_with_one_model():
    net = VirtualNetwork(rounds=0, common_model=True)
    teacher, *_ = (net.add(index, control={"holds": index == 0}) for index in range(5))
    wait(net, 2)
    teacher.control.give_order("started")
    net.run_to_round(3)
    teacher.control.give_order("ended")
    wait(net, 15)
    common_weights(net.nodes)


@pytest.mark.slow
@pytest.mark.sampled(2)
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


@pytest.mark.slow
def test_secure_run_sends_no_closing_model_and_no_model_of_an_incomplete_sum():
    net = network(4, topology="complete", secure=True, common_model=True)
    net.download_filters.append(lambda owner, node, offer, body: "gone" if offer.masked and offer.round == 4 else body)
    net.run()
    torch.testing.assert_close(common_weights(net.nodes), net[0].saves[4])
    assert outcome(net[0])["round"] == 4
    assert sum(token.startswith("extension-") for node in net.nodes for token in node.bodies) <= 3
    assert len({token.partition(".")[0] for node in net.nodes for token in node.bodies if "extension" in token}) <= 1


@pytest.mark.slow
def test_secure_topology_whose_every_result_reveals_a_model_is_refused():
    """Six peers with four neighbors each form three pairs that receive the same sum."""
    net = network(6, topology="random-regular:k=4", secure=True, common_model=True)
    net.run()
    assert all(mentions(node.done.error, "--secure", "--no-common-model") and not node.trains for node in net.nodes)


@pytest.mark.parametrize("is_set", [False, True])
def test_joining_peer_that_asks_for_the_opposite_stops(is_set):
    net = network(2, common_model=is_set)
    late = net.add(2, at=1, asked={"common_model": not is_set})
    net.run()
    assert mentions(late.done.error, f"common_model = {str(is_set).lower()}")
    assert [node.done.round for node in net.nodes[:2]] == [5, 5]


@pytest.mark.slow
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


@pytest.mark.exhaustive
def test_runs_with_one_recipe_that_meet_have_one_result():
    net = start_apart({"common_model": True}, {"common_model": True})
    common_weights(net.nodes)
    assert len(split_tags(net[0].agreement.ending.voter.state.voters)) == 5


@pytest.mark.exhaustive
def test_runs_with_different_settings_both_finish_and_name_the_difference():
    net = start_apart({}, {"patience": 4.0})
    assert [node.done.round for node in net.nodes] == [40] * 5
    for node in net.nodes:
        assert any(mentions(event.text, "patience", "--run") for event in node.find_events(Warned))
    assert len({node.agreement.lineage.id for node in net.nodes}) == 2


def test_nobody_waits_for_a_peer_that_has_stopped_a_round_earlier():
    net = network(2, stop_after=99)
    net.run_to_round(2)
    net[0].stopping.review_round = lambda now: ([], "end")
    net.run()
    assert max(node.events[-1][0] for node in net.nodes) < 10


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "is_same"), [(2, True), (5, False)])
def test_run_without_the_setting_reports_whether_the_models_differ(peers, is_same):
    net = network(peers)
    net.run()
    assert (len({tuple(node.model_values()) for node in net.nodes}) == 1) == is_same
    for result in map(outcome, net.nodes):
        assert not result["required"]
        assert (result["same_at"] == peers) == is_same
        assert mentions(result["text"], "differ") != is_same


@pytest.mark.slow
def test_each_side_of_a_split_run_without_the_setting_reports_the_other():
    net = network(3, topology="complete", rounds=15)
    net.run_to_round(2)
    net.links.partition(net[0])
    net.run()
    assert [(outcome(node)["same_at"], outcome(node)["members"]) for node in net.nodes] == [(1, 3), (2, 3), (2, 3)]
    assert all(re.search("differ|could be compared", outcome(node)["text"]) for node in net.nodes)


def test_last_member_of_a_run_without_the_setting_reports_that_the_others_left():
    net = network(2, rounds=15)
    net.run_to_round(2)
    net.stop(net[1])
    net.run()
    result = outcome(net[0])
    assert net[0].model_values() != net[1].model_values()
    assert (result["same_at"], result["members"]) == (1, 2)
    assert mentions(result["text"], "left earlier", "may differ")


@pytest.mark.slow
def test_minority_with_checkpoints_of_an_earlier_release_waits_for_a_majority():
    net = VirtualNetwork(min_peers=2, common_model=True)
    for index in range(3):
        net.add(index, at=30 * (index == 2), start_round=2, resumed=ResumedFolder(unnamed_voters=5))
    net.run(until=29)
    assert not any(node.trains for node in net.nodes)
    net.run()
    common_weights(net.nodes)


@pytest.mark.slow
def test_majority_with_checkpoints_of_an_earlier_release_agrees_on_no_second_result():
    net = network(5, min_peers=3, common_model=True)
    net.run()
    assert outcome(net[0])["members"] == 5
    resume = {"start_round": 2, "resumed": ResumedFolder(unnamed_voters=5, vote_key=outcome(net[0])["run"])}
    newcomer = net.add(
        0, at=net.now, start_round=2, resumed=ResumedFolder(unnamed_voters=5)
    )  # it leads, and has no vote of that run
    nodes = [newcomer, *(net.add(index, at=net.now, **resume) for index in (1, 2))]
    wait(net, 30)
    assert not any(node.trains for node in nodes)
    nodes += [net.add(index, at=net.now, **resume) for index in (3, 4)]
    net.run()
    common_weights(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("withholding", [1, 3])
def test_no_model_goes_to_a_peer_that_it_is_withheld_from(withholding):
    net = network(4, topology="complete", common_model=True)
    senders = []
    net.download_filters.append(lambda owner, node, offer, body: (node is net[3] and senders.append(owner)) or body)
    for node in net.nodes[:withholding]:
        node.withheld = frozenset([net[3].peer])
    net.run(until=30)
    common_weights(net.nodes[:3])
    assert not any(owner.withheld for owner in senders)
    assert net[3].done
    assert outcome(net[3])["agreed"] == (withholding == 1)


@pytest.mark.slow
def test_secure_result_is_not_from_a_round_with_a_partial_sum():
    """The complete sum minus the partial sum would be the model whose share was lost."""
    net = network(5, topology="complete", secure=True, recover=True, common_model=True)
    lost = (net[1].peer, net[0].peer, 4, "share")
    net.download_filters.append(
        lambda a, b, offer, body: "gone" if (a.peer, b.peer, offer.round, offer.kind) == lost else body
    )
    net.run()
    assert len(net[0].sums[4].parts) == 3
    torch.testing.assert_close(common_weights(net.nodes), net[0].saves[4])


@pytest.mark.slow
def test_secure_result_is_from_the_best_round_although_earlier_sums_failed():
    net = VirtualNetwork(min_peers=4, topology="complete", rounds=8, stop_after=99, secure=True, common_model=True)
    for index in range(4):
        net.add(index, validation_loss=lambda round: abs(round - 4) + 1)
    net.download_filters.append(lambda owner, node, offer, body: "gone" if offer.masked and offer.round == 1 else body)
    net.run()
    torch.testing.assert_close(common_weights(net.nodes), net[0].saves[5])


def delay_final_models(net, seconds):
    fetch = net._fetch
    net._fetch = lambda *args: net.at(net.now + seconds * ("extension" in args[2].token), lambda: fetch(*args))


@pytest.mark.exhaustive
def test_slow_downloads_outlast_the_wait_for_a_quorum_and_the_usual_stay():
    net = VirtualNetwork(min_peers=2, rounds=6, stop_after=99, common_model=True)
    net.quorum_wait_s = 0
    for index in range(3):
        net.add(index, at=2.5 * (index == 2), validation_loss=lambda round: round + 1)
    delay_final_models(net, 70)
    net.run()
    common_weights(net.nodes)


@pytest.mark.slow
def test_member_that_stays_serves_a_peer_that_returns_after_the_end():
    net = network(3, topology="complete", common_model=True)
    net[0].control.delays_leaving = lambda: True
    net.run_to_round(2)
    net.kill(net[2])
    returned = net.resume(net[2], at=30)
    net.run(until=60)
    common_weights([net[1], returned])


@pytest.mark.slow
def test_robust_peers_with_distant_models_stop_with_the_reason():
    net = VirtualNetwork(min_peers=3, topology="complete", robust=True, common_model=True)
    for index in range(3):
        net.add(index).stopping.final_model = lambda index=index: RoundModel(torch.eye(3)[index], 5)
    net.run(until=60)
    assert all(node.done and mentions(outcome(node)["text"], "near") for node in net.nodes)


def test_model_of_the_majority_beats_one_that_claims_more_contributors():
    honest, forged = (Status("r", "closed", Record("r", 5, "a" * 12 * n, bytes([n]))) for n in (1, 2))
    state = State("r", "", 3, "", closers="a")
    assert propose_result(state, {"a": honest, "b": honest, "c": forged}, may_average=True).record.hash == b"\1"


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"secure": True, "common_model": True}])
def test_forged_state_starts_no_closing_rounds_in_a_plain_or_secure_run(settings):
    net = network(4, topology="complete", **settings)
    net.run_to_round(2)
    components, tags = net[0].core._components, join_tags(tag_of(node.peer) for node in net.nodes)
    forged = State("x", recipe_digest(components.lobby.running), 9, tags, 1, closers=tags)
    components.notices.post(STATE_TOPIC, msgspec.msgpack.encode(forged))
    net.run(until=20)
    assert not [token for node in net.nodes for token in node.bodies if "extension" in token]
    assert settings or all(node.done.round == 5 for node in net.nodes)


def test_contributors_that_are_no_tags_are_rejected():
    assert decode(msgspec.msgpack.encode(Record("r", 5, "\U00010000" * 12, b"")), Record) is None
