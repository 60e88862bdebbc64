"""Tests for privacy accounting, noise calibration, and the `privacy epsilon` and `privacy noise` commands."""

import builtins
import json
import math
import subprocess
import sys

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from typer.testing import CliRunner

from p2pfl.cli.app import app
from p2pfl.errors import MissingExtra, UsageError
from p2pfl.privacy import accounting
from p2pfl.privacy.accounting import Guarantee, Spend, calibrate_noise, compute_epsilon, delta_warning, training_spend
from tests.support.messages import mentions, naming

REFERENCE_EPSILONS = [
    ((1.1, 256, 60_000, 14_062), 1e-5, 2.597, 2.392),
    ((0.7, 256, 60_000, 2_340), 1e-5, 3.588, 2.918),
    ((1.0, 64, 6_000, 465), 1e-4, 1.375, 1.119),
    ((1.0, 1, 1, 10), 1e-5, 19.05, 17.87),
]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize(("training", "delta", "rdp", "prv"), REFERENCE_EPSILONS)
def test_epsilon_matches_reference_values(
    training: tuple[float, float, int, int], delta: float, rdp: float, prv: float
) -> None:
    spent = [training_spend(*training)]
    assert compute_epsilon(spent, delta) == pytest.approx(rdp, rel=0.005)
    assert compute_epsilon(spent, delta, "prv") == pytest.approx(prv, abs=0.015)


@pytest.mark.parametrize(
    "spends",
    [[Spend(4.0, 1.0, 4)], [Spend(4.0, 1.0, 2)] * 2, [Spend(4.0, 1.0, 1), Spend(8.0, 1.0, 12)]],
    ids=["steps", "equal spends", "different spends"],
)
def test_spends_add_up(spends: list[Spend]) -> None:
    """Gaussian releases equal one release with the sum of their 1 / noise², which is 1 / 4 in each case."""
    orders = np.linspace(1.1, 60, 5000)
    epsilons = orders / 8 + np.log1p(-1 / orders) - np.log(1e-5 * orders) / (orders - 1)  # Balle et al., theorem 21
    assert compute_epsilon(spends, 1e-5) == pytest.approx(epsilons.min(), rel=1e-3)


def test_sampled_epsilon_matches_reference_value() -> None:
    training, delta, rdp, _ = REFERENCE_EPSILONS[2]
    assert compute_epsilon([training_spend(*training)], delta) == pytest.approx(rdp, rel=0.005)


def test_calibrated_noise_just_fits_the_remaining_budget() -> None:
    spent = [Spend(4.0, 1.0, 1)]
    budget = compute_epsilon([Spend(2.0, 1.0, 1)], 1e-5)
    assert calibrate_noise(budget, 1e-5, 1.0, 12, spent=spent) == pytest.approx(8.0, abs=0.0011)  # 1/16 + 12/64 = 1/4


def test_prv_tightly_bounds_exact_gaussian_epsilon() -> None:
    """Ten releases with noise 1 equal one release with noise 1/sqrt(10). Source: Balle and Wang 2018, theorem 8."""
    from scipy.stats import norm

    def delta_of(epsilon: float, noise: float) -> float:
        offset = 1 / (2 * noise)
        return float(norm.cdf(offset - epsilon * noise) - math.exp(epsilon) * norm.cdf(-offset - epsilon * noise))

    prv_epsilon = compute_epsilon([Spend(1.0, 1.0, 10)], 1e-5, "prv")
    assert delta_of(prv_epsilon, 10**-0.5) <= 1e-5 < delta_of(prv_epsilon - 0.05, 10**-0.5)


@pytest.mark.exhaustive
def test_calibrated_noise_is_minimal_and_matches_reference() -> None:
    rate, steps = 64 / 6000, 465
    noises = [calibrate_noise(epsilon, 1e-5, rate, steps) for epsilon in (1, 2, 4, 8)]
    assert noises == pytest.approx([1.279, 0.939, 0.729, 0.578], rel=0.005)
    assert all(actual <= reference for actual, reference in zip(noises, [1.279, 0.939, 0.729, 0.578], strict=True))
    for epsilon, noise in zip((1, 2, 4, 8), noises, strict=True):
        assert compute_epsilon([Spend(noise, rate, steps)], 1e-5) <= epsilon
        assert compute_epsilon([Spend(noise - 0.001, rate, steps)], 1e-5) > epsilon


@pytest.mark.exhaustive
def test_earlier_spends_reduce_remaining_budget() -> None:
    before = [Spend(1.0, 0.01, 500)]
    noise = calibrate_noise(2.0, 1e-5, 0.01, 500, spent=before)
    assert noise > calibrate_noise(2.0, 1e-5, 0.01, 500)
    assert compute_epsilon([*before, Spend(noise, 0.01, 500)], 1e-5) <= 2.0
    with pytest.raises(UsageError, match="no noise multiplier is large enough"):
        calibrate_noise(compute_epsilon(before, 1e-5) - 0.01, 1e-5, 0.01, 500, spent=before)


