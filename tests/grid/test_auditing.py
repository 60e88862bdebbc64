"""Tests that the audit of a request attacks exactly the updates that the owner's loop and release gate would send."""

import json
from pathlib import Path

import pytest
from safetensors.torch import load
from typer.testing import CliRunner, Result

from p2pfl.audit.audit import audit
from p2pfl.audit.report import Report
from p2pfl.cli.app import app
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from p2pfl.grid.catalog.published_datasets import PublishedDataset, get_published_dataset
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.training.auditing import build_audit_problem
from p2pfl.types import Setting
from tests.support.audit_requests import ROUNDS, make_training_request
from tests.support.messages import line_mentions, mentions


@pytest.fixture(autouse=True)
def scans(home: Path, policy_file: Path) -> PublishedDataset:
    return publish_dataset("scans", make_dataset_source("digits"), policy=str(policy_file))


@pytest.fixture
def policy_file(tmp_path: Path) -> Path:
    """A policy file that leaves every decision to the owner."""
    file = tmp_path / "rules.toml"
    file.write_text('recipes = ["train"]\nnoise = false\n')
    return file


def audit_request(request: TrainingRequest) -> Report:
    weights = load(RequestQueue().weights_path(request.id).read_bytes())
    problem, loop = build_audit_problem(request, weights, get_published_dataset(request.dataset).load_data())
    return audit(problem, problem.data.train, loop=loop, attacks=["first-layer"], canaries=3)


def run_audit(*arguments: str) -> Result:
    return CliRunner().invoke(app, ["audit", "--attacks", "first-layer", *arguments])


@pytest.mark.sampled(1)
class TestUpdates:
    @pytest.mark.exhaustive
    def test_sample_is_exposed_by_all_updates_but_not_by_one(self) -> None:
        assert audit_request(make_training_request(rounds=1)).verdict == "pass"
        assert all(canary.exposed for canary in audit_request(make_training_request()).canaries)

    @pytest.mark.exhaustive
    def test_momentum_and_weight_decay_give_no_protection(self) -> None:
        plain, decaying = (
            audit_request(make_training_request(f"sgd:momentum=0.9{option}")) for option in ("", ",weight_decay=0.9")
        )
        assert [canary.alike for canary in plain.canaries] == [canary.alike for canary in decaying.canaries]
        assert min(canary.alike["first-layer"].psnr for canary in plain.canaries) > 20

    @pytest.mark.exhaustive
    def test_single_adam_update_fails_audit(self, policy_file: Path) -> None:
        publish_dataset("images", make_dataset_source("mnist10k", part=(1, 50)), policy=str(policy_file))
        plain, adaptive = (
            audit_request(make_training_request(name, "images", lr=0.001, rounds=1)) for name in ("sgd", "adam")
        )
        assert (plain.verdict, adaptive.verdict) == ("pass", "fail")

    @pytest.mark.system
    @pytest.mark.parametrize(
        "protection", [{"epsilon": 8.0}, {"secure": True, "topology": "complete"}], ids=["noise", "masks"]
    )
    def test_noise_and_secure_aggregation_prevent_reconstruction(self, protection: dict[str, Setting]) -> None:
        for canary in audit_request(make_training_request(**protection)).canaries:
            assert canary.alike["first-layer"].psnr <= canary.floor.psnr


@pytest.mark.exhaustive
class TestCommand:
    def test_report_shows_reconstructions_and_next_command(self, tmp_path: Path) -> None:
        id = make_training_request().id
        result = run_audit(id[:6], "--out", str(tmp_path / "out"))
        assert result.exit_code == 1
        assert line_mentions(result.stdout, "on reader", "1438 samples of scans")
        assert line_mentions(result.stdout, f"{ROUNDS} times", "batch of size 1")
        assert line_mentions(result.stdout, "update", "one sample", "contains")
        assert line_mentions(result.stdout, "fail", "reconstruct", "3 of 3")
        assert line_mentions(result.stdout, f"p2pfl requests deny {id[:8]}", "--reason", "epsilon", "secure")
        assert (tmp_path / "out" / "rebuilt.png").read_bytes().startswith(b"\x89PNG")

    def test_request_with_noise_passes_audit_in_json_output(self) -> None:
        request = make_training_request(noise=1.0)
        result = run_audit(request.id, "--json")
        assert result.exit_code == 0
        report = json.loads(result.stdout)
        assert (report["verdict"], report["data"], report["privacy"]["noise"]) == ("pass", "scans", 1.0)
        assert (report["request"]["id"], report["request"]["state"]) == (request.id, "waiting")
        assert report["privacy"]["epsilon"] == pytest.approx(request.epsilon)

    def test_unknown_request_recipe_flag_and_deleted_weights_are_errors(self) -> None:
        id = make_training_request().id
        assert mentions(run_audit("0000").exception, "no recipe file", "no request", "0000")
        assert mentions(run_audit(id, "--lr", "1").exception, "--lr", "recipes")
        RequestQueue().deny(id, "no consent")
        assert mentions(run_audit(id).exception, "weights", "deleted")
