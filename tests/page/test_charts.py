"""Browser tests for the page's charts and their exported files, including long runs and runs with many peers."""

import csv
import io
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any
from xml.etree import ElementTree

import pytest

from p2pfl.page.runs.run_view import RunView
from p2pfl.page.server import SingleRunSite, serve_page
from tests.support.browser import open_tab
from tests.support.messages import mentions

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

FORMULA = '=1+1;"a",b'


@pytest.fixture
def view() -> RunView:
    results = {
        "alone": {"mean": 0.71, "worst": 0.52},
        "together": {"mean": 0.9, "worst": 0.8},
        "pooled": {"mean": 0.95},
    }
    return RunView("demo", title="demo", state="finished", results=results)


@pytest.fixture
def page(browser: "Browser", view: RunView) -> "Iterator[Page]":
    expected_error = "status of 400"  # this run has no models to query
    with (
        serve_page(SingleRunSite(view)) as address,
        open_tab(browser, expected=expected_error, accept_downloads=True) as page,
    ):
        page.goto(address)
        yield page


def add_training_rows(view: RunView, names: list[str], rounds: int, **metrics: float) -> None:
    """Add peers whose accuracy increases with the round and decreases with the peer index."""
    for index, name in enumerate(names):
        view.update_peer(index, name=name, state="finished")
    rows = [(round, peer) for round in range(rounds) for peer in range(len(names))]
    columns: dict[str, list[float | None]] = {
        "round": [round for round, _ in rows],
        "peer": [peer for _, peer in rows],
        "accuracy": [(round + 1) / (2 * rounds) - peer / 1e4 for round, peer in rows],
    }
    view.add_rows(columns | {name: [value] * len(rows) for name, value in metrics.items()})


def download_export(page: "Page", subject: str, file_type: str) -> bytes:
    with page.expect_download() as download:
        page.get_by_role("button", name=f"Save {subject} as {file_type}").click()
    return Path(download.value.path()).read_bytes()


@pytest.mark.exhaustive
def test_chart_label_has_last_values_and_exports_match_chart(page: "Page", view: RunView) -> None:
    add_training_rows(view, ["alice", FORMULA], rounds=4)
    chart = page.get_by_role("img", name="Accuracy of the peers' models")
    chart.wait_for()
    label = chart.get_attribute("aria-label") or ""
    assert mentions(label, "round 4", "alice 50 %", f"{FORMULA} 50 %", "95 %", "each peer alone 71 %")
    subject = "“Accuracy of the peers' models”"
    header, *rows = csv.reader(io.StringIO(download_export(page, subject, "CSV").decode(), newline=""))
    assert header == ["round", "alice", f"'{FORMULA}"]
    assert rows[1] == ["2", "0.25", "0.2499"]
    svg = ElementTree.fromstring(download_export(page, subject, "SVG"))
    texts = {element.text for element in svg.iter("{http://www.w3.org/2000/svg}text")}
    assert {"Accuracy of the peers' models", "alice", FORMULA, "each peer alone", "round", "4"} <= texts
    assert download_export(page, subject, "PNG").startswith(b"\x89PNG")


@pytest.mark.exhaustive
def test_chart_of_many_peers_shows_mean_and_worst(page: "Page", view: RunView) -> None:
    add_training_rows(view, [f"peer-{index}" for index in range(101)], rounds=2)
    chart = page.get_by_role("img", name="Accuracy of the peers' models")
    chart.wait_for()
    assert "mean of 101 peers 50\u00a0%, worst peer 49\u00a0%" in (chart.get_attribute("aria-label") or "")
    page.get_by_role("button", name="worst peer").click()
    svg = download_export(page, "“Accuracy of the peers' models”", "SVG").decode()
    assert ("mean of 101 peers" in svg, "worst peer" in svg) == (True, False)


CURVES_SCRIPT: Any = """async ([rounds, pieces]) => {
  const { Run } = await import("./store.js");
  const { curvesOf } = await import("./curves.js");
  const run = new Run();
  for (let piece = 0; piece < pieces; piece++) {
    const round = Array.from({ length: rounds / pieces }, (_, at) => at + (piece * rounds) / pieces);
    run.applyUpdate({ cells: { round, peer: round.map(() => 0), accuracy: round.map((value) => value / rounds) } });
    curvesOf(run).series("accuracy");
  }
  const curves = curvesOf(run);
  return [curves.rounds(), curves.series("accuracy"), curves.series("accuracy", "most"),
          curves.series("accuracy", "mean", 1)];
}"""


