"""Tests that an old copy of the privacy ledger is noticed on this machine, and spends no budget a second time."""

import json
import shutil
from functools import partial

import pytest

from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import Ledger
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import BudgetError
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from p2pfl.privacy.provenance import Provenance
from p2pfl.storage.files.home import home
from tests.support.commands import run_command
from tests.support.messages import mentions, naming

PLAN = PrivacyPlan(PrivacySettings(0.0, 1e-5, 1.0, 8.0, "sample"), noise=8.0, rate=1.0, steps=1, rounds=9, units=100)


def open_gate(run):
    return ReleaseGate(ReleaseSource("scans", run), account=Account(Ledger(), "scans", "me", run, PLAN))


def train(run, rounds, recipients=("bob",)):
    gate = open_gate(run)
    for round in rounds:
        gate.record(round, 1, recipients)


def publish():
    ReleaseGate(ReleaseSource("scans", "first")).release_model("model", {"carol": ""})


@pytest.fixture
def cli(monkeypatch, capsys):
    return partial(run_command, monkeypatch, capsys)


@pytest.fixture
def restore(tmp_path):
    """Train a first run, back up the ledger, and return the function that restores the backup."""
    train("first", range(5))
    shutil.copytree(home() / "ledger", tmp_path / "backup")

    def restore_backup():
        shutil.rmtree(home() / "ledger")
        shutil.copytree(tmp_path / "backup", home() / "ledger")

    return restore_backup


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "lost"),
    [
        (lambda: train("second", range(3)), 3),
        (lambda: train("second", range(2), recipients=()), 2),  # the log lists no round
        (lambda: train("first", [3, 4]), 2),  # a resumed run repeats rounds
        (publish, 1),
    ],
    ids=["run", "alone", "repeated", "published"],
)
def test_lost_entries_fail_verification_and_block_releases(cli, restore, release, lost):
    release()
    assert cli("log", "--verify")[0] == 0
    restore()
    status, out, _ = cli("log", "--verify", "--json")
    assert (status, json.loads(out)["not_in_ledger"]) == (1, lost)
    assert mentions(open_gate("third").refusal(), "outdated", "p2pfl privacy rebuild")
    with pytest.raises(BudgetError, match=naming("outdated")):
        publish()
    with pytest.raises(BudgetError, match=naming("outdated")):
        open_gate("first").show(5, "carol")
    assert not open_gate("first").model_privacy.epsilon
    assert "outdated" in ReleaseGate(ReleaseSource("scans", "without noise")).refusal()  # its limit may be lost too
    assert ReleaseGate(ReleaseSource("other data", "without noise")).refusal() == ""


def test_round_without_training_is_not_a_lost_entry():
    gate = open_gate("first")
    for round, steps in enumerate([1, 0, 1, 0]):
        gate.record(round, steps, ["bob"])
    gate.close()
    assert open_gate("second").refusal() == ""


def test_log_of_earlier_release_reveals_lost_run(restore):
    train("second", range(3))
    (home() / "log" / "ledger_counts.json").unlink()
    assert open_gate("third").refusal() == ""
    restore()
    assert "outdated" in open_gate("third").refusal()


@pytest.mark.slow
@pytest.mark.parametrize("is_deleted", [False, True])
def test_rebuild_spends_the_budget_and_withholds_epsilon_of_shortened_run(cli, restore, is_deleted):
    train("first", [5], recipients=())
    shutil.rmtree(home() / "ledger") if is_deleted else restore()
    assert cli("privacy", "rebuild")[0] == 0
    assert cli("log", "--verify")[0] == 0
    gate = open_gate("third")
    assert "exhausted" in gate.refusal()
    gate.provenance.adopt(Provenance(("first",)))
    assert not gate.model_privacy.epsilon
