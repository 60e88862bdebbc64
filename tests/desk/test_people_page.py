"""Browser test with two machines that create a network, invite a member and ban it, using only the console."""

import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from p2pfl.storage.keys.admissions import load_admissions
from p2pfl.storage.keys.identities import local_peer_ids
from p2pfl.storage.keys.known_peers import KnownPeer, store_known_peers
from p2pfl.storage.keys.network_keys import load_key_ring
from tests.support.browser import UNLABELED_CONTROL, launch_browser, open_tab
from tests.support.live import LOOPBACK, Live, LiveProcess

if TYPE_CHECKING:
    from playwright.sync_api import Page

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
        assert {admission.peer for admission in load_admissions("our-clinics")} == ring.banned == bob_ids


def join_with_code(page: "Page", code: str) -> None:
    """Enter a code with an unknown word, which does not use up the invitation, and then the correct code."""
    page.get_by_text(f"Its code begins with {code.partition('-')[0]}.").wait_for()
    page.get_by_label("Code").fill(f"{code}xyz")
    page.get_by_role("button", name="Join").click()
    page.get_by_role("alert").wait_for()
    page.get_by_label("Code").fill(code.upper().replace("-", " "))
    page.keyboard.press("Enter")