@pytest.mark.exhaustive
@given(st.floats(0.5, 5), st.floats(0.001, 1), st.integers(1, 500), st.integers(1, 500))
@settings(max_examples=15, deadline=None)
def test_spends_compose_and_epsilon_is_monotonic(noise: float, rate: float, steps: int, more_steps: int) -> None:
    both = compute_epsilon([Spend(noise, rate, steps), Spend(noise, rate, more_steps)], 1e-5)
    assert both == compute_epsilon([Spend(noise, rate, steps + more_steps)], 1e-5)
    assert both >= compute_epsilon([Spend(noise, rate, steps)], 1e-5)
    assert compute_epsilon([Spend(noise * 1.5, rate, steps)], 1e-5) <= compute_epsilon(
        [Spend(noise, rate, steps)], 1e-5
    )
    assert compute_epsilon([], 1e-5) == 0


@pytest.mark.parametrize(
    ("call", "facts"),
    [
        (lambda: training_spend(0.0, 1, 10, 1), ("noise multiplier", "greater than 0")),
        (lambda: training_spend(math.nan, 1, 10, 1), ("noise multiplier", "greater than 0")),
        (lambda: training_spend(1.0, 11, 10, 1), ("batch size",)),
        (lambda: training_spend(1.0, 0, 10, 1), ("batch size",)),
        (lambda: training_spend(1.0, 1, 10, 0), ("at least 1",)),
        (lambda: compute_epsilon([Spend(1.0, 1.0, 1)], 1.0), ("between 0 and 1", "far below")),
        (lambda: calibrate_noise(0.0, 1e-5, 0.1, 10), ("greater than 0", "1", "strong")),
        (lambda: calibrate_noise(-1.0, 1e-5, 0.1, 10), ("greater than 0", "1", "strong")),
    ],
)
def test_invalid_arguments_are_rejected_with_fix(call: object, facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError, match=naming(*facts)):
        call()  # type: ignore[operator]


def test_delta_that_allows_publishing_one_sample_warns() -> None:
    assert delta_warning(1e-5, 1000) == ""
    assert mentions(delta_warning(1e-3, 1000), "1000", "1e-04")


def test_guarantee_string_contains_all_assumptions() -> None:
    text = str(Guarantee(2.5, 1e-5, "sample", "rdp", (Spend(1.1, 0.0043, 100),)))
    for part in (
        "epsilon 2.500",
        "delta 1e-05",
        "each sample",
        "add or remove one",
        "Poisson",
        "RDP",
        "noise multiplier 1.1",
    ):
        assert part in text


def test_missing_opacus_error_names_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    real_import = builtins.__import__

    def import_without_opacus(name: str, *args: object) -> object:
        if name.startswith("opacus"):
            raise ImportError(name)
        return real_import(name, *args)  # type: ignore[arg-type]

    accounting._cached_epsilon.cache_clear()
    accounting._load_rdp_module.cache_clear()
    monkeypatch.setitem(sys.modules, "opacus", None)
    monkeypatch.setattr(builtins, "__import__", import_without_opacus)
    for accountant in ("rdp", "prv"):
        with pytest.raises(MissingExtra, match=r'pip install "\.\[privacy\]"'):
            compute_epsilon([Spend(1.0, 0.01, 10)], 1e-5, accountant)  # type: ignore[arg-type]


@pytest.mark.exhaustive
def test_computing_epsilon_does_not_import_torch() -> None:
    program = (
        "import sys; from p2pfl.privacy.accounting import Spend, compute_epsilon; "
        "print(round(compute_epsilon([Spend(1.0, 0.1, 10)], 1e-5), 1), 'torch' in sys.modules)"
    )
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (process.stdout, process.stderr) == ("3.4 False\n", "")


class TestCommands:
    TRAINING_OPTIONS = ("--batch-size", "64", "--samples", "6000", "--steps", "465")

    def test_epsilon_prints_json_and_text(self) -> None:
        arguments = ["privacy", "epsilon", "--noise", "1", *self.TRAINING_OPTIONS, "--delta", "1e-4"]
        output = json.loads(CliRunner().invoke(app, [*arguments, "--json"]).stdout)
        assert output["epsilon"] == pytest.approx(1.375, rel=0.005)
        assert {key: output[key] for key in ("delta", "unit", "sampling", "accountant", "steps", "warning")} == {
            "delta": 1e-4, "unit": "sample", "sampling": "Poisson", "accountant": "rdp", "steps": 465, "warning": "",
        }  # fmt: skip
        text = CliRunner().invoke(app, arguments).stdout
        assert mentions(text, "epsilon 1.375", "each sample", "add or remove one", "delta 0.0001", "Poisson", "RDP")

    @pytest.mark.slow
    def test_noise_prints_json(self) -> None:
        arguments = ["privacy", "noise", "--epsilon", "2", *self.TRAINING_OPTIONS, "--delta", "1e-5", "--json"]
        output = json.loads(CliRunner().invoke(app, arguments).stdout)
        assert output["noise"] == pytest.approx(0.939, rel=0.005)
        assert output["epsilon"] <= 2

    def test_large_delta_warns_on_stderr_and_in_json(self) -> None:
        arguments = ["privacy", "epsilon", "--noise", "1", *self.TRAINING_OPTIONS, "--delta", "0.001", "--json"]
        result = CliRunner().invoke(app, arguments)
        assert "warning: delta 0.001" in result.stderr
        assert "6000" in json.loads(result.stdout)["warning"]
