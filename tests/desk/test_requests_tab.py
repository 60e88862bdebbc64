"""Tests for the plain-language summary of a training request, and for the owner's decisions on it."""

import math
import re
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2pfl.budget.ledger import Ledger
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.desk.requests.summary import RequestSummary, load_owner_records, summarize_request
from p2pfl.desk.requests.tab import RequestsTab
from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.errors import UsageError
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.policy.terms import GraphSummary
from p2pfl.grid.training.training_records import TrainingRecord
from p2pfl.privacy.accounting import Spend, max_attack_accuracy
from p2pfl.privacy.release_chain import Release
from p2pfl.storage.keys.known_peers import KnownPeer, store_known_peers
from p2pfl.storage.keys.network_keys import create_network
from tests.support.messages import mentions, naming
from tests.support.proposals import GRAPH_SUMMARY, OTHER, SCIENTIST, WEIGHTS, proposal, publish_scans, request

NO_NOISE_POLICY = 'recipes = ["train"]\nnoise = false\n'
NOISE_POLICY = 'recipes = ["train"]\nepsilon = 8.0\n'
SECURE_SETTINGS = {"secure": True, "topology": "complete", "min_peers": 5}


def queue_request(
    policy: str = NO_NOISE_POLICY, nonce: int = 0, data: str = "scans", **settings: Any
) -> TrainingRequest:
    new_request = request(policy, proposal(nonce, **settings), data=data, now=datetime.now(UTC), proposer_name="alice")
    return RequestQueue().put(new_request, WEIGHTS)


def summary_of(queued: TrainingRequest) -> RequestSummary:
    return summarize_request(RequestQueue().get(queued.id), load_owner_records(datetime.now(UTC)))


def spend_budget(recipient: str, steps: int, noise: float = 1.0) -> None:
    """Record that an earlier run spent privacy budget on a release to `recipient`."""
    fields = {
        "data": "scans",
        "peer": "me",
        "run": "earlier",
        "round": 0,
        "rate": 0.05,
        "unit": "sample",
        "delta": 1e-5,
    }
    Ledger().append(msgspec.convert({**fields, "noise": noise, "steps": steps, "recipients": [recipient]}, Release))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("policy", "settings", "title", "facts"),
    [
        (NOISE_POLICY, {"epsilon": 0.9}, "Strong", ("54 of 100",)),
        (NOISE_POLICY, {"epsilon": 4.0}, "Fair", ("61 of 100",)),
        (NOISE_POLICY, {"epsilon": 8.0}, "Weak", ("66 of 100",)),
        (NO_NOISE_POLICY, SECURE_SETTINGS, "secure aggregation", ("sums", "4 owners")),
        (NO_NOISE_POLICY, {}, "No protection", ("reconstruct",)),
    ],
)
def test_risk_rating_depends_on_protection(
    policy: str, settings: dict[str, Any], title: str, facts: tuple[str, ...]
) -> None:
    verdict = summary_of(queue_request(policy, **settings)).verdict
    assert verdict is not None
    assert mentions(verdict.title, title)
    assert mentions(verdict.text, *facts)


@pytest.mark.slow
def test_risk_includes_earlier_releases_and_states_attack_accuracy() -> None:
    queued = queue_request(NOISE_POLICY, epsilon=0.9)
    spend_budget(OTHER, 100)
    spend_budget(SCIENTIST, 100)
    verdict = summary_of(queued).verdict
    max_correct = math.ceil(100 * max_attack_accuracy([Spend(1.0, 0.05, 200), *queued.asked.spends]))
    assert verdict is not None
    assert max_correct > 60
    assert f"at most {max_correct} of 100" in verdict.text
    assert "even odds" in verdict.text


@pytest.mark.slow
def test_memorizing_model_is_rated_dangerous_without_noise() -> None:
    facts = GraphSummary(
        GRAPH_SUMMARY.digest, GRAPH_SUMMARY.operations, GRAPH_SUMMARY.shapes, ("Ask for noise (an epsilon).",)
    )
    plain, noisy = (
        RequestQueue().put(request(policy, proposal(nonce, **settings), facts=facts, now=datetime.now(UTC)), WEIGHTS)
        for nonce, (policy, settings) in enumerate([(NO_NOISE_POLICY, {}), (NOISE_POLICY, {"epsilon": 2.0})])
    )
    verdicts = [summary_of(queued).verdict for queued in (plain, noisy)]
    assert [verdict.title.split()[0] for verdict in verdicts if verdict is not None] == ["Dangerous:", "Fair"]
    assert "differential privacy (an epsilon)" in " ".join(summary_of(plain).reasons)
    assert "a lower epsilon" in " ".join(summary_of(noisy).reasons)


