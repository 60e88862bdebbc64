"""Browser tests for the page's escaping, accessibility and access control, using synthetic runs in Chromium."""

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import pytest

from p2pfl.bench.playback import heap_mb, synthetic_run
from p2pfl.page.guard import to_viewer_url
from p2pfl.page.runs.member_metrics import parse_peer_results
from p2pfl.page.runs.run_view import RunView
from p2pfl.page.runs.sweep_view import describe_metric
from p2pfl.page.server import SingleRunSite, serve_page
from p2pfl.printable import printable
from p2pfl.telemetry.run_folder.quantities import QUANTITIES, explain_unranked
from tests.support.browser import UNLABELED_CONTROL, open_tab
from tests.support.messages import mentions
from tests.support.page_runs import peer_verdict

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

PHONE_VIEWPORT = {"width": 400, "height": 800}
CLIENT_ERROR_LOG = "Failed to load resource: the server responded with a status of 4"
# If not rendered as plain text, this creates an element, runs a script, or reverses the text that follows.
BOLD = '<b class="hostile">bold</b>'
HOSTILE = f"""'"></td></style>{BOLD}<img src="x" onerror="hostile=1"><script>hostile=1</script>\u202e{"long" * 2500}"""


def demo_view(text: str = "", **metadata: Any) -> RunView:
    """Return a finished run of three peers. `text` is appended to the title, peer names and class names."""
    view = RunView("demo", kind="demo", title=f"five peers{text}", state="finished", rounds=3, round=3, **metadata)
    for index, name in enumerate(("alice", "bob", "carol")):
        view.update_peer(
            index, name=name + text, state="finished", round=3, x=0.2 + 0.3 * index, y=0.5, classes={f"7{text}": 9}
        )
        for round in range(3):
            view.add_row(
                round=round,
                peer=index,
                accuracy=0.5 + 0.1 * round + 0.05 * index,
                test_loss=1.0 / (1 + round),
                train_s=1.0,
                wait_s=0.5,
                mix_s=0.1,
                bytes_sent=4e5,
                bytes_received=4e5,
            )
    view.set_edges(0, [(0, 1), (1, 2)])
    return view


class HostileSite:
    """A site with HTML in every string that another party can control."""

    def __init__(self, text: str) -> None:
        results = {"alone": 0.5, "together": 0.9, "pooled": {"mean": 0.95, "worst": 0.95}, "alone_by_peer": {0: 0.5}}
        self._text = printable(text)
        metrics = {"accuracy": 0.9, "auc": 0.9, "sensitivity": 1.0, "specificity": 0.5, "cases": 1, "others": 2}
        labels = {"name": self._text, "holder": self._text, "verdict": self._text}
        self._view = demo_view(
            text,
            headline=text,
            topology=text,
            folder=text,
            next=[self._text],
            settings={text: text},
            members=[{"peer": 0, "trained_on": 9, "tested_on": 3, "alone": metrics, "together": metrics, **labels}],
            privacy={"epsilon": 4.0, "without_noise": 0.9, "rebuilt": {"with_noise": self._text}},
            results=results,
        )
        self._view.update_peer(1, name=text, state=text, trouble=text)
        self._view.add_notice(text, 1.0, peer=1, warning=True)
        self._view.add_notice(text, 1.0)

    def home(self) -> Mapping[str, Any]:
        text = self._text
        run = {"id": "demo", "title": text, "kind": "demo", "state": text, "when": 0.0, "accuracy": 0.9, "folder": text}
        member = {"name": text, "state": text, "round": 3, "here": False}
        return {
            "peers": [{"name": text, "network": text, "address": text, "title": text, "since": 0.0}],
            "runs": [run],
            "sweeps": [{"id": "sweep", "title": text, "done": 1, "total": 2}],
            "networks": [{"name": text, "members": [member]}],
            "folders": [text],
        }

    def run(self, id: str) -> RunView | None:
        return self._view if id == "demo" else None

    def sweep(self, id: str) -> Mapping[str, Any] | None:
        text = self._text
        finished_run = {
            "id": "demo",
            "label": text,
            "state": "finished",
            "round": 3,
            "rounds": 3,
            "accuracy": 0.9,
            "error": None,
        }
        runs = [
            {**finished_run, "curve": [[0, 0.5], [1, 0.9]]},
            {**finished_run, "curve": [[0, 0.5], [1, 0.7]], "accuracy": 0.7},
            {**finished_run, "curve": [[0, 0.1]], "accuracy": None, "error": text},
            {**finished_run, "curve": [[0, 0.5], [1, 0.6]], "accuracy": 0.6, "label": "ring"},
        ]
        progress = {"done": 4, "total": 4, "left_s": None}
        metric = describe_metric("accuracy", QUANTITIES["accuracy"])
        return {"title": text, "compared": text, "warnings": text, "runs": runs, **progress, **metric}

    async def infer(self, run: str, query: Mapping[str, Any]) -> Mapping[str, Any]:
        text = self._text
        if "models" in query:
            model = {"name": text, "round": 3, "alone": True}
            fields = [{"name": text, "values": [text]}, {"name": "age", "mean": 50.0, "std": 10.0}]
            return {"models": [model], "labels": [text], "kind": "table", "target": text, "fields": fields}
        prediction = {"label": text, "probability": 0.9, "top": [{"label": text, "probability": 0.9}]}
        return {"together": prediction, "alone": prediction, "notes": [text], "model": text, "round": 3}


