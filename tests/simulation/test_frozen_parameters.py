"""Tests that simulated peers, like live peers, share only trainable parameters and store frozen ones once."""

from itertools import pairwise
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.averaging.shares.frozen_weights import complete_vector
from p2pfl.learning.step.dry_run import DryRun
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.results.simulated_run import SimulatedRun
from p2pfl.simulation.setup import resolve
from p2pfl.simulation.setup.engine_interface import InitialState
from p2pfl.simulation.state.checkpoints import checkpoint_path
from p2pfl.storage.models.model_files import read_layout
from p2pfl.vectors.layout import module_layout
from tests.support.algorithm_cases import CASES, settings
from tests.support.event_runs import EventRecorder, problem, run, run_live
from tests.support.event_runs import module as small
from tests.support.loop_engine import LoopEngine
from tests.support.student_teacher import Taught

SIZES = (6, 5, 4, 3)
TRAINABLE_BYTES = 4 * (5 * 4 + 4 * 3 + 3)


def module() -> nn.Sequential:
    torch.manual_seed(0)
    first, second, last = (nn.Linear(inputs, outputs) for inputs, outputs in pairwise(SIZES))
    first.requires_grad_(False)
    second.bias.requires_grad_(False)
    return nn.Sequential(first, nn.Tanh(), second, nn.Tanh(), last)


def run_simulation(engine: str, **recipe: object) -> SimulatedRun:
    generator = torch.Generator().manual_seed(1)
    train = torch.randn(64, SIZES[0], generator=generator), torch.randint(SIZES[-1], (64,), generator=generator)
    options = {"peers": 4, "topology": "complete", "rounds": 4, "batch_size": 8, "dtype": "float64", **recipe}
    return p2pfl.simulate(model=module(), train=train, engine=engine, **options)  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("engine", ["event", "matrix"])
@pytest.mark.parametrize("recipe", [{}, {"algorithm": "gradient-tracking"}, {"robust": "median"}])
def test_sharing_trainable_parameters_matches_sharing_all(engine: str, recipe: dict[str, str]) -> None:
    """The results differ by rounding, because different values are computed together."""
    trainable_only, all_shared = run_simulation(engine, **recipe), run_simulation(engine, share="*", **recipe)
    assert (trainable_only.vectors - all_shared.vectors).abs().max() < 1e-12


def first_layer_frozen() -> nn.Module:
    """Return a model in which only the last two of four tensors are trainable."""
    model = small()
    model[0].requires_grad_(False)
    return model


def inner_tensors_frozen() -> nn.Module:
    """Return a model in which only the first and last tensors are trainable, so they are not adjacent in a vector."""
    model = small()
    model[0].bias.requires_grad_(False)
    model[3].weight.requires_grad_(False)
    return model


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("case", "overrides"),
    [*((case, {}) for case in CASES), ("gossip", {"secure": True, "topology": "complete"})],
)
def test_live_peers_and_all_engines_produce_same_models(case: str, overrides: dict[str, object]) -> None:
    build = first_layer_frozen if len(case) % 2 else inner_tensors_frozen
    float32_problem = problem(build, **{**settings(case), **overrides})
    layout, final = float32_problem.recipe.model_layout(build()), run(float32_problem)[0]
    assert torch.equal(
        torch.stack([complete_vector(layout, vector) for vector in final.vectors]), run_live(float32_problem)
    )
    if overrides or case == "choco":  # see `test_shared_layers`
        return
    float64_problem = problem(build, **settings(case), dtype="float64", workers=1)
    expected = run(float64_problem)[0].vectors
    for path in ("vectorized", "learners"):
        assert (
            MatrixEngine(path).run(float64_problem, EventRecorder(), InitialState(0)).vectors - expected
        ).abs().max() < 1e-10


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_share_size_counts_only_trainable_parameters(engine: str) -> None:
    run = run_simulation(engine, dtype="float32")
    assert TRAINABLE_BYTES < run.summary["bytes_sent"] / len(run.edges) < TRAINABLE_BYTES + 400


@pytest.mark.slow
def test_final_model_and_saved_file_include_frozen_parameters(tmp_path: Path) -> None:
    run = run_simulation("event", dtype="float32", out=str(tmp_path / "run"))
    model, initial = run.model(), module()
    assert torch.equal(model[0].weight, initial[0].weight)
    assert not torch.equal(model[4].weight, initial[4].weight)
    file = next((tmp_path / "run" / "models").glob("*.safetensors"))
    loaded = p2pfl.load_model(file, nn.Sequential(*(type(layer)(*_layer_sizes(layer)) for layer in initial)))
    assert torch.equal(loaded[0].weight, initial[0].weight)


