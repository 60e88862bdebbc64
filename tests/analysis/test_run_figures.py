"""Tests which figures a run gets, and what they show of its peers and of its saved model."""

import numpy as np
import pytest

from p2pfl.analysis import measures
from p2pfl.analysis.loading.find import find_runs
from p2pfl.analysis.loading.time_axis import finish_times
from p2pfl.analysis.plots.style import COLORS
from p2pfl.analysis.report import figures
from p2pfl.analysis.settings.display_labels import short_names
from p2pfl.analysis.study import study
from tests.support.live_folders import write_live_run
from tests.support.messages import mentions
from tests.support.synthetic_runs import stub_run, synthetic_run


def plot(folders):
    (run,) = find_runs(folders)
    return {captioned.name: captioned for captioned in figures.plot_run(run, measures.curves(run))}


def lines_of(panel):
    return {line.get_label(): line for line in panel.lines}


@pytest.mark.slow
def test_complete_graph_has_only_curves_on_which_the_saved_model_is_marked(tmp_path):
    summary = {"best": {"round": 2, "final": True}, "verdict": None, "accuracy": {"mean": 0.9}}
    plots = plot(write_live_run(tmp_path, summary=summary))
    assert list(plots) == ["accuracy", "training-loss", "consensus", "labels"]
    assert plots["accuracy"].figure.axes[0].lines[-1].get_xydata().tolist() == [[2, pytest.approx(90)]]
    distances = plots["consensus"].figure
    assert distances.legends
    assert not {line.get_color() for line in distances.axes[0].lines} & set(COLORS)
    (panel,) = plots["training-loss"].figure.axes
    assert list(lines_of(panel)["mean over peers"].get_ydata()) == [11, 10, 9, 8, 7, 6]
    assert list(panel.lines[-1].get_xdata()) == [2, 2]
    panel.figure.draw_without_rendering()
    assert panel.child_axes[0].get_xlim() == pytest.approx(5 * np.array(panel.get_xlim()))


@pytest.mark.slow
def test_late_peer_starts_where_the_run_was_on_every_axis(tmp_path):
    (run,) = find_runs(write_live_run(tmp_path, present={"carol": (4, 5)}))
    costs = ["rounds", "steps", "bytes", "wall_s"]
    panels = figures.run_curves.plot_run_metric(run, measures.curves(run), "train_loss", costs).axes
    assert [lines_of(panel)["carol"].get_xdata()[0] for panel in panels] == pytest.approx([5, 25, 0.006, 10])
    mean = lines_of(panels[0])["mean, in rounds with all peers"]
    assert np.isfinite(mean.get_ydata()).tolist() == [False] * 4 + [True] * 2


@pytest.mark.slow
def test_lines_of_a_restarted_peer_skip_the_rounds_that_it_missed(tmp_path):
    plots = plot(write_live_run(tmp_path, present={"carol": (0, 1, 4, 5)})[2:])
    for name in ("accuracy", "training-loss", "consensus"):
        rounds = plots[name].figure.axes[0].lines[0].get_xdata()
        assert list(rounds) == pytest.approx([1, 2, np.nan, np.nan, 5, 6], nan_ok=True)
    assert mentions(plots["accuracy"].caption, "carol", "1–2", "5–6", "5 local steps", "2 kB", "2 s")
    assert "prediction" not in plots["consensus"].caption


def test_clocks_agree_although_the_founders_started_them_at_different_times():
    rows = [
        {"peer": "early", "round": 0, "wall_time_s": 9.0, "wait_s": 8.0},
        {"peer": "late", "round": 0, "wall_time_s": 1.0, "wait_s": 0.1},
    ]
    assert finish_times(stub_run(rows).metrics).tolist() == [9, 9]


@pytest.mark.exhaustive
def test_comparison_has_short_legends_and_an_axis_of_steps_if_they_differ():
    runs = [synthetic_run(rounds=3, peers=4, model=f"/home/me/nets.py:{name}") for name in ("deep", "wide")]
    runs[0].metrics["steps"] *= 2
    plots = {captioned.name: captioned.figure for captioned in figures.plot_study(study(runs))[""]}
    assert [panel.get_xlabel() for panel in plots["training-loss"].axes] == ["rounds", "local steps per peer"]
    assert [text.get_text() for text in plots["training-loss"].legends[0].get_texts()] == ["deep", "wide"]


@pytest.mark.parametrize(
    "names",
    [
        {"src/mine.py:sparse:k=3": "sparse:k=3", "pkg.module:dense": "dense", "top-k:fraction=.1": "top-k:fraction=.1"},
        {"nnm+rules.py:clip": "nnm+clip", "rules.py:clip": "clip", "rules.py:cut #3fa1": "cut #3fa1"},
        {"x/a.py:net": "a.py:net", "x/b.py:net": "b.py:net", "x/a.py:other": "other"},
        {"/x/old/a.py:net": "old/a.py:net", "/x/new/a.py:net": "new/a.py:net"},
        {"mine.py:ring": "mine.py:ring", "ring": "ring"},
        {"C:\\data\\a.csv": "a.csv", "/x/1/b.csv": "1/b.csv", "/x/2/b.csv": "2/b.csv", "/x/scans/": "scans"},
        {"a/b.csv": "a/b.csv", "a\\b.csv": "a\\b.csv", "graph:edges=0-1/1-2": "graph:edges=0-1/1-2"},
    ],
)
def test_short_names_stay_distinct(names):
    assert short_names(names) == names
