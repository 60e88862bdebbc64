"""Tests that simulations on the emulated GPU give the same results as on the CPU."""

import gc
import weakref
from itertools import count, product
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import torch
from torch import nn

from p2pfl.simulation.results.simulated_run import SimulatedRun
from p2pfl.simulation.simulate import simulate
from p2pfl.simulation.training.optimizer_state import BlockOptimizerState
from p2pfl.simulation.training.vectorized import VectorizedTrainer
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
        on_cpu, operations = simulate(**{**SMALL, **case}), emulated_gpu.operation_count
        on_device = simulate(**{**SMALL, **case}, device="auto")
        if on_device.summary["engine"] != "event":  # that engine trains only on the CPU
            assert on_device.summary["facts"]["device"] == "gpu", case
        else:
            assert emulated_gpu.operation_count == operations, case
        assert_same_results(on_device, on_cpu, case)


def record_block_sizes() -> list[int]:
    """Return a list that receives the number of peers of each block that trains. Call it only in `on_gpu` tests."""
    sizes = []
    train = VectorizedTrainer.train

    def train_and_record(trainer: VectorizedTrainer, round: int, peers: list[int], *others: Any) -> list[float]:
        losses = train(trainer, round, peers, *others)
        sizes.append(len(peers))
        return losses

    VectorizedTrainer.train = train_and_record
    return sizes


@pytest.mark.exhaustive
@on_gpu
def test_hundred_peers_with_cnn_train_together_and_match_cpu() -> None:
    settings = {**SMALL, "peers": 100, "topology": "ring", "data": "mnist10k", "model": "cnn", "test_samples": 10}
    settings["diagnostics"] = False  # every peer would be evaluated on all peers' samples
    on_cpu = simulate(**settings)
    sizes = record_block_sizes()
    on_device = simulate(**settings, device="auto")
    assert sizes == [2, 100, 100], sizes  # the trial and the rounds
    assert_same_results(on_device, on_cpu, "cnn")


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
@on_gpu
def test_blocks_follow_free_memory() -> None:
    settings = {**SMALL, "model": "cnn", "peers": 12, "rounds": 1}
    on_cpu = simulate(**settings)
    sizes = record_block_sizes()
    emulated_gpu.free_bytes = 8 << 20
    assert_same_results(simulate(**settings, device="gpu"), on_cpu, "8 MB")
    assert sum(sizes[1:]) == 12, sizes
    assert 1 < max(sizes[1:]) < 12, sizes


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "case",
    [{"optimizer": "sgd:momentum=.9"}, {"algorithm": "momentum-tracking"}, {"algorithm": "quasi-global-momentum"}],
)
@on_gpu
def test_blocks_shrink_if_memory_runs_out_after_a_step(case: dict[str, Any]) -> None:
    large_calls = count(1)

    def fail_in_second_step(*arguments: Any) -> tuple[Any, ...]:
        peers = arguments[-1]  # each peer is a group of the convolution
        if peers > 2 and next(large_calls) > 1:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return arguments

    model = nn.Sequential(nn.Conv2d(1, 2, 3, bias=False), nn.BatchNorm2d(2), nn.Flatten(), nn.Linear(72, 10))
    settings = {**SMALL, **case, "model": model, "buffers": "mix", "steps": 2}
    on_cpu = simulate(**settings)
    sizes = record_block_sizes()
    emulated_gpu.faults["aten::convolution"] = fail_in_second_step
    on_device = simulate(**settings, device="gpu")
    assert set(sizes) == {2}, sizes
    assert on_device.summary["facts"]["path"] == "vectorized"
    assert_same_results(on_device, on_cpu, case)
    torch.testing.assert_close(dict(on_device.memory), dict(on_cpu.memory), atol=1e-4, rtol=1e-4, check_device=False)


@pytest.mark.slow
@on_gpu
def test_round_counts_once_if_memory_runs_out_while_its_results_are_stored() -> None:
    store = BlockOptimizerState.store
    calls = count(1)

    def store_and_fail_once(state: BlockOptimizerState, peers: list[int]) -> None:
        store(state, peers)
        if next(calls) == 2:  # this round has no verification
            raise torch.OutOfMemoryError("CUDA out of memory")

    settings = {**SMALL, "model": "mlp:hidden=4", "optimizer": "sgd:momentum=.9", "rounds": 3}
    on_cpu = simulate(**settings)
    BlockOptimizerState.store = store_and_fail_once
    assert_same_results(simulate(**settings, device="gpu"), on_cpu, "momentum")
    assert next(calls) > 4  # the blocks have shrunk


@pytest.mark.slow
@on_gpu
def test_earlier_blocks_release_their_memory_for_smaller_blocks_and_the_next_run() -> None:
    train = VectorizedTrainer.train
    trainers: weakref.WeakSet[VectorizedTrainer] = weakref.WeakSet()
    sizes = []

    def train_in_room_for_two(trainer: VectorizedTrainer, round: int, peers: list[int], *others: Any) -> list[float]:
        if others[1:]:  # not the trial
            trainers.add(trainer)
            sizes.append(sum(each.peers_per_block for each in trainers))
            if sizes[-1] > 2:
                raise torch.OutOfMemoryError("CUDA out of memory")
        return train(trainer, round, peers, *others)

    VectorizedTrainer.train = train_in_room_for_two
    gc.disable()  # the collector does not know that the GPU is full
    for _ in range(2):
        simulate(**{**SMALL, "model": SMALL_CNN, "peers": 4, "rounds": 1}, device="gpu")
    assert sizes == [4, 2, 2] * 2, sizes


@pytest.mark.slow
@on_gpu
def test_tf32_convolutions_keep_the_fast_path_and_the_cpu_result() -> None:
    def round_if_allowed(images: torch.Tensor, weight: torch.Tensor, *others: Any) -> tuple[Any, ...]:
        is_grouped = others[-1] > 1  # cuDNN chooses its kernel by the shapes, and not every kernel uses TF32
        if is_grouped and torch.backends.cudnn.conv.fp32_precision == "tf32":
            images, weight = ((tensor.view(torch.int32) >> 13 << 13).view(torch.float32) for tensor in (images, weight))
        return images, weight, *others

    emulated_gpu.faults["aten::convolution"] = round_if_allowed
    settings = {**SMALL, "model": "cnn", "peers": 3}
    on_device = simulate(**settings, device="gpu")
    assert on_device.summary["facts"]["path"] == "vectorized", on_device.summary["facts"]
    torch.testing.assert_close(on_device.vectors, simulate(**settings).vectors, atol=1e-6, rtol=0)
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
        {"algorithm": "d2", "lr": 1e12},
        {"robust": "ubar", "model": "mlp:hidden=4", "share": "*bias", "tune": 2},
        {"validation": 0.3, "metrics": metrics, "references": ["alone", "pooled", "fedavg"]},
        {"epsilon": 3.0},
        {"loss": nn.CrossEntropyLoss(weight=torch.linspace(1, 2, 10)), "robust": "ubar", "tune": 1},
    )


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
