"""Tests for the text and the controls of a run's page, in Chromium."""

import math
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import msgspec
import pytest

from p2pfl.page.guard import to_viewer_url
from p2pfl.page.runs.run_view import RunView
from p2pfl.page.server import SingleRunSite, serve_page
from tests.support.browser import open_tab

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page, Route

NAMES = ("alice", "bob", "carol")
LOCAL_ONLY_ACCURACIES = (0.5, 0.7, 0.6)
SUMMARY = "#now"


@contextmanager
def open_run_page(browser: "Browser", view: RunView) -> "Iterator[Page]":
    """Serve a run and open its page in a new tab."""
    with serve_page(SingleRunSite(view)) as address, open_tab(browser, reduced_motion="reduce") as page:
        page.goto(address)
        yield page


def make_view(rounds: int = 0, measure: str = "accuracy", **metadata: Any) -> RunView:
    """Return a run of three peers in a chain, each with different digits.

    All metrics increase by 0.1 per round, and carol has the highest value.
    """
    metadata = {"kind": "demo", "state": "running", "rounds": 4, "settings": {"data": "mnist10k"}, **metadata}
    view = RunView("demo", title="demo", measure=measure, round=rounds, **metadata)
    for index, name in enumerate(NAMES):
        view.update_peer(
            index, name=name, state="training", round=rounds, x=index / 2, y=0.5, classes={str(index): 10, "9": 5}
        )
        for round in range(rounds):
            column = "accuracy" if measure == "accuracy" else "test_loss"
            view.add_row(round=round, peer=index, **{column: 0.4 + 0.1 * round + 0.05 * index})
    view.set_edges(0, [(0, 1), (1, 2)])
    return view


def make_results(alone: tuple[float, ...]) -> dict[str, Any]:
    return {
        "alone": {"mean": math.fsum(alone) / 3, "worst": min(alone)},
        "together": {"mean": 0.75, "worst": 0.7},
        "alone_by_peer": dict(enumerate(alone)),
    }


def isolated_peer_view() -> RunView:
    """Return the view of alice, who continues after the other peers have left."""
    view = make_view(2, kind="peer", me=0)
    for index in (1, 2):
        view.update_peer(index, state="left")
    return view


CLINICS = {"member": "clinic", "example": "patient", "classes": {"0": "healthy", "9": "ill"}}
BASELINE_HEADLINE = "Training together has finished. Now training each peer alone for comparison (round 1 of 4)."
SUMMARY_CASES = [
    (
        make_view(state="starting"),
        ["Three peers are starting on this machine.", "Each peer has only some of the digits."],
    ),
    (
        make_view(2),
        ["Round 3 of 4: three peers are training together.", "After round 2, the models recognize 55 % of the digits."],
    ),
    (make_view(2, kind="peer", me=1), ["Round 3 of 4: bob is training with alice and carol."]),
    (
        isolated_peer_view(),
        ["Round 3 of 4: alice is training alone.", "bob and carol are offline, but alice continues."],
    ),
    (make_view(2, "loss", settings={}), ["After round 2, the mean test loss is 0.55."]),
    (make_view(2, state="stopped"), ["This run was stopped after two rounds."]),
    (
        make_view(4, state="finished", kind="simulation", headline=BASELINE_HEADLINE),
        ["Training together has finished.", "After round 4, the models recognize 75 % of the digits."],
    ),
    (make_view(4, state="finished"), ["After round 4, the models recognize 75 % of the digits."]),
    (
        make_view(4, state="finished", results=make_results(LOCAL_ONLY_ACCURACIES)),
        [
            "Trained together, the models recognize 75 % of the digits, compared with 60 % when trained alone.",
            "All peers improved. The largest gain was for alice: 50 % → 70 %.",
        ],
    ),
    (
        make_view(4, state="finished", results=make_results((0.5, 0.99, 0.99))),
        ["1 of 3 peers improved. The largest gain was for alice: 50 % → 70 %."],
    ),
    (
        make_view(state="starting", words=CLINICS),
        ["Three clinics are starting on this machine.", "Each clinic has 15 patients of its own."],
    ),
    (
        make_view(2, words=CLINICS),
        [
            "Round 3 of 4: three clinics are training together.",
            "Each clinic trains on its own patients, then averages its model with its neighbors. No data leaves a "
            "clinic.",
            "After round 2, the models reach 55 % accuracy on the patients of all clinics.",
        ],
    ),
]


