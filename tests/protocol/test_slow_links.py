"""Tests that a slow link costs only its own models, in the simulator and between protocol cores."""

import pytest
import torch

from p2pfl.events import RoundFinished
from p2pfl.protocol.messages import ProgressUpdate
from p2pfl.simulation.setup.engine_interface import InitialState
from tests.support.event_runs import problem, run
from tests.support.virtual import network


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", pytest.param("exponential", marks=pytest.mark.exhaustive)])
def test_simulated_slow_link_costs_only_its_own_models(tmp_path, topology):
    links = tmp_path / "links.csv"
    links.write_text("from,to,mb_per_s\n0,1,0.000001\n*,*,1\n")
    case = problem(peers=8, topology=topology, rounds=12, steps=1, bandwidth=str(links), latency="0.002")
    _, recorder = run(case)
    arcs = {*case.schedule.at(0).arcs} - {(0, 1)}
    assert [{*map(tuple, report.arcs.tolist())} for report in recorder.reports] == [arcs] * 12


@pytest.mark.exhaustive
def test_download_that_never_ends_costs_only_its_own_models():
    net = network(8, topology="ring", rounds=12, latency=lambda rng: rng.uniform(0.001, 0.02))
    fetch = net._fetch
    net._fetch = lambda node, peer, offer: (node, peer) == (net[1], net[0].peer) or fetch(node, peer, offer)
    for node in net.nodes:
        node.train_s = lambda round: 0.05
    net.run()
    missing = [[event.missing for event in node.find_events(RoundFinished)] for node in net.nodes]
    assert missing == [[int(index == 1)] * 12 for index in range(8)]


def test_false_announcements_of_a_delay_cost_a_limited_time():
    net = network(3, rounds=4)
    fetch = net._fetch
    net._fetch = lambda node, peer, offer: peer == net[2].peer or fetch(node, peer, offer)

    def claim_delay():
        if len(net.living) == 3:
            net.links.inject(net[2], net[0], ProgressUpdate(max(0, net[0].progress[1] - 1), delayed=True))
            net.at(net.now + 0.5, claim_delay)

    net.run_to_round(1)
    claim_delay()
    net.run()
    waits = [event.wait_s for event in net[0].find_events(RoundFinished)]
    assert len(waits) == 4
    assert 3 < max(waits) < 4 * 3 * 1.1  # (1 + patience) timeouts of patience times the training time of 1 s


@pytest.mark.slow
def test_checkpoint_of_a_release_without_announcements_resumes_exactly():
    case = problem(rounds=6, steps=1, step_s="0.6", latency="0.2")
    uninterrupted, recorder = run(case)
    released_position = torch.tensor([126, 4.8, 6], dtype=torch.float64)  # as 2f6c221 saves it after round 4
    memory = recorder.memory[4] | {"moment/clock": released_position}
    assert torch.equal(run(case, InitialState(4, recorder.vectors[4], memory))[0].vectors, uninterrupted.vectors)
