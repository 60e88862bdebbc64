"""Tests for secure aggregation in the core: sums are correct, models stay hidden, and a fault costs only one sum."""

from collections.abc import Callable

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.events import RoundFinished, ShareRejected, Warned
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.privacy.aggregation.differencing import HISTORY_ROUNDS
from p2pfl.protocol.messages import (
    Message,
    ModelOffer,
    RunDescriptor,
    SnapshotRequest,
    Start,
    UnmaskRequest,
    UnmaskResponse,
)
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.vectors.layout import Vector
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork, network
from tests.support.virtual_peer import VirtualPeer

ROUNDS = 12


def secure_network(peers: int = 5, **settings: object) -> VirtualNetwork:
    return network(peers, topology="complete", **{"rounds": ROUNDS, "secure": True, **settings})


def rejection_reasons(node: VirtualPeer) -> set[str]:
    return {event.reason for event in node.find_events(ShareRejected)}


def sender_warnings(node: VirtualPeer) -> list[str]:
    return [event.text for event in node.find_events(Warned) if "senders" in event.text]


def missing_counts(node: VirtualPeer) -> list[int]:
    return [event.missing for event in node.find_events(RoundFinished)]


def drop_offers(dropped_peer: VirtualPeer, round: int) -> Callable[[VirtualPeer, VirtualPeer, Message], Message | None]:
    """Return a message filter that drops a peer's offers in one round."""

    def alter(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        is_share = isinstance(message, ModelOffer) and message.kind == "share" and message.round == round
        return None if sender is dropped_peer and is_share else message

    return alter


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.parametrize("topology", ["complete", "random-regular:k=4,seed=1"])
def test_secure_averaging_matches_plain_averaging_up_to_rounding(topology: str) -> None:
    secure, plain = (network(7, topology=topology, rounds=6, secure=secure) for secure in (True, False))
    secure.run()
    plain.run()
    for secure_node, plain_node in zip(secure.nodes, plain.nodes, strict=True):
        assert secure_node.rounds() == plain_node.rounds() == list(range(6))
        assert np.abs(np.subtract(secure_node.model_values(), plain_node.model_values())).max() <= 6 * 6 * 2.0**-25
        assert missing_counts(secure_node) == [0] * 6
        assert not rejection_reasons(secure_node)


@pytest.mark.slow
def test_reported_distance_is_to_mean_of_neighbors() -> None:
    net = secure_network(4, rounds=1)
    net.run()
    [finished] = net[0].find_events(RoundFinished)
    trained = torch.stack([0.3 * node.target for node in net.nodes])
    assert finished.neighbor_distance == pytest.approx(
        float((trained[0] - trained[1:].mean(0)).square().sum()), rel=1e-5
    )


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("settings", "min_size"), [({}, 6), ({"recover": True}, 5), ({"secure": False}, 0)])
def test_training_effect_carries_minimum_sum_size(settings: dict[str, bool], min_size: int) -> None:
    net = secure_network(7, rounds=2, **settings)
    net.run()
    assert {effect.min_sum_size for node in net.nodes for effect in node.trains.values()} == {min_size}


