"""Tests for a data owner's commands: `p2pfl policy`, `p2pfl requests` and `p2pfl log`."""

import json
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from p2pfl.budget.ledger import Ledger
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.grid.policy.approval import ApprovedRun
from p2pfl.grid.policy.checks import LoopSettings
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.grid.training.training_records import TrainingRecord
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.privacy.release_chain import Release
from tests.support.commands import run_command
from tests.support.messages import line_mentions, mentions
from tests.support.proposals import (
    NO_NOISE_POLICY,
    OTHER,
    SCIENTIST,
    WEIGHTS,
    make_gate,
    proposal,
    publish_scans,
    request,
)

Run = Callable[..., tuple[int, str, str]]
MANUAL_APPROVAL_POLICY = 'recipes = ["train"]\nnoise = false\n'


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `p2pfl` in-process and returns (status, stdout, stderr)."""

    def run(*arguments: str) -> tuple[int, str, str]:
        return run_command(monkeypatch, capsys, *arguments)

    return run


def queue_request(policy: str = MANUAL_APPROVAL_POLICY, nonce: int = 0, data: str = "scans", **settings: Any) -> str:
    training_request = request(
        policy, proposal(nonce, **settings), data=data, now=datetime.now(UTC), proposer_name="alice"
    )
    return RequestQueue().put(training_request, WEIGHTS).id


def test_policy_can_be_created_explained_and_tested(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "scans.toml"
    assert run("policy", "new", str(file), "--like", "train-clip")[0] == 0
    assert run("policy", "new", str(file))[0] == 2  # the file already exists
    status, out, _ = run("policy", "explain", str(file), "--json")
    explanation = json.loads(out)
    assert (status, explanation["rules"]["noise"]) == (0, False)
    assert any("no privacy guarantee" in sentence for sentence in explanation["sentences"])

    id = queue_request()
    for policy, verdict in ((str(file), "queued"), ("train-dp", "denied")):
        assert json.loads(run("policy", "test", policy, id[:6], "--json")[1])["verdict"] == verdict
    assert "would be denied" in run("policy", "test", "locked", id[:6])[1]
    assert RequestQueue().get(id).approval is None


def test_policy_explain_lists_presets_with_permissions(run: Run) -> None:
    out = run("policy", "explain")[1]
    assert mentions(out.splitlines()[0], "research", "recommended")
    assert mentions(out.splitlines()[1], "may train")
    presets = json.loads(run("policy", "explain", "--json")[1])["policies"]
    assert [preset["name"] for preset in presets] == [
        "research",
        "train-dp",
        "train-ask",
        "statistics",
        "fits",
        "train-clip",
        "locked",
    ]
    assert all(sentence in run("policy", "explain", "locked")[1] for sentence in presets[-1]["sentences"])


def test_request_can_be_listed_shown_approved_and_revoked(run: Run, tmp_path: Path) -> None:
    status, out, err = run("requests")
    assert (status, out.count("\n"), err) == (0, 1, "")
    assert mentions(out, "no requests")
    id = queue_request(data=publish_scans(tmp_path))
    out = run("requests")[1]
    assert [
        word for word in (id[:8], "waiting", "alice", "scans", "to read forms", "no noise") if word not in out
    ] == []
    out = run("requests", "show", id[:4])[1]
    assert "linear ×2, relu ×1" in out
    assert "0.weight 10×784" in out
    assert "7,850 parameters" in out
    assert f"p2pfl audit {id[:8]}" in out
    assert "p2pfl requests approve" in out

    assert run("requests", "approve", id[:4], "--releases", "7", "--expires", "2999-12-31")[0] == 0
    details = json.loads(run("requests", "show", id, "--json")[1])
    assert (details["state"], details["approval"]["releases"]) == ("approved", 7)
    assert details["approval"]["expires"].startswith("29")
    assert run("requests", "revoke", id[:4])[0] == 0
    assert mentions(run("requests")[1], "no requests", "1 hidden", "--all")
    assert json.loads(run("requests", "--all", "--json")[1])["requests"][0]["state"] == "revoked"


def test_request_result_is_compared_with_local_baseline(run: Run) -> None:
    id = queue_request(NO_NOISE_POLICY)
    assert json.loads(run("requests", "show", id, "--json")[1])["training"] is None
    metrics = {"accuracy": 0.912, "loss": 0.31}
    TrainingRecord(
        request=id, state="running", round=2, rounds=3, members=("ann", "ben"), metrics=metrics, tested=240
    ).save()
    out = run("requests", "show", id)[1]
    assert line_mentions(out, "2 of 3", "ann, ben", "running")
    assert line_mentions(out, "91.2 % trained together", "not yet measured", "240")
    alone = {"accuracy": 0.834, "loss": 0.5}
    TrainingRecord(request=id, state="done", round=3, rounds=3, metrics=metrics, alone=alone, tested=240).save()
    out = run("requests", "show", id)[1]
    assert "91.2 % trained together, 83.4 % alone" in out
    assert "0.31 trained together, 0.5 alone" in out
    assert line_mentions(out, "unbounded", "differential privacy")


def test_request_epsilon_counts_only_its_own_run(run: Run) -> None:
    id = queue_request(NO_NOISE_POLICY, noise=1.0)
    TrainingRecord(request=id, state="done", round=1, rounds=3).save()
    assert json.loads(run("requests", "show", id, "--json")[1])["training"]["epsilon"] == 0.0
    requested = RequestQueue().get(id).asked
    release_fields = {
        "data": "scans",
        "peer": "me",
        "round": 0,
        "noise": requested.noise,
        "rate": 0.05,
        "unit": "sample",
    }
    for name in ("its", "another"):
        Ledger().append(Release(**release_fields, run=name, steps=requested.steps, delta=1e-5))
    when = datetime.now(UTC).isoformat()
    open_release_log().append(
        ReleaseLogEntry(time=when, request=id, data="scans", proposer=SCIENTIST, run="its", round=0)
    )
    details = json.loads(run("requests", "show", id, "--json")[1])
    assert details["training"]["epsilon"] == pytest.approx(details["epsilon"])
    assert f"epsilon {details['epsilon']:.2f}" in run("requests", "show", id)[1]


def test_privacy_loss_of_others_assumes_collusion_with_proposer(run: Run) -> None:
    """A request reveals the same amount to its proposer, but a colluding peer also keeps what it learned earlier."""
    release_fields = {
        "data": "scans",
        "peer": "me",
        "run": "1",
        "noise": 2.0,
        "rate": 0.05,
        "unit": "sample",
        "delta": 1e-5,
    }
    Ledger().append(msgspec.convert({**release_fields, "round": 0, "steps": 20, "recipients": [OTHER]}, Release))
    id = queue_request('recipes = ["train"]', noise=2.0, steps=10, rounds=2)
    learned = {entry["peer"]: entry for entry in json.loads(run("requests", "show", id, "--json")[1])["learned"]}
    once, twice = (compute_epsilon([Spend(2.0, 0.05, steps)], 1e-5) for steps in (20, 40))
    assert learned[SCIENTIST] == {"peer": SCIENTIST, "epsilon": 0.0, "with_proposer_after": pytest.approx(once)}
    assert learned[OTHER] == {
        "peer": OTHER,
        "epsilon": pytest.approx(once),
        "with_proposer_after": pytest.approx(twice),
    }
    out = run("requests", "show", id)[1]
    assert mentions(out, f"epsilon {once:.2f} so far, {twice:.2f} after this request if colluding")


def test_denial_requires_reason_and_is_final(run: Run) -> None:
    id = queue_request()
    assert run("requests", "deny", id)[0] == 2
    assert run("requests", "deny", id, "--reason", "no consent")[0] == 0
    status, _, err = run("requests", "approve", id)
    assert status == 2
    assert "you denied this request (no consent)" in err


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (("requests", "approve", "zzzz"), ("no request", "'zzzz'")),
        (("requests", "revoke", "zzzz"), ("no request", "'zzzz'")),
        (("policy", "explain", "none.toml"), ("none.toml", "cannot read")),
    ],
)
def test_unknown_request_or_policy_is_one_line_error(
    run: Run, arguments: tuple[str, ...], facts: tuple[str, ...]
) -> None:
    status, out, err = run(*arguments)
    assert (status, out, err.count("\n")) == (2, "", 1)
    assert mentions(err, *facts)


def test_invalid_or_past_expiry_date_is_rejected(run: Run) -> None:
    id = queue_request()
    assert mentions(run("requests", "approve", id, "--expires", "soon")[2], "not a valid date")
    assert mentions(run("requests", "approve", id, "--expires", "2020-01-01")[2], "past")


def test_log_lists_releases_and_detects_tampering(run: Run) -> None:
    assert mentions(run("log")[1], "not released any data")
    approved = ApprovedRun(RequestQueue(), queue_request(NO_NOISE_POLICY), proposal(), SCIENTIST, 1000)
    gate = make_gate(approved)
    for round in range(2):
        approved.prepare_release(round, torch.zeros(9), torch.ones(9), LoopSettings(1000, 50, 0.0, 1.0, 0.1))
        gate.record(round, 20, ["b" * 52])
    out = run("log")[1]
    assert "round 1" in out
    assert "bbbbbbbb" in out
    report = json.loads(run("log", "--verify", "--json")[1])
    assert (report["entries"], report["unaltered"], len(report["releases"])) == (2, True, 2)
    assert mentions(run("log", "--verify")[1], "2 log entries", "none", "modified")

    path = Path(report["path"])
    path.write_bytes(path.read_bytes().replace(b'"samples":1000', b'"samples":1001', 1))
    status, _, err = run("log", "--verify")
    assert status == 2
    assert "line 1 of" in err


def test_disclosed_accuracy_is_logged(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")  # keeps each table row on one line
    approved = ApprovedRun(RequestQueue(), queue_request(NO_NOISE_POLICY), proposal(), SCIENTIST, 1000)
    outputs, targets = torch.tensor([[1.0, 0.0]]).repeat(1000, 1), (torch.arange(1000) < 100).long()
    assert 0.8 < approved.disclose_scores(2, outputs, targets)["accuracy"] <= 1
    assert approved.disclose_scores(2, outputs[:99], targets[:99]) == {}  # too few test samples
    prices = torch.linspace(1000.0, 2000.0, len(targets))
    assert approved.disclose_scores(2, prices + 50, prices) == {}  # no public scale, so every error would count as 4
    assert run("log")[1].count("the model's test scores") == 1
