"""Tests for FedAvg with client sampling, and for baselines at the cost of the run that they are compared with."""

import copy

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.analysis.diagnosis.headline import diagnose
from p2pfl.analysis.report.compose import study_notes
from p2pfl.analysis.study import study
from p2pfl.errors import UsageError
from p2pfl.recipe.baseline_notes import describe_unequal_costs
from p2pfl.recipe.recipe import Recipe
from tests.support.messages import mentions, naming

SIZES = [2, 3, 5, 8, 13, 21]
_DRAWS = torch.Generator().manual_seed(0)
CLIENTS = {f"c{size}": (torch.randn(size, 2, generator=_DRAWS), torch.arange(size) % 2) for size in SIZES}
LR = 0.3
STEPS = 3


def network():
    return nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 2))


SETTINGS = {"clients": CLIENTS, "test": CLIENTS["c21"], "model": "logistic", "dtype": "float64", "workers": 1}
SETTINGS |= {"batch_size": 32, "lr": LR, "steps": STEPS, "rounds": 4, "diagnostics": False}
SAMPLED = {**SETTINGS, "algorithm": "fedavg", "participation": 0.5}


def sampled_clients(run):
    return [rows.loc[rows["steps"] > 0, "peer"].tolist() for _, rows in run.metrics.groupby("round")]


def train_locally(model, client, prox, shared):
    """Take full-batch proximal gradient steps on the loss plus (prox / 2) ‖x − x₀‖²."""
    x, y = CLIENTS[client]
    start = copy.deepcopy(model.state_dict())
    for _ in range(STEPS):
        model.zero_grad()
        nn.functional.cross_entropy(model(x.double()), y).backward()
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                pull = LR * prox if name in shared else 0
                parameter.copy_((parameter - LR * parameter.grad + pull * start[name]) / (1 + pull))


def plain_fedavg(run, weighting="peers", prox=0.0, share=""):
    """Return each client's model after algorithm 1 of McMahan et al."""
    models = {client: run.problem.build() for client in CLIENTS}
    shared = [name for name in models["c2"].state_dict() if name.endswith(share.lstrip("*"))]
    for sampled in sampled_clients(run):
        for client in sampled:
            train_locally(models[client], client, prox, shared)
        weights = {client: len(CLIENTS[client][1]) if weighting == "examples" else 1 for client in sampled}
        sums = {name: sum(weights[each] * models[each].state_dict()[name] for each in sampled) for name in shared}
        for model in models.values():
            model.load_state_dict({name: total / sum(weights.values()) for name, total in sums.items()}, strict=False)
    return models


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "engine", [{}, {"model": network}, {"model": network, "batched": False}, {"workers": 2}, {"participation": 0.1}]
)
@pytest.mark.parametrize(
    "settings",
    [{"weighting": "examples"}, {}, {"prox": 0.7, "share": "*weight"}, {"weighting": "examples", "prox": 0.7}],
)
def test_sampled_fedavg_and_fedprox_equal_a_plain_loop(engine, settings):
    run = p2pfl.simulate(**SAMPLED | engine | settings)
    sampled = sampled_clients(run)
    assert {len(clients) for clients in sampled} == {1 if "participation" in engine else 3}
    assert len(set(map(tuple, sampled))) > 1
    for client, model in plain_fedavg(run, **settings).items():
        torch.testing.assert_close(run.model(client).state_dict(), model.state_dict(), rtol=0, atol=1e-13)


@pytest.mark.slow
def test_resumed_run_has_the_same_model_and_a_download_and_upload_per_sampled_client(tmp_path):
    settings = {**SAMPLED, "prox": 0.5, "optimizer": "sgd:momentum=0.5", "batch_size": 2}
    whole = p2pfl.simulate(**settings)
    p2pfl.simulate(**settings | {"rounds": 2}, out=tmp_path)
    resumed = p2pfl.simulate(**settings, out=tmp_path, resume=True)
    assert torch.equal(resumed.vectors, whole.vectors)
    share_bytes = resumed.summary["share_bytes"]
    assert share_bytes >= 6 * 8
    assert resumed.summary["bytes_sent"] == resumed.metrics["bytes_sent"].sum() == 4 * 3 * 2 * share_bytes


def frozen_base():
    return nn.Sequential(nn.Linear(2, 3).requires_grad_(False), nn.Linear(3, 2))


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [{}, {"model": frozen_base, "share": "1.*"}])
def test_server_leaves_out_a_diverged_client(settings):
    clients = {**CLIENTS, "c5": (CLIENTS["c5"][0] * 1e9, CLIENTS["c5"][1])}
    run = p2pfl.simulate(**SAMPLED | {"clients": clients, "steps": 1, "rounds": 10} | settings)
    assert any("c5" in sampled for sampled in sampled_clients(run))
    assert run.vectors.abs().max() < 10
    assert any(mentions(warning, "c5", "diverged") for warning in run.summary["warnings"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"compressor": "quantize", "engine": "matrix"}, ("server", "event")),
        ({"robust": "median"}, ("server", "robust")),
        ({"algorithm": "pooled", "fair_baselines": False}, ("pooled", "fair_baselines")),
    ],
)
def test_unsupported_settings_are_rejected(settings, facts):
    with pytest.raises(UsageError, match=naming(*facts)):
        p2pfl.simulate(**SAMPLED | settings)


