"""Tests that an owner refuses on receipt, or at the latest on approval, what its machine would refuse in the run."""

from datetime import UTC, datetime
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from torch import nn

from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import Ledger, Limit, set_limit
from p2pfl.budget.source import ReleaseSource
from p2pfl.cli.grid.runs import _describe_privacy
from p2pfl.errors import ProtocolError, UsageError
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset, update_dataset
from p2pfl.grid.child.jobs import CheckProposalJob
from p2pfl.grid.messages.training import ProposalStatus
from p2pfl.grid.owner_decisions import approve_request
from p2pfl.grid.policy.budgets import load_release_history
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.grid.policy.review import check_limits
from p2pfl.grid.training.proposal_checks import check_proposal
from p2pfl.grid.training.proposing import build_proposal
from p2pfl.grid.training.status import build_proposal_status
from p2pfl.learning.models.named import build_model
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from p2pfl.storage.models.model_metadata import ModelPrivacy
from tests.support.commands import run_command
from tests.support.messages import mentions, naming
from tests.support.proposals import NOW, SCIENTIST

pytestmark = pytest.mark.slow


class Owner:
    """An owner with a published table."""

    def __init__(self, table):
        self.table = table
        table.write_text("\n".join(["age,ill", *(f"{20 + row / 5},{row % 2}" for row in range(300))]), "utf-8")
        source = make_dataset_source(str(table), target="ill", columns={"age": (0, 120)})
        self.dataset = publish_dataset("ages", source, policy="train-dp")
        self.data = self.dataset.ledger_name
        self.runs = count()

    def receive(self, model=None, name="logistic", loss=None, now=NOW, **settings):
        schema = self.dataset.schema
        proposal, weights = build_proposal(
            model or build_model(name, schema.shape, schema.outputs),
            loss,
            schema,
            owners=("ann", "ben"),
            model_name=name,
            settings={"rounds": 2, "steps": 1, "batch_size": 300, "noise": 2.0, **settings},  # epsilon 3.2
        )
        job = CheckProposalJob(
            proposal=proposal, proposer=SCIENTIST, proposer_name="", owner="ann", dataset="ages", weights=weights
        )
        return check_proposal(job, RequestQueue(), now)

    def train(self, noise, recipient="ben", data=None):
        """Release one round of a run that the owner has started."""
        run, data = f"run {next(self.runs)}", data or self.data
        plan = PrivacyPlan(PrivacySettings(0.0, 1e-5, 1.0, noise, "sample"), noise, 1.0, steps=1, rounds=1, units=300)
        account = Account(Ledger(), data, "ann", run, plan) if noise else None
        ReleaseGate(ReleaseSource(data, run), account=account).record(0, 1, [recipient])


@pytest.fixture
def cli(monkeypatch, capsys):
    return partial(run_command, monkeypatch, capsys)


@pytest.fixture
def owner(tmp_path):
    return Owner(tmp_path / "ages.csv")


def test_budget_forbids_training_without_noise_under_any_policy(owner):
    update_dataset("ages", policy="train-clip")
    assert owner.receive(noise=0.0).decision.verdict == "queued"
    set_limit(owner.data, Limit(5.0))
    assert owner.receive(noise=0.0).decision.verdict == "denied"


@pytest.mark.parametrize(
    ("limit", "verdict"),
    [
        (Limit(3.5), "approved"),
        (Limit(3.5, delta=1e-9), "denied"),
        (Limit(recipients={"ben": 4.0, SCIENTIST: 4.0}), "approved"),
        (Limit(recipients={"ben": 4.0}), "denied"),
        (Limit(recipients={"ben": 1.0, SCIENTIST: 4.0}), "denied"),
    ],
)
def test_limits_of_the_ledger_apply_on_receipt(owner, limit, verdict):
    set_limit(owner.data, limit)
    assert owner.receive().decision.verdict == verdict


def test_spent_budget_toward_another_owner_denies_proposal(owner):
    owner.train(noise=0.65)  # epsilon 7.8
    assert mentions(owner.receive().reason, "another owner")


@pytest.mark.slow
def test_unfinished_request_counts_toward_the_budget_of_its_recipients(owner):
    first, second = owner.receive(), owner.receive(noise=3.0)
    history = load_release_history(second, [], Ledger(), [first])
    for spends in (history.proposer_spends, history.owner_spends["ben"], history.total_spends):
        assert [(spend.noise, spend.steps) for spend in spends] == [(2.0, 2)]


