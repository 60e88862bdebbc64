"""Tests FedAvg's server and ring all-reduce in virtual time, against closed forms and plain PyTorch loops."""

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import p2pfl
from p2pfl.errors import RecipeError, UsageError
from p2pfl.recipe.from_settings import RequestedSettings
from p2pfl.simulation.event.engine import EventEngine
from p2pfl.simulation.setup.engine_interface import InitialState
from tests.support.messages import naming

GENERATOR = torch.Generator().manual_seed(0)
INPUTS = torch.randn(40, 25, generator=GENERATOR, dtype=torch.float64)
LABELS = torch.randint(4, (40,), generator=GENERATOR)
CLIENTS = list(zip(INPUTS.split([4, 8, 12, 16]), LABELS.split([4, 8, 12, 16]), strict=True))
MODEL = nn.Linear(25, 4).double()
vector_to_parameters(torch.randn(104, generator=GENERATOR, dtype=torch.float64) / 10, MODEL.parameters())
RATE = 0.001  # MB/s, so that a model takes about a second


def simulate(algorithm, **settings):
    """Run the four clients with two full-batch steps of 0.5 s per round."""
    defaults = {"rounds": 3, "steps": 2, "step_s": 0.5, "lr": 0.3, "dtype": "float64", "diagnostics": False}
    if "duration_s" in settings:
        del defaults["rounds"]
    options = {"model": MODEL, "clients": CLIENTS, "test": (INPUTS, LABELS), "algorithm": algorithm}
    return p2pfl.simulate(**options | defaults | settings)


def server_loop(rounds, compress=lambda update: update, weights=(1, 1, 1, 1)):
    """Return the global model. `rounds` lists the clients that contribute to each round."""
    local = copy.deepcopy(MODEL)
    model = parameters_to_vector(local.parameters()).detach()
    for clients in rounds:
        total = torch.zeros_like(model)
        for client in clients:
            vector_to_parameters(model.clone(), local.parameters())
            optimizer = torch.optim.SGD(local.parameters(), lr=0.3)
            for _ in range(2):
                optimizer.zero_grad()
                nn.functional.cross_entropy(local(CLIENTS[client][0]), CLIENTS[client][1]).backward()
                optimizer.step()
            total += weights[client] * compress(parameters_to_vector(local.parameters()).detach() - model)
        model = model + total / sum(weights[client] for client in clients)
    return model


def assert_all_have(run, expected, tolerance=1e-10):
    torch.testing.assert_close(run.vectors, expected.expand_as(run.vectors), atol=tolerance, rtol=0)


def column(run, name):
    return [row[name] for row in run.record.rounds]


ALL = [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("limits", "transfers"),
    [
        ({"server_limit": RATE}, 4 + 4),
        ({"upload_limit": RATE}, 4 + 1),  # the server has the upload limit of a peer
        ({"upload_limit": RATE, "download_limit": RATE, "server_limit": 0}, 1 + 1),
        ({"bandwidth": RATE, "server_limit": 2 * RATE}, 2 + 2),
    ],
    ids=str,
)
def test_server_has_the_time_and_bytes_of_its_closed_form(limits, transfers):
    run = simulate("fedavg", latency=0.25, **limits)
    size = run.summary["share_bytes"]
    assert run.summary["simulated_s"] == pytest.approx(3 * (2 * 0.25 + 1 + transfers * size / (RATE * 1e6)))
    assert run.summary["bytes_sent"] == 3 * 4 * 2 * size
    assert_all_have(run, server_loop([ALL] * 3))


def test_all_reduce_has_the_time_and_bytes_of_its_closed_form():
    run = simulate("all-reduce", latency=0.25, upload_limit=RATE, weighting="examples")
    size = run.summary["share_bytes"]
    assert run.summary["simulated_s"] == pytest.approx(3 * (1 + 2 * 3 * (0.25 + size / 4 / (RATE * 1e6))))
    assert run.summary["bytes_sent"] == run.summary["bytes_received"] == 3 * 2 * 3 * size
    assert_all_have(run, server_loop([ALL] * 3, weights=(4, 8, 12, 16)))


