"""Tests for the "Learn from others" tab: remote datasets, statistics queries, proposals and training runs."""

import threading
from datetime import date

import pytest

import p2pfl
from p2pfl.desk.scientist import status_poller
from p2pfl.desk.scientist.datasets import (
    add_declared_ranges,
    compatible_datasets,
    describe_group,
    group_similar_datasets,
    policy_permissions,
)
from p2pfl.desk.scientist.fits import describe_fit, fit_options
from p2pfl.desk.scientist.proposal_form import (
    ProposalForm,
    preview_for_owners,
    proposal_options,
    validate_proposal_form,
    warning_for_scientist,
)
from p2pfl.desk.scientist.questions import histogram_bins
from p2pfl.desk.scientist.tab import ScientistTab
from p2pfl.desk.scientist.trainings import describe_run, describe_run_status
from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.desk.shared.refusals import explain_all_denials, explain_denial
from p2pfl.errors import UsageError
from p2pfl.fits.requests.formula import make_request
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.mock_rows import mock_table
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from p2pfl.grid.client import Network
from p2pfl.grid.messages.training import ProposalStatus
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.policy.decision import ReleaseHistory, RequestTerms, decide_request
from p2pfl.grid.policy.owner_errors import OwnersRefused
from p2pfl.grid.policy.policy import DatasetPolicy
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.grid.policy.reason_codes import ReasonCode
from p2pfl.grid.training.run_records import OwnerReply, RunRecord
from p2pfl.printable import bin_labels
from p2pfl.runtime.poller import Poller
from p2pfl.storage.keys.identities import lock_identity
from tests.support.messages import mentions, naming
from tests.support.proposals import proposal

LOOPBACK = "127.0.0.1"
AGE = ColumnSchema(name="age", low=0, high=120)
WARD = ColumnSchema(name="ward", kind="category", values=("north", "south"))
SMOKES = ColumnSchema(name="smokes", kind="bool")


def table_schema(*columns, **overrides):
    fields = {"task": "classification", "outputs": 2, "labels": ("ill", "well"), "target": "state", **overrides}
    return Schema(shape=(sum(column.width for column in columns),), columns=columns, **fields)


PATIENTS = table_schema(AGE, WARD, SMOKES)


def make_card(owner, schema=PATIENTS, name="patients", policy="train-dp", samples=300):
    return DatasetCard(owner=owner, owner_name=owner, name=name, schema=schema, samples=samples, policy=policy)


# Remote datasets


def test_similar_tables_are_grouped_and_differences_are_reported():
    other = make_card("west", table_schema(AGE, ColumnSchema(name="ward"), SMOKES), samples=900)
    images = make_card(
        "east", Schema(task="classification", shape=(1, 8, 8), dtype="uint8", outputs=2, labels=("a", "b"))
    )
    groups = list(group_similar_datasets([images, other, make_card("north"), make_card("south")]).values())
    assert [{dataset.owner for dataset in group} for group in groups] == [{"north", "south", "west"}, {"east"}]
    assert [dataset.owner for dataset in compatible_datasets(groups[0])] == ["north", "south"]
    description = describe_group("id", groups[0], {"north"})
    assert (description["title"], description["rows"]) == ("patients", 1500)
    assert mentions(description["holds"], "table", "age, ward, smokes", "predict state")
    assert [(member["owner"], member["here"], member["fits"]) for member in description["members"]] == [
        ("north", True, True),
        ("south", False, True),
        ("west", False, False),
    ]
    with_local = describe_group("id", groups[0], {"north"}, {"north"})["members"]
    assert [member["owner"] for member in with_local] == ["north (this machine)", "south", "west"]
    assert len(description["differ"]) == 1
    assert mentions(description["differ"][0], "'ward'", "north, south at north, south", "a number at west")


@pytest.mark.parametrize(("wards", "warnings"), [(("east", "north"), 0), (("a", "b"), 0), (("n", "s"), 1)])
def test_tables_with_other_categories_fit_one_model(wards, warnings):
    other = make_card("west", table_schema(AGE, ColumnSchema(name="ward", kind="category", values=wards), SMOKES))
    description = describe_group("id", [make_card("north"), make_card("south"), other], set())
    assert [member["fits"] for member in description["members"]] == [True] * 3
    assert [mentions(text, "'ward'", "west", "--recode") for text in description["differ"]] == [True] * warnings