@pytest.mark.parametrize("fragment", ["", "#runs/demo", "#sweeps/sweep"])
def test_untrusted_strings_are_rendered_as_text_in_every_view(browser: "Browser", fragment: str) -> None:
    with serve_page(HostileSite(HOSTILE)) as address, open_tab(browser, viewport=PHONE_VIEWPORT) as page:
        page.goto(address + fragment)
        page.get_by_text(BOLD).first.wait_for()
        assert page.evaluate("typeof hostile") == "undefined"
        assert page.locator(".hostile, img[src='x'], script:not([src])").count() == 0
        assert "\u202e" not in page.locator("body").inner_text()  # would reverse the adjacent text
        assert_fits_viewport(page)
        if "sweep" in fragment:  # the failed run neither counts as a seed nor shortens the mean
            assert "80\u00a0% (mean of 2 seeds, 1 failed)" in page.locator(".meaning").first.inner_text()
            assert "ring (1 seed)" in page.locator(".charts").inner_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("metric", "rounding", "expected"),
    [("test_loss", 0, "best setting is star"), ("test_loss", 0.1, "all tie"), ("train_loss", 0, "No setting is best")],
)
def test_sweep_names_a_best_setting_only_if_its_models_are_better(
    browser: "Browser", metric: str, rounding: float, expected: str
) -> None:
    class LossSite(HostileSite):
        def sweep(self, id: str) -> Mapping[str, Any]:
            run = {"id": "", "state": "finished", "rounding": rounding, "curve": [[0, 1.0], [1, 0.5]]}
            runs = [{**run, "label": "ring", "loss": 0.52}, {**run, "label": "star", "loss": 0.5}]
            definition = describe_metric(metric, QUANTITIES[metric], explain_unranked(metric, []))
            return {"title": id, "done": 2, "total": 2, "runs": runs, **definition}

    with serve_page(LossSite("")) as address, open_tab(browser) as page:
        for each in (address, to_viewer_url(address)):
            page.goto(each + "#sweeps/sweep")
            assert expected in page.locator(".meaning").inner_text()
            assert page.locator(".charts canvas").count() == 1


@pytest.mark.exhaustive
def test_sweep_names_no_setting_best_for_its_surviving_runs(browser: "Browser") -> None:
    class DivergingSite(HostileSite):
        def sweep(self, id: str) -> Mapping[str, Any]:
            results = [(0.01, 0.9), (0.01, 0.9), (0.1, 0.5), (0.1, 0.6), (3, 0.4), (3, None)]
            runs = [{"id": "", "state": "finished", "settings": {"lr": lr}, "loss": loss} for lr, loss in results]
            return {"title": id, "done": 6, "total": 6, "runs": runs, **describe_metric("mae", QUANTITIES["mae"])}

    with serve_page(DivergingSite("")) as address, open_tab(browser) as page:
        page.goto(address + "#sweeps/sweep")
        text = page.locator(".meaning").inner_text()
        assert "best setting is 0.1," in text
        assert "mean of 2 seeds" in text


@pytest.mark.exhaustive
def test_controls_are_keyboard_accessible_and_labeled(browser: "Browser") -> None:
    with serve_page(SingleRunSite(demo_view())) as address, open_tab(browser, viewport=PHONE_VIEWPORT) as page:
        page.goto(address)
        tab_to(page, "Use the arrow keys to select a peer")
        page.keyboard.press("ArrowRight")
        page.keyboard.press("ArrowRight")
        page.get_by_role("heading", name="bob").wait_for()
        tab_to(page, "Play")
        page.keyboard.press("Enter")
        page.get_by_text("Round 1 of 3").wait_for()
        page.get_by_text("Round 3 of 3").wait_for()
        tab_to(page, "^Accuracy$")
        page.keyboard.press("Enter")
        first = page.get_by_role("region", name="Table of peers").get_by_role("row").nth(1)
        assert "carol" in first.inner_text()
        assert UNLABELED_CONTROL.findall(page.locator("body").aria_snapshot()) == []
        assert_fits_viewport(page)


def test_viewer_does_not_see_classes_of_differentially_private_peer(browser: "Browser") -> None:
    view = demo_view(settings={"epsilon": 1.0}, me=0)
    view.update_run(kind="peer")
    view.set_class_counts(0, {"rare disease": 1, "healthy": 9})
    with serve_page(SingleRunSite(view)) as owner:
        for address in (owner, to_viewer_url(owner)):
            with open_tab(browser) as page:
                page.goto(address)
                page.get_by_role("region", name="Table of peers").get_by_text("carol").wait_for()
                assert ("healthy" in page.content()) == (address == owner)


