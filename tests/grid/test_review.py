"""Tests which fits an owner takes part in, before it contacts any other owner."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from p2pfl.budget.gate import ReleaseGate, ReleasePolicy
from p2pfl.budget.ledger import Limit, set_limit
from p2pfl.budget.source import ReleaseSource
from p2pfl.desk.requests.tab import RequestsTab
from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.errors import DataError, Denied
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import FitRequest
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset, update_dataset
from p2pfl.grid.catalog.published_datasets import PublishedDataset
from p2pfl.grid.messages.questions import Study
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.grid.policy.study_queue import read_study_requests
from p2pfl.grid.questions.review import Asker, review_question
from p2pfl.grid.questions.worker import load_local_table
from p2pfl.trust.identity import Identity
from tests.support.messages import mentions, naming
from tests.support.patients import patients, write

OWNER = Identity(bytes(32))
ASKS_OWNER = 'recipes = ["fits"]\nreleases = 5\n'


@pytest.fixture
def published(tmp_path: Path) -> PublishedDataset:
    source = make_dataset_source(write(tmp_path / "patients.csv", patients(200)), target="ill", ignore=("sugar",))
    dataset = publish_dataset("patients", source)
    dataset.policy_path.write_text(PRESETS["fits"])
    return dataset


def review(formula: str = "ill ~ AGE", owners: int | None = None, *, title="", amendments=0, fits=1):
    plan = StudyPlan(tuple(FitRequest(method="logistic", formula=formula, name=str(k)) for k in range(fits)), title)
    study = Study(plan, {OWNER.peer: amendments} if amendments else {})
    return review_question("patients", study, Asker("s" * 52, "sofia"), "lab", OWNER, owners)


@pytest.mark.slow
def test_only_policy_that_names_fits_allows_them(published: PublishedDataset) -> None:
    assert review().owners == 3
    for name in PRESETS.keys() - {"fits"}:
        published.policy_path.write_text(PRESETS[name])
        with pytest.raises(Denied, match=r"allows only|permits no requests"):
            review()


@pytest.mark.slow
def test_dataset_with_privacy_budget_takes_no_part(published: PublishedDataset) -> None:
    set_limit(published.ledger_name, Limit(4.0))
    with pytest.raises(Denied) as refusal:
        review()
    assert mentions(refusal.value, "privacy budget")
    assert "patients.csv" not in str(refusal.value)


@pytest.mark.slow
@pytest.mark.usefixtures("published")
@pytest.mark.parametrize(
    ("formula", "owners", "facts"),
    [
        ("ill ~ sugar", None, ("no column", "'sugar'")),  # the owner has not published this column
        ("ill ~ __import__('os')", None, ("unknown function",)),
        ("ill ~ age", 2, ("2 owners", "at least 3")),
    ],
)
def test_owner_checks_request_itself(formula: str, owners: int | None, facts: tuple[str, ...]) -> None:
    with pytest.raises(Denied, match=naming(*facts)):
        review(formula, owners)


def decide(action, **payload):
    [request] = [each for each in read_study_requests() if each.expires is None or action == "revoke"]
    return RequestsTab(ConsoleContext()).actions[action]({"id": request.id[:8], **payload})["request"]


@pytest.mark.slow
def test_plan_needs_one_approval_and_a_changed_plan_another(published):
    published.policy_path.write_text(ASKS_OWNER)
    with pytest.raises(Denied, match="Ask the owner"):  # a single fit never waits
        review()
    for _ in range(2):
        with pytest.raises(Denied, match="not approved"):
            review(title="Age and illness")
    shown = decide("approve")
    assert mentions(str(shown["facts"]), "Age and illness", "sofia", "ill ~ AGE")
    assert review(title="Age and illness").owners == 3
    with pytest.raises(Denied, match="not approved"):
        review("ill ~ log(age)", title="Age and illness")
    decide("deny", text="no consent")
    with pytest.raises(Denied, match="no consent"):
        review("ill ~ log(age)", title="Age and illness")


def test_each_fit_of_a_plan_counts_toward_the_limit(published):
    published.policy_path.write_text(ASKS_OWNER)
    with pytest.raises(Denied, match=naming("limit of 5", "6 fits")):
        review(title="large", fits=6)


def log_answer(published):
    class Requested(ReleasePolicy):
        def annotate(self, entry):
            return replace(entry, request="query")

        def refusal(self, entry, log, account):
            return ""

    ReleaseGate(ReleaseSource(published.ledger_name), policy=Requested()).release("totals", {"s" * 52: ""})


@pytest.mark.slow
def test_only_changed_values_are_an_amendment(published):
    log_answer(published)
    mark, file = review().mark, Path(published.source.data)
    file.write_text(file.read_text(encoding="utf-8").replace("\n", "\r\n"), newline="")
    for options in ({}, {"missing": "drop"}, {"missing_code": ("-77",)}, {"columns": {"age": (0.0, 120.0)}}):
        assert update_dataset("patients", **options).amendments == 0
        assert review().mark == mark
    table = patients(200)
    table.loc[3, "age"] += 1
    write(file, table)
    assert update_dataset("patients").amendments == 1
    with pytest.raises(Denied, match="latest amendment"):
        review()
    assert review(amendments=1).mark != mark


@pytest.mark.slow
def test_declaring_a_category_of_one_row_is_an_amendment(tmp_path):
    file = write(tmp_path / "raw.csv", patients(200)[["age"]].assign(arm=["a", "b"] * 99 + ["c", "a"]))
    before = publish_dataset("patients", make_dataset_source(file, columns={"arm": ("a", "b")}), policy="fits")
    log_answer(before)
    assert update_dataset("patients", columns={"arm": ("a", "b", "z")}).rows_id == before.rows_id
    after = update_dataset("patients", columns={"arm": ("a", "b", "c")})
    assert (after.amendments, after.rows_id == before.rows_id) == (1, False)


@pytest.mark.slow
def test_fits_read_all_rows_and_dates_of_a_table_with_or_without_a_target(tmp_path):
    table = patients(200)[["age", "ill"]].assign(seen="3 Jan 1970", arm=["a", "b"] * 99 + ["c", None])
    table.loc[:29, "ill"] = None
    file, columns = write(tmp_path / "raw.csv", table), {"seen": ("date",), "arm": ("b", "a")}
    with pytest.raises(DataError, match="no target"):
        publish_dataset("trains", make_dataset_source(file, columns=columns), policy="research")
    for name, options in {"plain": {}, "target": {"target": "ill", "missing": "drop"}}.items():
        dataset = publish_dataset(name, make_dataset_source(file, columns=columns, **options), policy="fits")
        frame = load_local_table(dataset, "", "", b"key").frame
        assert frame["age"].tolist() == table["age"].tolist()
        assert list(frame["arm"].cat.categories[:2]) == ["b", "a"]
        assert (frame["seen"] == 2).all()
        assert frame["arm"].isna().sum() == 1  # the undeclared value is not an empty cell