def test_all_reduce_with_momentum_equals_training_on_the_mean_gradient():
    model = copy.deepcopy(MODEL)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9)
    for _ in range(3):
        optimizer.zero_grad()
        (sum(nn.functional.cross_entropy(model(inputs), labels) for inputs, labels in CLIENTS) / 4).backward()
        optimizer.step()
    run = simulate("all-reduce", steps=1, optimizer="sgd:momentum=0.9")
    assert_all_have(run, parameters_to_vector(model.parameters()).detach())


@pytest.mark.slow
def test_all_reduce_warns_that_adam_does_not_see_the_mean_gradient():
    assert any("gradients" in warning for warning in simulate("all-reduce", optimizer="adam").summary["warnings"])


@pytest.mark.slow
def test_chunk_crosses_a_distant_link_twice_and_waits_for_a_slow_peer(tmp_path):
    (tmp_path / "latency.csv").write_text("from,to,latency_s\n1,2,10\n*,*,0\n")
    (tmp_path / "peers.toml").write_text("[peers.1]\nstep_s = 2\n")
    run = simulate("all-reduce", rounds=1, latency=tmp_path / "latency.csv", network_file=tmp_path / "peers.toml")
    assert run.summary["simulated_s"] == pytest.approx(4 + 2 * 10)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["fedavg", "all-reduce"])
def test_all_transfers_share_a_common_medium(algorithm, tmp_path):
    (tmp_path / "cell.toml").write_text(f'[shared.cell]\nlimit = {RATE}\npeers = ["*"]\n')
    summary = simulate(algorithm, latency=0, network_file=tmp_path / "cell.toml").summary
    assert summary["simulated_s"] == pytest.approx(3 + summary["bytes_sent"] / (RATE * 1e6))


def largest_tenth(update):
    largest = update.abs().topk(11).indices
    return torch.zeros_like(update).index_copy(0, largest, update[largest])


def test_server_averages_the_largest_values_of_each_update():
    run = simulate("fedavg", compressor="top-k:fraction=.105", step_s=0.01)
    assert_all_have(run, server_loop([ALL] * 3, largest_tenth), tolerance=1e-7)  # the values travel as float32
    downloads = 3 * 4 * simulate("fedavg", rounds=1).summary["share_bytes"]
    assert 3 * 4 * 11 * 4 <= run.summary["bytes_sent"] - downloads <= 3 * 4 * 11 * 8


@pytest.mark.slow
def test_subsampled_updates_are_unbiased():
    start = server_loop([])
    run = simulate("fedavg", clients=[CLIENTS[3]] * 200, rounds=1, compressor="random-k:fraction=.25")
    update, expected = run.vectors[0] - start, server_loop([[3]]) - start
    assert (update - expected).norm() / expected.norm() == pytest.approx(np.sqrt(3 / 200), rel=0.4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{"participation": 0.5, "weighting": "examples"}, {"prox": 0.5, "share": "weight"}], ids=str
)
def test_both_engines_run_the_same_server(settings):
    event, matrix = (
        simulate("fedavg", engine=engine, step_s=0.01, fair_baselines=True, **settings)
        for engine in ("event", "matrix")
    )
    torch.testing.assert_close(event.vectors, matrix.vectors, atol=1e-10, rtol=0)
    for name in ("bytes_sent", "steps", "test_loss", "consensus_distance"):
        assert column(event, name) == pytest.approx(column(matrix, name))


def test_server_leaves_out_departed_clients_and_notices_a_crash_a_second_later():
    run = simulate("fedavg", rounds=4, latency=0, churn="crash@1.5=0;leave@2.75=1;join@3.25=0")
    assert column(run, "simulated_time_s") == [1, 2.5, 3.5, 4.5]
    assert_all_have(run, server_loop([ALL, [1, 2, 3], [2, 3], [0, 2, 3]]))
    assert run.summary["failures"] == {"missing": 2}