def test_tables_sharing_under_half_of_their_columns_are_not_grouped():
    def schema_with(*names):
        return table_schema(*(ColumnSchema(name=name, low=0, high=1) for name in names))

    cards = [
        make_card(str(index), schema_with(*names)) for index, names in enumerate(("abc", "abd", "def", "xyz", "dex"))
    ]
    pixels = Schema(task="classification", shape=(1, 8, 8), dtype="uint8", outputs=2, labels=("a", "b"))
    groups = group_similar_datasets([*cards, make_card("5", pixels), make_card("6", pixels)])
    assert sorted("".join(dataset.owner for dataset in group) for group in groups.values()) == ["01", "24", "3", "56"]


@pytest.mark.parametrize("policy", PRESETS)
def test_permissions_match_each_policy_preset(policy):
    permissions = policy_permissions(policy)
    assert (permissions.trains, permissions.answers) == ("train" in PRESETS[policy], '"statistics"' in PRESETS[policy])
    assert permissions.allows_fits == ("regressions" in permissions.says) == (policy == "fits")
    assert policy_permissions("custom").trains is None


def test_fit_examples_are_valid_formulas_over_the_columns():
    options = fit_options(table_schema(ColumnSchema(name="weight (kg)"), WARD, SMOKES))
    examples = {method["value"]: method["example"] for method in options["methods"]}
    assert options["columns"] == ["`weight (kg)`", "ward", "smokes", "state"]
    assert examples["logistic"] == "state ~ `weight (kg)` + ward"
    assert examples["linear"] == "`weight (kg)` ~ ward + smokes"
    for method, example in examples.items():
        assert make_request(method, example, (0, 1, 1) if method == "kaplan-meier" else None).formula == example


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "files"),
    [("baseline", ["csv", "tex"]), pytest.param("logistic", ["csv", "tex", "svg"], marks=pytest.mark.exhaustive)],
)
def test_fit_is_described_with_its_table_and_files(method, files):
    from tests.support.fits import heart_table, run_fit

    result = run_fit(heart_table(), method, "ill ~ age + sex")
    description = describe_fit(result)
    assert [description["header"], *description["rows"]] == result.formatted().T.reset_index().T.to_numpy().tolist()
    assert mentions(" ".join(description["notes"]), "All rows (920)", "920 rows", "4 owners")
    assert (list(description["files"]), description["files"]["csv"]) == (files, result.csv_text())


def test_mock_rows_use_declared_ranges_and_categories():
    mock = mock_table(make_card("north", table_schema(AGE, WARD, SMOKES, ColumnSchema(name="pulse"))), 50)
    assert mock.columns == ["age", "ward", "smokes", "pulse", "state"]
    assert mock.unscaled == ["pulse"]
    ages, wards, smokes, _, states = zip(*mock.rows, strict=True)
    assert all(0 <= age <= 120 and age == int(age) for age in ages)
    assert max(ages) - min(ages) > 60
    assert (set(wards), set(smokes), set(states)) == ({"north", "south"}, {0, 1}, {"ill", "well"})


def test_prediction_form_includes_declared_ranges():
    fields = [{"name": "age", "mean": 60, "std": 30}, {"name": "smokes", "mean": 0.5, "std": 0.25}, {"name": "x"}]
    assert add_declared_ranges(fields, PATIENTS) == [
        {"name": "age", "mean": 60, "std": 30, "low": 0, "high": 120},
        {"name": "smokes", "yes": 0.5},
        {"name": "x"},
    ]


@pytest.mark.parametrize(
    ("ends", "bins"),
    [((0, 120), (0, 120, 12)), ((10, 60), (10, 60, 10)), ((0, 1), (0, 1, 10)), ((-3, 47.5), (-5, 50, 11))],
)
def test_histogram_bins_have_round_edges(ends, bins):
    assert histogram_bins(*ends) == pytest.approx(bins)


@pytest.mark.parametrize(
    ("edges", "labels"),
    [((50, 60, 95, 100), ["below 60", "60 to 95", "95 and above"]), ((50, 100), ["all values"]), ((), [])],
)
def test_outer_bars_say_that_they_are_open(edges, labels):
    assert bin_labels(edges) == labels


# Proposals


