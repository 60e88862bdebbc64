"""Tests that simulations on the emulated GPU give the same results as on the CPU."""

from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import torch
from torch import nn

from p2pfl.errors import TrainingDiverged
from p2pfl.simulation.results.simulated_run import SimulatedRun
from p2pfl.simulation.simulate import simulate
from tests.support import emulated_gpu
from tests.support.emulated_gpu import on_gpu

SMALL: dict[str, Any] = {
    "peers": 6,
    "topology": "complete",
    "rounds": 2,
    "steps": 1,
    "batch_size": 8,
    "workers": 1,
    "data": "digits",
    "model": "logistic",
    "samples": 16,
    "test_samples": 20,
}
SMALL_CNN = "cnn:channels=2,hidden=4"
RULES = ("trimmed-mean", "median", "krum", "multi-krum", "geometric-median", "clip", "balance", "ubar", "nnm+ubar")
ATTACKS = ("sign-flip", "scaled-reverse", "gaussian", "alie", "inner-product", "dissensus", "replay", "label-flip")
ALGORITHMS = ("gradient-tracking", "d2", "exact-diffusion", "quasi-global-momentum", "momentum-tracking", "push-sum")


class Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.gru, self.head = nn.GRU(16, 4, batch_first=True), nn.Linear(4, 10)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.head(self.gru(images.view(-1, 4, 16))[0][:, -1])


def assert_same_results(on_device: SimulatedRun, on_cpu: SimulatedRun, case: object) -> None:
    def results(run: SimulatedRun) -> dict[str, Any]:
        values = {name: value for name, value in run.summary["mean_model"].items() if value is not None}
        return {"vectors": run.vectors, "tuned": run.own and run.own.vectors, **values, **run.summary["metrics"]}

    torch.testing.assert_close(
        results(on_device), results(on_cpu), atol=1e-4, rtol=1e-4, msg=lambda text: f"{case}: {text}"
    )


def assert_matches_cpu(*cases: dict[str, Any]) -> None:
    for case in cases:
        on_cpu = simulate(**{**SMALL, **case})
        on_device = simulate(**{**SMALL, **case}, device="auto")
        assert on_device.summary["facts"]["device"] == "gpu", case
        assert_same_results(on_device, on_cpu, case)


@pytest.mark.parametrize(
    "model",
    [pytest.param(SMALL_CNN, marks=pytest.mark.exhaustive), pytest.param("mlp:hidden=4", marks=pytest.mark.slow)],
)
@on_gpu
def test_round_gives_cpu_scores_with_a_few_reads_for_all_peers(model: str) -> None:
    settings = {**SMALL, "peers": 16, "topology": "ring", "model": model, "rounds": 3, "evaluate_every": 1}
    reads = []
    on_device = simulate(**settings, device="gpu", progress=lambda _: reads.append(emulated_gpu.read_count))
    assert reads[1] - reads[0] < 16, reads  # the second round has no verification
    on_cpu = simulate(**settings)
    for table, columns in (
        ("metrics", ["train_loss", "test_loss", "test_accuracy"]),
        ("rounds", ["consensus_distance", "train_objective", "gradient_norm"]),
    ):
        pd.testing.assert_frame_equal(getattr(on_device, table)[columns], getattr(on_cpu, table)[columns], rtol=1e-3)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("model", "path"), [("cnn", "captured"), ("mlp", "stacked")])
@on_gpu
def test_little_free_memory_gives_the_cpu_result(model: str, path: str) -> None:
    settings = {**SMALL, "model": model, "peers": 12, "rounds": 1}
    emulated_gpu.free_bytes = 1 << 20  # too little for the samples, and for all peers at once
    on_device = simulate(**settings, device="gpu")
    assert on_device.summary["facts"]["path"] == path
    assert_same_results(on_device, simulate(**settings), model)


@pytest.mark.slow
@on_gpu
def test_training_follows_the_tf32_setting_and_mixing_ignores_it() -> None:
    precisions = {"aten::convolution": [], "aten::_embedding_bag_forward_only": []}

    def record(name: str, *arguments: Any) -> tuple[Any, ...]:
        precisions[name].append(torch.backends.cudnn.conv.fp32_precision)
        return arguments

    def watch_second_round(progress: Any) -> None:
        emulated_gpu.faults = {name: partial(record, name) for name in precisions if progress.round == 1}

    settings = {**SMALL, "model": SMALL_CNN, "peers": 3, "rounds": 3, "evaluate_every": 3}
    simulate(**settings, device="gpu", progress=watch_second_round)
    uses_tf32 = [{precision == "tf32" for precision in values} for values in precisions.values()]
    assert uses_tf32 == [{True}, {False}], precisions
    assert torch.backends.cudnn.conv.fp32_precision == "tf32"


