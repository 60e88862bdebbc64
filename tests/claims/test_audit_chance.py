"""Tests the chance levels and the bound that `p2pfl audit` prints."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.stats import norm

from p2pfl.audit.attacks.membership import membership_inference_attack
from p2pfl.audit.audit import audit
from p2pfl.audit.findings import summarize_audit
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.simulation.setup.resolve import resolve
from tests.support.claims import assert_valid_test
from tests.support.commands import run_command


@pytest.fixture
def table(tmp_path):
    values, file = np.random.default_rng(0).normal(size=(2000, 3)), tmp_path / "narrow.csv"
    file.write_text("a,b,ill\n" + "".join(f"{a},{b},{'yes' if c > 0 else 'no'}\n" for a, b, c in values))
    return str(file)


@pytest.mark.slow
@pytest.mark.parametrize("held_out", [30, 100, 1000])
def test_membership_attack_without_leak_scores_its_chance_level(held_out):
    generator = torch.Generator().manual_seed(0)
    losses = torch.rand(500, 200 + held_out, generator=generator)
    scores = [membership_inference_attack(each[:200], each[200:]) for each in losses]
    assert np.mean([each.auc for each in scores]) == pytest.approx(0.5, abs=0.01)
    assert np.mean([each.tpr for each in scores]) == pytest.approx(scores[0].fpr, rel=0.15)


def claims_of_audits(table, noise, canaries, audits):
    """Return whether each audit claims a reconstruction. Each draws its three samples from one large audit."""
    settings = {"data": table, "target": "ill", "model": "logistic", "peers": 2, "noise": noise, "rounds": 1}
    problem, rng = resolve(build_run_recipe(settings)), np.random.default_rng(0)
    report = audit(problem, problem.examples(0), canaries=canaries, attacks=("first-layer",))
    draws = (tuple(report.canaries[i] for i in rng.choice(canaries, 3, replace=False)) for _ in range(audits))
    return ["a neighbor can" in summarize_audit(replace(report, canaries=draw)) for draw in draws]


@pytest.mark.exhaustive
def test_pure_noise_is_rarely_called_a_reconstruction(table):
    assert_valid_test([not claim for claim in claims_of_audits(table, 1000.0, 600, 1000)])
    assert all(claims_of_audits(table, 0.001, 10, 20))


@pytest.mark.exhaustive
def test_bound_covers_a_row_that_reverses_the_update_of_a_peer(table, tmp_path, monkeypatch, capsys):
    recipe = tmp_path / "recipe.toml"
    recipe.write_text('model = "logistic"\nrounds = 1\nnoise = 2.0\ndp_unit = "peer"\n')
    arguments = "audit", recipe, "--data", table, "--target", "ill", "--attacks", "first-layer", "--json"
    _, out, err = run_command(monkeypatch, capsys, *arguments)
    assert out, err
    privacy = json.loads(out)["privacy"]
    assert privacy["guess_accuracy"] == pytest.approx(norm.cdf(1 / 2.0), abs=1e-3)  # tell N(1, 2²) from N(−1, 2²)