def test_budget_options_are_limited_by_owner_policies():
    private, unrestricted = (
        proposal_options(cards, PATIENTS)
        for cards in ([make_card("north"), make_card("south")], [make_card("north", policy="custom")])
    )
    assert ([option["value"] for option in private["budgets"]], private["epsilon"]) == ([1, 2, 4, 8], 4)
    assert unrestricted["budgets"][-1]["value"] == 0
    assert private["ranges"] == []


def test_form_requires_purpose_and_ranges_that_cannot_be_queried():
    pulse = table_schema(AGE, ColumnSchema(name="pulse"))
    two, three = ([make_card(owner, pulse, policy="custom") for owner in owners] for owners in ("ab", "abc"))
    assert (proposal_options(two, pulse)["needed"], proposal_options(three, pulse)["needed"]) == (True, False)
    form = ProposalForm(ids=[], purpose="to help", model="logistic")
    validate_proposal_form(form, three, pulse)
    with pytest.raises(UsageError, match=naming("range", "pulse", "differential privacy")):
        validate_proposal_form(ProposalForm(ids=[], purpose="to help", model="logistic", epsilon=4), three, pulse)
    with pytest.raises(UsageError, match=naming("pulse", "fewer than 3 owners")):
        validate_proposal_form(form, two, pulse)
    with pytest.raises(UsageError, match=naming("purpose", "empty")):
        validate_proposal_form(ProposalForm(ids=[], purpose=" "), three, pulse)


@pytest.mark.parametrize(("epsilon", "model"), [(4, "linear model"), (0, "neural network")])
def test_auto_is_preselected_and_preview_names_its_model(epsilon, model):
    first = proposal_options([make_card("north")], PATIENTS)["models"][0]["value"]
    form = ProposalForm(ids=[], purpose="to plan beds", model=first, epsilon=epsilon)
    assert (first, model in " ".join(preview_for_owners(form, PATIENTS, "sofia"))) == ("auto", True)


@pytest.mark.parametrize(("model", "epsilon", "warns"), [("auto", 4, False), ("auto", 0, True), ("logistic", 4, False)])
def test_preview_warns_about_biased_risks(model, epsilon, warns):
    form = ProposalForm(ids=[], purpose="to plan beds", model=model, epsilon=epsilon)
    assert ("risk" in warning_for_scientist(form, PATIENTS)) == warns


def test_preview_shows_what_owners_will_read():
    form = ProposalForm(ids=[], purpose="to plan beds", model="logistic", epsilon=4)
    preview = " ".join(preview_for_owners(form, PATIENTS, "sofia"))
    for fragment in (
        "sofia",
        "“to plan beds”",
        "age, ward, smokes to predict state",
        "(epsilon) of 4",
        "No rows leave",
    ):
        assert fragment in preview


@pytest.mark.slow
def test_every_policy_denial_is_explained_with_fix():
    terms = {"proposer": "s", "samples": 1000, "batch": 100, "rounds": 20, "steps": 200, "noise": 1.0, "clip": 1.0}
    train = DatasetPolicy(recipes=("train",), who=("members",))
    cases = {  # by the phrase that the console searches for
        "permits no requests": (DatasetPolicy(), {}),
        "the owner allows only statistics": (DatasetPolicy(recipes=("statistics",)), {}),
        "the owner's policy ended on": (DatasetPolicy(recipes=("train",), expires=date(2026, 1, 1)), {}),
        "models may leave in sums over": (DatasetPolicy(recipes=("train",), secure=3), {}),
        "runs of one proposer may release": (DatasetPolicy(recipes=("train",), releases=10), {}),
        "only the owner can allow more": (DatasetPolicy(recipes=("train",), epsilon=0.05), {}),
        "samples, which the owner asks for": (train, {"samples": 50}),
        "set rounds lower": (train, {"rounds": 200}),
        "set epsilon, or noise": (train, {"noise": 0.0}),
        "set batch_size higher": (train, {"batch": 8}),
        "set epsilon lower": (train, {"noise": 0.3}),
    }
    assert {*cases, "the policy does not name the proposer"} == set(ReasonCode)
    for phrase, (policy, overrides) in cases.items():
        decision = decide_request(policy, RequestTerms(**{**terms, **overrides}), ReleaseHistory(), date(2026, 6, 1))
        assert decision.verdict == "denied"
        assert phrase in "; ".join(decision.reasons)
        for reason in decision.reasons:
            assert mentions(explain_denial(reason), "To fix this"), reason
    error = OwnersRefused("no owner accepted:", [("north", "the policy permits no requests"), ("south", "it is away")])
    _, north, south = explain_all_denials(error).splitlines()
    assert mentions(north, "north:", "allows no requests", "deselect")
    assert south == str(error).splitlines()[-1]  # an unknown reason is passed on unchanged


