"""Tests for models with BatchNorm, whose running statistics are averaged, kept local, or rejected."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import ModelError, RecipeError
from p2pfl.learning.models.load import load_model
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.local import LocalNetwork
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.simulation.event.engine import EventEngine
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import Engine, InitialState
from p2pfl.vectors.layout import module_layout, module_to_vector, persistent_float_buffers
from tests.support.event_runs import EventRecorder, make_dataset, problem, run, run_live
from tests.support.messages import mentions, naming
from tests.support.wrappers import Delegating, DelegatingWithoutArguments

# Parameters: 4 × 6 + 6, BatchNorm's 6 + 6, and 6 × 2 + 2. Statistics: BatchNorm's mean and variance.
PARAMETERS, STATISTICS = slice(0, 56), slice(56, 68)


def batch_norm_model() -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(7)
        return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 2))


def test_statistics_follow_parameters_in_vector() -> None:
    layout = module_layout(batch_norm_model(), "mix")
    assert module_layout(batch_norm_model(), "local") == layout
    assert [name for name, _ in layout.tensors[-3:]] == ["3.bias", "1.running_mean", "1.running_var"]
    assert (layout.buffers, layout.size) == (2, 68)
    assert module_to_vector(batch_norm_model(), layout)[STATISTICS].tolist() == [0.0] * 6 + [1.0] * 6
    assert set(persistent_float_buffers(batch_norm_model())) == {"1.running_mean", "1.running_var"}


@pytest.mark.parametrize("wrap", [Delegating, DelegatingWithoutArguments])
def test_saved_buffers_are_found_inside_a_wrapper(wrap: type[nn.Module]) -> None:
    model = batch_norm_model()
    model.register_buffer("cache", torch.zeros(6), persistent=False)
    layout = module_layout(wrap(model), "mix")
    assert [name for name, _ in layout.tensors[-3:]] == ["inner.3.bias", "inner.1.running_mean", "inner.1.running_var"]
    assert list(layout.rest) == ["inner.1.num_batches_tracked"]


@pytest.mark.slow
def test_wrapped_model_mixes_its_statistics_and_loads_the_file_of_a_plain_one(tmp_path: Path) -> None:
    plain, _ = run(problem(batch_norm_model, buffers="mix"))
    case = problem(lambda: Delegating(batch_norm_model()), buffers="mix")
    assert torch.equal(run(case)[0].vectors, plain.vectors)
    for saved in (batch_norm_model(), Delegating(batch_norm_model())):
        case.save_model(tmp_path / "model.safetensors", plain.vectors[0], module_layout(saved, "mix"), round=1)
        loaded = load_model(tmp_path / "model.safetensors", Delegating(batch_norm_model()))
        assert torch.equal(module_to_vector(loaded, module_layout(loaded, "mix")), plain.vectors[0])


def test_batch_norm_is_rejected_by_default_with_both_options() -> None:
    with pytest.raises(ModelError, match=r"--buffers mix .* --buffers local"):
        run(problem(batch_norm_model))
    with pytest.raises(ModelError, match=r"--buffers mix .* --buffers local"):
        TorchLearner(batch_norm_model(), (make_dataset().train.inputs, make_dataset().train.targets))


@pytest.mark.exhaustive
@pytest.mark.parametrize("buffers", ["mix", "local"])
@pytest.mark.parametrize("algorithm", ["gossip", "gradient-tracking"])
def test_all_engines_agree(buffers: str, algorithm: str) -> None:
    case = problem(batch_norm_model, buffers=buffers, algorithm=algorithm, rounds=6, topology="complete")
    result, recorder = run(case)
    assert torch.equal(result.vectors, run_live(case))
    resumed, _ = run(case, InitialState(3, recorder.vectors[3], recorder.memory[3]))
    assert torch.equal(resumed.vectors, result.vectors)
    spread = (result.vectors - result.vectors.mean(0)).abs().amax(0)
    assert spread[PARAMETERS].max() < 1e-6
    assert (spread[STATISTICS].max() < 1e-6) == (buffers == "mix")
    exact = problem(
        batch_norm_model, buffers=buffers, algorithm=algorithm, rounds=6, topology="complete", dtype="float64"
    )
    expected, event_recorder = run(exact)
    matrix_recorder = EventRecorder()
    actual = MatrixEngine().run(exact, matrix_recorder, InitialState(0))
    assert actual.facts["path"] == "vectorized"
    assert (actual.vectors - expected.vectors).abs().max() < 1e-10
    for report, expected_report in zip(matrix_recorder.reports, event_recorder.reports, strict=True):
        assert report.test_loss == pytest.approx(expected_report.test_loss, rel=1e-9)
        assert report.consensus_distance == pytest.approx(expected_report.consensus_distance, rel=1e-9, abs=1e-20)
        assert report.share_bytes == expected_report.share_bytes


def cumulative_batch_norm_model() -> nn.Module:
    """Build a model whose statistics depend on a batch counter outside the vector, and that has a constant mask."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(7)
        model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6, momentum=None), nn.ReLU(), nn.Linear(6, 2))
    model.register_buffer("mask", torch.ones(3, dtype=torch.bool))
    return model