def test_approved_requests_reserve_their_budget(owner):
    set_limit(owner.data, Limit(4.0))
    first = owner.receive()
    assert first.decision.verdict == "approved"
    assert mentions(owner.receive().reason, "unfinished requests")
    RequestQueue().revoke(first.id)
    assert owner.receive().decision.verdict == "approved"


def test_failed_request_is_not_retried_after_its_budget_went_to_another(owner):
    set_limit(owner.data, Limit(4.0))
    first = owner.receive()
    RequestQueue().record_failure(first.id, "the disk was full")
    check_limits(RequestQueue().get(first.id), NOW)
    assert owner.receive().decision.verdict == "approved"
    with pytest.raises(UsageError, match="no longer fits"):
        check_limits(RequestQueue().get(first.id), NOW)


def test_study_has_the_weakest_guarantee_of_its_owners():
    def describe(*statuses):
        run = SimpleNamespace(answers=[SimpleNamespace(standing=status) for status in statuses])
        return _describe_privacy(run, ModelPrivacy("ledger", 2.0, 1e-5, covers_origin=True))

    done = ProposalStatus(state="done", round=3, epsilon=2.0, delta=1e-5)
    assert mentions(describe(done, replace(done, epsilon=3.0), replace(done, delta=1e-3)), 3, 0.001, "any owner")
    assert mentions(describe(done, replace(done, state="running", round=0, epsilon=3.0)), 3, "any owner")
    for unknown in (replace(done, delta=0.0), ProposalStatus(state="running"), ProposalStatus(state="approved")):
        assert "any owner" not in describe(done, unknown)


def test_approval_is_refused_after_budget_was_spent_or_data_changed(owner):
    update_dataset("ages", policy="train-ask")
    set_limit(owner.data, Limit(4.0))
    first, second = owner.receive(), owner.receive()
    approve_request(first.id, NOW)
    with pytest.raises(UsageError, match=naming(second.id[:8], "no longer fits")):
        approve_request(second.id, NOW)
    RequestQueue().revoke(first.id)
    owner.table.write_text(owner.table.read_text("utf-8") + "\n44,1", "utf-8")
    with pytest.raises(UsageError, match=naming("ages.csv", "p2pfl dataset update")):
        approve_request(second.id, NOW)
    assert RequestQueue().get(second.id).approval is None


@pytest.mark.parametrize(
    "arguments",
    [{"loss": "mean-squared-error"}, {"share": "no_such_layer"}, {"class_weight": "balanced"}],
    ids=["loss", "share", "class_weight"],
)
def test_settings_that_the_learner_rejects_are_rejected_on_receipt(owner, arguments):
    with pytest.raises(ProtocolError):
        owner.receive(**arguments)
    assert RequestQueue().all() == []


@pytest.mark.parametrize("pilot_on_copy", [False, True])
def test_after_pilot_only_verified_weights_are_approved_automatically(owner, tmp_path, pilot_on_copy):
    trained = build_model("logistic", (1,), 2)
    nn.init.ones_(next(trained.parameters()))
    assert owner.receive(trained).decision.verdict == "approved"
    copy = tmp_path / "copy.csv"
    copy.write_bytes(owner.table.read_bytes())
    owner.train(noise=0.0, data=str(copy) if pilot_on_copy else None)

    fresh, claimed = owner.receive(), owner.receive(trained)
    assert (fresh.decision.verdict, build_proposal_status(fresh, None, NOW).lacks_epsilon) == ("approved", False)
    status = build_proposal_status(claimed, None, NOW)
    assert (status.state, status.lacks_epsilon) == ("waiting", True)
    assert "no epsilon" in status.why


def test_owner_reads_before_deciding_that_model_will_lack_epsilon(owner, cli):
    owner.train(noise=0.0)
    request = owner.receive(nn.Linear(1, 2), name="")
    assert "state no epsilon" in " ".join(cli("requests", "show", request.id)[1].split())
    assert "Earlier training" in cli("requests", "show", owner.receive(now=datetime.now(UTC)).id)[1]
    owner.train(noise=4.0)
    assert "without a guarantee" in " ".join(cli("privacy", "ledger")[1].split())


@pytest.mark.parametrize(
    "name", ["mlp:hidden=60000-60000", "tabm:hidden=1,layers=1000000", "mlp:hidden=2", "logistic:unknown=1"]
)
def test_name_of_another_model_verifies_nothing(owner, name):
    assert not owner.receive(build_model("logistic", (1,), 2), name=name).asked.has_fresh_weights


def test_own_loss_is_not_verified(owner):
    assert not owner.receive(loss=lambda outputs, targets: (outputs - 0.25).square().mean()).asked.has_fresh_weights