def tab_to(page: "Page", name: str) -> None:
    """Press Tab until an element whose accessible name matches the pattern `name` has the focus."""
    for _ in range(60):
        page.keyboard.press("Tab")
        if re.search(name, page.evaluate("document.activeElement.ariaLabel ?? document.activeElement.innerText")):
            return
    raise AssertionError(f"pressing Tab never focuses {name!r}")


@pytest.mark.exhaustive
def test_large_run_uses_little_browser_memory(browser: "Browser") -> None:
    with serve_page(SingleRunSite(synthetic_run(1000, 100))) as address, open_tab(browser) as page:
        page.goto(address)
        rounds = page.get_by_role("slider", name="Round")
        for key, round in (("Home", 1), ("End", 100)):
            rounds.press(key)
            page.get_by_text(f"Round {round} of 100").first.wait_for()
        assert heap_mb(page) < 100


def assert_fits_viewport(page: "Page") -> None:
    """Assert that the page fits the viewport's width, so that it does not scroll horizontally."""
    widths = page.evaluate("[document.documentElement.scrollWidth, innerWidth]")
    assert widths[0] <= widths[1]


def test_page_shows_nothing_without_exact_url(browser: "Browser") -> None:
    with serve_page(SingleRunSite(demo_view())) as address, open_tab(browser, expected=CLIENT_ERROR_LOG) as page:
        root, token = address.rstrip("/").rsplit("/", 1)
        for wrong_url in (
            f"{root}/",
            f"{root}/{token[:-1]}/",
            f"{root}/{token}x/home",
            f"{root}/wrong/runs/demo",
            address.replace("127.0.0.1", "rebound.localhost"),  # simulates DNS rebinding
        ):
            response = page.goto(wrong_url)
            assert response is not None
            assert response.status in (404, 421)
            assert "alice" not in page.content()


def test_other_site_cannot_read_or_embed_page(browser: "Browser") -> None:
    expected_errors = f"{CLIENT_ERROR_LOG}|ERR_BLOCKED_BY_RESPONSE|frame-ancestors|CORS policy|ERR_FAILED"
    with serve_page(SingleRunSite(demo_view())) as address, open_tab(browser, expected=expected_errors) as page:
        other_site = "http://elsewhere.localhost/"
        page.route(
            other_site,
            lambda route: route.fulfill(
                content_type="text/html",
                body=f'<iframe src="{address}"></iframe><script src="{address}app.js"></script>',
            ),
        )
        page.goto(other_site)
        fetch_script = "address => fetch(address, {mode: 'cors'}).then(answer => answer.text(), error => error.name)"
        assert page.evaluate(fetch_script, f"{address}runs/demo") == "TypeError"
        assert page.frames[1].locator("#app").count() == 0
        page.goto(address)  # control: direct navigation works in the same browser
        page.get_by_text("alice").first.wait_for()


def test_finished_peer_shows_verdict_then_form_with_unit_and_warning(browser: "Browser") -> None:
    class Site(SingleRunSite):
        async def infer(self, run: str, query: Mapping[str, Any]) -> Mapping[str, Any]:
            if "models" in query:
                fields = [{"name": "weight", "mean": 80.0, "std": 10.0, "unit": "kg"}]
                return {"models": [{"name": "alice", "round": 3}], "labels": [], "kind": "table", "fields": fields}
            deviation = (float(query.get("row", {}).get("weight", 80)) - 80) / 10
            return {"together": {"value": 1.0}, "deviations": {"weight": deviation}, "round": 3}

    view = demo_view(me=0, resumed=[1])
    summary = {"verdict": peer_verdict(notes=[BOLD], command="p2pfl evaluate --alone"), "best": {"round": 2}}
    summary["common_model"] = {"text": "model 3fa9c2, the same at 4 of 4 members", "agreed": True}
    view.update_run(kind="peer", auto_choices="lr 0.01", **parse_peer_results(summary))
    with serve_page(Site(view)) as address, open_tab(browser, viewport=PHONE_VIEWPORT) as page:
        page.goto(address)
        page.get_by_label("weight (kg)").fill("120")
        page.locator("#try").get_by_text("Unusually high").wait_for()
        assert [section.get_attribute("id") for section in page.locator("section:visible").all()[:2]] == ["now", "try"]
        assert mentions(page.locator("#now").inner_text(), "0.910", "0.840", "0.020", "evaluate --alone", BOLD)
        assert mentions(page.locator("#now").inner_text(), "result is model 3fa9c2", "4 of 4 members", "lr 0.01")
        assert page.locator("#verdict .lead").inner_text() == "Training together was worth it."
        assert mentions(page.locator(".legend").first.inner_text(), "resumed after round 1", "best round: 2")
        assert page.locator("#times .chart:visible").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