@pytest.mark.slow
def test_server_waits_for_a_join_and_ends_without_clients():
    run = simulate("fedavg", rounds=5, latency=0, churn="leave@1.5=0+1+2+3;join@5=2;leave@6.5=2")
    assert column(run, "simulated_time_s") == [1, 6]
    assert run.outcome.reason_code == "no peers left"


@pytest.mark.slow
def test_departure_frees_the_share_of_the_server_link():
    run = simulate("fedavg", rounds=1, latency=0, server_limit=RATE, churn="leave@0.1=0+1+2")
    model_s = run.summary["share_bytes"] / (RATE * 1e6)
    assert run.summary["simulated_s"] == pytest.approx(0.1 * 3 / 4 + 2 * model_s + 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "settings"),
    [("fedavg", {"churn": "crash@1.5=0;join@3=0", "compressor": "quantize:bits=4"}), ("all-reduce", {})],
    ids=["fedavg", "all-reduce"],
)
def test_resume_matches_uninterrupted_run(algorithm, settings, tmp_path):
    settings |= {"rounds": 5, "latency": "exponential:mean=.1", "optimizer": "sgd:momentum=.9"}
    whole = simulate(algorithm, **settings)
    rounds = []
    simulate(algorithm, out=tmp_path, progress=rounds.append, stopped=lambda: len(rounds) >= 2, **settings)
    assert len(rounds) < 5
    resumed = simulate(algorithm, out=tmp_path, resume=True, **settings)
    assert torch.equal(resumed.vectors, whole.vectors)
    for name in ("simulated_s", "bytes_sent", "failures"):
        assert resumed.summary[name] == whole.summary[name]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "name", "value"),
    [
        *(("all-reduce", *setting) for setting in [("churn", "leave@1=1"), ("compressor", "top-k"), ("noise", 1.0)]),
        *(("fedavg", *setting) for setting in [("loss_rate", 0.1), ("robust", "median"), ("overlap", True)]),
    ],
)
def test_setting_that_would_change_the_method_is_refused(algorithm, name, value):
    with pytest.raises(UsageError, match=naming(name)):
        simulate(algorithm, **{name: value})


@pytest.mark.parametrize(
    "settings",
    [{"algorithm": "fedavg", "compressor": "top-k"}, {"algorithm": "all-reduce"}, {"algorithm": "alone"}],
    ids=str,
)
def test_live_peers_refuse_a_baseline_that_they_would_run_as_gossip(settings):
    with pytest.raises(RecipeError, match="simulations"):
        RequestedSettings.from_arguments(**settings)


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"mixing": "lazy"}, {"robust": "clip"}, {"robust": "nnm+balance"}], ids=str)
def test_fedavg_refuses_settings_that_leave_no_global_model(setting):
    with pytest.raises(RecipeError, match="global model"):
        simulate("fedavg", step_s=0.01, prox=0.1, fair_baselines=False, **setting)
    with pytest.raises(RecipeError, match="global model"):
        RequestedSettings.from_arguments(algorithm="fedavg", **setting)


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"mixing": "metropolis"}, {"robust": "median"}], ids=str)
def test_fedavg_accepts_settings_that_keep_the_global_model(setting):
    assert simulate("fedavg", step_s=0.01, prox=0.1, **setting).summary["consensus_distance"] < 1e-20


@pytest.mark.slow
def test_server_reaches_the_other_site_over_the_line_between_the_sites(tmp_path):
    (tmp_path / "sites.toml").write_text(f"[shared.line]\nlimit = {RATE}\nfrom = [0, 1]\nto = [2, 3]\n")
    summary = simulate("fedavg", rounds=1, latency=0, network_file=tmp_path / "sites.toml").summary
    assert summary["simulated_s"] == pytest.approx(1 + 2 * summary["share_bytes"] / (RATE * 1e6))


@pytest.mark.slow
def test_server_does_not_continue_from_models_that_differ():
    run = simulate("fedavg", rounds=2)
    begin = InitialState(1, run.vectors + torch.arange(4.0)[:, None])
    with pytest.raises(UsageError, match="global model"):
        EventEngine().run(run.problem, run.record, begin)
