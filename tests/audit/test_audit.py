"""Tests that the audit fails recipes that leak samples and passes those that do not."""

import json
from pathlib import Path

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

from p2pfl.audit.audit import Attack, TimeBudget, audit
from p2pfl.audit.report import Report
from p2pfl.budget.ledger import Ledger
from p2pfl.cli.app import app
from p2pfl.errors import DataError, RecipeError, UsageError
from p2pfl.learning.models.named import Builder
from p2pfl.privacy.release_chain import Release
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.simulation.setup.resolve import resolve
from p2pfl.storage.files.home import home
from tests.support.messages import mentions, naming

TIME_LIMIT_S = 600.0  # generous, so that results do not depend on the machine's load


def lenet() -> nn.Module:
    """Return the model of Zhu et al., 2019, for 28 × 28 digits. It is smooth, so its gradients can be inverted."""
    return nn.Sequential(
        nn.Conv2d(1, 12, 5, stride=2, padding=2),
        nn.Sigmoid(),
        nn.Conv2d(12, 12, 5, stride=2, padding=2),
        nn.Sigmoid(),
        nn.Conv2d(12, 12, 5, padding=2),
        nn.Sigmoid(),
        nn.Flatten(),
        nn.Linear(588, 10),
    )


def run_audit(*attacks: Attack, canaries: int = 1, model: str | Builder = "mlp", **settings: object) -> Report:
    problem = resolve(build_run_recipe({"peers": 5, "seed": 1, **settings}), model=model)
    return audit(problem, problem.examples(0), attacks=attacks, canaries=canaries, seconds=TIME_LIMIT_S)


@pytest.mark.exhaustive
class TestAttackStrength:
    def test_smooth_convolutional_network_reveals_sample(self) -> None:
        report = run_audit("dlg", model=lenet)
        assert report.canaries[0].alike["dlg"].psnr >= 30
        assert (report.verdict, report.correct_label_count) == ("fail", 1)

    def test_two_samples_are_reconstructed_from_sum_of_two_updates(self) -> None:
        report = run_audit("joint", canaries=2, model=lenet, seed=2)
        assert min(canary.alike["joint"].psnr for canary in report.canaries) >= 20
        assert all(canary.exposed == ("joint",) for canary in report.canaries)

    def test_dense_first_layer_reveals_samples_exactly(self) -> None:
        report = run_audit("first-layer", canaries=5)
        assert min(canary.alike["first-layer"].psnr for canary in report.canaries) >= 60
        assert report.verdict == "fail"

    @pytest.mark.parametrize(
        "protection",
        [{"noise": 0.1}, {"noise": 0.1, "dp_unit": "peer"}, {"secure": True, "topology": "complete"}],
        ids=["noise", "peer-level noise", "masks"],
    )
    def test_noise_and_secure_aggregation_stop_every_attack(self, protection: dict[str, object]) -> None:
        report = run_audit("first-layer", "dlg", "cosine", model="mlp:hidden=32", **protection)
        for canary in report.canaries:
            assert set(canary.alike) == {"first-layer", "dlg", "cosine"}
            assert max(similarity.psnr for similarity in canary.alike.values()) <= canary.floor.psnr
        assert report.verdict == "pass"

    def test_insufficient_noise_fails_audit(self) -> None:
        assert run_audit("first-layer", noise=0.003).verdict == "fail"


@pytest.mark.exhaustive
class TestAudit:
    def test_same_recipe_gives_same_results(self) -> None:
        first, second = (run_audit("dlg", data="digits", noise=0.05) for _ in range(2))
        assert first.canaries[0].alike == second.canaries[0].alike
        assert torch.equal(first.canaries[0].rebuilt["dlg"], second.canaries[0].rebuilt["dlg"])

    def test_memorized_samples_are_recognized_as_members(self) -> None:
        overfitting = {"samples": 60, "rounds": 30, "lr": 0.3, "data": "digits"}
        unprotected, private = (
            run_audit("first-layer", "membership", **overfitting, **protection).membership
            for protection in ({}, {"noise": 2.0})
        )
        assert unprotected is not None
        assert private is not None
        assert unprotected.auc > 0.6
        assert private.auc < unprotected.auc

    def test_invalid_audits_are_rejected_with_fix(self) -> None:
        with pytest.raises(RecipeError, match="Choose the topology complete"):
            run_audit("dlg", secure=True)
        with pytest.raises(DataError, match="no input samples"):
            run_audit("dlg", data="quadratic:dim=3")
        with pytest.raises(UsageError, match="2 or more"):
            run_audit("joint")
        with pytest.raises(UsageError, match="no result"):
            run_audit("first-layer", model="cnn")
        with pytest.raises(DataError, match="from 1 to"):
            run_audit("dlg", canaries=10**6)

    def test_time_budget_reports_when_it_is_exhausted(self) -> None:
        budget = TimeBudget(1000.0, 2)
        assert not budget.start_attack()()
        assert not budget.ran_out
        budget = TimeBudget(0.0, 1)
        assert budget.start_attack()()
        assert budget.ran_out


