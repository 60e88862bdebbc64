"""Tests for fitting convergence rates and comparing them with theory on strongly convex objectives."""

import re
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

import p2pfl
from p2pfl.analysis import rates
from p2pfl.analysis.measures import curves

COMMON_SETTINGS = {"peers": 8, "topology": "torus", "steps": 1, "dtype": "float64", "engine": "matrix", "workers": 1}


def test_geometric_decay_is_fitted_as_linear_convergence():
    assert str(rates.fit_rate(pd.Series(0.5 ** np.arange(40)))) == "factor 0.5 per round"


def test_power_law_decay_is_fitted_with_its_exponent():
    rate = rates.fit_rate(pd.Series(3 / np.arange(1, 1001) ** 0.5))
    assert (rate.law, rate.first, rate.last) == ("power", 250, 1000)
    assert rate.value == pytest.approx(-0.5)


def test_plateau_is_fitted_as_rate_and_floor():
    rate = rates.fit_rate(pd.Series(0.8 ** np.arange(100) + 1e-3))
    assert (rate.law, rate.floor) == ("linear", pytest.approx(1e-3, rel=0.1))
    assert rate.value == pytest.approx(0.8, abs=0.01)
    assert str(rate).endswith("then levels off at 0.001")


def test_slow_decay_after_fast_decay_is_not_floor():
    rounds = np.arange(100)
    assert str(rates.fit_rate(pd.Series(100 * 0.5**rounds + 0.998**rounds))) == "factor 0.998 per round"


def test_floor_is_estimated_before_it_is_reached():
    rate = rates.fit_rate(pd.Series(0.9 ** np.arange(100) + 1e-3), "linear")
    assert (rate.value, rate.floor) == (pytest.approx(0.9, abs=1e-3), pytest.approx(1e-3, rel=0.01))


def test_metric_that_increases_again_has_no_rate():
    rounds = np.arange(100)
    assert rates.fit_rate(pd.Series(0.9**rounds + 1e-3 * 1.1**rounds)) is None


@pytest.mark.parametrize(("law", "decay"), [("power", lambda t: t**-0.5), ("linear", lambda t: 0.99**t)])
def test_linear_and_power_laws_are_distinguished_despite_noise(law, decay):
    rounds = np.arange(1, 1001)
    noise = np.exp(0.1 * np.random.default_rng(1).normal(size=(20, 1000)))
    assert [rates.fit_rate(pd.Series(decay(rounds) * run_noise)).law for run_noise in noise] == [law] * 20


def test_expected_power_law_is_fitted_despite_noise():
    rounds = np.arange(1, 401)
    noisy = pd.Series(rounds**-0.5 * np.exp(np.random.default_rng(3).normal(size=400)))
    assert rates.fit_rate(noisy, "power").value == pytest.approx(-0.5, abs=0.2)


@pytest.mark.parametrize("values", [[1.0] * 50, [np.nan] * 50, [1.0, 0.5, 0.2]])
def test_constant_or_barely_measured_metric_has_no_rate(values: list[float]):
    assert rates.fit_rate(pd.Series(values)) is None


@pytest.mark.exhaustive
def test_exact_gradient_rate_matches_smallest_curvature():
    run = p2pfl.simulate(data="quadratic:condition=5,noise=0", lr=0.5, rounds=60, **COMMON_SETTINGS)
    measured, predicted = rates.convergence_rate(run)
    assert predicted == pytest.approx((1 - 0.5 / 5) ** 2)
    assert measured.value == pytest.approx(predicted, abs=0.005)


@pytest.mark.exhaustive
def test_logistic_regression_rate_matches_weight_decay():
    settings = COMMON_SETTINGS | {"peers": 4, "topology": "complete", "batch_size": 2000}
    run = p2pfl.simulate(
        data="digits",
        model="logistic",
        optimizer="sgd:weight_decay=.3",
        lr=0.3,
        rounds=80,
        evaluate_every=4,
        **settings,
    )
    measured, predicted = rates.convergence_rate(run)
    assert predicted == pytest.approx((1 - 0.3 * 0.3) ** 2)
    assert measured.value == pytest.approx(predicted, abs=0.005)


@pytest.mark.exhaustive
def test_logistic_regression_without_weight_decay_has_no_prediction():
    run = p2pfl.simulate(
        data="heart", model="logistic", lr=0.3, rounds=30, **COMMON_SETTINGS | {"batch_size": 2000, "peers": 4}
    )
    assert run.summary["curvature"][0] == 0
    _, predicted = rates.convergence_rate(run)
    assert predicted is None


@pytest.mark.exhaustive
def test_excess_loss_from_noise_decays_with_learning_rate():
    settings = {"data": "quadratic:dim=2000", "lr_schedule": "inverse-sqrt", "lr": 0.5, "batch_size": 1}
    measured, predicted = rates.convergence_rate(p2pfl.simulate(rounds=180, **settings, **COMMON_SETTINGS))
    assert (measured.law, predicted) == ("power", pytest.approx(-0.5, abs=0.01))
    assert measured.value == pytest.approx(predicted, abs=0.05)


