"""Tests for RelaySGD tree sums: no model is counted twice, and all are included again soon after any fault."""

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch

from p2pfl.averaging.method import make_method
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.graphs.named import build
from p2pfl.graphs.topology import Topology
from p2pfl.protocol.messages import ModelOffer, OfferDeclined
from p2pfl.protocol.participant import Mix, Mixed
from p2pfl.protocol.rounds.synchronous.tree_sums import TreeSums
from p2pfl.simulation.setup.engine_interface import InitialState, StateTensors
from p2pfl.simulation.state.resuming import algorithm_state
from p2pfl.vectors.layout import ModelLayout
from tests.support.driven_rounds import ANN, BOB, RULES, VECTOR, RoundHarness
from tests.support.event_runs import problem, run

SCALAR_LAYOUT = ModelLayout((("w", (1,)),))
PEERS = "abcdef"
MODELS = dict(zip(PEERS, (1.0, 2.0, 4.0, 8.0, 16.0, 32.0), strict=True))  # each subset has a unique sum
RELAY_SGD_RULES = replace(RULES, exchange="relay")


class TreeNetwork:
    """A tree of peers with constant models, which may skip rounds, lose messages, leave and restart."""

    def __init__(self, topology: str) -> None:
        self.topology = topology
        self.members = list(PEERS)
        self.states = {peer: (PeerAverager(make_method("relay"), SCALAR_LAYOUT), TreeSums()) for peer in PEERS}
        self.joined: set[str] = set()

    def restart(self, peer: str) -> None:
        """Reset a peer's state, and let it join in the next round."""
        self.states[peer] = PeerAverager(make_method("relay"), SCALAR_LAYOUT), TreeSums()
        self.joined.add(peer)

    def run_round(
        self, round: int, skipping: Sequence[str] = (), loss_rate: float = 0.0, rng: Random | None = None
    ) -> None:
        """Run one round, and store each peer's resulting model in `models`."""
        tree = build(self.topology, len(self.members))
        neighbors = {
            peer: [self.members[source] for source in tree.sources(index)] for index, peer in enumerate(self.members)
        }
        active = [peer for peer in self.members if peer not in skipping]
        shares = {}
        for peer in active:
            averager, sums = self.states[peer]
            sums.start_round(round, neighbors[peer], peer in self.joined)
            averager.retain_tree_sums(sums.included_peers)
            model = torch.tensor([MODELS[peer]])
            shares[peer] = averager.make_share(round, model, model.clone(), 1, torch.empty(2)).local_values.clone()
        self.joined -= set(active)
        self.models = {}
        for peer in active:
            averager, sums = self.states[peer]
            echoing = [
                other for other in neighbors[peer] if other in active and peer in self.states[other][1].included_peers
            ]
            offers = {
                other: ModelOffer("share", round, "", 1, "", "", echo=other in echoing) for other in neighbors[peer]
            }
            senders = [
                other for other in neighbors[peer] if other in active and not sums.rejection_reason(offers[other])
            ]
            senders = [other for other in senders if rng is None or rng.random() >= loss_rate]
            received = tuple((1.0, shares[other]) for other in senders)
            mix = Mix(round, shares[peer], 1.0, received, tuple(senders), echoing=echoing, neighbors=neighbors[peer])
            self.models[peer] = float(averager.mix(mix, torch.empty(2))[0])
        for peer in active:
            self.states[peer][1].record_mixed(round, self.states[peer][0].forwarded_neighbors)


def diameter(tree: Topology) -> int:
    return int(nx.diameter(nx.Graph(tree.pairs.tolist())))


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("topology", ["chain", "star", "tree"])
@pytest.mark.parametrize("seed", range(8))
def test_mean_includes_all_peers_one_diameter_after_any_faults(topology: str, seed: int) -> None:
    rng = Random(f"{topology} {seed}")
    tree, faulty_rounds = TreeNetwork(topology), 40
    loss_rate, skip_rate, churn_rate = (rng.choice((0.0, 0.1, 0.4)) for _ in range(3))
    for round in range(faulty_rounds):
        tree.run_round(round, [peer for peer in PEERS if rng.random() < skip_rate], loss_rate, rng)
        if rng.random() < churn_rate:
            peer = rng.choice(PEERS)
            if peer in tree.members and len(tree.members) > 2 and rng.random() < 0.7:
                tree.members.remove(peer)
            else:  # the peer rejoins, or restarts without missing a round
                tree.members = sorted({*tree.members, peer})
                tree.restart(peer)
    expected = sum(MODELS[peer] for peer in tree.members) / len(tree.members)
    recovery_round = faulty_rounds + diameter(build(topology, len(tree.members)))
    for round in range(faulty_rounds, recovery_round + 3):
        tree.run_round(round)
        if round >= recovery_round:
            assert tree.models == pytest.approx(dict.fromkeys(tree.members, expected), rel=1e-6)


