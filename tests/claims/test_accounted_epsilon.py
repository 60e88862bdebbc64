"""Tests each accounted epsilon by its definition: the hockey-stick divergence of the releases is at most delta."""

import json
import re

import numpy as np
import pytest
from scipy.stats import norm

from p2pfl.budget.account import Account
from p2pfl.budget.ledger import Ledger, Limit, set_limit
from p2pfl.desk.requests.risk import explain_membership_risk, format_number
from p2pfl.errors import BudgetError
from p2pfl.grid.policy.explanations import explain_epsilon
from p2pfl.privacy.accounting import Spend, calibrate_noise, compute_epsilon
from p2pfl.privacy.differential import PrivacySettings, plan_privacy
from p2pfl.privacy.leakage import pairwise_epsilon
from tests.support.commands import run_command
from tests.support.messages import mentions

DELTA = 1e-5


def divergence(epsilon, *releases):
    """Return the largest P(S) − e^epsilon Q(S) for adding or removing a row, given (noise, rate, steps) tuples.

    The privacy loss of a step is tabulated from the two densities, and the steps are composed by convolution.
    """
    size, width, deltas = 1 << 16, 1e-3, []
    for direction in (1, -1):
        spectrum = 1
        for noise, rate, steps in releases:
            outputs = np.linspace(-8 * noise, 1 + 8 * noise, 20_000)
            absent = norm.pdf(outputs, 0, noise)
            first, second = ((1 - rate) * absent + rate * norm.pdf(outputs, 1, noise), absent)[::direction]
            cell, part = np.divmod(np.log(first / second) / width, 1)
            cells, masses = np.r_[cell, cell + 1].astype(int) % size, np.r_[first * (1 - part), first * part]
            spectrum = spectrum * np.fft.rfft(np.bincount(cells, masses / first.sum(), size)) ** steps
        losses = np.fft.fftfreq(size) * size * width
        deltas.append(np.fft.irfft(spectrum) @ np.maximum(0, 1 - np.exp(epsilon - losses)))
    return max(deltas)


def assert_valid_and_useful(epsilon, *releases):
    assert divergence(epsilon, *releases) <= DELTA < divergence(0.6 * epsilon, *releases)


def test_leakage_epsilon_is_exact_for_a_sum_of_four_noisy_values():
    assert divergence(pairwise_epsilon(1 / 4, 1.0, DELTA), (2.0, 1, 1)) == pytest.approx(DELTA, rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("accountant", ["rdp", pytest.param("prv", marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize(
    ("question", "batch", "steps"),
    [
        ("epsilon --noise 1", 1000, 1),
        ("epsilon --noise 0.7", 300, 3),
        ("epsilon --noise 1.1", 20, 500),
        ("noise --epsilon 1", 100, 20),
    ],
)
def test_printed_epsilon_holds(question, batch, steps, accountant, monkeypatch, capsys):
    command = f"privacy {question} --batch-size {batch} --samples 1000 --steps {steps} --accountant {accountant}"
    out = run_command(monkeypatch, capsys, *command.split())[1]
    epsilon, noise = map(float, re.search(r"epsilon (\S+), noise multiplier (\S+)", out).groups())
    assert_valid_and_useful(epsilon, (noise, batch / 1000, steps))
    assert epsilon <= 1 or question.startswith("epsilon")


def open_account(run, noise, unit="sample", batch=100):
    plan = plan_privacy(PrivacySettings(0, DELTA, 1, noise, unit), samples=1000, batch_size=batch, steps=10, rounds=3)
    return Account(Ledger(), "patients", "me", run, plan)


@pytest.mark.slow
def test_ledger_composes_runs_units_and_repeated_rounds(monkeypatch, capsys):
    for account in (open_account("a", 1.5), open_account("b", 2.0, batch=200), open_account("c", 5.0, "peer")):
        for round in (0, 1, 1):
            account.record(round, 10, ["you"])
    (budget,) = json.loads(run_command(monkeypatch, capsys, "privacy", "ledger", "--json")[1])["data"]
    # One row can reverse a peer's clipped update, which moves it by two norms.
    assert_valid_and_useful(budget["epsilon"], (1.5, 0.1, 30), (2.0, 0.2, 30), (5.0 / 2, 1, 3))


@pytest.mark.slow
def test_everything_that_a_limit_admits_stays_within_it():
    set_limit("patients", Limit(2.0))
    with pytest.raises(BudgetError):
        [open_account(str(run), 2.0).record(0, 10, ["you"]) for run in range(20)]
    assert_valid_and_useful(2.0, (2.0, 0.1, 10 * len(Ledger().releases)))


@pytest.mark.slow
@pytest.mark.parametrize(("epsilon", "rate", "steps"), [(0.14, 1, 1), (8, 1, 5), (4, 0.05, 400)])
def test_risk_in_plain_words_bounds_the_best_attack_on_one_row(epsilon, rate, steps):
    release = calibrate_noise(epsilon, DELTA, rate, steps), rate, steps
    best, spends = 50 * (1 + divergence(0, release)), [Spend(*release)]
    for text, noun in (
        (explain_epsilon(epsilon), "rows"),
        (explain_epsilon(epsilon, DELTA, spends), "rows"),
        (explain_membership_risk(spends, "Ann", "row"), "rows"),
        (explain_membership_risk(spends, "Ann", "picture"), "pictures"),
    ):
        assert best <= int(re.search(r"at most (\d+) of 100", text)[1]) <= best + 4
        assert mentions(text, f"several {noun}")
    assert divergence(float(format_number(compute_epsilon(spends, DELTA))), release) <= DELTA
