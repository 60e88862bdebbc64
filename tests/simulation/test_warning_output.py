"""Tests that scripts and sweeps see each warning of a simulation once."""

from dataclasses import replace
from itertools import cycle

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.averaging.algorithms.outer_momentum import outer_momentum
from p2pfl.errors import UnusedInput
from p2pfl.simulation.results import long_run
from tests.support.messages import mentions
from tests.support.spawned_workers import use_snapshots_in_forks

X = torch.arange(16.0).view(8, 2) / 16
Y = torch.arange(8) % 2
SMALL = {"model": "logistic", "rounds": 2, "peers": 2}
PAIR = {**SMALL, "train": (X, Y)}


def loaders(**second):
    return [DataLoader(TensorDataset(X, Y), **{"batch_size": 32, **options}) for options in ({}, second)]


@pytest.mark.slow
def test_script_sees_a_warning_once_although_the_baseline_repeats_it(caplog):
    run = p2pfl.simulate(**PAIR, optimizer=torch.optim.Adagrad, references="alone")
    assert len(caplog.messages) == 1
    assert caplog.messages == run.summary["warnings"] == run.references["alone"].summary["warnings"]


@pytest.mark.slow
def test_script_learns_that_its_run_will_take_hours(caplog, monkeypatch):
    monkeypatch.setattr(long_run, "_LONG_FIRST_ROUND_S", 0.0)
    monkeypatch.setattr(long_run, "_LONG_RUN_S", -1.0)
    p2pfl.simulate(**PAIR)
    assert [mentions(message, "hours") for message in caplog.messages] == [True]


@pytest.mark.slow
@pytest.mark.filterwarnings("always::p2pfl.errors.UnusedInput")
@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.exhaustive)])
def test_sweep_shows_each_warning_once(tmp_path, caplog, workers, monkeypatch):
    use_snapshots_in_forks(monkeypatch)
    settings = {**SMALL, "clients": loaders(batch_size=4), "churn": "crash@50=1", "missing": "mean"}
    p2pfl.sweep(settings, {"seed": [0, 1]}, out=tmp_path, workers=workers)
    assert [caplog.text.count(word) for word in ("churn:", "DataLoaders", "missing")] == [1, 1, 1]
    said = []
    p2pfl.sweep(settings, {"seed": [0, 1]}, out=tmp_path, say=said.append)
    assert sum("churn:" in text for text in said) == 1


@pytest.mark.slow
@pytest.mark.parametrize("option", [{"batch_size": 4}, {"drop_last": True}, {"collate_fn": lambda batch: batch}])
def test_clients_with_different_loaders_get_a_warning(option, caplog):
    p2pfl.simulate(**SMALL, clients=loaders(**option))
    assert mentions(caplog.text, "0 and 1", *option)


@pytest.mark.slow
@pytest.mark.parametrize(("churn", "count"), [("crash@50=1", 1), ("leave:rate=1e-9", 1), ("crash@0.001=1", 0)])
def test_churn_that_never_happens_gets_a_warning(churn, count, caplog):
    p2pfl.simulate(**PAIR, churn=churn)
    assert caplog.text.count("churn:") == count


@pytest.mark.slow
@pytest.mark.parametrize("updates_buffers", [True, False])
def test_server_optimizer_on_batch_norm_statistics_gets_a_warning(updates_buffers, caplog):
    algorithm = replace(outer_momentum(), name="server", updates_buffers=updates_buffers)
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    p2pfl.simulate(**PAIR | {"model": model}, algorithm=algorithm, buffers="mix")
    assert ("updates_buffers=False" in caplog.text) == updates_buffers


@pytest.mark.slow
def test_optimizer_function_that_counts_its_calls_gets_a_warning():
    rates = cycle([0.1, 0.5])
    with pytest.warns(UnusedInput, match="LocalNetwork"):
        p2pfl.simulate(**PAIR, optimizer=lambda parameters: torch.optim.SGD(parameters, next(rates)))


def running_variances(**settings):
    model = nn.Sequential(nn.BatchNorm1d(2, momentum=1.0), nn.Linear(2, 2))
    clients = [(X * scale, Y) for scale in (100, *[1] * 15)]
    return p2pfl.simulate(model=model, clients=clients, rounds=1, buffers="mix", **settings).vectors[:, -2:]


@pytest.mark.slow
def test_chebyshev_keeps_running_variances_within_those_of_the_clients():
    assert (running_variances(algorithm="chebyshev") >= 0.999 * X.var(0)).all()


def test_negative_running_variance_gets_a_warning(caplog):
    assert running_variances(topology="star", mixing="best-constant").min() < 0
    assert "0.running_var" in caplog.text


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["gradient-tracking", "d2"])
@pytest.mark.parametrize(("initial_weight", "steps"), [(0.0, {}), (5.0, {}), (5.0, {"steps": 1})])
def test_drift_correction_reaches_the_optimum_or_warns(algorithm, initial_weight, steps, caplog):
    targets_by_size = {10: 0.0, 20: 1.0, 40: 2.0, 100: 9.0}  # the mean of the losses is smallest at 3
    clients = [(torch.ones(size, 1), torch.full((size, 1), target)) for size, target in targets_by_size.items()]
    model = nn.Linear(1, 1, bias=False)
    nn.init.constant_(model.weight, initial_weight)
    settings = {"batch_size": 10, "lr": 0.01, "topology": "ring", "mixing": "lazy", "rounds": 400, **steps}
    run = p2pfl.simulate(model=model, clients=clients, algorithm=algorithm, **settings)
    misses_optimum = bool((run.vectors - 3).abs().max() > 0.01)
    assert ("the optimum" in caplog.text) == misses_optimum