@pytest.mark.slow
def test_result_vectors_include_all_parameters_in_module_order() -> None:
    run, initial = run_simulation("matrix", tune=1), module()
    assert [name for name, _ in run.layout.tensors] == [name for name, _ in initial.named_parameters()]
    assert run.own is not None
    for vectors in (run.vectors, run.own.vectors, run.mean_vector[None]):
        for vector in vectors:
            views = run.layout.views(vector)
            assert torch.equal(views["0.weight"], initial[0].weight.double())
            assert not torch.equal(views["4.weight"], initial[4].weight.double())
    assert torch.equal(run.own.vectors[1], nn.utils.parameters_to_vector(run.model("1").parameters()))
    assert not torch.equal(run.own.vectors, run.vectors)


@pytest.mark.slow
def test_custom_engine_vectors_include_frozen_parameters(tmp_path: Path) -> None:
    torch.manual_seed(2)
    train = torch.randn(24, SIZES[0]), torch.randint(SIZES[-1], (24,))
    options = {"model": module(), "train": train, "test": train, "peers": 2, "topology": "complete", "batch_size": 8}
    run = p2pfl.simulate(**options, rounds=2, engine=LoopEngine(), out=tmp_path)
    assert run.vectors.shape == (2, 35 + 24 + 15)
    resumed = p2pfl.simulate(**options, rounds=3, engine=LoopEngine(), out=tmp_path, resume=True)
    uninterrupted = p2pfl.simulate(**options, rounds=3, engine=LoopEngine())
    assert torch.equal(resumed.vectors, uninterrupted.vectors)


def _layer_sizes(layer: nn.Module) -> tuple[int, ...]:
    return (layer.in_features, layer.out_features) if isinstance(layer, nn.Linear) else ()


@pytest.mark.exhaustive
@pytest.mark.parametrize("shared_frozen", [False, True], ids=["frozen-not-shared", "frozen-shared"])
def test_resume_restores_frozen_weights_despite_new_initialization(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared_frozen: bool
) -> None:
    with monkeypatch.context() as patch:
        if shared_frozen:
            patch.setattr(NetworkRecipe, "model_layout", lambda recipe, model: module_layout(model))
            patch.setattr(TorchLearner, "leave_out_frozen", lambda learner, leave=True: None)
        run_simulation("matrix", out=str(tmp_path))
    uninterrupted = run_simulation("matrix", rounds=7)
    reinitialized = module()
    reinitialized[0].weight.mul_(-1)
    monkeypatch.setitem(globals(), "module", lambda: reinitialized)
    resumed = run_simulation("matrix", rounds=7, out=str(tmp_path), resume=True)
    assert (resumed.vectors - uninterrupted.vectors).abs().max() < 1e-12
    assert torch.equal(resumed.model()[0].weight, -reinitialized[0].weight.double())


@pytest.mark.slow
def test_release_0_1_0_run_resumes_when_model_modifies_frozen_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Release 0.1.0 did not record that all parameters are shared."""
    generator = torch.Generator().manual_seed(1)
    train = torch.randn(64, SIZES[0], generator=generator), torch.randint(SIZES[-1], (64,), generator=generator)
    options = {"model": Taught(), "train": train, "peers": 2, "topology": "complete", "engine": "matrix"}
    with monkeypatch.context() as patch:
        patch.setattr(resolve, "try_first_batch", lambda *arguments, **options: DryRun())
        patch.setattr(NetworkRecipe, "model_layout", lambda recipe, model: module_layout(model))
        patch.setattr(TorchLearner, "leave_out_frozen", lambda learner, leave=True: None)
        p2pfl.simulate(**options, rounds=2, out=tmp_path)
    resumed = p2pfl.simulate(**options, rounds=4, out=tmp_path, resume=True)
    assert torch.equal(resumed.vectors, p2pfl.simulate(**options, rounds=4).vectors)


@pytest.mark.exhaustive
def test_resume_supports_checkpoint_that_shared_all_parameters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = {"algorithm": "gradient-tracking", "out": str(tmp_path)}
    with monkeypatch.context() as patch:
        patch.setattr(NetworkRecipe, "model_layout", lambda recipe, model: module_layout(model))
        patch.setattr(TorchLearner, "leave_out_frozen", lambda learner, leave=True: None)
        run_simulation("matrix", **settings)
        assert read_layout(checkpoint_path(tmp_path)).size == 4 * (35 + 24 + 15)
    resumed = run_simulation("matrix", **{**settings, "rounds": 7, "resume": True})
    uninterrupted = run_simulation("matrix", algorithm="gradient-tracking", rounds=7)
    assert (resumed.vectors - uninterrupted.vectors).abs().max() < 1e-12
