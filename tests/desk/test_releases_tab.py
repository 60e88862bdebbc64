"""Tests for the "Release log" tab: recipients, protection, requests without releases, and remaining budgets."""

from datetime import UTC, datetime

import msgspec
import pytest

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import Ledger, Limit, limits, set_limit
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.budget.runs import summarize_sent_models
from p2pfl.budget.source import ReleaseSource
from p2pfl.desk.releases.overview import ReleaseOverview
from p2pfl.desk.releases.tab import ReleasesTab
from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.desk.shared.release_summary import DisplayNames, summarize_releases
from p2pfl.errors import UsageError
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import METHOD_TITLES, FitRequest
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.grid.training.training_records import TrainingRecord
from p2pfl.privacy.release_chain import Release
from tests.support.messages import mentions
from tests.support.proposals import NO_NOISE_POLICY, NOW, OTHER, SCIENTIST, WEIGHTS, proposal, request

pytestmark = pytest.mark.slow

BEN, CLEO = "b" * 52, "c" * 52
MANUAL_APPROVAL_POLICY = 'recipes = ["train"]\nnoise = false\n'


def queue_request(nonce=0, policy=MANUAL_APPROVAL_POLICY):
    return RequestQueue().put(request(policy, proposal(nonce), proposer_name="sofia"), WEIGHTS).id


def log_release(request_id, what="update", recipients=(BEN, CLEO), round=0, **fields):
    """Append an entry to the release log, as the release gate does before it sends data."""
    time = NOW.isoformat()
    entry = ReleaseLogEntry(
        time=time, request=request_id, data="scans", proposer=SCIENTIST, what=what, round=round, **fields
    )
    open_release_log().append(msgspec.structs.replace(entry, recipients=recipients))


def spend_budget(run="run", data="scans", steps=10):
    release = Release(
        data=data,
        peer="me",
        run=run,
        round=0,
        noise=1.0,
        rate=0.1,
        steps=steps,
        unit="sample",
        delta=1e-5,
        recipients=(BEN,),
    )
    Ledger().append(release)


@pytest.fixture
def overview():
    return ReleaseOverview()


def run_action(action, **payload):
    return ReleasesTab(ConsoleContext()).actions[action](payload)


def test_new_machine_has_no_releases(overview):
    assert overview.read() == {"running": [], "left": [], "more": 0, "kept": [], "budgets": []}


def test_overview_separates_trained_denied_and_pending_requests(overview):
    trained, denied, waiting = (queue_request(nonce) for nonce in range(3))
    RequestQueue().approve(trained, NOW)
    for round in range(3):
        log_release(trained, round=round)
    log_release(trained, "accuracy", (SCIENTIST,), 2)
    RequestQueue().deny(denied, "no consent")
    state = overview.read()
    [release] = state["left"]
    assert mentions(release["what"], "model", "scans", "3 rounds")
    assert mentions(release["to"], "bbbbbbbb", "cccccccc", "trained")
    from_another_owner, accuracy = release["notes"]
    assert "sofia" in from_another_owner
    assert "sofia" in accuracy
    assert mentions(release["hidden"], "not protected")
    assert not release["open"]
    assert len(state["kept"]) == 2
    assert any(mentions(text, "sofia", "scans", "waiting") for text in state["kept"])
    assert any(mentions(text, "sofia", "scans", "you", "denied", "no consent") for text in state["kept"])
    assert waiting not in {item["id"] for item in state["left"]}
    log_release(trained, "model", (SCIENTIST,), 2)
    log_release(trained, "model", (OTHER,), 2)
    [release] = overview.read()["left"]
    assert [mentions(part, "sofia", "proposed") for part in release["to"].split(";")].count(True) == 1
    assert [mentions(part, "oooooooo", "downloaded") for part in release["to"].split(";")].count(True) == 1


