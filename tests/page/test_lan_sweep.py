"""Tests the page of a sweep on the LAN, and that of a standby machine."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

import p2pfl
from p2pfl.page.machine import MachineSite
from p2pfl.page.pending_run import PendingRunSite
from p2pfl.page.runs.folder_feed import FolderFeed
from p2pfl.page.runs.sweep_view import SweepView
from p2pfl.page.server import serve_page
from p2pfl.storage.run_layout import LIVE_FILES
from tests.support.browser import open_tab

_GATED_MODEL = """\
import time
from pathlib import Path
from torch import nn

HERE = Path(__file__).parent

class Net(nn.Linear):
    steps = 0

    def forward(self, x):
        self.steps += self.training
        while self.steps > int((HERE / "steps").read_text() or 0):
            if (HERE / "fail").exists():
                (HERE / "fail").unlink()
                raise ZeroDivisionError
            time.sleep(0.02)
        return super().forward(x.flatten(1))

def net():
    return Net(64, 10)
"""


@pytest.mark.slow
def test_curves_are_means_over_peers_and_follow_a_repeated_attempt(lab):
    lab.add("a", max_peers=2)
    lab.add("b")
    run = p2pfl.load_run(lab.sweep(peers=3, topology="star", alpha=0.3)["folder"][0])
    means = run.metrics.groupby("round")["test_accuracy"].mean().tolist()
    sweep, feed = SweepView(lab.folder / "live"), FolderFeed(run.folder)

    def curve():
        return [value for row in sweep.snapshot()["runs"] for _, value in row["curve"]]

    def rows():
        feed.read()
        return len(feed.view.changes_since()[0].cells.get("round", ()))

    assert curve() == pytest.approx(means, rel=1e-3)
    assert rows() == 9
    assert feed.view.run_metadata()["kind"] == "lan"
    assert "3 peers shared 2 machines" in feed.view.run_metadata()["shared_machines"]

    files = {name: (run.folder / name).read_text().splitlines(keepends=True) for name in LIVE_FILES}
    for name in (*files, "summary.json", "recipe.toml"):
        (run.folder / name).unlink()
    assert (curve(), rows()) == ([], 0)

    events, metrics = files["events.jsonl"], files["metrics.csv"]
    (run.folder / "events.jsonl").write_text("".join(line for line in events if '"Listening"' in line))
    first_round = [line for line in metrics if line.startswith("0,")]
    ahead = next(line for line in metrics if line.startswith("1,"))
    (run.folder / "metrics.csv").write_text("".join([metrics[0], *first_round, ahead]))
    assert curve() == pytest.approx(means[:1], rel=1e-3)  # one peer's second round is not a mean
    assert rows() == 4

    for machine, peers in (("a", 2), ("b", 1)):
        runs = MachineSite([lab.folder / machine]).home()["runs"]
        assert [(each["kind"], each["state"]) for each in runs] == [("peer", "finished")] * peers


@pytest.mark.exhaustive
def test_browser_shows_a_run_while_it_trains_and_is_repeated(browser, lab, tmp_path):
    from playwright.sync_api import expect

    # The peers of one machine take turns to compute, so holding one back could keep another from ending its round.
    ungated, project = tmp_path / "ungated", tmp_path / "project"
    for folder in (ungated, project):
        folder.mkdir()
        (folder / "gated.py").write_text(_GATED_MODEL)
        (folder / "steps").write_text("99")
    allow_steps = (project / "steps").write_text
    allow_steps("4")
    lab.add("a", max_peers=2, project=str(ungated))
    lab.add("b", project=str(project))
    settings = {"peers": 3, "model": f"{project}/gated.py:net", "steps": 1, "rounds": 8, "alpha": 0.3}
    site = PendingRunSite(tmp_path / "live", "sweep")
    with ThreadPoolExecutor() as pool, serve_page(site) as address, open_tab(browser) as page:
        sweep = pool.submit(lab.sweep, {"topology": ["star", "complete"]}, **settings)
        try:
            page.goto(address)
            row = page.get_by_role("region", name="Table of runs").get_by_role("row", name="star")
            expect(row).to_contain_text(re.compile(r"%\s*4\s*running"))
            expect(page.get_by_text("Accuracy by topology")).to_be_visible()
            row.get_by_role("link").click()
            expect(page.locator("#now")).to_contain_text("Round 5 of 8")
            expect(page.get_by_text("3 peers shared 2 machines")).to_be_visible()
            expect(page.locator("#results")).to_contain_text("a.2")
            expect(page.locator("body")).not_to_contain_text(re.compile("simulat|demo|Try the model"))
            allow_steps("2")
            (project / "fail").touch()
            expect(page.locator("#now")).to_contain_text("Round 3 of 8")
        finally:
            allow_steps("99")
        assert sweep.result()["error"].isna().all()
        expect(page.get_by_text("Trained together")).to_be_visible()