@pytest.mark.exhaustive
def test_budgets_are_sorted_by_usage_and_show_before_and_after() -> None:
    queued = queue_request(NOISE_POLICY, epsilon=4.0)
    (budget,) = summary_of(queued).budgets
    assert re.search(r"\b0 of 8\b.*\b4 of 8\b", budget.text)
    assert mentions(budget.text, "alice")
    spend_budget(OTHER, 400)
    combined, proposer_only = summary_of(queued).budgets
    assert mentions(combined.text, "all recipients")
    assert 0 < combined.before < combined.after
    assert proposer_only == budget


@pytest.mark.slow
def test_request_over_budget_is_flagged() -> None:
    queued = queue_request(NOISE_POLICY, epsilon=4.0)
    spend_budget(SCIENTIST, 3000)
    summary = summary_of(queued)
    assert summary.verdict is not None
    assert mentions(summary.verdict.title, "Exceeds", "limits")
    assert mentions(summary.budgets[0].text, "exceeds the limit")


@pytest.mark.slow
def test_approved_request_counts_against_budget_before_it_runs() -> None:
    first, second, third = (queue_request(NOISE_POLICY, nonce, epsilon=4.0) for nonce in range(3))
    RequestQueue().approve(first.id, datetime.now(UTC))
    budget = summary_of(second).budgets[0]
    assert budget.before == pytest.approx(4, abs=0.05)
    assert budget.after < 8  # epsilons of several runs compose to less than their sum
    RequestQueue().approve(second.id, datetime.now(UTC))
    RequestQueue().revoke(first.id)
    assert summary_of(third).budgets[0].before == pytest.approx(4, abs=0.05)
    RequestQueue().mark_ended(second.id)  # as the node does after a failure
    assert summary_of(third).budgets[0].before == 0


def test_budget_counts_released_models_without_noise() -> None:
    queued = queue_request(NO_NOISE_POLICY + "releases = 10\n")
    for round in range(2):
        open_release_log().append(
            ReleaseLogEntry(time="", request="another", data="scans", proposer=OTHER, round=round)
        )
    (budget,) = summary_of(queued).budgets
    assert (budget.before, budget.after, budget.allowed) == (2, 5, 10)
    assert re.search(r"\b2 of 10\b.*\b5 of 10\b", budget.text)


@pytest.mark.slow
def test_summary_names_columns_and_recipients(tmp_path: Path) -> None:
    rows = [f"{20 + row % 60},{('Zoe', 'Ann')[row % 2]} {row},x{row},{row % 2}" for row in range(200)]
    (tmp_path / "scans.csv").write_text("\n".join(["age,name,ward,ill", *rows]) + "\n")
    publish_dataset("scans", make_dataset_source(str(tmp_path / "scans.csv"), target="ill", ignore=("ward",)))
    create_network("clinics")
    store_known_peers("clinics", [KnownPeer("ann", "Ann's clinic")])
    facts = dict(summary_of(queue_request()).facts)
    assert facts["Purpose"] == "to read forms"
    assert mentions(facts["Columns used"], "age", "predict ill", "1,000 rows")
    assert facts["Columns not used"] == "name and ward."
    assert mentions(facts["Who receives the model"], "alice", "you", "Ann's clinic", "1 other owner")
    assert mentions(facts["Who sees your updates"], "each round", "without noise")


def test_stage_follows_training_and_ended_run_offers_no_decision() -> None:
    queued = queue_request()
    assert (summary_of(queued).stage, summary_of(queued).decisions) == ("waiting", ("approve", "deny", "ask"))
    RequestQueue().approve(queued.id, datetime.now(UTC))
    assert summary_of(queued).stage == "approved"
    record = TrainingRecord(request=queued.id, state="running", round=1, rounds=3)
    record.save()
    assert summary_of(queued).stage == "running"
    assert mentions(summary_of(queued).standing, "1 of 3")
    msgspec.structs.replace(
        record, state="done", round=3, metrics={"accuracy": 0.912}, alone={"accuracy": 0.834}
    ).save()
    summary = summary_of(queued)
    assert (summary.stage, summary.decisions, summary.verdict) == ("done", (), None)
    assert re.search(r"joint model.*\b91 %.*\b83 %.*alone", dict(summary.result)["Test accuracy"])
    late = queue_request(nonce=1)
    RequestQueue().mark_ended(late.id)
    assert mentions(summary_of(late).standing, "ended", "before you decided")
    assert summary_of(late).decisions == ()


