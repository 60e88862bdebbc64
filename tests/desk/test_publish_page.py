"""Browser tests for the publishing wizard and for managing a published dataset."""

import csv
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import pytest

from p2pfl.budget.ledger import Limit, limits, set_limit
from p2pfl.desk.desk import WebConsole
from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from p2pfl.grid.catalog.published_datasets import dataset_cards, get_published_dataset, read_published_datasets
from p2pfl.page.machine import MachineSite
from p2pfl.page.server import serve_page
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.trust.identity import Identity
from tests.support.browser import open_tab

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

PHONE = {"width": 400, "height": 800}
CLIENT_ERROR_LOG = "Failed to load resource: the server responded with a status of 4"
SECRETS = ("patient_id", "Miller", "Zoe", "9007", "surname")


@pytest.fixture
def patients(tmp_path: Path) -> Path:
    path = tmp_path / "patients.csv"
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("patient_id", "surname", "age", "sex", "smokes", "ill"))
        for row in range(300):
            sex, ill = ("f; w", "m")[row % 2], ("no", "yes")[row % 5 > 2]
            writer.writerow((9000 + 7 * row, f"Zoe{row} Miller", 20 + row % 60, sex, row % 3 == 0, ill))
    return path


@pytest.fixture
def page(browser: "Browser") -> "Iterator[Page]":
    console = WebConsole(ConsoleContext(interface="127.0.0.1"))
    try:
        with (
            serve_page(MachineSite(), desk=console) as address,
            open_tab(browser, viewport=PHONE, expected=CLIENT_ERROR_LOG) as page,
        ):
            page.goto(f"{address}#desk/publish")
            yield page
    finally:
        console.close()


def click(page: "Page", name: str, **options: Any) -> None:
    page.get_by_role("button", name=name, **options).click()


def test_owner_publishes_updates_and_withdraws_dataset(page: "Page", patients: Path) -> None:
    from playwright.sync_api import expect

    create_network("clinics")
    click(page, "Choose the data")
    page.get_by_label("Choose a file below, or enter its path").fill(str(patients.parent))
    click(page, "Open", exact=True)
    click(page, "patients.csv")
    columns = page.get_by_role("group", name="Which columns may others learn from?")
    expect(columns.get_by_role("checkbox", checked=True)).to_have_count(3)
    expect(page.get_by_role("group", name="Private columns")).to_contain_text("surname")
    assert page.get_by_label("Which column should models predict?").input_value() == "ill"
    click(page, "Continue to the policy")
    click(page, "See what others will see")
    page.get_by_label("What is it about?").fill("Check-ups of adults")
    expect(page.get_by_text("one of f; w, m")).to_be_visible()
    assert read_published_datasets() == {}
    click(page, "Publish", exact=True)
    expect(page.get_by_text("patients is published.")).to_be_focused()
    expect(page.get_by_text("Members of clinics can find your data")).to_be_visible()
    dataset = get_published_dataset("patients")
    assert dataset.description == "Check-ups of adults"
    assert [column.name for column in dataset.schema.columns] == ["age", "sex", "smokes"]
    cards_json = msgspec.json.encode(dataset_cards(Identity(b"\x01" * 32).peer)).decode()
    assert "smokes" in cards_json
    assert [secret for secret in SECRETS if secret in cards_json] == []

    with patients.open("a") as file:
        file.write("1,Ann,44,f,True,no\n")
    click(page, "Read it again")
    expect(page.get_by_text("patients was read again.")).to_be_visible()
    assert not get_published_dataset("patients").change_warning()
    click(page, "Change what others see")
    page.get_by_role("checkbox", name="smokes").uncheck()
    click(page, "Continue to the policy")
    click(page, "See what others will see")
    expect(page.get_by_label("What is it about?")).to_have_value("Check-ups of adults")
    click(page, "Publish", exact=True)
    expect(page.get_by_text("patients is published.")).to_be_focused()
    assert [column.name for column in get_published_dataset("patients").schema.columns] == ["age", "sex"]
    click(page, "Change the policy")
    expect(page.get_by_role("radio", checked=True)).to_be_focused()
    page.keyboard.press("ArrowDown")
    click(page, "Apply this policy")
    expect(page.get_by_text("The policy of patients was changed.")).to_be_focused()
    assert get_published_dataset("patients").policy_name == "train-dp"
    click(page, "Withdraw")
    expect(page.get_by_text("Members keep what they already received")).to_be_focused()
    click(page, "Withdraw patients")
    expect(page.get_by_text("patients is withdrawn.")).to_be_visible()
    assert read_published_datasets() == {}