def test_chain_recovers_from_skipped_round_within_its_length() -> None:
    tree = TreeNetwork("chain")
    for round in range(16):
        tree.run_round(round, "c" if round == 8 else "")
        if round in (7, 14, 15):
            assert tree.models == dict.fromkeys(PEERS, 10.5)


def count_models_in_means(memory: StateTensors, tree: Topology) -> list[float]:
    """Return the number of models in each simulated peer's latest mean."""
    counts = np.ones(tree.nodes)
    if "came" in memory:
        links, sums = tree.links, memory["came"]
    else:
        links, sums = memory["whose came from"].numpy(), memory["came from"]
    np.add.at(counts, links[:, 0], sums[:, -1].numpy())
    return [float(count) for count in counts]


# One peer is away for several rounds, and another rejoins immediately.
CHURN = "leave@0.2=2;join@0.6=2;leave@1=4;join@1.001=4"
NETWORK_MODELS: dict[str, dict[str, Any]] = {
    "late": {"latency": "lognormal:median=.01,sigma=2", "min_deadline_s": 0.05, "seed": 1},
    "lost": {"loss_rate": 0.05, "min_deadline_s": 0.05},
    "slow": {"step_s": "lognormal:median=.01,sigma=1.5", "latency": "0.001", "min_deadline_s": 0.02, "seed": 1},
    "changing": {"step_s": "0.05", "latency": "0.001", "churn": CHURN},
}


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.parametrize("network_model", NETWORK_MODELS)
def test_no_model_is_counted_twice_under_faults(network_model: str) -> None:
    case = problem(
        algorithm="relay", topology="chain", rounds=60, steps=1, evaluate_every=60, **NETWORK_MODELS[network_model]
    )
    _, recorder = run(case)
    counts = [count_models_in_means(recorder.memory[round], case.schedule.at(0)) for round in range(6, 61)]
    assert min(map(min, counts)) < 6  # the test is only meaningful if a fault occurred
    assert max(map(max, counts)) <= 6
    if network_model == "changing":
        assert counts[-1] == [6.0] * 6


@pytest.mark.exhaustive
def test_resume_from_stacked_state_matches_uninterrupted_run() -> None:
    case = problem(algorithm="relay", topology="tree", rounds=8)
    uninterrupted, recorder = run(case)
    resumed, _ = run(case, InitialState(5, recorder.vectors[5], algorithm_state(recorder.memory[5])))
    assert torch.equal(resumed.vectors, uninterrupted.vectors)


@pytest.mark.parametrize("joined", [True, False])
def test_rejoined_peer_declines_sum_containing_its_former_share(joined: bool) -> None:
    ann = RoundHarness(ANN, ANN, BOB, rules=RELAY_SGD_RULES)
    ann.train()
    ann.mix()
    ann.effects = ann.rounds.start_round(1, VECTOR, ann.now, joined=joined)
    ann.sent.clear()
    ann.deliver(BOB, [ModelOffer("share", 1, "bob's", 100, "layout", "recipe", ann.view(1).digest, echo=True)])
    assert ann.sent == ([OfferDeclined("bob's", "former share")] if joined else [])


@pytest.mark.parametrize("is_included", [True, False])
def test_offer_reports_whether_it_includes_receivers_last_share(is_included: bool) -> None:
    ann = RoundHarness(ANN, ANN, BOB, rules=RELAY_SGD_RULES)
    ann.deliver(BOB, [ModelOffer("share", 0, "bob's", 100, "layout", "recipe", ann.view(0).digest)])
    ann.fetch()
    ann.train()
    mix = ann.mix()
    assert (mix.parties, mix.echoing, mix.neighbors) == ((BOB,), (), (BOB,))
    ann.effects += ann.rounds.on_mixed(Mixed(0, VECTOR, None, 0.1, relayed=None if is_included else ()), ann.now)
    ann.train()
    assert [offer.echo for offer in ann.sent if isinstance(offer, ModelOffer)] == [False, is_included]
