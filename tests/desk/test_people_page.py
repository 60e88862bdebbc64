"""Browser tests with two machines that create a network, invite a member and ban it, using only the console."""

import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from p2pfl.live.access.credentials import require_key_ring
from p2pfl.storage.keys.admissions import load_admissions
from p2pfl.storage.keys.identities import local_peer_ids
from p2pfl.storage.keys.known_peers import KnownPeer, store_known_peers
from p2pfl.storage.keys.network_keys import load_key_ring
from p2pfl.storage.open_pages import list_open_pages
from tests.support.browser import UNLABELED_CONTROL, launch_browser, open_tab
from tests.support.live import LOOPBACK, Live, LiveProcess
from tests.support.proposals import publish_scans

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

CLIENT_ERROR_LOG = "Failed to load resource: the server responded with a status of 4"
PHONE = {"width": 400, "height": 800}
EVE = KnownPeer("e" * 52, "<img src=x onerror=hostile=1>")


def start_page(live: Live, name: str) -> LiveProcess:
    """Start `p2pfl page` on a machine that has not joined a network."""
    shutil.rmtree(live.home)
    return live.command(name, "page", "--no-open", "--interface", LOOPBACK)


def people_tab_url(live: Live, process: LiveProcess) -> str:
    """Wait until the page is served, and return the URL of its "Networks and people" tab."""
    live.wait_until("the page is served", lambda: process.output_contains("overview of this machine"))
    return re.search(r"http://\S+", "\n".join(process.out + process.err))[0] + "#desk/people"


@pytest.mark.exhaustive
@pytest.mark.waits(15)
def test_member_joins_by_code_and_is_then_banned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from playwright.sync_api import expect

    with Live(tmp_path / "ann") as ann_machine, Live(tmp_path / "bob") as bob_machine, launch_browser() as browser:
        urls = (
            people_tab_url(ann_machine, start_page(ann_machine, "ann")),
            people_tab_url(bob_machine, start_page(bob_machine, "bob")),
        )
        with open_tab(browser) as ann, open_tab(browser, viewport=PHONE, expected=CLIENT_ERROR_LOG) as bob:
            ann.goto(urls[0])
            bob.goto(urls[1])
            ann.get_by_label("Name").fill("our clinics")
            ann.get_by_role("button", name="Create the network").click()
            ann.get_by_role("button", name="Invite somebody").click()
            code = ann.locator(".invitation .code").inner_text()
            monkeypatch.setenv("P2PFL_HOME", str(ann_machine.home))
            store_known_peers("our-clinics", [EVE])
            ann.get_by_role("row", name=EVE.name).wait_for()
            join_with_code(bob, code)
            bob.get_by_text("This machine has joined our-clinics.").wait_for()
            expect(ann.get_by_role("heading", name="has joined network 'our-clinics'.")).to_be_focused()
            ann.get_by_role("button", name="Done").click()
            ann.get_by_label("Machines").fill("8")
            ann.get_by_role("button", name="Invite somebody").click()
            ann.get_by_text("0 of 8 machines have joined").wait_for()
            ann.get_by_role("button", name="Withdraw this code").click()
            (row,) = ann.get_by_role("row").filter(has_text="by ").all()
            row.get_by_role("button", name="Ban").click()
            dialog = ann.get_by_role("dialog")
            expect(dialog).to_contain_text("This cannot be undone.")
            assert UNLABELED_CONTROL.findall(ann.locator("body").aria_snapshot()) == []
            dialog.get_by_role("button", name="Ban").click()
            ann.get_by_text("was banned from our-clinics.").wait_for()
            expect(ann.get_by_role("row").filter(has_text="by ")).to_contain_text("banned")
        monkeypatch.setenv("P2PFL_HOME", str(bob_machine.home))
        bob_ids = set(local_peer_ids("our-clinics").values())
        monkeypatch.setenv("P2PFL_HOME", str(ann_machine.home))
        ring = load_key_ring("our-clinics")
        assert ring is not None
        invited = {admission.peer for admission in load_admissions("our-clinics") if admission.way == "code"}
        assert invited == ring.banned == bob_ids


@pytest.mark.waits(15)
def test_ban_includes_the_machines_scientist_and_its_page_says_so(
    browser: "Browser", tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from playwright.sync_api import expect

    def serve(live: Live, name: str) -> str:
        """Publish a table, and return the address of the owner's page."""
        monkeypatch.setenv("P2PFL_HOME", str(live.home))
        publish_scans(live.folder)
        live.command(name, "serve", "--name", name, "--network", live.network, "--interface", LOOPBACK)
        live.wait_until("the owner's page", lambda: bool(list_open_pages()))
        return list_open_pages()[0].address

    with Live(tmp_path / "ann") as ann_machine, Live(tmp_path / "sci", ann_machine) as sci_machine:
        network = ann_machine.network
        sci_url, ann_url = serve(sci_machine, "sci"), serve(ann_machine, "ann")
        with open_tab(browser) as ann, open_tab(browser) as sci:
            sci.goto(f"{sci_url}#desk/learn")
            expect(sci.get_by_text(re.compile(r"rows from .*ann"))).to_be_visible()
            ann.goto(f"{ann_url}#desk/people")
            ann.get_by_role("button", name="Ban sci", exact=True).click()
            ann.get_by_role("dialog").get_by_role("button", name="Ban sci").click()
            expect(ann.get_by_text(re.compile(r"The ban includes \S+-scientist, on the same machine"))).to_be_visible()
            expect(sci.get_by_role("alert")).to_contain_text(f"This machine was banned from the network {network}")
            expect(sci.get_by_role("button", name="Look at scans")).to_have_count(0)
            sci.get_by_role("link", name="Your data", exact=True).click()
            expect(sci.get_by_text(f"This machine was banned from {network}")).to_be_visible()
        banned = require_key_ring(network).banned
        monkeypatch.setenv("P2PFL_HOME", str(sci_machine.home))
        assert len(banned) == 2
        assert banned == set(local_peer_ids(network).values())
        assert require_key_ring(network).key == sci_machine.key


def join_with_code(page: "Page", code: str) -> None:
    """Enter a code with an unknown word, which does not use up the invitation, and then the correct code."""
    page.get_by_text(f"Its code begins with {code.partition('-')[0]}.").wait_for()
    page.get_by_label("Code").fill(f"{code}xyz")
    page.get_by_role("button", name="Join").click()
    page.get_by_role("alert").wait_for()
    page.get_by_label("Code").fill(code.upper().replace("-", " "))
    page.keyboard.press("Enter")