def test_long_run_is_downsampled_independently_of_update_size(page: "Page") -> None:
    rounds, means, maxima, unknown_peer = page.evaluate(CURVES_SCRIPT, [8000, 1])
    assert (len(rounds), rounds[0], rounds[-1]) == (1000, 8, 8000)
    assert (means[0], maxima[-1]) == (pytest.approx(3.5 / 8000), pytest.approx(7999 / 8000))
    assert set(unknown_peer) == {None}
    assert page.evaluate(CURVES_SCRIPT, [8000, 50]) == [rounds, pytest.approx(means), maxima, unknown_peer]


def test_rounds_omitted_by_server_leave_no_gaps(page: "Page") -> None:
    script = """async () => {
      const { Run } = await import("./store.js");
      const { curvesOf } = await import("./curves.js");
      const run = new Run();
      run.applyUpdate({ cells: { round: [0, 2, 4, 5], peer: [0, 0, 0, 0], distance: [1, 2, 3, 4] } });
      return [curvesOf(run).rounds(), curvesOf(run).series("distance")];
    }"""
    assert page.evaluate(script) == [[1, 3, 5, 6], [1, 2, 3, 4]]


def test_loss_is_main_metric_only_without_accuracy(page: "Page") -> None:
    script = """async (columns) => {
      const { Run } = await import("./store.js");
      const { measureOf } = await import("./measure.js");
      const run = new Run();
      return columns.map((column, round) => {
        run.applyUpdate({ cells: { round: [round], peer: [0], [column]: [0.5] } });
        return measureOf(run).column;
      });
    }"""
    assert page.evaluate(script, ["train_loss", "test_loss", "accuracy"]) == [
        "accuracy",  # the default, because accuracy may be measured only every few rounds
        "test_loss",
        "accuracy",
    ]


@pytest.mark.exhaustive
def test_time_breakdown_names_slow_peer_and_waiting_peers(page: "Page", view: RunView) -> None:
    for index, (name, train_s) in enumerate({"alice": 1.0, "bob": 4.0, "carol": 1.0, "dave": 1.0}.items()):
        view.update_peer(index, name=name, state="finished")
        view.add_row(round=0, peer=index, train_s=train_s, wait_s=4.0 - train_s, mix_s=0.0)
    view.set_edges(0, [(0, 1), (1, 2), (2, 3)])
    times = page.locator("#times")
    times.get_by_text(
        "bob takes 4 times as long to train as the other peers. On average, peers spend 56\u00a0%"
    ).wait_for()
    rows = [row.inner_text() for row in times.locator("tbody tr").all()]
    assert ["waits for bob" in row for row in rows] == [True, False, True, False]
    assert "waits for carol" in rows[3]


@pytest.mark.exhaustive
def test_time_breakdown_attributes_waiting_to_uneven_training_times(page: "Page", view: RunView) -> None:
    for index, name in enumerate(("alice", "bob", "carol")):
        view.update_peer(index, name=name, state="finished")
        view.add_row(round=0, peer=index, train_s=1.0 + index, wait_s=2.0 - index, mix_s=0.0)
    summary = "Peers spend 33\u00a0% of their time waiting for each other’s models, because some take longer to train."
    page.locator("#times").get_by_text(summary).wait_for()


@pytest.mark.exhaustive
@pytest.mark.parametrize("overlap", [False, True])
def test_accuracy_description_explains_overlap(browser: "Browser", overlap: bool) -> None:
    view = RunView("demo", title="demo", state="finished", settings={"overlap": overlap})
    add_training_rows(view, ["alice", "bob"], rounds=2)
    with serve_page(SingleRunSite(view)) as address, open_tab(browser, expected="status of 400") as page:
        page.goto(address)
        description = page.get_by_text("The fraction of test samples that each peer's model predicts correctly.")
        description.wait_for()
        assert mentions(description.inner_text(), "last round", "averaged") == overlap


def test_curves_include_shared_scores_and_name_the_peers_without_any(page: "Page", view: RunView) -> None:
    from playwright.sync_api import expect

    view.update_run(kind="peer", me=0)
    add_training_rows(view, ["alice"], rounds=4)
    view.update_peer(1, name="bob")
    view.update_peer(2, name="carol")
    view.add_row(round=3, peer=1, shared_accuracy=0.2)
    chart = page.get_by_role("img", name="Accuracy of the peers' models")
    expect(chart).to_have_attribute("aria-label", re.compile(r"alice 50\s%.*bob 20\s%"))
    expect(page.locator("figcaption", has_text="Accuracy")).to_contain_text("Missing records: carol.")
    for index in range(2, 15):  # each counts with its latest score: (0.5 + 0.2 + 13 · 0.8) / 15
        view.update_peer(index, name=f"pupil {index}")
        view.add_row(round=index % 3, peer=index, shared_accuracy=0.8)
    expect(chart).to_have_attribute("aria-label", re.compile(r"mean of 15 peers 74\s%.*worst peer 20\s%"))