@pytest.mark.exhaustive
def test_summary_describes_progress_and_gains(browser: "Browser") -> None:
    updates = [msgspec.to_builtins(view.changes_since()[0], str_keys=True) for view, _ in SUMMARY_CASES]
    with open_run_page(browser, make_view()) as page:
        summaries = page.evaluate(
            """async (updates) => {
                const { summarySentences } = await import("./run_summary.js");
                const { Run } = await import("./store.js");
                return updates.map((update) => {
                    const run = new Run();
                    run.applyUpdate(update);
                    return summarySentences(run, run.lastRound, false);
                });
            }""",
            updates,
        )
    for summary, (_, sentences) in zip(summaries, SUMMARY_CASES, strict=True):
        assert set(sentences) <= {sentence.replace("\xa0", " ") for sentence in summary}


@pytest.mark.exhaustive
def test_arrow_keys_select_and_describe_peers(browser: "Browser") -> None:
    from playwright.sync_api import expect

    view = make_view(2)
    view.update_peer(2, name="carol", state="died", trouble="carol's process has ended", x=1, y=0.5)
    with open_run_page(browser, view) as page:
        graph = page.get_by_role("listbox")
        graph.focus()
        descriptions = []
        for key in ("ArrowRight", "ArrowRight", "ArrowRight"):
            graph.press(key)
            descriptions.append(graph.get_by_role("option", selected=True).inner_text().replace("\xa0", " "))
        assert descriptions == [
            "alice. Training in round 3. Accuracy 50 %.",
            "bob. Training in round 3. Accuracy 55 %.",
            "carol. Terminated. Accuracy 60 %. carol's process has ended.",
        ]
        page.get_by_role("button", name="bob", exact=True).first.click()  # carol's neighbor
        assert "Training in round 3" in graph.get_by_role("option", selected=True).inner_text()
        page.get_by_role("region", name="Table of peers").get_by_role("button", name="alice").click()
        expect(graph).to_be_focused()
        page.get_by_role("button", name="Close").press("Enter")
        expect(graph).to_be_focused()


@pytest.mark.exhaustive
def test_playback_shows_selected_round_and_returns_to_latest(browser: "Browser") -> None:
    view = make_view(3)
    with open_run_page(browser, view) as page:
        page.get_by_role("slider", name="Round").press("Home")
        page.locator(SUMMARY).get_by_text("After round 1, the models recognize 45 %").wait_for()
        view.add_row(round=3, peer=0, accuracy=0.9)  # a new round must not change the selected round
        page.get_by_text("Round 1 of 4").wait_for()
        page.get_by_role("button", name="Back to now").click()
        page.get_by_text("Round 4 of 4").first.wait_for()


@pytest.mark.exhaustive
def test_playback_shows_final_result_at_last_round(browser: "Browser") -> None:
    with open_run_page(browser, make_view(3, state="finished", results=make_results(LOCAL_ONLY_ACCURACIES))) as page:
        rounds = page.get_by_role("slider", name="Round")
        rounds.press("Home")
        page.locator(SUMMARY).get_by_text("After round 1, the models recognize 45 %").wait_for()
        rounds.press("End")
        page.locator(SUMMARY).get_by_text(
            "Trained together, the models recognize 75 %"
        ).wait_for()  # not round 3's 65 %


@pytest.mark.exhaustive
def test_playback_advances_while_new_rounds_arrive_faster(browser: "Browser") -> None:
    view = RunView("demo", state="running")
    view.update_peer(0, name="alice")
    view.add_rows({"round": range(30), "peer": [0] * 30, "accuracy": [0.5] * 30})
    with open_run_page(browser, view) as page:
        player = page.get_by_role("group", name="Playback controls")
        player.get_by_role("slider", name="Round").press("Home")
        first_round_label = player.get_by_text("Round 1 of")
        first_round_label.wait_for()
        player.get_by_role("button", name="Play").click()
        for round in range(30, 100):
            view.add_row(round=round, peer=0, accuracy=0.5)
            page.wait_for_timeout(100)  # milliseconds
            if not first_round_label.is_visible():
                return
        raise AssertionError("the playback did not advance past the first round")


@pytest.mark.exhaustive
def test_stalled_connection_is_reopened(browser: "Browser") -> None:
    stalled: list[Route] = []

    def stall_first(route: "Route") -> None:
        if stalled:
            route.continue_()
        else:
            stalled.append(route)

    with serve_page(SingleRunSite(make_view(2))) as address, open_tab(browser) as page:
        page.clock.install()
        page.route("**/runs/demo", stall_first)
        with page.expect_request("**/runs/demo"):
            page.goto(address)
        page.clock.fast_forward(15_000)
        page.locator(SUMMARY).get_by_text("Round 3 of 4").wait_for()


