"""Browser tests for the pages of real peers, during training and after their processes end."""

import math
import signal
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import pytest

from p2pfl.storage.open_pages import OpenPage, list_open_pages
from tests.support.browser import TIMEOUT_S, open_tab
from tests.support.live import Live
from tests.support.slack import SLACK

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Locator, Page

PREDICTION_TIMEOUT_S = 90.0  # the page's own timeout, which is long because the first prediction loads PyTorch
EXIT_NOTICE_TIMEOUT_S = 3.0 * SLACK  # promised time for a page to report that a process has ended
DIGIT_STROKES = {  # in a unit square
    "1": [(0.5, 0.2), (0.5, 0.8)],
    "0": [(0.5 + 0.2 * math.sin(angle / 2), 0.5 - 0.3 * math.cos(angle / 2)) for angle in range(14)],
}
CONNECTION_ERROR_LOG = "Failed to load resource: net::ERR_"  # logged by the browser when the server is gone


@pytest.fixture
def live(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Live]:
    with Live(tmp_path) as live:
        monkeypatch.setenv("P2PFL_HOME", str(live.home))
        yield live


def wait_for_pages(live: Live, number: int) -> list[OpenPage]:
    """Wait until this test's processes serve `number` pages, and return the pages sorted by name."""
    live.wait_until(f"{number} pages", lambda: len(list_open_pages()) == number)
    return sorted(list_open_pages(), key=lambda page: page.name)


def peer_row(page: "Page", name: str) -> "Locator":
    """Return a peer's row in the table of peers."""
    return page.get_by_role("region", name="Table of peers").get_by_role("row", name=name)


@pytest.mark.exhaustive
def test_killed_peer_is_reported_on_its_page_and_offline_on_others(browser: "Browser", live: Live) -> None:
    from playwright.sync_api import expect

    options = ("--model", "tests.support.live:small_model", "--steps", "50", "--rounds", "1000", "--min-peers", "2")
    alice, bob = (
        live.start(name, "--data", f"tests.support.live:row_{row}", *options)
        for name, row in (("alice", "one"), ("bob", "two"))
    )
    alice_url, bob_url = (page.address for page in wait_for_pages(live, 2))
    with (
        open_tab(browser, expected=CONNECTION_ERROR_LOG) as alice_page,
        open_tab(browser, expected=CONNECTION_ERROR_LOG) as bob_page,
    ):
        for page, address in ((alice_page, alice_url), (bob_page, bob_url)):
            page.goto(address)
            expect(peer_row(page, "alice")).to_be_visible(timeout=1000 * TIMEOUT_S)
        alice.signal(signal.SIGKILL)
        expect(alice_page.get_by_text("alice’s process has ended")).to_be_visible(timeout=1000 * EXIT_NOTICE_TIMEOUT_S)
        expect(peer_row(bob_page, "alice")).to_contain_text("offline", timeout=1000 * EXIT_NOTICE_TIMEOUT_S)
        bob.signal(signal.SIGINT)
        expect(peer_row(bob_page, "bob")).to_contain_text("finished", timeout=1000 * TIMEOUT_S)


def draw(section: "Locator", stroke: Sequence[tuple[float, float]]) -> None:
    """Draw a stroke with the mouse. Retry if the canvas has moved, because a newly opened page is still growing."""
    from playwright.sync_api import expect

    for _ in range(5):
        _draw_once(section.locator("canvas"), stroke)
        with suppress(AssertionError):
            expect(section.get_by_role("button", name="Clear")).to_be_enabled(timeout=1000)
            return


def _draw_once(canvas: "Locator", stroke: Sequence[tuple[float, float]]) -> None:
    canvas.hover()  # waits until the canvas stops moving
    box = canvas.bounding_box()
    assert box is not None
    points = [(box["x"] + x * box["width"], box["y"] + y * box["height"]) for x, y in stroke]
    mouse = canvas.page.mouse
    mouse.move(*points[0])
    mouse.down()
    for point in points[1:]:
        mouse.move(*point, steps=5)
    mouse.up()


@pytest.mark.exhaustive
def test_demo_page_shows_result_and_recognizes_drawn_digits(browser: "Browser", live: Live) -> None:
    from playwright.sync_api import expect

    folder = live.folder / "demo"
    options = ("--peers", "3", "--rounds", "4", "--alpha", "1", "--out", str(folder))
    demo = live.command("demo", "demo", "--page", "0", *options)
    (served_page,) = wait_for_pages(live, 1)
    process = psutil.Process(demo.pid)
    live.wait_until("the peers' processes", lambda: len(process.children(recursive=True)) >= 3)
    children = process.children(recursive=True)
    for child in children:  # a browser may need longer to load the page than the whole demo takes
        child.suspend()
    with open_tab(browser, expected=CONNECTION_ERROR_LOG) as page:
        page.set_default_timeout(1000 * TIMEOUT_S)
        page.goto(served_page.address)
        page.get_by_text("Demo: 3 peers").first.wait_for()
        for child in children:
            child.resume()
        page.get_by_text(
            "Trained together, the models recognize"
        ).first.wait_for()  # earlier summaries may be too brief to see
        page.get_by_text("alice found bob").or_(page.get_by_text("bob found alice")).first.wait_for()
        expect(peer_row(page, "carol")).to_contain_text("finished")
        assert demo.wait_for_exit() == 0
    live.command("page", "page", str(folder), "--no-open")
    (served_page,) = wait_for_pages(live, 1)
    with open_tab(browser) as page:
        page.goto(served_page.address)
        section = page.get_by_role("region", name="Try the model")
        for digit, stroke in DIGIT_STROKES.items():
            draw(section, stroke)
            expect(section.locator(".together strong")).to_have_text(digit, timeout=1000 * PREDICTION_TIMEOUT_S)
            section.get_by_role("button", name="Clear").click()


@pytest.mark.exhaustive
def test_differences_between_tables_are_shown_at_top_of_page(browser: "Browser", live: Live, tmp_path: Path) -> None:
    from playwright.sync_api import expect

    for name, column, classes in (("alice", "weight", ("benign", "malignant")), ("bob", "mass", "BM")):
        rows = (f"{60 + row},{classes[row % 2]}" for row in range(40))
        (tmp_path / f"{name}.csv").write_text("\n".join([f"{column},ill", *rows]), encoding="utf-8")
        live.start(name, "--data", str(tmp_path / f"{name}.csv"), "--target", "ill")
    with open_tab(browser) as page:
        page.goto(wait_for_pages(live, 2)[0].address)
        for fix in ("--rename mass=weight", "--recode ill:B=benign"):
            expect(page.locator("#now").get_by_text(fix)).to_be_in_viewport()