@pytest.mark.exhaustive
def test_exact_gradients_converge_faster_than_learning_rate_decays():
    settings = {"data": "quadratic:noise=0", "lr_schedule": "inverse-sqrt", "lr": 0.5, "topology": "complete"}
    measured, predicted = rates.convergence_rate(p2pfl.simulate(rounds=60, **COMMON_SETTINGS | settings))
    assert measured.value == pytest.approx(predicted, rel=0.01)
    assert measured.value < (0.9 if measured.law == "linear" else -4)


@pytest.mark.exhaustive
def test_rate_with_fast_lr_decay_is_limited_by_smallest_curvature():
    # lr · after / condition = 1/8 < 1/2, so the initial error, which decays as rounds^(−2/8), dominates the noise,
    # which decays as 1 / rounds.
    settings = {"data": "quadratic:condition=20,dim=50", "lr_schedule": "inverse:after=5", "lr": 0.5, "batch_size": 1}
    _, predicted = rates.convergence_rate(p2pfl.simulate(rounds=100, **COMMON_SETTINGS | settings))
    assert predicted == pytest.approx(-0.25, abs=0.03)  # exact only asymptotically


@pytest.mark.slow
def test_periodic_topology_contraction_is_bounded_per_round():
    run = p2pfl.simulate(
        data="quadratic:dim=50",
        lr=0.2,
        batch_size=1,
        rounds=30,
        **COMMON_SETTINGS | {"topology": "one-peer-exponential"},
    )
    contraction = rates.compare_with_theory(run, curves(run)).set_index("figure").loc["Ξ², part that a mix leaves"]
    assert (
        0.2 < contraction["measured"] < contraction["theory"] <= 1
    )  # although three such rounds together reach exact consensus


@pytest.mark.exhaustive
def test_steady_state_prediction_includes_overlap_drift():
    settings = {"data": "quadratic:dim=100,heterogeneity=0", "lr": 0.1, "batch_size": 1, "overlap": True}
    run = p2pfl.simulate(rounds=60, **COMMON_SETTINGS | settings)
    steady_state = rates.compare_with_theory(run, curves(run)).set_index("figure").loc["Ξ², where it settles"]
    assert steady_state["measured"] == pytest.approx(steady_state["theory"], rel=0.1)


def test_contraction_ignores_rounds_within_rounding_error():
    rounds = {"distance_before_mixing": [4.0, 1e-31], "consensus_distance": [1.0, 1e-31]}
    table = pd.DataFrame(rounds).assign(relative_distance=lambda row: np.sqrt(row["consensus_distance"]) / 3)
    run = SimpleNamespace(rounds=table, recipe=SimpleNamespace(dtype="float64"))
    assert rates.contraction(run) == 0.25


@pytest.mark.exhaustive
def test_theory_table_compares_measured_and_predicted_values(tmp_path):
    run = p2pfl.simulate(
        data="quadratic:condition=5,noise=0", lr=0.5, rounds=30, out=tmp_path / "run", **COMMON_SETTINGS
    )
    table = rates.compare_with_theory(run, curves(run)).set_index("figure")
    assert table.loc["f(x̄) − f*, factor of a round", "theory"] == pytest.approx(0.81)
    contraction = table.loc["Ξ², part that a mix leaves"]
    assert table.loc["", "theory"] < contraction["measured"] < contraction["theory"] == pytest.approx((1 - 0.5) ** 2)
    stored = p2pfl.load_run(tmp_path / "run")
    assert np.allclose(rates.compare_with_theory(stored, curves(stored))["theory"], table["theory"], rtol=1e-4)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("setting", ["algorithm", "lr_schedule"])
def test_run_with_untrusted_code_is_measured_without_prediction(tmp_path, setting):
    p2pfl.simulate(data="quadratic:condition=5,noise=0", lr=0.5, rounds=30, out=tmp_path / "run", **COMMON_SETTINGS)
    recipe = tmp_path / "run" / "recipe.toml"
    text = re.sub(rf'(?m)^{setting} = ".*?"', f'{setting} = "theirs.py:f"', recipe.read_text(encoding="utf-8"))
    recipe.write_text(text)
    measured, theory = rates.convergence_rate(p2pfl.load_run(tmp_path / "run"))
    assert "theirs.py:f" in text
    assert (measured.first > 0, theory) == (True, None)


@pytest.mark.slow
def test_complete_topology_contracts_distance_to_zero():
    run = p2pfl.simulate(data="quadratic", rounds=3, **{**COMMON_SETTINGS, "topology": "complete"})
    assert rates.contraction(run) < 1e-25


@pytest.mark.slow
def test_other_algorithms_and_datasets_have_no_prediction():
    rate = rates.Rate("linear", 0.9, 1, 10)
    tracking = p2pfl.simulate(data="quadratic", rounds=2, algorithm="gradient-tracking", **COMMON_SETTINGS)
    digits = p2pfl.simulate(model="logistic", rounds=1, samples=20, test_samples=10, **COMMON_SETTINGS)
    assert rates.predicted_rate(tracking, rate) is None
    assert rates.predicted_rate(digits, rate) is None
    assert rates.convergence_rate(digits) is None
    assert rates.contraction(tracking) is None
    assert rates.compare_with_theory(tracking, curves(tracking))["measured"].isna().any()
