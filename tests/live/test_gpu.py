"""Tests that live peers on the emulated GPU give the same results as on the CPU, and use it one thread at a time."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.live.result import Results
from tests.support import emulated_gpu
from tests.support.emulated_gpu import on_gpu

INPUTS = torch.randn(4, 24, 3, generator=torch.Generator().manual_seed(0))  # [peers, samples, features]


def linear() -> nn.Module:
    return nn.Linear(3, 2)


def partly_frozen() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 2))


def train(
    device: str, model: Callable[[], nn.Module] | str = linear, peers: int = 2, rounds: int = 2, **options: Any
) -> Results:
    network = p2pfl.LocalNetwork(topology="complete", steps=2, batch_size=8, seed=1)
    for index, inputs in enumerate(INPUTS[:peers]):
        torch.manual_seed(0)
        data = inputs, (inputs[:, 0] > 0).long()
        network.add(f"peer-{index}", model if isinstance(model, str) else model(), data, data, device=device, **options)
    return network.run(rounds)


def assert_same_results(on_device: Results, on_cpu: Results, case: object) -> None:
    actual, expected = (
        [(result.model.state_dict(), result.loss, dict(result.metrics)) for result in results.values()]
        for results in (on_device, on_cpu)
    )
    torch.testing.assert_close(
        actual, expected, atol=1e-4, rtol=1e-4, check_device=False, msg=lambda text: f"{case}: {text}"
    )


def assert_matches_cpu(*cases: dict[str, Any]) -> None:
    for case in cases:
        on_cpu, count = train("cpu", **case), emulated_gpu.operation_count
        on_device = train("auto", **case)
        assert emulated_gpu.operation_count > count, case
        assert_same_results(on_device, on_cpu, case)


@on_gpu
def test_local_network_matches_cpu() -> None:
    assert_matches_cpu({"peers": 3, "tune": 1, "validation": 0.25, "optimizer": partial(torch.optim.Adam, lr=0.1)})


@pytest.mark.exhaustive
@on_gpu
def test_algorithms_and_options_match_cpu() -> None:
    assert_matches_cpu(
        *({"algorithm": name} for name in ("gradient-tracking", "momentum-tracking", "quasi-global-momentum", "d2")),
        {"algorithm": "choco", "compressor": "top-k"},
        {"overlap": True, "prox": 0.1},
        {"peers": 4, "robust": "ubar", "attack_the_network": "label-flip"},
        {"model": "mlp:hidden=4", "optimizer": "adam", "share": "*bias"},
        {"model": partly_frozen, "buffers": "local"},
    )


@pytest.mark.exhaustive
@on_gpu
def test_resumed_run_matches_cpu_and_may_change_device(tmp_path: Path) -> None:
    for index, optimizer in enumerate(("adam", partial(torch.optim.Adam, lr=0.1))):
        case = {"model": partly_frozen, "buffers": "mix", "optimizer": optimizer}
        for rounds, device in ((2, "gpu"), (4, "gpu"), (5, "cpu")):
            resumed = train(device, rounds=rounds, out=tmp_path / str(index), resume=True, **case)
        assert_same_results(resumed, train("cpu", rounds=5, **case), case)
