"""Tests that `p2pfl log` lists the recipients of a run's models and never overstates their protection."""

import json
import sys

import pytest

from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import Ledger, Limit, set_limit
from p2pfl.budget.source import ReleaseSource
from p2pfl.cli import app
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from p2pfl.protocol.messages import MemberRecord
from tests.support.messages import mentions

ANN, BEN = "a" * 52, "b" * 52


def run_log(*arguments: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["p2pfl", "log", *arguments])
        with pytest.raises(SystemExit) as exit_info:
            app.main()
    assert not exit_info.value.code


def run_gate(*, encrypted: bool = True, unit: str | None = None) -> ReleaseGate:
    plan = unit and PrivacyPlan(
        PrivacySettings(0.0, 1e-5, 1.0, 2.0, unit), noise=2.0, rate=1.0, steps=1, rounds=9, units=1000
    )
    account = Account(Ledger(), "rows", "me", "r", plan) if plan else None
    members = [MemberRecord(ANN, "0", "ann\x1b[2J", since=0), MemberRecord(BEN, "1", "ben", since=0)]
    return ReleaseGate(ReleaseSource("rows", "r", "home", "me", encrypted), account=account, members=lambda: members)


@pytest.mark.parametrize(
    ("encrypted", "summed", "facts"),
    [
        (True, 0, ("readable by the recipient", "TLS")),
        (False, 0, ("readable by the recipient", "NOT ENCRYPTED")),
        (True, 3, ("secure aggregation", "TLS")),
    ],
)
def test_log_lists_each_recipient_and_protection(encrypted, summed, facts, capsys) -> None:
    gate = run_gate(encrypted=encrypted)
    for round in range(3):
        gate.record(round, 1, [ANN], summed)
    gate.close()
    run_log()
    out = " ".join(capsys.readouterr().out.split())
    assert "ann" in out
    assert "ben" in out  # receives the model through averaging
    assert "\x1b" not in out
    assert mentions(out, *facts)
    run_log("--json")
    printed = json.loads(capsys.readouterr().out)
    [run] = printed["runs"]
    assert (run["encrypted"], run["epsilon"], run["also"], printed["releases"]) == (encrypted, None, [BEN], [])
    assert [(recipient["to"], recipient["masked"], recipient["count"]) for recipient in run["sent"]] == [
        (ANN, summed > 0, 3)
    ]


@pytest.mark.parametrize("unit", ["sample", "peer"])
@pytest.mark.parametrize("delta", [1e-5, 1e-8])
def test_epsilon_after_crash_matches_ledger(unit, delta, capsys) -> None:
    set_limit("rows", Limit(epsilon=50.0, delta=delta))
    gate = run_gate(unit=unit)
    for round in range(6):  # the last two rounds write no log entry, and the gate is never closed
        gate.record(round, 1, [ANN])
    spent = Ledger().epsilon("rows", delta)
    run_log("--json")
    assert json.loads(capsys.readouterr().out)["runs"][0]["epsilon"] == spent
    run_log()
    out = " ".join(capsys.readouterr().out.split())
    assert out.count(f"epsilon {spent:.2f}") == 2  # in the summary and in the table
    assert "up to 7" in out


def test_epsilon_of_finished_run_survives_corrupt_ledger(home, capsys) -> None:
    gate = run_gate(unit="sample")
    for round in range(3):
        gate.record(round, 1, [ANN])
    gate.close()
    spent = Ledger().epsilon("rows", 1e-5)
    (home / "ledger" / "releases.jsonl").write_text("damaged\n")
    run_log("--json")
    printed = capsys.readouterr()
    assert json.loads(printed.out)["runs"][0]["epsilon"] == spent
    assert "releases.jsonl" in printed.err


def test_version_2_statistics_query_is_logged_as_totals(home, capsys) -> None:
    sent = {"to": ANN, "masked": True, "count": 1, "first": "2026-12-01T10:00:00+00:00", "last_round": 1}
    run = {"run": "r", "network": "lab.statistics", "peer": "a", "sent": [{**sent, "last": sent["first"]}]}
    (home / "log" / "runs").mkdir(parents=True)
    (home / "log" / "runs" / "r.json").write_text(json.dumps(run))
    run_log()
    summary = capsys.readouterr().out.splitlines()[0]
    assert "totals" in summary
    assert "model" not in summary


@pytest.mark.slow
def test_json_lists_all_runs_unless_their_number_is_limited(capsys) -> None:
    for number in range(21):
        gate = ReleaseGate(ReleaseSource("rows", f"run {number}", "home", "me"))
        gate.record(0, 1, [ANN], 0)
        gate.close()
    for flags, count in (((), 21), (("--last", "2"), 2)):
        run_log("--json", *flags)
        assert len(json.loads(capsys.readouterr().out)["runs"]) == count