def test_approved_request_reports_why_training_cannot_start() -> None:
    queued = queue_request()
    RequestQueue().approve(queued.id, datetime.now(UTC))
    trouble = "scans.csv has changed since it was published: p2pfl dataset update scans"
    RequestQueue().record_failure(queued.id, trouble)
    assert mentions(summary_of(queued).standing, "approved", "cannot run the training", trouble)
    RequestQueue().record_failure(queued.id, "")
    assert mentions(summary_of(queued).standing, "approved", "until")


def test_only_entries_with_recipients_count_as_released() -> None:
    queued, timestamp = queue_request(), datetime.now(UTC).isoformat()
    fields = {"time": timestamp, "request": queued.id, "data": "scans", "proposer": SCIENTIST}
    open_release_log().append(ReleaseLogEntry(**fields, round=0))  # a local-only round is logged, but has no recipient
    assert "Released so far" not in dict(summary_of(queued).facts)
    open_release_log().append(ReleaseLogEntry(**fields, what="model", round=1, recipients=(SCIENTIST,)))
    assert mentions(dict(summary_of(queued).facts)["Released so far"], "scans", "1 round", "alice", "not protected")


def test_request_cannot_be_approved_after_policy_expires() -> None:
    ended = request(
        NO_NOISE_POLICY + "expires = 2027-02-03\n",
        proposal(),
        now=datetime(2027, 1, 31, tzinfo=UTC),
        proposer_name="alice",
    )
    queued = RequestQueue().put(ended, WEIGHTS)
    later = datetime(2027, 2, 4, tzinfo=UTC)
    assert queued.state(later) == "expired"
    with pytest.raises(UsageError, match=naming("scans", "expired", "2027-02-03")):
        RequestQueue().approve(queued.id, later)


class TestRequestsTab:
    """The actions that the browser sends, and the state that it receives."""

    @pytest.mark.slow
    def test_decision_is_returned_immediately_and_streamed(self, tmp_path) -> None:
        queued, tab = queue_request(data=publish_scans(tmp_path)), RequestsTab(ConsoleContext())
        summary = tab.actions["ask"]({"id": queued.id, "text": " Who pays? "})["request"]
        assert [inquiry["text"] for inquiry in summary["inquiries"]] == ["Who pays?"]
        assert mentions(summary["standing"], "your question", "alice", "not answered")
        assert summary["decisions"] == ("approve", "deny")
        day = f"{datetime.now(UTC) + timedelta(days=3):%Y-%m-%d}"
        assert tab.actions["approve"]({"id": queued.id, "until": day})["request"]["stage"] == "approved"
        approval = RequestQueue().get(queued.id).approval
        assert approval is not None
        assert approval.expires.astimezone().isoformat().startswith(f"{day}T23:59")
        assert tab.actions["revoke"]({"id": queued.id})["request"]["stage"] == "revoked"
        tab.actions["deny"]({"id": queued.id, "text": "no consent"})
        (listed,) = wait_for_state(tab)["requests"]
        assert listed["stage"] == "denied"
        assert mentions(listed["standing"], "You", "denied", "no consent")

    def test_invalid_input_is_rejected_with_fix(self) -> None:
        queued, tab = queue_request(), RequestsTab(ConsoleContext())
        for action, payload, expected in (
            ("deny", {"text": "  "}, "reason is empty"),
            ("ask", {"text": "?" * 1001}, "Shorten"),
            ("approve", {"until": "soon"}, "YYYY-MM-DD"),
            ("approve", {"until": "0001-01-01"}, "YYYY-MM-DD|later date"),
            ("approve", {"until": "2020-01-01"}, "later date"),
            ("revoke", {}, "no approval to revoke"),
        ):
            with pytest.raises(UsageError, match=expected):
                tab.actions[action]({"id": queued.id, **payload})
        with pytest.raises(msgspec.ValidationError):
            tab.actions["deny"]({"id": 7})

    def test_damaged_request_file_is_reported(self) -> None:
        queued = queue_request()
        (next(RequestQueue().weights_path(queued.id).parent.glob("*.json"))).write_text("{")
        assert "is damaged" in wait_for_state(RequestsTab(ConsoleContext()))["trouble"]


def wait_for_state(tab: RequestsTab) -> Any:
    """Wait until the tab has loaded its state, and return the state."""
    deadline = time.monotonic() + 30
    while not (state := tab.state()):  # state() itself waits briefly, so this loop does not spin
        assert time.monotonic() < deadline
    return state