# Training runs


def make_run(*states, **status_fields):
    answers = tuple(
        OwnerReply(owner=name, name=name, dataset="d", standing=ProposalStatus(state=state, rounds=3, **status_fields))
        for name, state in zip(("ann", "ben", "cleo"), states, strict=False)
    )
    return RunRecord(id="r" * 26, network="home", scientist="sofia", proposal=proposal(), answers=answers)


@pytest.mark.parametrize(
    ("states", "facts"),
    [
        (("waiting", "approved", "waiting"), ("1 of 3", "1 is ready", "ann", "not decided")),
        (("running", "denied", "running"), ("2 of 3", "training", "ben", "denied")),
        (("done", "failed", "done"), ("Trained", "2 of 3", "ben did not")),
        (("denied", "denied"), ("No owner",)),
    ],
)
def test_run_status_counts_participating_owners(states, facts):
    assert mentions(describe_run_status(make_run(*states)), *facts)


def test_unlisted_proposer_learns_of_manual_approval():
    terms = RequestTerms(proposer="s", kind="statistics", samples=1000)
    [reason] = decide_request(DatasetPolicy(recipes=("statistics",)), terms, ReleaseHistory(), date(2026, 6, 1)).reasons
    description = describe_run(make_run("waiting", "waiting", why=reason))
    assert mentions(description["owners"][0]["says"], "manual approval")
    assert mentions(description["says"], "ann")
    assert not mentions(description["brief"], "ann")


def test_denying_owner_is_listed_with_reason():
    description = describe_run(make_run("denied", why="the policy permits no requests"))
    assert mentions(description["owners"][0]["says"], "denied", "allows no requests", "deselect")
    assert (description["over"], description["accuracy"], "model" in description) == (True, None, False)


def test_poller_polls_when_woken_and_stops_when_closed():
    polls = threading.Semaphore(0)
    poller = Poller(polls.release, 60)
    poller.keep_alive()
    assert polls.acquire(timeout=10)
    poller.wake()
    assert polls.acquire(timeout=10)
    thread = poller._thread
    poller.close()
    thread.join(10)
    assert not thread.is_alive()


# The console tab


def test_search_without_network_returns_empty_state():
    tab = ScientistTab(ConsoleContext())
    tab.start_search({})
    state = tab.state()
    tab.close()
    assert (state["networks"], state["network"], state["groups"]) == ([], None, None)


@pytest.mark.exhaustive
def test_tab_finds_datasets_generates_mocks_and_previews_proposal(tmp_path):
    p2pfl.create_network("home")
    with Network(GridNode("north", interface=LOOPBACK)) as north:

        async def publish():
            node = north.node
            node.publish(
                [make_card(node.id, name=name, policy=policy) for name, policy in (("a", "train-dp"), ("b", "locked"))]
            )

        north.run_coroutine(publish)
        context = ConsoleContext("home", LOOPBACK, north.node.addresses)
        tab = ScientistTab(context)
        try:
            tab._search()
            (group,) = tab.state()["groups"]
            first, second = group["members"]
            assert (first["here"], first["trains"], second["trains"]) == (True, True, False)
            rows = tab.mock_data({"id": first["id"]})
            assert (len(rows["rows"]), len(tab.mock_data({"id": first["id"], "all": True})["rows"])) == (20, 256)
            form = {"ids": [first["id"]], "purpose": "to plan beds", "model": "logistic", "epsilon": 4}
            assert "“to plan beds”" in tab.preview_proposal(form)["sentences"][0]
            with pytest.raises(UsageError, match="withdrawn"):
                tab.preview_proposal({**form, "ids": ["nobody/a"]})
        finally:
            tab.close()
            context.close()


@pytest.mark.slow
def test_run_followed_by_another_process_is_marked_as_out_of_date(monkeypatch):
    p2pfl.create_network("home")
    monkeypatch.setattr(status_poller, "read_run_records", lambda: [make_run("waiting")])
    poller = status_poller.RunStatusPoller(ConsoleContext("home", LOOPBACK))
    with lock_identity("home", "sofia"):
        poller._poll()
    assert mentions(poller.trainings[0]["trouble"], "out of date")