@pytest.mark.sampled(2)
class TestCommand:
    FAST = ("audit", "--data", "digits", "--model", "mlp:hidden=32", "--attacks", "first-layer", "--seed", "1")

    @pytest.mark.exhaustive
    def test_unprotected_recipe_fails_and_writes_image(self, tmp_path: Path) -> None:
        recipe = tmp_path / "recipe.toml"
        recipe.write_text("peers = 5\n")
        run = CliRunner().invoke(app, [*self.FAST, str(recipe), "--out", str(tmp_path / "out")])
        assert run.exit_code == 1
        assert mentions(run.stdout, "fail", "3 of 3")
        assert (tmp_path / "out" / "rebuilt.png").read_bytes().startswith(b"\x89PNG")

    @pytest.mark.slow
    def test_json_output_has_verdict_and_results(self) -> None:
        run = CliRunner().invoke(app, [*self.FAST, "--noise", "1", "--canaries", "2", "--json"])
        assert run.exit_code == 0
        result = json.loads(run.stdout)
        assert result["verdict"] == "pass"
        assert result["samples"] == 1438  # the full dataset, because --data names the user's local data
        assert result["privacy"]["noise"] == 1.0
        assert result["privacy"]["epsilon"] > 0
        assert 0.5 < result["privacy"]["guess_accuracy"] < 1
        assert result["ledger"] == {"epsilon": 0.0, "limit": 10.0, "delta": 1e-5}
        assert [set(canary["attacks"]) for canary in result["canaries"]] == [{"first-layer"}] * 2
        assert result["labels"]["chance"] == pytest.approx(0.1, abs=0.02)

    @pytest.mark.slow
    def test_output_shows_spent_privacy_budget(self) -> None:
        home().mkdir(parents=True)
        spent = Release(
            data="digits", peer="me", run="1", round=0, noise=1.0, rate=0.1, steps=10, unit="sample", delta=1e-5
        )
        Ledger().append(spent)
        result = json.loads(CliRunner().invoke(app, [*self.FAST, "--json"]).stdout)
        assert result["ledger"]["epsilon"] > 0.1
        assert result["privacy"] is None

    @pytest.mark.slow
    def test_table_rows_are_reconstructed_without_image(self, tmp_path: Path) -> None:
        table = Path(__file__).parents[2] / "examples" / "own_model" / "diabetes.csv"
        arguments = ["audit", "--data", str(table), "--target", "progression", "--attacks", "first-layer", "--json"]
        run = CliRunner().invoke(app, [*arguments, "--out", str(tmp_path)])
        result = json.loads(run.stdout)
        assert result["picture"] is None
        assert result["labels"] is None
        assert result["canaries"][0]["attacks"]["first-layer"]["psnr"] > 60
        assert result["canaries"][0]["floor"]["ssim"] is None

    @pytest.mark.slow
    def test_unknown_attack_error_lists_known_attacks(self) -> None:
        run = CliRunner().invoke(app, ["audit", "--attacks", "dlg,rack"])
        assert mentions(str(run.exception), "attack 'rack'", "first-layer, dlg")


def test_adaptive_optimizer_is_rejected() -> None:
    problem = resolve(build_run_recipe({"peers": 5, "data": "digits", "optimizer": "adam"}))
    with pytest.raises(RecipeError, match=naming("optimizer = adam", "audit")):
        audit(problem, problem.examples(0), attacks=("first-layer",), canaries=2, seconds=1)
