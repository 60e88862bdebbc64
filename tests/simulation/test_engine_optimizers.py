"""Tests that optimizers and learning rate schedules behave the same across engines, algorithms and resumed runs."""

from itertools import count

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.errors import RecipeError
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.optimization.named import make_lr_schedule, make_optimizer
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.simulation.setup.engine_interface import InitialState
from p2pfl.simulation.setup.resolve import resolve
from tests.support import golden_algorithms as golden
from tests.support.event_runs import problem as case_of
from tests.support.event_runs import run as run_event
from tests.support.event_runs import run_live
from tests.support.matrix_runs import PATHS, max_difference, problem, run
from tests.support.messages import naming
from tests.support.quadratic_runs import LR, local_optima, model_history
from tests.support.quadratic_runs import problem as quadratics
from tests.support.quadratic_runs import run as run_quadratics

DIM = 300  # dimension of the noisy quadratics
OPTIMIZER_SETTINGS = {
    "weight decay": {"optimizer": "sgd:weight_decay=.1", "lr_schedule": "inverse"},
    "momentum": {"optimizer": "sgd:momentum=.9,nesterov=true,weight_decay=.01", "lr": 0.02, "lr_schedule": "cosine"},
    "adam": {"optimizer": "adam", "lr": 0.01, "lr_schedule": "steps:every=4,factor=.5"},
    "adamw": {"optimizer": "adamw", "lr": 0.01},
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", OPTIMIZER_SETTINGS)
@pytest.mark.parametrize("path", PATHS[:-1])
def test_block_optimizers_match_learners_within_1e_10_in_float64(path, kind):
    case = problem(**OPTIMIZER_SETTINGS[kind])  # the peers take different numbers of steps
    expected, _ = run(case, "learners")
    plain_sgd, _ = run(problem(lr=case.recipe.lr), path)
    actual, _ = run(case, path)
    assert max_difference(actual.vectors, expected.vectors) < 1e-10
    assert max_difference(actual.vectors, plain_sgd.vectors) > 1e-3


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("path", PATHS)
def test_resume_restores_optimizer_state(path):
    case = problem(rounds=6, dtype="float32", **OPTIMIZER_SETTINGS["adam"])
    uninterrupted, recorder = run(case, path)
    resumed, _ = run(case, path, InitialState(3, recorder.vectors[3], recorder.memory[3]))
    assert torch.equal(resumed.vectors, uninterrupted.vectors)
    without_state, _ = run(case, path, InitialState(3, recorder.vectors[3]))
    assert not torch.equal(without_state.vectors, uninterrupted.vectors)


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", PATHS)
def test_optimizer_results_do_not_depend_on_number_of_workers(path):
    serial, parallel = (
        run(problem(rounds=4, workers=workers, dtype="float32", **OPTIMIZER_SETTINGS["adam"]), path)
        for workers in (1, 2)
    )
    assert torch.equal(serial[0].vectors, parallel[0].vectors)
    assert serial[0].memory.keys() == parallel[0].memory.keys()
    assert all(torch.equal(values, parallel[0].memory[name]) for name, values in serial[0].memory.items())


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", OPTIMIZER_SETTINGS)
def test_live_peers_match_event_engine_exactly(kind):
    case = case_of(rounds=6, **OPTIMIZER_SETTINGS[kind])
    assert torch.equal(run_event(case)[0].vectors, run_live(case))


@pytest.mark.exhaustive
def test_live_peers_scale_step_corrections_like_event_engine():
    case = case_of(rounds=6, algorithm="gradient-tracking", lr_schedule="inverse-sqrt")
    assert torch.equal(run_event(case)[0].vectors, run_live(case))


REFERENCE_IMPLEMENTATIONS = {
    "gradient-tracking": lambda g, x, w, lr: golden.k_gt(g, x, w, lr, len(lr), 1),
    "momentum-tracking:beta=.5": lambda g, x, w, lr: golden.momentum_tracking(g, x, w, lr, len(lr), 0.5),
    "quasi-global-momentum:beta=.8,mu=.7": lambda g, x, w, lr: golden.qg_dsgdm(g, x, w, lr, len(lr), 0.8, 0.7),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", REFERENCE_IMPLEMENTATIONS)
def test_step_corrections_match_papers_with_changing_learning_rate(algorithm):
    case = quadratics(algorithm, rounds=40, lr_schedule="steps:every=7,factor=.6")
    actual, b = model_history(*run_quadratics(case)), local_optima(case)
    rates = np.array([LR * 0.6 ** (round // 7) for round in range(40)])
    expected = REFERENCE_IMPLEMENTATIONS[algorithm](
        lambda x: x - b, actual[0], mixing_matrix(case.schedule.at(0)), rates
    )
    assert np.abs(actual - expected).max() < 1e-12


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["gradient-tracking", "d2", "exact-diffusion"])
def test_peers_stay_at_optimum_when_learning_rate_drops(algorithm):
    case = quadratics(algorithm, rounds=320, lr=0.5, lr_schedule="steps:every=300,factor=.1")
    actual, optimum = model_history(*run_quadratics(case)), local_optima(case).mean(axis=0)
    assert np.abs(local_optima(case) - optimum).max() > 0.1
    assert np.abs(actual[300:] - optimum).max() < 1e-9


@pytest.mark.slow
def test_proximal_term_follows_learning_rate_schedule():
    """For ½‖x − b‖², a step is x ← (x − η (x − b) + η p x₀) / (1 + η p), with x₀ the model at the round's start."""
    case = quadratics("gossip", rounds=3, steps=2, prox=2.0, lr_schedule="inverse")
    actual, b = model_history(*run_quadratics(case)), local_optima(case)
    x, w = actual[0], mixing_matrix(case.schedule.at(0))
    for rate in (LR, LR / 2, LR / 3):
        round_start = x
        for _ in range(2):
            x = (x - rate * (x - b) + rate * 2 * round_start) / (1 + rate * 2)
        x = w @ x
    assert np.abs(actual[-1] - x).max() < 1e-12


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "optimizer"),
    [("gossip", "sgd:momentum=.6"), ("gossip", "sgd:momentum=.6,nesterov=true"), ("momentum-tracking:beta=.6", "sgd")],
)
def test_local_training_with_momentum_minimizes_the_fedprox_objective(algorithm, optimizer):
    """½‖x − b‖² + (μ / 2) ‖x − x₀‖² is smallest at (b + μ x₀) / (1 + μ)."""
    case = quadratics(algorithm, rounds=1, steps=100, prox=2.0, optimizer=optimizer)
    initial, final = model_history(*run_quadratics(case))
    expected = mixing_matrix(case.schedule.at(0)) @ (local_optima(case) + 2 * initial) / 3
    assert np.abs(final - expected).max() < 1e-9


@pytest.mark.slow
def test_proximal_term_with_an_adaptive_optimizer_gets_a_warning():
    run = p2pfl.simulate(data="quadratic", peers=2, rounds=1, prox=0.1, optimizer="adam")
    assert any("FedProx" in warning for warning in run.summary["warnings"])


@pytest.mark.exhaustive
def test_inverse_schedule_converges_at_theoretical_rate():
    """The mean of f(x̄) − f* over seeds decays as 1 / (round + after).

    Source: Bottou, Curtis and Nocedal, theorem 4.7.
    """
    rounds, after = 80, 2
    excess = mean_excess(rounds, 3000, lr=0.7, lr_schedule=f"inverse:after={after}")
    fitted_rounds = np.arange(rounds // 5, rounds)
    slope, _ = np.polyfit(np.log(fitted_rounds + after), np.log(excess[fitted_rounds]), 1, w=fitted_rounds**-0.5)
    assert slope == pytest.approx(-1, rel=0.1)


@pytest.mark.exhaustive
def test_inverse_sqrt_schedule_converges_at_theoretical_rate():
    """The error follows E‖x̄ − x*‖² ← (1 − η)² E‖x̄ − x*‖² + η² σ² / peers, which asymptotically decays as 1 / √round."""
    excess = mean_excess(120, 1000, lr=1.0, lr_schedule="inverse-sqrt")
    expected = [excess[0]]
    for rate in 1 / np.sqrt(np.arange(1, 10_000)):
        expected.append((1 - rate) ** 2 * expected[-1] + rate**2 * DIM / 2 / 2)
    assert excess == pytest.approx(np.array(expected[:120]), rel=0.1)
    late = np.arange(5_000, 10_000)  # early rounds decay faster, as round^-0.55 up to round 120
    slope, _ = np.polyfit(np.log(late), np.log(np.array(expected)[late]), 1)
    assert slope == pytest.approx(-0.5, rel=0.02)


def mean_excess(rounds, samples, **lr_settings):
    """Return f(x̄) − f* at the start of each round, averaged over 10 seeds, for two peers with unit gradient noise."""
    curves = []
    for seed in range(10):
        common = {"peers": 2, "steps": 1, "batch_size": 1, "workers": 1, "evaluate_every": rounds, "dtype": "float64"}
        data = f"quadratic:dim={DIM},groups=2,samples={samples}"
        case = resolve(build_run_recipe({**common, **lr_settings, "data": data, "rounds": rounds, "seed": seed}))
        _, recorder = run(case)
        assert case.objective is not None
        curves.append(
            case.objective.excess(np.stack([recorder.vectors[round].mean(0).numpy() for round in range(rounds)]))
        )
    return np.mean(curves, axis=0)


CUSTOM_SOURCE = """
import torch

def momentum(parameters, lr, beta: float = 0.9):
    return torch.optim.SGD(parameters, lr, momentum=beta)

def halved(round, rounds):
    return 0.5 ** round if rounds == 4 else 1.0

def zero(round):
    return 0.0
"""


@pytest.fixture
def custom_functions(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(CUSTOM_SOURCE, encoding="utf-8")
    monkeypatch.chdir(tmp_path)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("custom_functions")
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_custom_optimizer_and_schedule_match_built_ins_and_resume(engine, tmp_path):
    common = {"data": "digits", "peers": 3, "rounds": 4, "steps": 2, "engine": engine, "lr": 0.05, "batched": False}
    built_in = {"optimizer": "sgd:momentum=.8", "lr_schedule": "steps:every=1,factor=.5"}
    custom = {"optimizer": "mine.py:momentum:beta=.8", "lr_schedule": "mine.py:halved"}
    expected = p2pfl.simulate(**common, **built_in)
    actual = p2pfl.simulate(**common, **custom)
    assert max_difference(actual.vectors, expected.vectors) < 1e-6
    stop_checks = count(1)
    stopped = p2pfl.simulate(**common, **custom, out=tmp_path / "run", stopped=lambda: next(stop_checks) == 2)
    assert stopped.summary["rounds"] < 4
    assert torch.equal(p2pfl.simulate(out=tmp_path / "run", resume=True).vectors, actual.vectors)


@pytest.mark.slow
@pytest.mark.usefixtures("custom_functions")
def test_custom_function_with_invalid_return_value_is_rejected():
    with pytest.raises(RecipeError, match=naming("mine.py:zero", "float", "torch.optim.Optimizer")):
        p2pfl.simulate(data="digits", peers=2, rounds=1, optimizer="mine.py:zero")
    with pytest.raises(RecipeError, match=naming("mine.py:zero", "0.0", "round 0", "greater than 0")):
        p2pfl.simulate(data="digits", peers=2, rounds=1, lr_schedule="mine.py:zero")


@pytest.mark.slow
def test_torch_optimizer_can_be_selected_by_name():
    result = p2pfl.simulate(data="digits", peers=2, rounds=2, optimizer="torch.optim:RMSprop:momentum=.5", lr=0.001)
    assert result.summary["accuracy"]["mean"] > 0.3


def test_untrusted_optimizer_and_schedule_code_is_not_imported():
    with pytest.raises(RecipeError, match=naming("optimizer 'theirs.py:steps'", "by others")):
        make_optimizer("theirs.py:steps")
    with pytest.raises(RecipeError, match=r"Add --lr-schedule theirs\.py:rates"):
        make_lr_schedule("theirs.py:rates")