def test_fair_baselines_have_the_clients_and_the_samples_of_the_run():
    settings = {**SETTINGS, "batch_size": 1, "participation": 0.5, "references": ["alone", "pooled", "fedavg"]}
    usual = p2pfl.simulate(**settings, fair_baselines=False)
    steps = {name: run.summary["steps"] for name, run in usual.references.items()}
    assert steps == {"alone": 72, "pooled": 12, "fedavg": 72}
    assert mentions(str(diagnose(usual)), "1/3", "--fair-baselines")
    fair = p2pfl.simulate(**settings)
    assert torch.equal(fair.vectors, usual.vectors)
    assert {run.summary["steps"] for run in (fair, *fair.references.values())} == {36}
    assert sampled_clients(fair.references["fedavg"]) == sampled_clients(fair)
    assert "--fair-baselines" not in str(diagnose(fair))


@pytest.mark.exhaustive
def test_fair_pooled_run_counts_the_short_batches_of_small_clients_and_resumes(tmp_path):
    settings = {**SETTINGS, "algorithm": "pooled", "batch_size": 4, "steps": 1}
    p2pfl.simulate(**settings | {"rounds": 2}, out=tmp_path)
    run = p2pfl.simulate(**settings, out=tmp_path, resume=True)
    assert run.metrics["steps"].tolist() == [round((2 + 3 + 4 * 4) / 4)] * 4
    assert torch.equal(run.vectors, p2pfl.simulate(**settings | {"fair_baselines": False, "steps": 5}).vectors)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("length", "steps_per_peer"), [({"steps": 6}, [6] * 6), ({"steps": 0, "epochs": 2}, [2, 2, 2, 4, 6, 8])]
)
def test_fair_pooled_run_sees_the_samples_of_peers_that_drop_their_last_batch(length, steps_per_peer):
    settings = SETTINGS | length | {"batch_size": 6, "drop_last": True, "rounds": 1}
    run = p2pfl.simulate(**settings, references=["pooled"])
    assert run.metrics["steps"].tolist() == steps_per_peer
    samples = sum(steps * min(size, 6) for steps, size in zip(steps_per_peer, SIZES, strict=True))  # no short batches
    assert run.references["pooled"].summary["steps"] == round(samples / 6)


@pytest.mark.exhaustive
def test_sweep_compares_fedavg_with_gossip_at_each_participation(tmp_path):
    grid = {"algorithm": ["gossip", "fedavg"], "participation": [0.5, 1.0]}
    frame = p2pfl.sweep(SETTINGS, grid, out=tmp_path, references=["pooled"], workers=1)
    runs = [p2pfl.load_run(folder) for folder in frame["folder"]]
    assert (frame["bytes_sent"][2:] / runs[0].summary["share_bytes"]).tolist() == [4 * 3 * 2, 4 * 6 * 2]
    result = study(runs + [p2pfl.load_run(path) for path in tmp_path.glob("references/pooled-*")])
    assert len(result.groups) == 4
    for group in result.groups:
        rows = frame[frame["participation"] == group.first.recipe.participation]
        expected = {"fedavg": rows["accuracy_mean"].iloc[1], "pooled": rows["pooled_mean"].iloc[0]}
        assert result.group_baselines(group) == pytest.approx(expected)
    assert not study_notes(result)


@pytest.mark.parametrize(
    ("runs", "fact"),
    [
        ([({"steps": 2, "peers": 8}, ["pooled"])], "1/8"),
        ([({"steps": 2, "peers": 8}, []), ({"steps": 2, "peers": 8, "algorithm": "pooled"}, [])], "1/8"),
        ([({"participation": 0.5}, ["fedavg"])], "all peers"),
        ([({"algorithm": "fedavg"}, []), ({"algorithm": "fedavg", "participation": 0.5}, [])], "bytes"),
        ([({}, ["pooled", "fedavg"])], ""),
        ([({"steps": 2, "algorithm": "pooled"}, [])], ""),
        ([({"steps": 2, "fair_baselines": True}, ["pooled"])], ""),
    ],
)
def test_note_appears_only_if_the_costs_differ(runs, fact):
    note = describe_unequal_costs((Recipe(**{"fair_baselines": False} | each), baselines) for each, baselines in runs)
    assert fact in note
    assert bool(note) == bool(fact)
