"""Tests which fits an owner takes part in, before it contacts any other owner."""

from pathlib import Path

import pytest

from p2pfl.budget.ledger import Limit, set_limit
from p2pfl.errors import Denied
from p2pfl.fits.request import FitRequest
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from p2pfl.grid.catalog.published_datasets import PublishedDataset
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.grid.questions.review import review_question
from tests.support.messages import mentions, naming
from tests.support.patients import patients, write


@pytest.fixture
def published(tmp_path: Path) -> PublishedDataset:
    source = make_dataset_source(write(tmp_path / "patients.csv", patients(200)), target="ill", ignore=("sugar",))
    dataset = publish_dataset("patients", source)
    dataset.policy_path.write_text(PRESETS["fits"])
    return dataset


def review(formula: str = "ill ~ AGE", owners: int | None = None):
    return review_question("patients", FitRequest(method="logistic", formula=formula), "s" * 52, "lab", b"key", owners)


def test_only_policy_that_names_fits_allows_them(published: PublishedDataset) -> None:
    assert review().owners == 3
    for name in PRESETS.keys() - {"fits"}:
        published.policy_path.write_text(PRESETS[name])
        with pytest.raises(Denied, match=r"allows only|permits no requests"):
            review()


def test_dataset_with_privacy_budget_takes_no_part(published: PublishedDataset) -> None:
    set_limit(published.ledger_name, Limit(4.0))
    with pytest.raises(Denied) as refusal:
        review()
    assert mentions(refusal.value, "privacy budget")
    assert "patients.csv" not in str(refusal.value)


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