def test_receiver_downloads_masked_integers_instead_of_model() -> None:
    net, seen = secure_network(rounds=2), []

    def record(owner: VirtualPeer, receiver: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector:
        if offer.kind == "share":
            seen.append((owner.peer, receiver.peer, offer.round, vector.dtype, vector.clone(), offer.payload))
        return vector

    net.download_filters.append(record)
    net.run()
    assert len(seen) == 2 * 5 * 4
    assert {dtype for *_, dtype, _, _ in seen} == {torch.int32}
    assert {payload for *_, payload in seen} == {b""}
    shares_of_first_peer = [
        vector.tolist() for owner, _, round, _, vector, _ in seen if owner == net[0].peer and round == 0
    ]
    # The same model is masked differently for each receiver.
    assert len({tuple(numbers) for numbers in shares_of_first_peer}) == 4


@pytest.mark.slow
def test_missing_share_loses_only_that_sum() -> None:
    net = secure_network()
    net.links.alter.append(drop_offers(net[2], 3))
    net.run()
    for node in net.nodes:
        assert node.rounds() == list(range(ROUNDS))
        lost = [round for round, count in enumerate(missing_counts(node)) if count]
        assert lost == ([] if node is net[2] else [3])
        if node is not net[2]:
            mix = node.mixes[3]
            assert (mix.own_weight, mix.received, mix.total) == (1.0, (), None)
            assert rejection_reasons(node) == {"missing", "incomplete sum"}


@pytest.mark.slow
def test_corrupted_masked_share_is_detected_and_not_averaged() -> None:
    net = secure_network()

    def corrupt(owner: VirtualPeer, receiver: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector:
        bad = owner is net[1] and receiver is net[0] and offer.round == 2
        return torch.full_like(vector, 2**31 - 1) ^ vector if bad else vector

    net.download_filters.append(corrupt)
    net.run()
    assert rejection_reasons(net[0]) == {"masks stay"}
    assert missing_counts(net[0])[2] == 4
    assert net[0].mixes[2].own_weight == 1.0
    assert not any(rejection_reasons(node) for node in net.nodes[1:])


@pytest.mark.system
def test_killed_peer_pauses_sums_with_warning_and_models_stay_valid() -> None:
    net = secure_network(6, rounds=20)
    net.run_to_round(5)
    net.kill(net[5])
    net.run()
    for node in net.nodes[:5]:
        assert node.rounds() == list(range(20))
        assert any(mentions(text, "two secure sums", "differ") for text in sender_warnings(node))
        has_sum = [mix.total is not None for _, mix in sorted(node.mixes.items())]
        assert has_sum[-5:] == [True] * 5
        paused = has_sum.count(False)
        assert HISTORY_ROUNDS <= paused <= HISTORY_ROUNDS + 2
        assert all(mix.own_weight == 1.0 for mix in node.mixes.values() if mix.total is None)
        assert max(map(abs, node.model_values())) < 10
    assert not {"masks stay", "other masks"} & set().union(*map(rejection_reasons, net.nodes))


@pytest.mark.slow
def test_peers_keep_local_model_and_warn_if_too_few_senders_remain() -> None:
    net = secure_network(4, rounds=20)
    net.run_to_round(5)
    net.kill(net[3])
    net.run()
    for node in net.nodes[:3]:
        assert node.rounds() == list(range(20))
        assert any(mentions(text, "3 senders", "has 2") for text in sender_warnings(node))
        assert node.mixes[19].total is None
        assert not node.bodies or all(not served.masking for served in node.bodies.values())


@pytest.mark.system
def test_share_masked_for_other_keys_is_rejected_by_digest() -> None:
    net = secure_network()

    def change_digest(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if sender is net[1] and receiver is net[0] and isinstance(message, ModelOffer) and message.round == 2:
            return msgspec.structs.replace(message, masked=b"\1" * 16)
        return message

    net.links.alter.append(change_digest)
    net.run()
    assert "other masks" in rejection_reasons(net[0])
    assert missing_counts(net[0])[2] == 4
    assert missing_counts(net[0])[3:] == [0] * (ROUNDS - 3)


@pytest.mark.parametrize(
    ("peers", "topology", "problem"),
    [
        (5, "ring", "receiver only 2 senders"),
        (3, "complete", "receiver only 2 senders"),
        (6, "matchings", "change every round"),
    ],
)
def test_run_with_unsafe_topology_does_not_start(peers: int, topology: str, problem: str) -> None:
    net = network(peers, topology=topology, secure=True)
    net.run()
    for node in net.nodes:
        assert node.done is not None
        assert problem in node.done.error
        assert "Choose the topology complete" in node.done.error


@pytest.mark.system
def test_snapshots_are_served_only_to_newcomers() -> None:
    net = secure_network(5, rounds=30)
    net.run_to_round(3)
    before = len([token for token in net[0].bodies if token.startswith("snapshot")])
    for end in net[1].ends.values():
        net.links.send(net[1], end.link, SnapshotRequest(net[0].core.round + 1))
    late = net.add(5, at=net.now + 1.0)
    served: set[str] = set()

    def record(owner: VirtualPeer, receiver: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector:
        if offer.kind == "snapshot":
            served.add(receiver.name)
        return vector

    net.download_filters.append(record)
    net.run()
    assert before == 0
    assert served == {"n5"}
    assert late.rounds()[-1] == 29


@pytest.mark.system
def test_newcomer_never_gets_locally_trained_model() -> None:
    """The loss of a peer pauses the sums, and the newcomer joins during that pause."""
    net = network(6, topology="complete", rounds=40, secure=True)
    is_local_model: list[bool] = []

    def record(owner: VirtualPeer, receiver: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector:
        if offer.kind == "snapshot":
            is_local_model.append(any(torch.equal(mix.own, vector) for mix in owner.mixes.values()))
        return vector

    net.download_filters.append(record)
    net.run_to_round(5)
    net.kill(net[5])
    net.run_to_round(8, *net.nodes[:5])
    assert net[0].mixes[7].total is None
    newcomer = net.add(7, seat="6", at=net.now + 0.1)
    net.run()
    assert newcomer.rounds()[-1] == 39
    assert is_local_model == [False]


@pytest.mark.system
def test_member_gets_no_snapshot_for_any_requested_round() -> None:
    net = secure_network(6, rounds=12)
    offered: list[str] = []

    def record(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if isinstance(message, ModelOffer) and message.kind == "snapshot":
            offered.append(sender.name)
        return message

    net.links.alter.append(record)
    net.run_to_round(4)
    for other in net.nodes[1:]:
        for round in (0, 3, 5):
            net.links.inject(net[0], other, SnapshotRequest(round))
    net.run()
    assert not offered


@pytest.mark.system
class TestRecovery:
    """Dropout recovery, which computes the sum of the remaining senders."""

    def test_recovery_does_not_change_models_without_dropouts(self) -> None:
        plain, recovering = secure_network(5, rounds=4), secure_network(5, rounds=4, recover=True)
        plain.run()
        recovering.run()
        assert [node.model_values() for node in recovering.nodes] == [node.model_values() for node in plain.nodes]
        assert not any(rejection_reasons(node) for node in recovering.nodes)

    def test_weight_of_missing_share_goes_to_receiver_and_sum_is_exact(self) -> None:
        net = secure_network(6, recover=True)
        net.links.alter.append(drop_offers(net[2], 3))
        net.run()
        for node in net.nodes:
            assert missing_counts(node) == [int(round == 3 and node is not net[2]) for round in range(ROUNDS)]
            if node is net[2]:
                continue
            assert rejection_reasons(node) == {"missing"}
            mix = node.mixes[3]
            assert mix.total is not None
            assert mix.parties == tuple(other.peer for other in net.nodes if other not in (node, net[2]))
            assert mix.own_weight == pytest.approx(2 / 6)
            start_models = [other.saves[3] for other in net.nodes if other not in (node, net[2])]
            models = [
                x - 0.3 * (x - other.target)
                for x, other in zip(
                    start_models, (other for other in net.nodes if other not in (node, net[2])), strict=True
                )
            ]
            exact = sum(model.double() / 6 for model in models)
            assert float((mix.total[1] - exact).abs().max()) < 1e-6

    @pytest.mark.exhaustive
    def test_second_dropout_within_few_rounds_loses_sum(self) -> None:
        net = secure_network(6, recover=True)
        net.links.alter += [drop_offers(net[2], 3), drop_offers(net[4], 5)]
        net.run()
        assert [round for round, lost in enumerate(missing_counts(net[0])) if lost == 1] == [3]
        assert missing_counts(net[0])[5] == 5
        assert "incomplete sum" in rejection_reasons(net[0])

    @pytest.mark.exhaustive
    def test_killed_peer_causes_no_pause(self) -> None:
        net = secure_network(6, rounds=20, recover=True)
        net.run_to_round(5)
        net.kill(net[5])
        net.run()
        for node in net.nodes[:5]:
            assert node.rounds() == list(range(20))
            assert all(mix.total is not None for mix in node.mixes.values())
            assert max(map(abs, node.model_values())) < 10

    def test_sum_is_lost_if_unmask_responses_are_lost(self) -> None:
        net = secure_network(5, recover=True, rounds=4)

        def drop_responses(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
            lost = sender in (net[1], net[2]) and receiver is net[0] and isinstance(message, UnmaskResponse)
            return None if lost and net[0].core.round == 1 else message

        net.links.alter.append(drop_responses)
        net.run()
        assert missing_counts(net[0]) == [0, 4, 0, 0]
        assert rejection_reasons(net[0]) == {"masks not told"}
        assert not any(rejection_reasons(node) for node in net.nodes[1:])

    def test_unmask_request_with_different_senders_is_not_answered(self) -> None:
        net = secure_network(6, recover=True, rounds=4)
        requests: list[UnmaskRequest] = []

        def repeat_request(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
            if isinstance(message, UnmaskRequest) and sender is net[0] and receiver is net[1] and not requests:
                requests.append(message)
                fewer = UnmaskRequest(message.sum, message.there[1:])
                net.at(net.now + 0.05, lambda: net.links.inject(net[0], net[1], fewer))
                net.at(net.now + 0.05, lambda: net.links.inject(net[0], net[1], message))
            return message

        answers: list[UnmaskResponse] = []

        def record_response(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
            if isinstance(message, UnmaskResponse) and requests and message.sum == requests[0].sum and sender is net[1]:
                answers.append(message)
            return message

        net.links.alter += [repeat_request, record_response]
        net.run()
        assert len(requests) == 1
        assert len(answers) == 2  # the first request and its exact repetition
        assert answers[0] == answers[1]


@pytest.mark.slow
def test_resumed_run_sends_no_shares_in_first_rounds() -> None:
    net = VirtualNetwork(min_peers=5, topology="complete", rounds=10, secure=True)
    for index in range(5):
        net.add(index, start_round=3)
    offered: list[tuple[str, int]] = []

    def record(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if isinstance(message, ModelOffer) and message.kind == "share":
            offered.append((sender.name, message.round))
        return message

    net.links.alter.append(record)
    net.run()
    assert {round for _, round in offered} == {7, 8, 9}
    for node in net.nodes:
        assert node.rounds() == list(range(3, 10))
        assert [round for round in range(3, 10) if node.mixes[round].total is not None] == [7, 8, 9]
        assert any("lost in the restart" in event.text for event in node.find_events(Warned))
        assert not rejection_reasons(node)


@pytest.mark.system
def test_rejoining_receiver_gets_no_sum_that_differs_by_one_sender() -> None:
    net = secure_network(7, rounds=30)
    net.run_to_round(6)
    net.kill(net[6])
    net.run_to_round(8, *net.nodes[:6])
    net.kill(net[5])
    rejoined = net.add(7, identity_number=6, seat="6", at=net.now + 0.2)
    net.run()
    first_round = rejoined.rounds()[0]
    rounds_with_sum = [round for round, mix in sorted(rejoined.mixes.items()) if mix.total is not None]
    assert rounds_with_sum[0] > first_round  # the others remember its earlier sum, which had one more sender
    assert rounds_with_sum[-1] == 29


def test_live_secure_runs_use_different_seeds() -> None:
    """With the same seed, the sums of two runs that differ in one peer would reveal that peer's model."""
    seen: list[NetworkRecipe] = []

    def build(recipe: NetworkRecipe) -> TorchLearner:
        seen.append(recipe)
        return TorchLearner(nn.Linear(2, 1), None)

    for live, settings in ((True, {}), (True, {}), (False, {}), (True, {"seed": 5})):
        LearnerSetup(build, (None, None), {}, "0", None, None, has_real_data=live).build({"secure": True, **settings})
    first, second, simulated, explicit = seen
    assert first.seed != second.seed
    assert (first.seed_for("data"), first.seed_for("topology")) == (0, 0)  # all peers must agree on these
    assert simulated.seed == 0
    assert explicit.seed != 5
    assert explicit.seed_for("topology") == NetworkRecipe(seed=5).seed_for("topology")


@pytest.mark.parametrize("min_peers", [3, 4])
def test_totals_are_not_sent_if_run_starts_below_min_peers(min_peers: int) -> None:
    net = secure_network(3, rounds=1, min_peers=min_peers, totals=True)
    shared = []
    net.download_filters.append(lambda owner, receiver, offer, vector: shared.append(owner.name) or vector)
    net.run(until=5.0)
    attacker, *honest = net.nodes
    if min_peers > 3:
        prepared = attacker.core._components.lobby.prepared
        assert prepared is not None
        running = RunDescriptor(
            prepared.settings, prepared.fingerprint, prepared.layout, prepared.tensors, 0, init=prepared.init
        )
        members = tuple(
            msgspec.structs.replace(node.core._components.table.me, state="member", since=0) for node in net.nodes
        )
        for node in honest:
            net.links.inject(attacker, node, Start(running, members))
        net.run(until=net.now + 60.0)
    assert [node.rounds() for node in honest] == [[0], [0]]
    assert sorted(shared) == (["n0", "n0", "n1", "n1", "n2", "n2"] if min_peers == 3 else [])


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.parametrize("restarted", [False, True])
def test_late_joiner_with_unreachable_member_does_not_block_sums(restarted: bool) -> None:
    net = network(6 if restarted else 5, topology="complete", rounds=60, secure=True)
    net.run_to_round(3)
    if restarted:  # the fix that the warning recommends for a lost link
        net.links.block(net[0], net[5])
        net.run_to_round(20)
        assert not net[0].all_mixes[-1].received
        assert net[0].all_mixes[-1].total is None
        assert mentions(net[0].find_events(Warned)[-1].text, "restart one", "rejoins")
        net.kill(net[5])
        net.run(until=net.now + 1.0)
    late = net.add(5, at=net.now, asked={})
    net.links.block(net[0], late)
    net.run()
    survivors = [node for node in net.nodes if node.alive]
    assert all(mixing.total is not None for node in survivors for mixing in node.all_mixes[-10:])
    assert [len(node.all_mixes[-1].parties) for node in survivors] == [4, 5, 5, 5, 5, 4]
