"""Tests for the fixed points of algorithms on non-IID data with momentum, weight decay and a decaying learning rate."""

import pytest
import torch

import p2pfl

QUADRATIC = {
    "data": "quadratic:condition=4,noise=0,hessian_heterogeneity=.5,dim=4",
    "peers": 5,
    "topology": "ring",
    "dtype": "float64",
    "engine": "matrix",
    "workers": 1,
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["gradient-tracking", "d2", "exact-diffusion"])
def test_bias_correction_reaches_optimum_with_momentum_and_decay(algorithm):
    optimizer_settings = {
        "optimizer": "sgd:momentum=.5,nesterov=true,weight_decay=.2",
        "lr_schedule": "inverse-sqrt:after=50",
    }
    run = p2pfl.simulate(
        **QUADRATIC, **optimizer_settings, algorithm=algorithm, lr=0.2, steps=1, rounds=150, evaluate_every=150
    )
    assert run.rounds["suboptimality"].iloc[-1] < 1e-10
    assert run.rounds["consensus_distance"].iloc[-1] < 1e-10


@pytest.mark.exhaustive
def test_momentum_scales_gossip_bias_like_larger_learning_rate():
    settings = {**QUADRATIC, "steps": 1, "rounds": 400, "evaluate_every": 400}
    plain = p2pfl.simulate(**settings, lr=0.2)
    with_momentum = p2pfl.simulate(**settings, lr=0.1, optimizer="sgd:momentum=.5")
    assert plain.rounds["suboptimality"].iloc[-1] > 1e-6
    assert torch.allclose(plain.vectors, with_momentum.vectors, rtol=0, atol=1e-6)


@pytest.mark.exhaustive
@pytest.mark.parametrize("steps", [1, 3])
def test_gradient_tracking_with_momentum_equals_momentum_tracking(steps):
    settings = {**QUADRATIC, "steps": steps, "rounds": 10, "lr": 0.02}
    by_optimizer = p2pfl.simulate(**settings, algorithm="gradient-tracking", optimizer="sgd:momentum=.9")
    by_algorithm = p2pfl.simulate(**settings, algorithm="momentum-tracking")
    assert torch.allclose(by_optimizer.vectors, by_algorithm.vectors, rtol=0, atol=1e-13)
