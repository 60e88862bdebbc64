"""Tests that the privacy ledger records releases before they are sent, detects tampering and enforces budgets."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl.budget.account import Account
from p2pfl.budget.ledger import Ledger, Limit, limits, name_of, set_limit
from p2pfl.errors import BudgetError, UsageError
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from tests.support.messages import mentions, naming

PLAN = PrivacyPlan(
    PrivacySettings(0.0, 1e-5, 1.0, 1.0, "sample"), noise=1.0, rate=0.01, steps=100, rounds=0, units=6000
)


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def account(run: str = "a", data: str = "scans", plan: PrivacyPlan = PLAN) -> Account:
    return Account(Ledger(), data, "me", run, plan)


def epsilon_after(rounds: int) -> float:
    return compute_epsilon([Spend(1.0, 0.01, 100 * rounds)], 1e-5)


@pytest.mark.sampled(4)
class TestFile:
    def test_releases_survive_restart(self) -> None:
        first = account()
        trails = [first.record(round, 100, ["bob"]) for round in range(3)]
        reopened = Ledger()
        assert [(release.round, release.recipients) for release in reopened.releases] == [
            (0, ("bob",)),
            (1, ("bob",)),
            (2, ("bob",)),
        ]
        assert reopened.hash_chain_suffix == trails[-1]
        assert account("b").record(0, 100, []).since(3).base == list(trails[-1].heads())[-1][1]

    def test_two_writers_share_one_hash_chain(self) -> None:
        first, second = account("a"), account("b")
        for round in range(3):
            first.record(round, 100, [])
            second.record(round, 100, [])
        assert [release.run for release in Ledger().releases] == ["a", "b"] * 3
        assert second.spent == pytest.approx(epsilon_after(6))

    @pytest.mark.parametrize("partial_length", [1, 40, -1])
    def test_partial_last_line_is_dropped_before_next_release(self, partial_length: int) -> None:
        first = account()
        first.record(0, 100, [])
        path = Ledger().path
        complete = path.read_bytes()
        first.record(1, 100, [])
        path.write_bytes(complete + path.read_bytes()[len(complete) :][:partial_length])
        second = account("b")
        second.record(2, 100, [])
        assert [release.round for release in Ledger().releases] == [0, 2]

    @pytest.mark.parametrize(
        ("before", "after", "line"),
        [(b'"round":1', b'"round":7', 2), (b'"steps":100', b'"steps":1', 1), (b'"data"', b'"date"', 1)],
    )
    def test_modified_line_is_reported_with_line_number(self, before: bytes, after: bytes, line: int) -> None:
        first = account()
        for round in range(3):
            first.record(round, 100, [])
        path = Ledger().path
        path.write_bytes(path.read_bytes().replace(before, after, 1))
        with pytest.raises(UsageError, match=naming(f"line {line}", "releases.jsonl")):
            Ledger()

    def test_deleted_line_is_detected(self) -> None:
        first = account()
        for round in range(3):
            first.record(round, 100, [])
        path = Ledger().path
        lines = path.read_bytes().splitlines(keepends=True)
        path.write_bytes(lines[0] + lines[2])
        with pytest.raises(UsageError, match="line 2"):
            Ledger()

    def test_missing_key_is_reported_and_not_regenerated(self, home: Path) -> None:
        account().record(0, 100, [])
        (home / "ledger" / "key").unlink()
        with pytest.raises(UsageError, match=(naming("signing key", "is missing"))):
            Ledger()
        assert not (home / "ledger" / "key").exists()

    def test_ledger_truncated_while_in_use_rejects_releases(self) -> None:
        first = account()
        first.record(0, 100, [])
        Ledger().path.write_bytes(b"")
        with pytest.raises(UsageError, match="was truncated"):
            first.record(1, 100, [])

    @pytest.mark.system
    def test_every_release_is_recorded_despite_sigkill(self, home: Path) -> None:
        script = (
            "import os\n"
            "from p2pfl.budget.ledger import Ledger\n"
            "from p2pfl.privacy.release_chain import Release\n"
            "ledger = Ledger()\n"
            "run = str(os.getpid())\n"
            "fixed = dict(data='x', peer='me', run=run, noise=1, rate=1, steps=1, unit='peer', delta=1e-5)\n"
            "for round in range(10**6):\n"
            "    ledger.append(Release(**fixed, round=round))\n"
            "    print(round, flush=True)\n"  # printing represents sending the model
        )
        total = 0
        for released in (1, 2, 3, 5, 8):
            process = subprocess.Popen(
                [sys.executable, "-c", script],
                env={**os.environ, "P2PFL_HOME": str(home)},
                stdout=subprocess.PIPE,
                text=True,
            )
            assert process.stdout is not None
            lines = [process.stdout.readline() for _ in range(released)]
            process.kill()
            rest, _ = process.communicate()
            num_sent = len(lines) + rest.count("\n")
            recorded_rounds = [release.round for release in Ledger().releases if release.run == str(process.pid)]
            assert recorded_rounds[:num_sent] == list(range(num_sent))
            assert len(recorded_rounds) <= num_sent + 1
            total += len(recorded_rounds)
        assert len(Ledger().releases) == total


class TestBudget:
    def test_epsilon_accumulates_over_runs_until_budget_is_exhausted(self) -> None:
        set_limit("scans", Limit(epsilon=(epsilon_after(3) + epsilon_after(4)) / 2))
        for run in "abc":
            run_account = account(run)
            assert run_account.rounds_left(10) == 3 - "abc".index(run)
            assert run_account.refusal() == ""
            run_account.record(0, 100, [])
            assert run_account.spent == pytest.approx(epsilon_after("abc".index(run) + 1))
        assert mentions(account("d").refusal(), "privacy budget", "scans", "exhausted")
        assert account("d").rounds_left(10) == 0
        warning = account("d").warning(7)
        assert mentions(warning, "privacy budget", "scans", "0 of 7")
        suggested_epsilon = warning.split()[-1]  # the epsilon in the suggested command
        set_limit("scans", Limit(epsilon=float(suggested_epsilon)))
        assert account("d").warning(7) == ""
        assert account("d", data="other").refusal() == ""

    def test_local_peers_share_one_budget(self) -> None:
        """Each peer reads the ledger before the other writes, and each would stay within the limit by itself."""
        set_limit("scans", Limit(epsilon=(epsilon_after(1) + epsilon_after(2)) / 2))
        first, second = account("a"), account("b")
        assert first.refusal() == second.refusal() == ""
        first.record(0, 100, [])
        with pytest.raises(BudgetError, match=naming("privacy budget", "scans", "exhausted")):
            second.record(0, 100, [])
        assert "is exhausted" in second.refusal()
        assert len(Ledger().releases) == 1

    def test_resume_before_last_release_warns_about_repeated_rounds(self) -> None:
        first = account()
        for round in range(3):
            first.record(round, 100, ["bob"])
        first.show(3, "carol")
        assert account().again(3) == account("b").again(0) == ""
        assert mentions(account().again(2), "1 round", "released", "again")
        assert account().again(1).startswith("2 rounds were")

    def test_large_recipe_delta_does_not_reduce_epsilon(self) -> None:
        loose = PrivacyPlan(
            PrivacySettings(0.0, 0.5, 1.0, 1.0, "sample"), noise=1.0, rate=0.01, steps=100, rounds=0, units=6000
        )
        run_account = account(plan=loose)
        run_account.record(0, 100, [])
        assert run_account.delta == 1e-5
        assert run_account.spent == pytest.approx(epsilon_after(1))

    def test_raised_limit_takes_effect_immediately(self) -> None:
        set_limit("scans", Limit(epsilon=0.01))
        run_account = account()
        assert run_account.refusal()
        set_limit("scans", Limit(epsilon=5.0))
        assert run_account.refusal() == ""
        assert limits()["scans"].epsilon == 5.0

    def test_sample_privacy_is_charged_per_step_and_peer_privacy_per_round(self) -> None:
        sample_level = account()
        sample_level.record(0, 7, [])
        assert sample_level.spent == pytest.approx(compute_epsilon([Spend(1.0, 0.01, 7)], 1e-5))
        peer_plan = PrivacyPlan(
            PrivacySettings(0.0, 1e-5, 1.0, 9.0, "peer"), noise=9.0, rate=1.0, steps=1, rounds=0, units=1
        )
        peer_level = account(data="all", plan=peer_plan)
        peer_level.record(0, 100, [])
        # One sample can reverse a clipped update, which doubles the sensitivity and halves the effective noise.
        assert peer_level.spent == pytest.approx(compute_epsilon([Spend(4.5, 1.0, 1)], 1e-5))

    def test_smallest_delta_applies_to_all_runs(self) -> None:
        account().record(0, 100, [])
        looser = PrivacyPlan(
            PrivacySettings(0.0, 1e-3, 1.0, 1.0, "sample"), noise=1.0, rate=0.01, steps=100, rounds=0, units=6000
        )
        assert account("b", plan=looser).delta == 1e-5
        set_limit("scans", Limit(delta=1e-6))
        assert account("b", plan=looser).delta == 1e-6


class TestRecipients:
    def test_all_peers_receive_models_until_one_is_approved(self) -> None:
        run_account = account()
        assert not run_account.withholds("bob")
        set_limit("scans", Limit(recipients={"bob": 5.0}))
        assert run_account.refusal() == ""
        assert not run_account.withholds("bob")
        assert run_account.withholds("eve")

    def test_recipient_is_cut_off_before_exceeding_allowance(self) -> None:
        set_limit("scans", Limit(recipients={"bob": (epsilon_after(2) + epsilon_after(3)) / 2}))
        run_account = account()
        num_recipients = []
        for round in range(4):
            recipients = [] if run_account.withholds("bob") else ["bob"]
            num_recipients.append(len(recipients))
            run_account.record(round, 100, recipients)
        assert num_recipients == [1, 1, 0, 0]
        assert account("b").withholds("bob")  # a new run does not reset the allowance

    def test_initial_model_charges_recipient_for_earlier_rounds(self) -> None:
        set_limit("scans", Limit(recipients={"bob": (epsilon_after(2) + epsilon_after(3)) / 2}))
        run_account = account()
        run_account.record(0, 100, [])
        run_account.record(1, 100, [])
        assert run_account.spent == pytest.approx(epsilon_after(2))
        assert account("b").withholds("bob") is False
        run_account.show(2, "bob")
        assert account("b").withholds("bob")
        assert run_account.spent == pytest.approx(epsilon_after(2))  # the overall budget is not charged again

    def test_run_from_local_model_charges_recipients_for_earlier_runs(self) -> None:
        account().record(0, 300, [])
        set_limit("scans", Limit(recipients={"bob": (epsilon_after(1) + epsilon_after(2)) / 2}))
        assert not account("b").withholds("bob")
        assert Account(Ledger(), "scans", "me", "b", PLAN, own=True).withholds("bob")


def test_dataset_name_does_not_depend_on_path_form_or_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "rows.csv").touch()
    monkeypatch.chdir(tmp_path)
    assert name_of("rows.csv") == name_of(str(tmp_path / "rows.csv")) == str((tmp_path / "rows.csv").resolve())
    assert name_of("mnist10k") == "mnist10k"
    assert name_of("rows.csv:text=notes") == name_of("rows.csv")
