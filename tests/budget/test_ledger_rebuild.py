"""Tests that losing the latest state of a ledger never resets a privacy budget."""

from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest

from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseGate, ReleaseSource
from p2pfl.budget.ledger import Ledger, Limit, limits, remember_shown, set_limit
from p2pfl.budget.ledger_rebuild import rebuild_ledger
from p2pfl.budget.log import open_release_log
from p2pfl.errors import BudgetError, UsageError
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from p2pfl.privacy.provenance import Provenance
from p2pfl.protocol.membership.ledgers import LedgerTracker
from p2pfl.protocol.messages import MemberRecord
from p2pfl.trust.identity import Identity
from tests.support.messages import mentions, naming

PLAN = PrivacyPlan(
    PrivacySettings(0.0, 1e-5, 1.0, 1.0, "sample"), noise=1.0, rate=0.01, steps=100, rounds=0, units=6000
)
ME, OTHER = Identity(b"m" * 32), Identity(b"o" * 32)


def account(name: str, data: str = "scans") -> Account:
    return Account(Ledger(), data, name, f"run of {name}", PLAN)


def is_accepted_by(other: LedgerTracker) -> bool:
    """Show the current ledger to another peer, and return whether that peer still accepts our models."""
    local = LedgerTracker(ME, {})
    local.record_release(Ledger().hash_chain_suffix)
    (message,) = local.pending_updates(1)
    other.verify_remote_ledger(MemberRecord(ME.peer, "0", "me", key=ME.public), message)
    return not other.is_rolled_back(ME.peer)


@pytest.fixture
def other() -> LedgerTracker:
    """Return a peer that remembers five releases, after rolling the local ledger back to the first two."""
    for round in range(5):
        account("me").record(round, 100, ["bob"])
    other = LedgerTracker(OTHER, {})
    assert is_accepted_by(other)
    path = Ledger().path
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:2]))
    assert not is_accepted_by(other)
    return other


def test_outdated_ledger_blocks_releases_under_any_peer_name(other: LedgerTracker) -> None:
    latest = other.known_heads[ME.peer]
    assert account("me").refusal() == ""  # the rollback has not been detected yet
    remember_shown(latest.count, latest.head)
    for name in ("me", "another"):
        assert mentions(account(name).refusal(), "outdated copy")
        assert "p2pfl privacy rebuild" in account(name).refusal()


@pytest.mark.parametrize(
    "source",
    [
        ReleaseSource("scans", "run of me"),  # the ledger lists two of its five rounds
        ReleaseSource("new scans", "run after the backup"),
        ReleaseSource("public rows", provenance=Provenance(("run of me",))),
    ],
)
def test_outdated_ledger_blocks_stored_private_models(other: LedgerTracker, source: ReleaseSource) -> None:
    latest = other.known_heads[ME.peer]
    remember_shown(latest.count, latest.head)
    with pytest.raises(BudgetError, match=naming("outdated copy")):
        ReleaseGate(source).release_model("upload", {OTHER.peer: "other"})
    ReleaseGate(ReleaseSource("public rows")).release_model("upload", {OTHER.peer: "other"})
    assert [entry.data for entry in open_release_log().entries] == ["public rows"]


def test_restoring_latest_ledger_unblocks_releases() -> None:
    for round in range(5):
        account("me").record(round, 100, ["bob"])
    path, trail = Ledger().path, Ledger().hash_chain_suffix
    content = path.read_bytes()
    path.write_bytes(content.splitlines(keepends=True)[0])
    remember_shown(trail.count, dict(trail.heads())[trail.count])
    assert account("me").refusal()
    path.write_bytes(content)
    assert account("me").refusal() == ""


@pytest.mark.slow
def test_rebuilt_ledger_marks_budgets_spent_and_is_accepted_by_peers(other: LedgerTracker) -> None:
    set_limit("ages", Limit(epsilon=2.0, recipients={"carol": 1.0}))
    latest = other.known_heads[ME.peer]
    remember_shown(latest.count, latest.head)
    assert rebuild_ledger(["patients"]) == ["ages", "patients", "scans"]
    ledger = Ledger()
    assert [release.round for release in ledger.releases if release.run == "run of me"] == [0, 1]
    for data, limit in (("scans", 10.0), ("ages", 2.0), ("patients", 10.0)):
        assert ledger.epsilon(data, 1e-5) == pytest.approx(limit, rel=1e-3)
        assert mentions(account("another", data).refusal(), "privacy budget", data, "exhausted")
    assert account("me", "ages").withholds("carol")
    assert limits()["ages"].epsilon == 2.0

    assert is_accepted_by(other)  # the rebuilt chain continues from the head that the other peer remembers
    set_limit("scans", Limit(epsilon=12.0))
    account("me").record(5, 100, ["bob"])
    assert is_accepted_by(other)


def test_damaged_ledger_is_rebuilt_from_readable_entries() -> None:
    for round in range(3):
        account("me").record(round, 100, ["bob"])
    path, other = Ledger().path, LedgerTracker(OTHER, {})
    assert is_accepted_by(other)
    path.write_bytes(path.read_bytes().replace(b'"round":1', b'"round":"', 1))
    with pytest.raises(UsageError, match=naming("p2pfl privacy rebuild")):
        Ledger()
    assert rebuild_ledger() == ["scans"]
    assert [release.run for release in Ledger().releases] == ["run of me", "run of me", "lost"]
    assert "is exhausted" in account("me").refusal()
    assert is_accepted_by(other)
    (backup_folder,) = Path(path.parent).glob("lost-*")
    assert {entry.name for entry in backup_folder.iterdir()} == {"releases.jsonl", "key"}


@pytest.mark.slow
def test_releases_recorded_during_rebuild_are_not_lost() -> None:
    running = account("me")
    running.record(0, 1, ["bob"])

    def record_until_rejected() -> int:
        for round in count(1):
            try:
                running.record(round, 1, ["bob"])
            except BudgetError, UsageError:  # the file was replaced, or the budget is exhausted
                return round
        raise AssertionError

    with ThreadPoolExecutor(1) as pool:
        rounds = pool.submit(record_until_rejected)
        rebuild_ledger()
        assert [release.round for release in Ledger().releases if release.run == "run of me"] == list(
            range(rounds.result())
        )
    with pytest.raises(UsageError, match="Restart this program"):
        running.record(rounds.result(), 1, ["bob"])