@pytest.fixture
def visits(tmp_path: Path) -> Path:
    path = tmp_path / "visits.csv"
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("patient_id", "seen", "age", "hiv", "income", "stage", "ward", "town", "days", "ill"))
        for row in range(300):
            person = (9000 + row // 2, f"2024-03-{1 + row % 28:02}", 20 + row % 60, row % 7 == 0, 900 + 13 * (row % 90))
            writer.writerow((*person, 1 + row % 3, "AB"[row % 2], "XY"[row % 5 > 2], 0.5 + row % 37, row % 2))
    return path


def listed_changes(page: "Page") -> list[list[str]]:
    rows = page.get_by_role("table", name="What changes").locator("tbody tr")
    return [row.locator("th, td").all_inner_texts() for row in rows.all()]


def test_edit_starts_from_the_published_choices_and_lists_its_changes(page: "Page", visits: Path) -> None:
    from playwright.sync_api import expect

    click(page, "Choose the data")
    page.get_by_label("Choose a file below, or enter its path").fill(str(visits))
    click(page, "Open", exact=True)
    page.get_by_label("Which column should models predict?").select_option("days")
    page.get_by_label("days to").fill("45")
    page.get_by_label("age to", exact=True).fill("99")
    for hidden in ("hiv", "income"):
        page.get_by_role("checkbox", name=hidden).uncheck()
    click(page, "Continue to the policy")
    page.get_by_text("Limit how much all training runs").click()
    page.get_by_role("slider").fill("1")
    click(page, "See what others will see")
    click(page, "Publish", exact=True)
    expect(page.get_by_text("visits is published.")).to_be_visible()
    before = get_published_dataset("visits")

    click(page, "Change what others see")
    expect(page.get_by_role("checkbox", name="hiv")).not_to_be_checked()
    click(page, "Continue to the policy")
    expect(page.locator("input[type=range]")).to_have_attribute("aria-valuetext", "privacy budget 2")
    click(page, "See what others will see")
    expect(page.get_by_text("Nothing changes.")).to_be_visible()
    page.get_by_label("What is it about?").fill("<b>Visits</b>")
    expect(page.get_by_role("cell", name="<b>Visits</b>")).to_be_visible()
    assert listed_changes(page) == [["description", "none", "<b>Visits</b>"]]
    click(page, "Publish", exact=True)
    expect(page.get_by_text("visits is published.")).to_be_visible()
    assert get_published_dataset("visits") == msgspec.structs.replace(before, description="<b>Visits</b>")
    assert [column.name for column in before.schema.columns] == ["age", "stage", "ward", "town", "ill"]
    assert (before.schema.target, before.schema.target_range[1], limits()[str(visits)].epsilon) == ("days", 45, 2)

    click(page, "Change what others see")
    page.get_by_role("checkbox", name="hiv").check()
    page.get_by_role("checkbox", name="ward").uncheck()
    click(page, "Continue to the policy")
    page.get_by_text("Limit how much all training runs").click()
    page.get_by_role("slider").fill("2")
    click(page, "See what others will see")
    expect(page.get_by_role("heading", name="What changes")).to_be_visible()
    assert sorted(listed_changes(page)) == [
        ["hiv", "private", "yes or no"],
        ["privacy budget", "epsilon 2", "epsilon 4"],
        ["ward", "one of A, B", "private"],
    ]


@pytest.mark.exhaustive
def test_edit_keeps_what_was_published_by_command(page: "Page", visits: Path) -> None:
    from playwright.sync_api import expect

    columns = {"seen": ("date",), "stage": ("1", "2", "3"), "ward": ("B", "A", "C")}
    options = {"target": "ill", "classes": ("0", "1", "2"), "missing": "mean", "group": "patient_id"}
    source = make_dataset_source(str(visits), columns=columns, ignore=["hiv"], **options)
    before = publish_dataset("visits", source, tags=["clinic"], policy="train-dp")
    set_limit(str(visits), Limit(epsilon=3))
    click(page, "Change what others see")
    click(page, "Continue to the policy")
    expect(page.locator("input[type=range]")).to_have_attribute("aria-valuetext", "privacy budget 3")
    click(page, "See what others will see")
    expect(page.get_by_text("Nothing changes.")).to_be_visible()
    page.get_by_label("Name", exact=False).first.fill("stays")
    expect(page.get_by_text("This withdraws visits")).to_be_visible()
    click(page, "Publish", exact=True)
    expect(page.get_by_text("stays is published.")).to_be_visible()
    (after,) = read_published_datasets().values()
    assert (after.schema, after.tags, after.policy_name) == (before.schema, ("clinic",), "train-dp")
    assert (after.source.reading, after.source.values) == ({"group": "patient_id"}, columns)
    assert (after.source.missing, limits()[str(visits)].epsilon) == ("mean", 3)


@pytest.mark.exhaustive
def test_wizard_reports_invalid_path_and_retains_draft_across_tabs(page: "Page", patients: Path) -> None:
    from playwright.sync_api import expect

    click(page, "Choose the data")
    path_input = page.get_by_label("Choose a file below, or enter its path")
    path_input.fill(str(patients.with_name("patient.csv")))
    click(page, "Open", exact=True)
    expect(page.get_by_role("alert")).to_contain_text("Check the path")
    path_input.fill(str(patients))
    click(page, "Open", exact=True)
    page.get_by_label("age to").fill("-10")
    expect(page.get_by_role("button", name="Continue to the policy")).to_be_disabled()
    page.get_by_role("link", name="Requests").click()
    page.get_by_role("link", name="Your data", exact=True).click()
    expect(page.get_by_label("age to")).to_have_value("-10")
    page.get_by_label("age to").fill("130")
    click(page, "Continue to the policy")
    click(page, "See what others will see")
    expect(page.get_by_text("a number from 0 to 130")).to_be_visible()