COUNTER_KEY = "learners/buffers/1.num_batches_tracked"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("engine", "settings"),
    [
        (EventEngine, {}),
        (EventEngine, {"step_s": "stragglers:usual=0.01,slow=0.1,share=0.34"}),
        (EventEngine, {"algorithm": "pairwise"}),
        (MatrixEngine, {"workers": 1}),
        (MatrixEngine, {"workers": 2}),
        (MatrixEngine, {"workers": 2, "algorithm": "gradient-tracking"}),
    ],
)
def test_batch_counters_are_restored_on_resume(engine: type[Engine], settings: dict[str, Any]) -> None:
    case, recorder = problem(cumulative_batch_norm_model, buffers="mix", rounds=6, **settings), EventRecorder()
    uninterrupted = engine().run(case, recorder, InitialState(0))
    resumed = engine().run(case, EventRecorder(), InitialState(3, recorder.vectors[3], recorder.memory[3]))
    assert torch.equal(resumed.vectors, uninterrupted.vectors)
    assert [name for name in recorder.memory[3] if name.startswith("learners/")] == [COUNTER_KEY]
    # also for peers that run ahead
    assert uninterrupted.memory[COUNTER_KEY].tolist() == resumed.memory[COUNTER_KEY].tolist() == [6 * 4] * 6


@pytest.mark.exhaustive
def test_event_engine_resumes_batch_counters_of_matrix_engine() -> None:
    case, recorder = (
        problem(cumulative_batch_norm_model, buffers="mix", rounds=6, dtype="float64", algorithm="gradient-tracking"),
        EventRecorder(),
    )
    uninterrupted = MatrixEngine().run(case, recorder, InitialState(0))
    resumed, _ = run(case, InitialState(3, recorder.vectors[3], recorder.memory[3]))
    assert (resumed.vectors - uninterrupted.vectors).abs().max() < 1e-10


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", [EventEngine, MatrixEngine])
def test_batch_counters_of_different_model_are_rejected(engine: type[Engine]) -> None:
    case, recorder = problem(cumulative_batch_norm_model, buffers="mix"), EventRecorder()
    result = engine().run(case, recorder, InitialState(0))
    with pytest.raises(ModelError, match=naming("'buffers/1.num_batches_tracked' with shape [6]")):
        engine().run(problem(ReplacedBuffer, buffers="local"), recorder, InitialState(4, None, result.memory))


@pytest.mark.slow
@pytest.mark.parametrize("engine", [EventEngine, MatrixEngine])
def test_buffer_that_cannot_be_checkpointed_causes_warning(engine: type[Engine]) -> None:
    def with_uint16_buffer() -> nn.Module:
        model = cumulative_batch_norm_model()
        model.register_buffer("odd", torch.zeros(1, dtype=torch.uint16))
        return model

    recorder = EventRecorder()
    assert engine().run(problem(with_uint16_buffer, buffers="mix"), recorder, InitialState(0)).round == 4
    assert [text for text in recorder.warnings if mentions(text, "checkpoints", "buffers/odd", "Tensor")]


