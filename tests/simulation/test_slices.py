"""Tests the traffic, the time and the values of simulated exchanges by slices."""

import pytest
import torch

from p2pfl.graphs import slicing
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.network.limits import NetworkLimits
from p2pfl.simulation.network.round_time import RoundWork, predict_round_time
from p2pfl.simulation.setup.engine_interface import InitialState
from tests.support.event_runs import EventRecorder, problem, run

MODEL_BYTES = 44 * 4


@pytest.fixture(autouse=True)
def slice_small_models(monkeypatch):
    monkeypatch.setattr(slicing, "MIN_SLICED_BYTES", 0)


def test_time_is_that_of_one_and_a_half_models_for_four_peers():
    case = problem(peers=4, topology="complete", upload_limit="0.001", latency=0.01, wait_for_all=True)
    reports = run(case)[1].reports
    exchange_s = 1.5 * MODEL_BYTES / 1000 + 6 * 0.01
    assert reports[2].wait_s == pytest.approx(exchange_s)
    limits = NetworkLimits(case.recipe, case.names)
    predicted = predict_round_time(case.schedule, limits, 0.01, RoundWork([0.0] * 4, MODEL_BYTES))
    assert predicted.seconds == pytest.approx(exchange_s)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["gossip", "fedavg"])
def test_engines_count_the_same_traffic(algorithm):
    case, recorder = problem(peers=3, topology="complete", algorithm=algorithm, fair_baselines=False), EventRecorder()
    MatrixEngine().run(case, recorder, InitialState(0))
    for report in (recorder.reports[1], run(case)[1].reports[1]):
        assert report.bytes_sent.tolist() == report.bytes_received.tolist() == [4 * 59, 4 * 59, 4 * 58]


@pytest.mark.slow
def test_diverged_model_is_left_out_as_with_whole_models(monkeypatch):
    case = problem(peers=4, topology="complete", rounds=1, steps=1)
    case.data.train.inputs[case.parts[3]] *= 1e4
    sliced = run(case)[0].vectors
    monkeypatch.setattr(slicing, "MIN_SLICED_BYTES", 1 << 20)
    assert torch.equal(sliced, run(case)[0].vectors)
    assert sliced.abs().max() < 1


@pytest.mark.slow
def test_run_with_lost_slices_resumes_exactly():
    case = problem(peers=4, topology="complete", rounds=8, loss_rate=0.05, latency=0.01)
    final, recorder = run(case)
    assert final.failures["missing slice"]
    resumed, _ = run(case, InitialState(3, recorder.vectors[3], recorder.memory[3]))
    assert torch.equal(resumed.vectors, final.vectors)
