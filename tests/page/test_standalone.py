"""Tests for embedding the interactive views in a single-file HTML report, including with malicious data."""

import base64
import gzip
import json
import re
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import pytest

from p2pfl.analysis.report.html import InteractiveViews, ReportSection, render_page
from p2pfl.analysis.study import study
from p2pfl.page import standalone
from p2pfl.page.runs.run_view import RunView, RunViewUpdate
from tests.support.browser import launch_browser, open_tab
from tests.support.synthetic_runs import synthetic_run

if TYPE_CHECKING:
    from playwright.sync_api import Page

SCRIPT_INJECTION = "</script><script>document.title = 'foreign'</script>"


def full_update(name: str = "alice") -> RunViewUpdate:
    view = RunView("ring", title="ring", state="finished", rounds=2, results={"alone": {"mean": 0.4, "worst": 0.3}})
    for peer in range(2):
        view.update_peer(peer, name=f"{name}{peer}", state="finished", x=0.2 + 0.6 * peer, y=0.5)
        for round in range(2):
            view.add_row(
                round=round, peer=peer, accuracy=0.5 + 0.2 * round + 0.1 * peer, train_s=1.0, wait_s=float(peer)
            )
    view.set_edges(0, [(0, 1)])
    snapshot, _ = view.changes_since()
    assert snapshot is not None
    return snapshot


def embedded_modules(views: InteractiveViews) -> dict[str, str]:
    (import_map,) = re.findall(r'<script type="importmap" nonce="[^"]+">(.*?)</script>', views.body)
    modules: dict[str, str] = json.loads(import_map)["imports"]
    return modules


def embedded_data(views: InteractiveViews) -> dict[str, Any]:
    (encoded,) = re.findall(r'<script type="application/json" id="data">(.*?)</script>', views.body)
    data: dict[str, Any] = json.loads(gzip.decompress(base64.b64decode(encoded)))
    return data


def test_all_imported_modules_are_embedded() -> None:
    modules = embedded_modules(standalone.embed_run(full_update()))
    assert {"p2pfl/report.js", "p2pfl/store.js", "p2pfl/lib/preact.js"} <= set(modules)
    texts = [unquote(text.removeprefix("data:text/javascript,")) for text in modules.values()]
    imported = {
        name for text in texts for name in re.findall(r'^(?:import|\} from|import .* from) "(.+)";$', text, re.M)
    }
    assert imported == set(modules) - {"p2pfl/report.js"}


@pytest.mark.slow
def test_embedding_is_deterministic_and_escapes_script_tags() -> None:
    views = standalone.embed_run(full_update(SCRIPT_INJECTION))
    assert views == standalone.embed_run(full_update(SCRIPT_INJECTION))
    assert views.nonce != standalone.embed_run(full_update()).nonce
    assert SCRIPT_INJECTION not in views.body
    assert embedded_data(views)["run"]["peers"]["1"]["name"] == f"{SCRIPT_INJECTION}1"


@pytest.mark.exhaustive
def test_embedded_sweep_contains_runs_of_study() -> None:
    comparison = study(
        [synthetic_run(topology, rounds=3, seed=seed) for topology in ("ring", "star") for seed in (0, 1)]
    )
    sweep = embedded_data(standalone.embed_study(comparison, "2 topologies compared"))["sweep"]
    assert (sweep["compared"], sweep["measure"], sweep["done"], sweep["total"]) == ("topology", "accuracy", 4, 4)
    assert {(run["settings"]["topology"], run["settings"]["seed"]) for run in sweep["runs"]} == {
        ("ring", 0),
        ("ring", 1),
        ("star", 0),
        ("star", 1),
    }
    group = next(group for group in comparison.groups if group.label == "star")
    (curve,) = [run["curve"] for run in sweep["runs"] if run["settings"] == {"topology": "star", "seed": 1}]
    assert [round for round, _ in curve] == [0, 1, 2]
    final_accuracy = (
        next(run for run in group.runs.values() if run.recipe.seed == 1).metrics["test_accuracy"].tail(9).mean()
    )
    assert curve[-1][1] == pytest.approx(final_accuracy, abs=1e-4)


@pytest.mark.waits(10)
def test_report_shows_run_in_browser_and_text_without_javascript() -> None:
    sections = [ReportSection("Figures of the run", text=["what was measured"])]
    text = render_page("ring", "lead", sections, "made", standalone.embed_run(full_update(SCRIPT_INJECTION)))
    address = "http://report.localhost/"

    def load_report(page: "Page") -> None:
        page.route(address, lambda route: route.fulfill(content_type="text/html", body=text))
        page.goto(address)
        assert page.get_by_text("what was measured").is_visible()

    with launch_browser() as browser:
        with open_tab(browser) as page:
            load_report(page)
            page.locator("#results canvas").first.wait_for()
            assert f"{SCRIPT_INJECTION}1" in page.locator("#results").inner_text()
            assert page.title() == "ring"
        with open_tab(browser, java_script_enabled=False) as page:
            load_report(page)
            assert page.locator("#app").inner_text() == ""