def test_summary_describes_noise_and_secure_sums():
    names = DisplayNames({BEN: "ben"}, {})
    entry = ReleaseLogEntry(
        time=NOW.isoformat(), request="r", data="/data/scans.csv", proposer=SCIENTIST, round=0, recipients=(BEN,)
    )
    protection = {}
    for summed in (0, 3):
        for noise in (0.0, 1.0):
            variant = msgspec.structs.replace(entry, summed=summed, noise=noise, run="run" if noise else "")
            [summary] = summarize_releases([variant], [], names, lambda run: 1.5)
            protection[summed, noise] = summary.hidden
            assert mentions(summary.what, "model", "scans.csv", "1 round")
    assert {
        key: [term for term in ("not protected", "epsilon 1.50", "sums") if mentions(text, term)]
        for key, text in protection.items()
    } == {
        (0, 0.0): ["not protected"],
        (0, 1.0): ["epsilon 1.50"],
        (3, 0.0): ["sums"],
        (3, 1.0): ["epsilon 1.50", "sums"],
    }


@pytest.mark.parametrize("what", ["snapshot", "model"])
def test_unmasked_model_is_not_reported_as_secure_sum(overview, what):
    request_id = queue_request()
    log_release(request_id, summed=3)
    assert "only secure sums" in overview.read()["left"][0]["hidden"]
    log_release(request_id, what, (SCIENTIST,))
    protection = overview.read()["left"][0]["hidden"]
    assert "only secure sums" not in protection
    assert mentions(protection, "sofia", "unmasked model")


def test_notes_name_indirect_recipients(overview):
    log_release(queue_request(), recipients=(BEN,), also=(CLEO, SCIENTIST))
    distant, scientist = overview.read()["left"][0]["notes"]
    assert "peer cccccccc" in distant
    assert "sofia" in scientist


def test_queries_from_one_scientist_are_grouped(overview):
    for number, columns in enumerate(("age", "age", "bmi")):
        log_release(f"question{number}", "totals", (SCIENTIST, BEN), columns=columns, summed=3 + number)
    [release] = overview.read()["left"]
    assert mentions(release["what"], "totals", "scans", "(age; bmi)", "3 statistics queries")
    assert mentions(release["hidden"], "without noise", "3 owners")
    log_release("fit", "totals", (SCIENTIST, BEN), columns="the logistic regression ill ~ age", summed=3)
    assert mentions(overview.read()["left"][0]["what"], "logistic regression ill ~ age", "4 fits and statistics")


def test_every_method_is_counted_as_a_fit(overview):
    for method in METHOD_TITLES:
        fit = FitRequest(method=method, formula="ill ~ age")
        log_release(method, "totals", (SCIENTIST, BEN), columns=StudyPlan((fit,)).describe(fit), summed=3)
    [release] = overview.read()["left"]
    assert release["what"].endswith(f"{len(METHOD_TITLES)} fits")


def test_local_run_is_listed_with_its_recipients(overview):
    gate = ReleaseGate(ReleaseSource("/data/scans", "r", "home", "me", encrypted=False))
    for round in range(4):
        gate.record(round, 1, [BEN])
    gate.release("schema", {BEN: "ben\x1b[2J"}, columns="column names")
    gate.close()
    [release] = overview.read()["left"]
    assert mentions(release["what"], "model", "scans", "4 rounds")
    assert mentions(release["to"], "ben[2J", "network home")
    assert mentions(release["hidden"], "not protected", "NOT ENCRYPTED")
    assert "column names" in release["notes"][-1]


def test_budget_shows_usage_and_limit_can_be_changed(overview):
    set_limit("scans", Limit(epsilon=10.0))
    log_release(queue_request())
    [budget] = overview.read()["budgets"]
    assert (budget["name"], budget["unprotected"]) == ("scans", 1)
    [bar] = budget["bars"]
    assert (bar["text"], bar["before"], bar["allowed"]) == ("10 of 10 remains.", 0.0, 10.0)
    spend_budget()
    [budget] = overview.read()["budgets"]
    assert 0 < budget["epsilon"] < 10
    assert budget["bars"][0]["before"] == budget["epsilon"]
    assert "of 100 cases" in budget["meaning"]
    assert [peer["name"] for peer in budget["peers"]] == ["peer bbbbbbbb"]
    message = run_action("limit", data="scans", name="scans", epsilon=" 0,5 ")["told"]
    assert mentions(message, "scans", "epsilon 0.5", "already spent")
    assert limits()["scans"].epsilon == 0.5
    assert overview.read()["budgets"][0]["bars"][0]["text"] == "0 of 0.5 remains."
    for invalid in ("", "much", "-1", "nan"):
        with pytest.raises(UsageError):
            run_action("limit", data="scans", epsilon=invalid)


