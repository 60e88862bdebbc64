"""Tests that withdrawing a dataset or banning a member closes the open training requests and study plans."""

import json
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from p2pfl.desk.desk import WebConsole
from p2pfl.errors import Denied, UsageError
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import FitRequest
from p2pfl.grid.catalog.dataset_publication import replace_dataset
from p2pfl.grid.catalog.published_datasets import get_published_dataset, withdraw_dataset
from p2pfl.grid.owner_decisions import approve_request
from p2pfl.grid.policy.approval import ApprovedRun
from p2pfl.grid.policy.budgets import pending_requests
from p2pfl.grid.policy.policy import DatasetPolicy
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.policy.study_queue import StudyRequest, read_study_requests, require_approval
from p2pfl.grid.training.status import build_proposal_status
from p2pfl.grid.training.training_records import TrainingRecord
from p2pfl.storage.keys.identities import load_or_create_identity
from p2pfl.storage.keys.network_keys import create_network
from tests.support.bans import store_ban
from tests.support.messages import mentions, naming
from tests.support.proposals import NO_NOISE_POLICY, OTHER, SCIENTIST, WEIGHTS, proposal, publish_scans, request

MANUAL_APPROVAL_POLICY = 'recipes = ["train"]\nnoise = false\n'
Run = Callable[..., tuple[int, str, str]]
pytestmark = pytest.mark.slow


def queue(nonce: int, policy: str = MANUAL_APPROVAL_POLICY, **overrides) -> TrainingRequest:
    data = get_published_dataset("scans").ledger_name
    return RequestQueue().put(request(policy, proposal(nonce), data=data, now=datetime.now(UTC), **overrides), WEIGHTS)


def send_plan(network: str = "") -> StudyRequest:
    plan = StudyPlan((FitRequest(method="linear", formula="age ~ ill"),), "Age and illness")
    names = {"scientist": SCIENTIST, "scientist_name": "sue", "dataset": "scans", "network": network}
    study = StudyRequest(plan=plan, amendments={}, policy=DatasetPolicy(), received=datetime.now(UTC), **names)
    with pytest.raises(Denied, match="not approved"):
        require_approval(study)
    return study


def state_of(queued: TrainingRequest) -> str:
    return RequestQueue().get(queued.id).state(datetime.now(UTC))


@pytest.mark.parametrize("cause", ["withdrew", "banned"])
def test_open_requests_are_closed_for_good(cause: str, tmp_path: Path, run: Run) -> None:
    create_network("lab")
    publish_scans(tmp_path)
    waiting, approved, finished, study = queue(0), queue(1, NO_NOISE_POLICY), queue(2, NO_NOISE_POLICY), send_plan()
    TrainingRecord(request=finished.id, state="done").save()
    other = queue(3, proposer=OTHER, dataset="lungs")
    console, now = WebConsole(), datetime.now(UTC)
    assert console.overview()["waiting"] == 3
    if cause == "banned":
        store_ban("lab", SCIENTIST)
    else:
        assert run("dataset", "remove", "scans")[0] == 0
        publish_scans(tmp_path)

    assert console.overview()["waiting"] == 1
    listing = json.loads(run("requests", "--json")[1])
    assert ([each["id"] for each in listing["requests"]], listing["studies"]) == ([other.id], [])
    assert mentions(run("requests", "show", waiting.id)[1], "closed", cause)
    assert mentions(run("requests", "show", finished.id)[1], "has finished")
    for closed in (waiting, approved, study):
        with pytest.raises(UsageError, match=naming("closed", cause)):
            approve_request(closed.id, now)
    assert pending_requests([], now) == []
    assert build_proposal_status(RequestQueue().get(approved.id), None, now).state == "failed"
    gate = ApprovedRun(RequestQueue(), approved.id, approved.proposal, SCIENTIST, 1000)
    assert mentions(gate.refusal(None, [], None), "closed")


def test_only_a_ban_in_its_own_network_closes_a_request(tmp_path: Path) -> None:
    publish_scans(tmp_path)
    owners = {}
    for network in ("class", "hospital"):
        create_network(network)
        owners[network] = load_or_create_identity(network, "ann").peer
    in_class, in_hospital = queue(0, owner_id=owners["class"]), queue(1, NO_NOISE_POLICY, owner_id=owners["hospital"])
    earlier = queue(2)
    path = RequestQueue().weights_path(earlier.id).with_suffix(".json")
    stored = json.loads(path.read_text())
    del stored["network"]  # as stored by an earlier release
    path.write_text(json.dumps(stored))
    send_plan("hospital")

    def states() -> list[str]:
        (study,) = read_study_requests()
        return [*map(state_of, (in_class, in_hospital, earlier)), study.state(datetime.now(UTC))]

    store_ban("class", SCIENTIST)
    assert states() == ["closed", "approved", "waiting", "waiting"]
    token = RequestQueue().change_token
    store_ban("hospital", SCIENTIST)
    assert states() == ["closed"] * 4
    assert RequestQueue().change_token != token


def test_approved_plan_needs_a_new_decision_after_a_withdrawal(tmp_path: Path) -> None:
    publish_scans(tmp_path)
    approve_request(send_plan().id, datetime.now(UTC))
    withdraw_dataset("scans")
    publish_scans(tmp_path)
    send_plan()
    assert [each.state(datetime.now(UTC)) for each in read_study_requests()] == ["waiting"]


def test_editing_a_dataset_closes_its_requests_only_if_it_is_renamed(tmp_path: Path) -> None:
    publish_scans(tmp_path)
    waiting, source = queue(0), get_published_dataset("scans").source
    replace_dataset("scans", "scans", source, description="Chest scans", policy="research")
    assert state_of(waiting) == "waiting"
    replace_dataset("scans", "chests", source, description="Chest scans", policy="research")
    assert state_of(waiting) == "closed"


def test_open_and_closed_requests_show_whether_they_use_secure_aggregation(tmp_path: Path, run: Run) -> None:
    data = publish_scans(tmp_path)
    secure = proposal(1, secure=True, topology="complete", min_peers=5)
    masked = RequestQueue().put(request(MANUAL_APPROVAL_POLICY, secure, data=data, now=datetime.now(UTC)), WEIGHTS)
    assert "not masked" in run("requests", "show", queue(0).id)[1]
    assert "secure aggregation, in sums over at least 4 owners" in run("requests", "show", masked.id)[1]
    withdraw_dataset("scans")
    assert mentions(run("requests", "show", masked.id)[1], "closed", "secure aggregation")