@pytest.mark.exhaustive
@on_gpu
def test_robust_rules_and_attacks_match_cpu() -> None:
    assert_matches_cpu({"robust": "ubar", "attack": "dissensus"}, {"robust": "median", "attack": "alie"})


@pytest.mark.slow
@on_gpu
def test_quadratic_needs_no_float64_on_device() -> None:
    quadratic = {"data": "quadratic", "model": "point", "samples": 0, "test_samples": 0, "rounds": 1}
    assert_matches_cpu(quadratic)
    assert simulate(**{**SMALL, **quadratic}, device="auto", dtype="float64").summary["facts"]["device"] == "cpu"


@pytest.mark.exhaustive
@on_gpu
def test_gradient_norm_of_recurrent_model_matches_cpu() -> None:
    assert_matches_cpu({"model": Recurrent(), "peers": 2, "rounds": 1})


@pytest.mark.exhaustive
@on_gpu
def test_every_rule_matches_cpu_under_every_attack() -> None:
    pairs = product(("mean", *RULES), ATTACKS)
    assert_matches_cpu(*({"robust": rule, "attack": attack, "rounds": 1} for rule, attack in pairs))


@pytest.mark.exhaustive
@on_gpu
def test_algorithms_and_options_match_cpu() -> None:
    metrics = {
        "norm": lambda model: sum(parameter.norm() for parameter in model.parameters()),
        "mean output": lambda outputs, targets: outputs.numpy().mean(),
    }
    assert_matches_cpu(
        *({"algorithm": name, "lr_schedule": "cosine"} for name in (*ALGORITHMS, "fedavg")),
        *({"algorithm": name, "topology": "chain"} for name in ("relay", "chebyshev")),
        *({"optimizer": name, "model": "mlp:hidden=4"} for name in ("adam", "sgd:momentum=.9")),
        {"algorithm": "pairwise"},
        {"algorithm": "choco", "compressor": "top-k"},
        {"algorithm": "push-sum", "weighting": "examples"},
        {"overlap": True, "prox": 0.1},
        {"robust": "ubar", "model": "mlp:hidden=4", "share": "*bias", "tune": 2},
        {"validation": 0.3, "metrics": metrics, "references": ["alone", "pooled", "fedavg"]},
        {"loss": nn.CrossEntropyLoss(weight=torch.linspace(1, 2, 10)), "robust": "ubar", "tune": 1},
    )
    with pytest.raises(TrainingDiverged):
        simulate(**{**SMALL, "algorithm": "d2", "lr": 1e12, "device": "auto"})


@pytest.mark.exhaustive
@on_gpu
def test_built_in_models_match_cpu() -> None:
    images = torch.rand(24, 1, 32, 20), torch.arange(24) % 3  # 7 pooling cells divide neither side
    text_models = ("log-bilinear:width=4", "gru:hidden=4", "transformer:hidden=4,layers=1")
    cases = [
        {"model": SMALL_CNN},
        {"model": "scattering", "data": "own", "train": images, "test": images},
        *({"model": name, "data": "chats:writers=2"} for name in text_models),
    ]
    assert_matches_cpu(*({**case, "peers": 2, "rounds": 1} for case in cases))


@pytest.mark.exhaustive
@on_gpu
def test_resumed_run_matches_cpu_and_may_change_device(tmp_path: Path) -> None:
    cases = [{"attack": "replay"}, {"attack": "inner-product"}, {"algorithm": "d2"}, {"optimizer": "adam"}]
    for index, case in enumerate(cases):
        for rounds, device in ((1, "gpu"), (2, "gpu"), (3, "cpu")):
            settings = {**SMALL, **case, "rounds": rounds}
            resumed = simulate(**settings, device=device, out=tmp_path / str(index), resume=rounds > 1)
        assert_same_results(resumed, simulate(**settings), case)


@pytest.mark.exhaustive
@on_gpu
def test_mixed_precision_stays_close_to_float32() -> None:
    emulated_gpu.install(like_mps=False)  # GradScaler avoids float64 only on a device named "mps"
    expected = simulate(**SMALL).vectors
    for name in ("bfloat16", "float16"):
        vectors = simulate(**SMALL, device="gpu", mixed_precision=name).vectors
        assert 1e-6 < (vectors - expected).abs().max() < 0.01, name