@pytest.mark.parametrize(
    ("policy", "texts"),
    [
        ("train-dp", ["10 of 10 remains."]),
        ("train-clip", ["99 of 100 models can still be released."]),
        ("statistics", []),
        ("locked", []),
    ],
)
def test_budget_bars_follow_dataset_policy(overview, policy, texts):
    publish_dataset("scans", make_dataset_source("digits"), policy=policy)
    open_release_log().append(
        ReleaseLogEntry(time=NOW.isoformat(), request="r", data="digits", proposer=SCIENTIST, round=0)
    )
    [budget] = overview.read()["budgets"]
    assert (budget["name"], budget["published"]) == ("scans", ["scans"])
    assert [bar["text"] for bar in budget["bars"]] == texts


def test_release_is_open_until_approval_is_revoked(overview):
    request_id = queue_request()
    now = RequestQueue().get(request_id).received.now(NOW.tzinfo)
    RequestQueue().approve(request_id, now)
    log_release(request_id)
    assert overview.read()["left"][0]["open"]
    run_action("revoke", id=request_id)
    assert not overview.read()["left"][0]["open"]


def test_tampered_log_is_reported_without_raising():
    log_release(queue_request())
    path = open_release_log().path
    path.write_text(path.read_text(encoding="utf-8").replace("scans", "scams"), encoding="utf-8")
    tab = ReleasesTab(ConsoleContext())
    while not (state := tab.state()):  # state() waits briefly for the background load
        pass
    assert mentions(state["trouble"], "line 1", "modified")


def test_entries_are_grouped_by_request_and_exported_individually():
    entry = ReleaseLogEntry(
        time=NOW.isoformat(), request="r", data="scans", proposer=SCIENTIST, round=0, recipients=(BEN,)
    )
    entries = [
        msgspec.structs.replace(entry, request=f"{number // 10:04}", round=number % 10) for number in range(5000)
    ]
    summaries = summarize_releases(entries, [], DisplayNames({}, {}), lambda runs: 0.0)
    assert len(summaries) == 500
    assert mentions(summaries[0].what, "model", "scans", "10 rounds")
    open_release_log().append(entry)
    table = run_action("all")
    assert table["rows"] == [
        [NOW.isoformat(), "r", "scans", "the model update of round 1", f"peer bbbbbbbb ({BEN})", "no", "no", ""]
    ]
    assert len(table["header"]) == 8


def test_training_that_failed_before_first_round_is_not_shown_as_pending(overview):
    request_id = queue_request()
    RequestQueue().approve(request_id, datetime.now(UTC))
    [approved] = overview.read()["kept"]
    assert mentions(approved, "sofia", "scans", "approved", "not started")
    TrainingRecord(request=request_id, state="failed", why="the file is gone", rounds=3).save()
    [failed] = overview.read()["kept"]
    assert mentions(failed, "sofia", "scans", "ended", "first round")


def test_policy_denial_is_attributed_to_policy(overview):
    queue_request(policy=NO_NOISE_POLICY.replace('"train", ', "").replace("ab" * 32, "cd" * 32) + 'others = "deny"\n')
    assert mentions(overview.read()["kept"][0], "sofia", "scans", "your policy denied")


@pytest.mark.parametrize(("round", "pretrained", "warns"), [(0, False, False), (1, False, True), (0, True, True)])
def test_untrained_initial_model_is_no_warning(round, pretrained, warns):
    log_release("", run="run", summed=3)
    log_release("", "snapshot", (BEN,), round, run="run", pretrained=pretrained)
    entries = open_release_log().entries
    runs = summarize_sent_models(entries, lambda _: 0.0)
    (summary,) = summarize_releases(entries, runs, DisplayNames({}, {}), lambda _: 0.0)
    assert ("unmasked model" in summary.hidden, "initial model" in str(summary)) == (warns, not warns)