def train_two_peers(folder: Path, rounds: int, *, resume: bool = False, **settings: Any) -> list[torch.Tensor]:
    """Train two peers on different data, and return their model vectors."""
    network = LocalNetwork(rounds=rounds, steps=3, **settings)
    x, y = make_dataset().train.inputs, make_dataset().train.targets
    for name, shift in (("a", 0.0), ("b", 3.0)):
        partition = (x + shift, y)
        network.add(name, batch_norm_model(), partition, (x, y), device="cpu", out=folder / name, resume=resume)
    results = network.run()
    return [vector for name in "ab" if (vector := results[name].vector) is not None]


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [{"buffers": "mix"}, {"buffers": "local"}, {"buffers": "mix", "share": "0.*,1.*"}])
def test_live_resume_is_bit_identical_and_model_files_include_buffers(tmp_path: Path, settings: dict[str, Any]) -> None:
    uninterrupted = train_two_peers(tmp_path / "whole", 6, **settings)
    train_two_peers(tmp_path / "halved", 3, **settings)
    resumed = train_two_peers(tmp_path / "halved", 6, resume=True, **settings)
    assert all(torch.equal(expected, actual) for expected, actual in zip(uninterrupted, resumed, strict=True))
    file = tmp_path / "whole" / "b" / "models" / "b.safetensors"
    with pytest.raises(ModelError, match="does not contain a built-in model"):
        load_model(file)
    assert torch.equal(
        module_to_vector(load_model(file, batch_norm_model()), module_layout(batch_norm_model(), "mix")),
        uninterrupted[1],
    )
    spread = (uninterrupted[0] - uninterrupted[1])[STATISTICS].norm()
    assert spread > 1 if settings["buffers"] == "local" else spread == 0


@pytest.mark.exhaustive
def test_simulation_evaluates_with_local_statistics_and_resumes(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"peers": 3, "buffers": "local", "batch_size": 8, "topology": "complete", "seed": 1}
    data = make_dataset()
    arguments: dict[str, Any] = {"model": batch_norm_model(), "train": data, "out": tmp_path / "run", **settings}
    uninterrupted = p2pfl.simulate(**{**arguments, "out": None}, rounds=6)
    p2pfl.simulate(**arguments, rounds=3)
    resumed = p2pfl.simulate(**arguments, rounds=6, resume=True)
    assert torch.equal(uninterrupted.vectors, resumed.vectors)
    inputs = data.test.inputs.float()
    last = uninterrupted.metrics[uninterrupted.metrics["round"] == 5]
    for peer, reported in zip(uninterrupted.peers, last["test_accuracy"], strict=True):
        with torch.inference_mode():
            model = load_model(tmp_path / "run" / "models" / f"{peer}.safetensors", batch_norm_model())
            predicted = model(inputs).argmax(1)
        assert float((predicted == data.test.targets).double().mean()) == pytest.approx(reported)
    assert not torch.equal(uninterrupted.vectors[0][STATISTICS], uninterrupted.vectors[1][STATISTICS])


class ReplacedBuffer(nn.Module):
    """Replaces its buffer with a new tensor in each training step. The buffer is persistent only if `saved` is set."""

    def __init__(self, saved: bool = True) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 2)
        self.register_buffer("seen", torch.zeros(1), persistent=saved)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.seen = self.seen + len(x)
        output: torch.Tensor = self.layer(x)
        return output


def test_replaced_buffer_stays_in_sync_with_vector() -> None:
    data = (make_dataset().train.inputs[:20], make_dataset().train.targets[:20])
    learner = TorchLearner(ReplacedBuffer(saved=True), data, buffers="local", batch_size=10)
    vector = torch.empty(learner.layout.size)
    for round, seen in enumerate((20.0, 40.0)):
        learner.train(round, None, lambda: False)
        learner.parameters(vector)
        assert float(vector[-1]) == seen
    learner.load(torch.zeros_like(vector))
    assert float(learner.model.get_buffer("seen")) == 0


def test_changing_non_persistent_buffer_is_neither_shared_nor_rejected() -> None:
    data = (make_dataset().train.inputs[:20], make_dataset().train.targets[:20])
    for buffers in ("refuse", "mix"):
        learner = TorchLearner(ReplacedBuffer(saved=False), data, buffers=buffers, batch_size=10)
        assert learner.train(0, None, lambda: False).steps == 2
        assert "seen" not in dict(learner.layout.tensors)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "method", [{"compressor": "quantize:bits=4"}, {"algorithm": "d2", "peers": 5}, {"algorithm": "exact-diffusion"}]
)
def test_negative_mixed_variances_do_not_break_evaluation(method: dict[str, Any]) -> None:
    def small() -> nn.Module:
        model = batch_norm_model()
        model[0].weight.data.mul_(1e-3)
        return model

    _, recorder = run(problem(small, buffers="mix", rounds=12, lr=0.01, **method))
    assert any(vectors[:, 62:].min() < 0 for vectors in recorder.vectors.values()) or "algorithm" in method
    assert all(np.isfinite(report.test_loss).all() for report in recorder.reports)


def test_buffers_setting_is_rejected_with_differential_privacy() -> None:
    with pytest.raises(RecipeError, match=naming("buffers = local", "differential privacy", "GroupNorm")):
        build_run_recipe({"buffers": "local", "noise": 1.0})
