"""Browser tests for the console's "Learn from others" tab."""

import csv
import random
from collections.abc import Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from p2pfl.desk.desk import WebConsole
from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.errors import UsageError
from p2pfl.page.machine import MachineSite
from p2pfl.page.server import serve_page
from tests.support.browser import TIMEOUT_S, launch_browser, open_tab
from tests.support.live import LOOPBACK, Live

TRAINING_TIMEOUT_S = 8 * TIMEOUT_S  # three processes import PyTorch during this time
COLUMNS = ("--column", "age=0:120", "--column", "ward=A,B")


def write_patients(path: Path, seed: int) -> None:
    """Write 200 patients, of whom those older than 60 are ill."""
    draw = random.Random(seed)
    rows = [(draw.randint(1, 119), draw.choice("AB")) for _ in range(200)]
    lines = ["age,ward,state", *(f"{age},{ward},{'ill' if age > 60 else 'well'}" for age, ward in rows)]
    path.write_text("\n".join(lines) + "\n")


@pytest.mark.exhaustive
@pytest.mark.waits(10)
def test_scientist_finds_data_trains_model_and_gets_predictions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from playwright.sync_api import expect

    with ExitStack() as stack:
        scientist = stack.enter_context(Live(tmp_path / "scientist"))
        owners = {name: stack.enter_context(Live(tmp_path / name, scientist)) for name in ("north", "south")}
        add_commands = []
        for seed, (name, live) in enumerate(owners.items()):
            write_patients(live.folder / "patients.csv", seed)
            arguments = (str(live.folder / "patients.csv"), "--target", "state", *COLUMNS, "--policy", "train-dp")
            add_commands.append(live.command(name, "dataset", "add", "patients", *arguments))
        assert [command.wait_for_exit() for command in add_commands] == [0, 0], add_commands[0].output_tail()
        for name, live in owners.items():
            live.command(name, "serve", "--name", name, "--network", live.network, "--interface", LOOPBACK, "--no-page")

        monkeypatch.setenv("P2PFL_HOME", str(scientist.home))
        console = stack.enter_context(closing(WebConsole(ConsoleContext(scientist.network, LOOPBACK))))
        address = stack.enter_context(serve_page(stack.enter_context(closing(MachineSite())), desk=console))
        page = stack.enter_context(open_tab(stack.enter_context(launch_browser())))
        page.goto(f"{address}#desk/learn")
        expect(page.get_by_text("About 400 rows from north and south")).to_be_visible(timeout=1000 * TIMEOUT_S)

        page.get_by_role("button", name="Look at patients").click()
        with page.expect_download(timeout=1000 * TRAINING_TIMEOUT_S) as saving:
            page.get_by_role("button", name="Save mock rows as CSV").click(timeout=1000 * TRAINING_TIMEOUT_S)
        with saving.value.path().open(newline="") as file:
            mock_rows = list(csv.DictReader(file))
        assert len(mock_rows) == 256
        assert {row["state"] for row in mock_rows} == {"ill", "well"}
        page.get_by_role("button", name="All data and trainings").click()

        page.get_by_role("button", name="Train a model on patients").click()
        page.get_by_label("What is the model for?").fill("to plan beds")
        page.get_by_role("button", name="See what the owners will read").click()
        expect(page.get_by_role("region", name="What the owners will read")).to_contain_text("(epsilon) of 4")
        page.get_by_role("button", name="Ask two owners").click()
        expect(page.get_by_text("Trained by 2 of 2 owners")).to_be_visible(timeout=1000 * TRAINING_TIMEOUT_S)

        for age, state in (("110", "ill"), ("10", "well")):
            page.get_by_label("age").fill(age)
            expect(page.locator(".together strong")).to_have_text(state, timeout=1000 * TRAINING_TIMEOUT_S)


BOLD = '<b class="hostile">bold</b>'


