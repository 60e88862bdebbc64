"""Browser tests for the "Release log" tab after a real training run, and for the privacy audit of a request."""

import re
from contextlib import ExitStack, closing

import pytest
from torch import nn

from p2pfl.desk.desk import WebConsole
from p2pfl.errors import ProposalWarning
from p2pfl.grid.client import Network
from p2pfl.grid.node.node import GridNode
from p2pfl.page.machine import MachineSite
from p2pfl.page.server import serve_page
from p2pfl.storage.keys.network_keys import join_network
from p2pfl.storage.open_pages import list_open_pages
from p2pfl.trust.identity import Identity
from tests.support.audit_requests import AGES, make_table_request
from tests.support.browser import TIMEOUT_S, open_tab
from tests.support.live import LOOPBACK, Live

NAMES = ("ann", "ben", "cleo")


@pytest.fixture
def owners(tmp_path, monkeypatch):
    """Three owner machines in one network, each with its own partition of a table."""
    policy_file = tmp_path / "policy.toml"
    policy_file.write_text('recipes = ["train"]\nnoise = false\nmin_samples = 10\n')
    with ExitStack() as stack:
        machines = {}
        for partition, name in enumerate(NAMES):
            live = machines[name] = stack.enter_context(Live(tmp_path / name))
            if partition:
                live.network, live.key = machines["ann"].network, machines["ann"].key
                monkeypatch.setenv("P2PFL_HOME", str(live.home))
                join_network(live.key.token)
            table = tmp_path / f"{name}.csv"
            rows = (f"{20 + (n * 7 + partition) % 60},{20 + n % 13},{n % 2}" for n in range(120))
            table.write_text("age,bmi,ill\n" + "\n".join(rows) + "\n")
            columns = ("--column", "age=0:120", "--column", "bmi=10:60")
            added = live.command(
                name,
                "dataset",
                "add",
                "patients",
                str(table),
                "--target",
                "ill",
                *columns,
                "--policy",
                str(policy_file),
            )
            assert added.wait_for_exit() == 0, added.output_tail()
        yield machines


@pytest.mark.exhaustive
def test_release_log_shows_releases_denials_and_budget_controls(browser, owners, tmp_path, monkeypatch):
    from playwright.sync_api import expect

    ann = owners["ann"]
    for name, live in owners.items():
        live.command(name, "serve", "--name", name, "--network", live.network, "--interface", LOOPBACK)
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path / "scientist"))
    node = GridNode("sofia", key=ann.key, identity=Identity(b"s" * 32), observer=True, interface=LOOPBACK)
    with Network(node) as network:
        cards = network.search("#patients", wait_s=TIMEOUT_S)
        while len(cards) < len(NAMES):
            cards = network.search("#patients")
        settings = {"min_peers": 3, "topology": "complete", "rounds": 2, "batch_size": 20}
        models = (nn.Sequential(nn.Linear(2, width), nn.ReLU(), nn.Linear(width, 2)) for width in (4, 5))
        with pytest.warns(ProposalWarning):
            run, denied_run = (network.propose(model, data="#patients", **settings) for model in models)
        decisions = [live.command(name, "requests", "approve", run.id) for name, live in owners.items()]
        decisions.append(ann.command("ann", "requests", "deny", denied_run.id, "--reason", "no consent"))
        assert [process.wait_for_exit() for process in decisions] == [0] * 4, decisions[0].output_tail()
        run.wait(4 * TIMEOUT_S)
        # The model comes from the owner with the most complete average, which depends on timing.
        sender = run.fetch().with_name("model_owner.txt").read_text(encoding="utf-8")
        is_from_ann = {answer.owner: answer.name for answer in run.refresh().answers}[sender] == "ann"
    monkeypatch.setenv("P2PFL_HOME", str(ann.home))
    [open_page] = list_open_pages()
    with open_tab(browser) as page:
        page.goto(f"{open_page.address}#desk/left")
        releases = page.get_by_role("region", name="Released so far").get_by_role("listitem")
        expect(releases).to_have_count(2)
        expect(releases.filter(has_text="catalog entry patients")).to_contain_text("any member")
        training_release = releases.filter(has_text="who trained with you")
        expect(training_release).to_contain_text("A model trained on patients for 2 rounds")
        expect(training_release).to_contain_text(re.compile("(ben and cleo|cleo and ben), who trained with you"))
        proposer = "sofia, who proposed the training" if is_from_ann else "sofia, can download the model"
        expect(training_release).to_contain_text(proposer)
        unreleased = page.get_by_role("region", name="Requests without releases")
        expect(unreleased).to_contain_text("sofia requested training on patients: you denied the request (no consent)")
        page.get_by_text("Change the budget, or stop sharing").click()
        page.get_by_label("Limit of the privacy budget for patients").fill("4")
        page.get_by_role("button", name="Change the limit").click()
        expect(page.get_by_text("4 of 4 remains")).to_be_visible()
        page.get_by_role("button", name="Stop sharing patients").click()
        page.get_by_role("button", name="Yes, stop sharing it").click()
        expect(page.get_by_role("status").filter(has_text="patients is no longer published")).to_be_visible()


@pytest.mark.exhaustive
def test_audit_shows_original_rows_next_to_reconstructions(browser, tmp_path, monkeypatch):
    from playwright.sync_api import expect

    request_id = make_table_request(tmp_path)
    with (
        closing(WebConsole()) as console,
        serve_page(MachineSite(), desk=console) as address,
        open_tab(browser) as page,
    ):
        page.goto(f"{address}#desk/requests/{request_id}")
        page.get_by_role("button", name="Try to reconstruct my data").click()
        finding = page.get_by_text("A recipient of the model updates can reconstruct rows of the table")
        expect(finding).to_be_visible(timeout=4000 * TIMEOUT_S)
        rows = page.get_by_role("table", name=re.compile("^Row"))
        expect(rows).to_have_count(3)
        original_age = rows.first.get_by_role("row", name="age").get_by_role("cell").first
        assert int(original_age.inner_text()) in AGES
