"""Browser tests in which an owner questions, approves and denies requests, and the scientist receives each decision."""

from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import pytest

from p2pfl.desk.desk import WebConsole
from p2pfl.errors import Denied
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import FitRequest
from p2pfl.grid.client import Network
from p2pfl.grid.messages.training import ProposalStatus
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.policy.policy import DatasetPolicy
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.policy.study_queue import StudyRequest, read_study_requests, require_approval
from p2pfl.grid.training.owner_questions import answer_owner
from p2pfl.grid.training.run_records import OwnerReply, RunRecord, refresh_run
from p2pfl.page.machine import MachineSite
from p2pfl.page.server import serve_page
from p2pfl.storage.keys.network_keys import create_network
from p2pfl.storage.open_pages import list_open_pages
from p2pfl.trust.identity import Identity
from tests.support.browser import TIMEOUT_S, open_tab
from tests.support.live import LOOPBACK, Live
from tests.support.proposals import SCIENTIST, WEIGHTS, proposal, publish_scans, request

if TYPE_CHECKING:
    from playwright.sync_api import Browser

MANUAL_APPROVAL_POLICY = 'recipes = ["train"]\nnoise = false\n'
HTML_INJECTION = '<b class="hostile">to read forms</b>'
PHONE = {"width": 360, "height": 740}


@pytest.fixture
def live(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Live]:
    with Live(tmp_path) as live:
        monkeypatch.setenv("P2PFL_HOME", str(live.home))
        yield live


def queue_request(scientist: str, dataset: str, nonce: int, data: str = "scans") -> TrainingRequest:
    hostile_proposal = msgspec.structs.replace(proposal(nonce), purpose=HTML_INJECTION)
    now = datetime.now(UTC)
    return RequestQueue().put(
        request(
            MANUAL_APPROVAL_POLICY,
            hostile_proposal,
            scientist,
            dataset=dataset,
            data=data,
            now=now,
            proposer_name="sue",
        ),
        WEIGHTS,
    )


def make_run_record(queued: TrainingRequest, owner: str) -> RunRecord:
    """Return the scientist's record of a proposal that was just sent."""
    reply = OwnerReply(owner=owner, name="ann", dataset=queued.dataset, standing=ProposalStatus(state="waiting"))
    return RunRecord(id=queued.id, network="clinics", scientist="sue", proposal=queued.proposal, answers=(reply,))


def test_owner_question_approval_and_denial_reach_scientist(browser: "Browser", live: Live) -> None:
    from playwright.sync_api import expect

    live.command("ann", "serve", "--name", "ann", "--network", live.network, "--interface", LOOPBACK)
    live.wait_until("the owner's page", lambda: bool(list_open_pages()))
    sue = GridNode("sue", key=live.key.token, identity=Identity(b"s" * 32), observer=True, interface=LOOPBACK)
    with Network(sue) as network, open_tab(browser, viewport=PHONE) as page:
        assert network.run_coroutine(lambda: sue.wait_until(lambda: bool(sue.peers), TIMEOUT_S))
        data = publish_scans(live.folder)
        scans, lungs = (queue_request(sue.id, name, nonce, data) for nonce, name in enumerate(("scans", "lungs")))
        runs = {queued.id: make_run_record(queued, sue.peers[0].peer) for queued in (scans, lungs)}

        page.goto(list_open_pages()[0].address)
        page.get_by_role("link", name="sue asks to train a model on scans").click()
        status = page.locator(".standing")
        expect(status).to_have_text("The request is waiting for your decision.")
        expect(page.get_by_role("heading", name="No protection")).to_be_visible()
        expect(page.get_by_text(HTML_INJECTION)).to_be_visible()
        assert page.locator(".hostile").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

        page.get_by_role("button", name="Ask a question …").click()
        page.get_by_label("What do you want to know from sue?").fill("Who pays?")
        page.get_by_role("button", name="Send the question").click()
        expect(status).to_contain_text("sue has not answered your question")
        expect(status).to_be_focused()
        page.get_by_role("button", name="Deny …").click()
        page.get_by_label("Your reason").fill("half a sent")
        questioned_run = network.run_coroutine(lambda: refresh_run(sue, runs[scans.id]))
        assert questioned_run.questions == {"ann": "Who pays?"}
        network.run_coroutine(lambda: answer_owner(sue, questioned_run, "The university."))
        expect(page.get_by_text("The university.")).to_be_visible()
        expect(page.get_by_label("Your reason")).to_have_value("half a sent")
        expect(status).to_have_text("sue has answered your question. The request is waiting for your decision.")

        page.get_by_role("button", name="Approve …").click()
        page.get_by_role("button", name="Approve it").click()
        expect(status).to_contain_text("You approved the request until")
        assert network.run_coroutine(lambda: refresh_run(sue, questioned_run)).state == "approved"

        page.get_by_role("link", name="All requests").click()
        page.get_by_role("link", name="sue asks to train a model on lungs").click()
        page.get_by_role("button", name="Deny …").click()
        page.get_by_label("We have no agreement with you").check()
        page.get_by_role("button", name="Deny permanently").click()
        expect(status).to_contain_text("You denied the request: We have no agreement with you")
        (reply,) = network.run_coroutine(lambda: refresh_run(sue, runs[lungs.id])).answers
        reason = "We have no agreement with you. Please contact us first."
        assert (reply.standing.state, reply.standing.why) == ("denied", reason)


