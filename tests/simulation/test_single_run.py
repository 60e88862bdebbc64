"""Compares whole simulations, their metrics and their files with plain PyTorch loops that average by hand."""

from functools import partial

import networkx as nx
import pytest
import torch

import p2pfl
from tests.support.hand_gossip import (
    COMPLETE,
    LR,
    NAMES,
    RING,
    ROUNDS,
    SIZES,
    STAR,
    STEPS,
    TEST,
    TRAIN,
    make_model,
    score,
    stack_weights,
    train_by_hand,
)


def simulate(**settings):
    defaults = {"rounds": ROUNDS, "steps": STEPS, "lr": LR, "workers": 1, "device": "cpu"}
    clients = dict(zip(NAMES, TRAIN, strict=True))
    return p2pfl.simulate(model=make_model(0), clients=clients, test=TEST, **defaults | settings)


def to_model(weights):
    model = make_model(0)
    torch.nn.utils.vector_to_parameters(weights, model.parameters())
    return model


@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_ring_equals_gossip_by_hand_and_saves_its_models_and_metrics(engine, tmp_path):
    run = simulate(topology="ring", engine=engine, out=tmp_path)
    expected = train_by_hand(RING.matmul)
    torch.testing.assert_close(run.vectors, expected)
    files = [tmp_path / "models" / f"{name}.safetensors" for name in (*NAMES, "mean")]
    saved = stack_weights(p2pfl.load_model(file, make_model(7)) for file in files)
    torch.testing.assert_close(saved, torch.cat([expected, expected.mean(0, keepdim=True)]))

    loaded = p2pfl.load_run(tmp_path)
    accuracies, losses = zip(*(score(to_model(weights)) for weights in expected), strict=True)
    last_rows = loaded.metrics[loaded.metrics["round"] == ROUNDS - 1].sort_values("peer")
    assert last_rows["test_accuracy"].tolist() == pytest.approx(accuracies)
    assert last_rows["test_loss"].tolist() == pytest.approx(losses, rel=1e-4)
    assert (loaded.outcome.end, loaded.outcome.rounds, loaded.summary["stopped"]) == ("completed", ROUNDS, False)
    summary = loaded.summary
    assert (summary["accuracy"]["mean"], summary["accuracy"]["worst"]) == pytest.approx(
        (sum(accuracies) / 4, min(accuracies))
    )
    assert (summary["loss"]["mean"], summary["loss"]["worst"]) == pytest.approx(
        (sum(losses) / 4, max(losses)), rel=1e-4
    )
    average = summary["mean_model"]["accuracy"], summary["mean_model"]["loss"]
    assert average == pytest.approx(score(to_model(expected.mean(0))), rel=1e-4)
    assert summary["steps"] == 4 * ROUNDS * STEPS
    distance = (expected - expected.mean(0)).square().sum(1).mean().item()
    assert summary["consensus_distance"] == pytest.approx(distance, rel=1e-3)
    assert len(loaded.edges) == ROUNDS * 4 * 2
    assert summary["bytes_sent"] == summary["bytes_received"] == loaded.edges["bytes"].sum()


@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_resumed_star_with_momentum_and_schedule_equals_gossip_by_hand(engine, tmp_path):
    settings = {"optimizer": "sgd:momentum=.5,weight_decay=.1", "lr_schedule": "steps:every=1,factor=.5"}
    settings |= {"topology": nx.star_graph(3), "engine": engine, "out": tmp_path}
    assert simulate(stopped=lambda: True, **settings).summary["rounds"] < ROUNDS
    reports = []
    run = simulate(resume=True, progress=reports.append, **settings)
    assert 0 < len(reports) < ROUNDS
    optimizer = partial(torch.optim.SGD, momentum=0.5, weight_decay=0.1)
    torch.testing.assert_close(run.vectors, train_by_hand(STAR.matmul, optimizer, rates=(LR, LR / 2, LR / 4)))
    assert run.rounds["round"].tolist() == [0, 1, 2]


@pytest.mark.parametrize(
    ("settings", "mix"),
    [
        ({"algorithm": "fedavg", "weighting": "examples"}, (SIZES / SIZES.sum()).expand(4, 4).matmul),
        ({"topology": "complete", "robust": "median"}, lambda weights: weights.quantile(0.5, dim=0).expand(4, -1)),
    ],
    ids=["fedavg", "median"],
)
def test_other_averages_equal_those_by_hand(settings, mix):
    torch.testing.assert_close(simulate(**settings).vectors, train_by_hand(mix))


@pytest.mark.parametrize(("name", "optimizer"), [("sgd", torch.optim.SGD), ("adamw", torch.optim.AdamW)])
def test_weight_decay_equals_that_of_pytorch(name, optimizer):
    run = simulate(topology="ring", optimizer=f"{name}:weight_decay=0.2")
    torch.testing.assert_close(run.vectors, train_by_hand(RING.matmul, partial(optimizer, weight_decay=0.2)))


def test_common_model_is_the_mean_and_the_baseline_trains_alone():
    run = simulate(topology="ring", common_model=True, references=["alone"])
    torch.testing.assert_close(run.vectors, COMPLETE @ train_by_hand(RING.matmul))
    alone = train_by_hand(lambda weights: weights)
    torch.testing.assert_close(run.references["alone"].vectors, alone)
    assert run.summary["alone"]["mean"] == pytest.approx(sum(score(to_model(weights))[0] for weights in alone) / 4)


def test_keywords_override_the_recipe():
    recipe = {"data": "digits", "model": "logistic", "peers": 2, "rounds": 9, "steps": 1, "workers": 1}
    assert p2pfl.simulate(recipe, rounds=1).summary["rounds"] == 1


def test_alpha_skews_the_labels_of_peers_that_share_no_sample():
    settings = {"data": "digits", "model": "logistic", "peers": 4, "rounds": 1, "steps": 1, "workers": 1}
    skewed, even = (p2pfl.simulate(settings, **split) for split in ({"alpha": 0.05}, {}))
    for run in (skewed, even):
        assert sorted(index for part in run.problem.parts for index in part) == list(range(len(run.problem.data.train)))
    assert even.summary["heterogeneity"]["total_variation"] < 0.15
    assert skewed.summary["heterogeneity"]["total_variation"] > 0.5