class RejectingConsole:
    """A fake console in which all remote text contains HTML, and whose owners reject every proposal."""

    def overview(self) -> Mapping[str, Any]:
        return {"first": False, "published": 0, "waiting": 0}

    def state(self) -> Mapping[str, Any]:
        column = {"name": BOLD, "what": BOLD, "values": [BOLD], "low": None, "high": None, "predicted": False}
        member = {
            "id": "n/d",
            "owner": BOLD,
            "name": BOLD,
            "here": True,
            "rows": 100,
            "description": BOLD,
            "says": BOLD,
        }
        group = {"id": "g", "title": "scans", "holds": BOLD, "rows": 100, "kind": "table", "columns": [column]}
        permissions = {"fits": True, "answers": True, "trains": True}
        groups = [{**group, "members": [{**member, **permissions}], "differ": [BOLD], "tags": [BOLD]}]
        members = [{**member, "id": f"{owner}/d", "allows_fits": True} for owner in "abc"]
        groups.append({**groups[0], "id": "h", "title": "trial", "members": members})
        run = {
            "id": "t",
            "name": BOLD,
            "purpose": BOLD,
            "state": "denied",
            "says": BOLD,
            "brief": BOLD,
            "round": 0,
            "rounds": 20,
        }
        owner = {"id": "n/d", "name": BOLD, "dataset": BOLD, "state": "denied", "says": BOLD, "exact": f"no {BOLD}"}
        status = {"accuracy": None, "epsilon": 2, "over": True, "owners": [owner], "trouble": BOLD}
        questions = [{"owner": BOLD, "question": BOLD}]
        training = {**run, **status, "questions": questions}
        network_state = {"opened": True, "networks": ["home"], "network": "home", "trouble": ""}
        return {"learn": {**network_state, "groups": groups, "trainings": [training]}, "requests": {}}

    def act(self, part: str, action: str, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        choice = {"value": "logistic", "title": "Weights", "says": BOLD}
        budgets = [{"value": value, "title": f"Budget {value}", "says": ""} for value in (2, 4)]
        if action == "choices":
            return {
                "models": [choice],
                "budgets": budgets,
                "epsilon": 4,
                "rounds": 20,
                "ranges": ["dose"],
                "needed": False,
            }
        if action == "check":
            return {"sentences": ["{purpose}, {epsilon}, {rounds} rounds, {ranges}".format(**arguments)]}
        if action == "methods":
            methods = [{"value": name, "title": name, "example": BOLD} for name in ("logistic", "kaplan-meier")]
            return {"methods": methods, "columns": [BOLD]}
        if action == "fit" and arguments["times"]:
            files = {"tex": f"{arguments['formula']}\n{arguments['times']}"}
            return {"title": BOLD, "notes": [BOLD], "header": [BOLD, BOLD], "rows": [[BOLD, BOLD]], "files": files}
        if action == "answer":
            raise MemoryError
        raise UsageError(f"no owner accepted the proposal:\nnorth: {BOLD}")


@pytest.mark.waits(10)
def test_rejection_preserves_form_and_remote_text_is_escaped() -> None:
    from playwright.sync_api import expect

    with (
        serve_page(MachineSite(), desk=RejectingConsole()) as address,
        launch_browser() as browser,
        open_tab(browser, expected="status of [45]00") as page,
    ):
        page.goto(f"{address}#desk/learn")
        page.get_by_role("button", name="Open the training").click()
        page.get_by_label("asks:").fill("The university does")
        page.get_by_role("button", name="Answer", exact=True).click()
        expect(page.get_by_role("alert")).to_contain_text("See its terminal for details")
        page.get_by_role("button", name="Edit and propose again").click()
        expect(page.get_by_label("Budget 2")).to_be_checked()
        page.get_by_label("What is the model for?").fill("to read forms")
        page.get_by_text("How long to train").click()
        page.get_by_label("Rounds").fill("")
        page.get_by_label("Rounds").press_sequentially("5")
        page.get_by_label("dose from").fill("0,125")
        page.get_by_label("dose to").fill("1,000")
        page.get_by_role("button", name="See what the owners will read").click()
        expect(page.get_by_role("alert")).to_contain_text("does 1,000 mean 1000 or 1?")
        page.get_by_label("dose to").fill("1,000.5")
        page.get_by_role("button", name="See what the owners will read").click()
        expect(page.get_by_text("to read forms, 2, 5 rounds, {'dose': [0.125, 1000.5]}")).to_be_visible()
        page.get_by_role("button", name="Ask one owner").click()
        expect(page.get_by_role("alert")).to_contain_text(f"North: {BOLD}")
        expect(page.get_by_label("What is the model for?")).to_have_value("to read forms")
        for view in ("Look at", "Ask about"):
            page.get_by_role("button", name="All data and trainings").click()
            page.get_by_role("button", name=f"{view} scans").click()
        assert page.locator(".hostile").count() == 0

        page.get_by_role("button", name="All data and trainings").click()
        page.get_by_role("button", name="Fit a regression on scans").click()
        expect(page.get_by_text("at least 3 owners whose policies allow fits")).to_be_visible()
        page.get_by_role("button", name="All data and trainings").click()
        page.get_by_role("button", name="Fit a regression on trial").click()
        page.get_by_label("Formula").fill("Surv(months, died) ~ arm")
        page.get_by_label("Method").select_option("kaplan-meier")
        page.get_by_label("Times to").fill("1.5")
        page.get_by_role("button", name="Ask the owners").click()
        with page.expect_download() as saving:
            page.get_by_role("button", name="Save the table as LaTeX").click()
        assert saving.value.path().read_text(encoding="utf-8") == "Surv(months, died) ~ arm\n[0, 1.5, 12]"
        assert page.locator(".hostile").count() == 0
        page.get_by_label("Method").select_option("logistic")
        page.get_by_role("button", name="Ask the owners").click()
        expect(page.get_by_role("alert")).to_contain_text(f"North: {BOLD}")
        expect(page.get_by_role("region", name="Result")).to_have_count(0)