def test_withdrawing_closes_a_waiting_request_on_both_sides(browser: "Browser", live: Live) -> None:
    from playwright.sync_api import expect

    data = publish_scans(live.folder)
    live.command("ann", "serve", "--name", "ann", "--network", live.network, "--interface", LOOPBACK)
    live.wait_until("the owner's page", lambda: bool(list_open_pages()))
    sue = GridNode("sue", key=live.key.token, identity=Identity(b"s" * 32), observer=True, interface=LOOPBACK)
    with Network(sue) as network, open_tab(browser) as page:
        assert network.run_coroutine(lambda: sue.wait_until(lambda: bool(sue.peers), TIMEOUT_S))
        queued = queue_request(sue.id, "scans", 0, data)
        page.goto(list_open_pages()[0].address)
        expect(page.get_by_role("region", name="Waiting for your decision")).to_contain_text("scans")
        page.get_by_role("link", name="Your data", exact=True).click()
        page.get_by_role("button", name="Withdraw").click()
        page.get_by_role("button", name="Withdraw scans").click()
        expect(page.get_by_text("scans is withdrawn.")).to_be_visible()
        publish_scans(live.folder)

        run = network.run_coroutine(lambda: refresh_run(sue, make_run_record(queued, sue.peers[0].peer)))
        assert (run.state, run.answers[0].standing.why) == ("failed", "the owner has removed the dataset")
        page.get_by_role("link", name="Requests").click()
        page.get_by_role("region", name="Closed").get_by_role("link").click()
        expect(page.locator(".standing")).to_contain_text("you withdrew the dataset")
        expect(page.get_by_role("button", name="Approve …")).to_have_count(0)


def test_requests_tab_warns_when_no_owner_node_runs(browser: "Browser") -> None:
    from playwright.sync_api import expect

    create_network("clinics")
    queue_request(SCIENTIST, "scans", 0)
    with (
        closing(WebConsole(is_start_page=True)) as console,
        serve_page(MachineSite(), desk=console) as address,
        open_tab(browser) as page,
    ):
        page.goto(address)
        expect(page.get_by_text("Other members cannot currently reach this machine.")).to_be_visible()
        expect(page.get_by_role("link", name="sue asks to train a model on scans")).to_be_visible()


def test_owner_reads_and_approves_a_study_plan(browser: "Browser", tmp_path: Path) -> None:
    from playwright.sync_api import expect

    create_network("clinics")
    publish_scans(tmp_path)
    plan, now = StudyPlan((FitRequest(method="linear", formula="age ~ ill"),), HTML_INJECTION), datetime.now(UTC)
    names = {"scientist": SCIENTIST, "scientist_name": "sue", "dataset": "scans"}
    with pytest.raises(Denied):
        require_approval(StudyRequest(plan=plan, amendments={}, policy=DatasetPolicy(), received=now, **names))
    with (
        closing(WebConsole(is_start_page=True)) as console,
        serve_page(MachineSite(), desk=console) as address,
        open_tab(browser) as page,
    ):
        page.goto(address)
        page.get_by_role("link", name="sue asks to run a study on scans").click()
        for text in (HTML_INJECTION, "linear regression age ~ ill"):
            expect(page.get_by_text(text)).to_be_visible()
        page.get_by_role("button", name="Approve …").click()
        page.get_by_role("button", name="Approve it").click()
        expect(page.get_by_text("You approved the plan.")).to_be_visible()
    assert read_study_requests()[0].state(now) == "approved"