class TableModel:
    """A stub model for tabular data that records the keys of its queries."""

    def __init__(self) -> None:
        self.query_keys: list[str] = []

    async def infer(self, query: Mapping[str, Any]) -> Mapping[str, Any]:
        self.query_keys += query
        if "models" not in query:
            return {"together": {"target": "risk", "value": 7.5}, "round": 3}
        fields = [{"name": "age", "mean": 50.0, "std": 10.0}]
        models = [{"name": "alice", "round": 3, "alone": False}]
        return {"models": models, "labels": [], "kind": "table", "target": "risk", "fields": fields}


def test_model_is_queried_only_once_form_is_visible(browser: "Browser") -> None:
    model = TableModel()
    with serve_page(SingleRunSite(make_view(3), model)) as address, open_tab(browser) as page:
        page.goto(address)
        age = page.get_by_label("age", exact=True)
        age.wait_for()
        page.evaluate("fetch('runs/demo/ask', { method: 'POST', body: '{\"models\": true}' }).then((it) => it.text())")
        assert set(model.query_keys) == {"models"}
        age.scroll_into_view_if_needed()
        page.get_by_text("7.5").first.wait_for()


def metrics(accuracy: float, **others: float) -> dict[str, float]:
    return {"accuracy": accuracy, **others}


def test_clinic_gains_are_shown_with_summary_and_clinical_metrics(browser: "Browser") -> None:
    binary = {"cases": 4, "others": 6, "auc": 0.875, "sensitivity": 0.75, "specificity": 1.0}
    sizes = {"trained_on": 40, "tested_on": 10}
    members = [
        {"peer": 0, "name": "alice", "verdict": "gains", "alone": metrics(0.5), "together": metrics(0.9, **binary)},
        {"peer": 1, "name": "bob", "verdict": "loses", "alone": metrics(0.9), "together": metrics(0.5, **binary)},
        {"peer": 2, "name": "c", "holder": "Carol", "verdict": "no clear difference", "together": metrics(0.9)},
    ]
    view = make_view(4, state="finished", words=CLINICS, members=[{**member, **sizes} for member in members])
    with open_run_page(browser, view) as page:
        page.get_by_role("columnheader", name="Accuracy on patients of all clinics").wait_for()
        gains = page.get_by_role("region", name="What each clinic gains")
        gains.get_by_text("On their own patients, alice gains; bob loses; Carol shows no clear difference.").wait_for()
        card = gains.get_by_role("listitem").filter(has=page.get_by_role("heading", name="alice"))
        card_text = card.inner_text().replace("\xa0", " ")
        for text in ("75 %", "3 of 4", "0.88", "6 of 6", "Tested on 10 patients: 4 ill, 6 healthy. Trained on 40."):
            assert text in card_text
        assert gains.get_by_text("The fraction of patients who are ill that the model detects.").count() == 1


def test_gains_of_many_members_are_shown_as_plot_and_counts(browser: "Browser") -> None:
    view = RunView("many", kind="demo", state="finished", words={"member": "writer", "example": "word"})
    for index in range(60):
        view.update_peer(index, name=f"writer-{index + 1}")
        view.add_row(round=0, peer=index, accuracy=0.2)
    verdicts = ["gains"] * 57 + ["loses"] + ["no clear difference"] * 2
    view.update_run(
        members=[
            {"peer": index, "name": f"w{index}", "verdict": verdict, "alone": metrics(0.1), "together": metrics(0.2)}
            for index, verdict in enumerate(verdicts)
        ]
    )
    with open_run_page(browser, view) as page:
        gains = page.get_by_role("region", name="What each writer gains")
        gains.get_by_text("57 of 60 writers gain; 1 loses; 2 show no clear difference.").wait_for()
        assert gains.locator(".crowd .dot-column").count() == 60
        gains.get_by_text("Results by writer").click()
        assert gains.get_by_role("row").count() == 61


class NextWordModel:
    """A stub next-word model that always suggests the same words, except that it completes the prefix "s"."""

    async def infer(self, query: Mapping[str, Any]) -> Mapping[str, Any]:
        if "models" in query:
            return {"models": [{"name": "alice", "round": 3, "alone": True}], "labels": [], "kind": "next word"}
        words = str(query.get("text", "")).split()
        prefix = "s" if words[-1:] == ["s"] else ""
        before = [{"word": word, "guessed": {"together": [word], "alone": ["no"]}} for word in words]
        suggestions = ["some", "so", "she"] if prefix else ["you", "we", "they"]
        return {"next": {"together": suggestions, "alone": ["no"]}, "begun": prefix, "before": before}


def test_clicking_suggested_word_appends_it(browser: "Browser") -> None:
    from playwright.sync_api import expect

    with serve_page(SingleRunSite(make_view(3), NextWordModel())) as address, open_tab(browser) as page:
        page.goto(address)
        text_field = page.get_by_label("Type a sentence")
        text_field.scroll_into_view_if_needed()
        together = page.get_by_role("group", name="Trained together: suggestions")
        together.get_by_role("button", name="they").click()
        expect(text_field).to_have_value("they ")
        expect(text_field).to_be_focused()
        text_field.press_sequentially("want s")
        together.get_by_role("button", name="some").click()
        expect(text_field).to_have_value("they want some ")
        page.get_by_role("columnheader", name="Trained together: 3 of 3").wait_for()
        page.get_by_role("columnheader", name="Trained alone: 0 of 3").wait_for()


def test_peer_table_sorts_by_metric_and_filters_by_name(browser: "Browser") -> None:
    view = RunView("many", kind="simulation", state="finished")
    for index in range(60):
        view.update_peer(index, name=f"peer {index}")
        view.add_row(round=0, peer=index, accuracy=None if index == 7 else index / 100)
    with open_run_page(browser, view) as page:
        rows = page.locator("#peers tbody tr")
        assert rows.first.locator("th").inner_text() == "peer 0"
        assert rows.count() == 25
        page.get_by_role("button", name="Accuracy", exact=True).click()
        assert rows.first.locator("th").inner_text() == "peer 59"
        page.get_by_role("button", name="Next").click()
        page.get_by_role("button", name="Next").click()
        assert rows.last.locator("th").inner_text() == "peer 7"  # a peer without a value comes last
        page.get_by_role("searchbox").fill("PEER 5")
        assert rows.count() == 11


def test_viewer_sees_run_without_owner_controls(browser: "Browser") -> None:
    from playwright.sync_api import expect

    view = make_view(3)
    view.update_run(kind="demo", folder="/home/ann/runs/one", next=["p2pfl analyze one"], settings={"lr": 0.1})
    with (
        serve_page(SingleRunSite(view, NextWordModel())) as address,
        open_tab(browser) as page,
    ):  # a rejected request would fail the test
        page.goto(address)
        expect(page.get_by_role("region", name="Try the model")).to_be_visible()
        page.goto(to_viewer_url(address) + "#desk/%")
        expect(page.get_by_text("Settings of this run")).to_be_visible()
        expect(page.get_by_role("region", name="Try the model")).to_have_count(0)
        expect(page.get_by_text("p2pfl analyze").or_(page.get_by_text("/home/ann"))).to_have_count(0)


def test_shared_scores_are_shown_to_the_owner_only(browser: "Browser") -> None:
    from playwright.sync_api import expect

    view = make_view(2, kind="peer", me=0)
    score = {"round": 4, "metric": "accuracy", "together": 0.9, "alone": 0.5, "outcome": "better", "is_final": True}
    with open_run_page(browser, view) as page:
        expect(page.locator("#peers")).to_contain_text("--share-scores")
        view.update_peer(0, score={"round": 2, "metric": "test loss", "together": 1.25})
        view.update_peer(1, score=score)
        rows = [re.compile(text) for text in (r"alice\s*1.25.*round 2", r"bob.*50.*90.*gains", "carol.*not shared")]
        expect(page.locator("#scores tr")).to_have_text(rows)
        expect(page.locator("#scores")).to_contain_text("--share-scores")
        for index in range(3, 30):
            view.update_peer(index, name=f"pupil {index}", score={**score, "together": 1e9 if index == 3 else 0.8})
        expect(page.locator("#scores .dot-column")).to_have_count(27)
        expect(page.locator("#peers tbody tr").nth(1)).to_have_text(rows[1])
        page.goto(to_viewer_url(page.url))
        expect(page.locator("#peers")).to_contain_text("bob")
        expect(page.locator("#scores")).to_be_hidden()


def test_opener_starts_and_ends_a_held_run(browser: "Browser") -> None:
    from playwright.sync_api import expect

    control = {"state": "held", "ready": ["alice", "bob"], "unready": ["carol"]}
    view = make_view(kind="peer", me=0, state="waiting", control=control)
    view.orders = {
        "start": lambda: view.update_run(control={**control, "state": "started"}),
        "end": lambda: view.update_run(control=None),
    }
    with open_run_page(browser, view) as page:
        expect(page.locator("#orders")).to_contain_text(re.compile("two peers.*carol"))
        start = page.get_by_role("button", name="Start", exact=True)
        start.click()
        expect(start).to_be_hidden()
        page.get_by_role("button", name="End for everyone").click()
        assert view.run_metadata()["control"] is not None
        page.get_by_role("button", name="Yes, end it").click()
        expect(page.locator("#orders")).to_be_hidden()
