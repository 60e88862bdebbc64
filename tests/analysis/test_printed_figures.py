"""Tests that figures print at journal column and page width without overlapping, clipped or tiny text."""

from itertools import combinations

import pandas as pd
import pytest
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.text import Text
from matplotlib.transforms import Bbox

from p2pfl.analysis.measures import curves
from p2pfl.analysis.plots import curves as figures
from p2pfl.analysis.plots import style, ticks, topologies
from p2pfl.analysis.report import figures as report_figures
from p2pfl.analysis.study import study
from p2pfl.errors import UsageError
from p2pfl.graphs import prediction
from tests.support.messages import naming
from tests.support.synthetic_runs import synthetic_run

WIDTHS_MM = (85, 180)  # mm
LONG_NAME = "a-topology-with-a-long-name:degree=4,weights=metropolis"


def layout_problems(figure: Figure) -> list[str]:
    """Return descriptions of the layout problems that make a figure unfit for publication."""
    canvas = FigureCanvasAgg(figure)
    canvas.draw()
    page = Bbox.from_extents(-1, -1, figure.bbox.width + 1, figure.bbox.height + 1)
    problems = []
    for panel in [panel for panel in figure.axes if panel.axison]:
        for axis in (panel.xaxis, panel.yaxis):
            low, high = sorted(axis.get_view_interval())
            shown = [tick for tick in axis.get_major_ticks() if low <= tick.get_loc() <= high]
            labels = [tick.label1 for tick in shown if tick.label1.get_visible() and tick.label1.get_text()]
            boxes = [label.get_window_extent() for label in labels]
            for (a, first), (b, second) in combinations(zip(labels, boxes, strict=True), 2):
                if first.overlaps(second):
                    problems.append(f"{a.get_text()} overlaps {b.get_text()}")
            problems += [
                f"{label.get_text()} is cut off"
                for label, box in zip(labels, boxes, strict=True)
                if is_clipped(box, page)
            ]
    texts = [text for text in figure.findobj(Text) if text.get_visible() and text.get_text()]
    problems += [f"{text.get_text()} is too small" for text in texts if text.get_fontsize() < 6]
    axis_labels = [
        label for panel in figure.axes for label in (panel.xaxis.label, panel.yaxis.label) if label.get_text()
    ]
    legends = [text for legend in figure.legends for text in legend.get_texts()]
    problems += [
        f"{text.get_text()} is cut off" for text in axis_labels + legends if is_clipped(text.get_window_extent(), page)
    ]
    for line in [line for panel in figure.axes for line in panel.get_lines() if not line.get_label().startswith("_")]:
        if line.get_linestyle() == "None" and line.get_marker() in (None, "None"):
            problems.append(f"{line.get_label()} has a label but is not drawn")
    for legend in figure.legends:
        problems += [
            "a legend overlaps a panel" for panel in figure.axes if legend.get_window_extent().overlaps(panel.bbox)
        ]
    return problems


def is_clipped(box: Bbox, page: Bbox) -> bool:
    return box.x0 < page.x0 or box.y0 < page.y0 or box.x1 > page.x1 or box.y1 > page.y1


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", WIDTHS_MM)
@pytest.mark.parametrize(("peers", "rounds"), [(9, 12), (4, 1), (40, 3)])
def test_run_figures_have_no_layout_problems(width: float, peers: int, rounds: int) -> None:
    run = synthetic_run("ring", peers=peers, rounds=rounds)
    with style.width(width):
        plots = report_figures.plot_run(run, curves(run))
    assert {
        captioned.name: layout_problems(captioned.figure) for captioned in plots if layout_problems(captioned.figure)
    } == {}
    assert {round(captioned.figure.get_figwidth() * 25.4) for captioned in plots} == {width}


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", WIDTHS_MM)
def test_study_figures_have_no_layout_problems(width: float) -> None:
    runs = [
        synthetic_run(t, rounds=6, seed=s) for t in ("ring", "star", "complete", "one-peer-exponential") for s in (0, 1)
    ]
    with style.width(width):
        plots = report_figures.plot_study(study(runs))[""]
    assert {
        captioned.name: layout_problems(captioned.figure) for captioned in plots if layout_problems(captioned.figure)
    } == {}


def test_noise_floor_of_zero_is_drawn_at_a_tick() -> None:
    (panel,) = figures.plot_against_noise_floor({"complete": (0.0, 0.0, 0.9), "ring": (0.5, 1.0, 0.8)}).axes
    assert [line.get_xdata()[0] for line in panel.get_lines()] == [0, 0.5]
    assert panel.get_xlim()[0] < 0
    assert 0 in panel.get_xticks()


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", WIDTHS_MM)
def test_layout_handles_long_names_and_extreme_values(width: float) -> None:
    curve = curves(synthetic_run("ring", rounds=5))
    names = [f"{LONG_NAME},seed={index}" for index in range(12)]
    with style.width(width):
        for factor in (1e-12, 1e9):
            means = {name: curve * factor * (index + 1) for index, name in enumerate(names)}
            means = {name: mean.assign(rounds=curve["rounds"]) for name, mean in means.items()}
            for column in ("test_loss", "consensus_distance"):
                assert layout_problems(figures.plot_curves(means, column, ["rounds", "bytes", "simulated_s"])) == []
        assert layout_problems(figures.plot_ranking(dict.fromkeys(names, (0.5, 0.01, 0.4)), {"alone": 0.1})) == []
        points = {name: (10.0**-index, 10.0 ** (3 - 2 * index), 0.5 + index / 100) for index, name in enumerate(names)}
        assert layout_problems(figures.plot_against_noise_floor(points | {"exact": (0.0, 0.0, 0.9)})) == []


def test_out_of_range_figure_width_is_rejected() -> None:
    with pytest.raises(UsageError, match=naming("50 to 400", "85")), style.width(8.5):
        pass


def test_network_plot_drops_common_name_prefix() -> None:
    ring = synthetic_run("ring", peers=6, rounds=1).recipe.schedule(6).at(0)
    figure = topologies.plot_network(ring, names=[f"keyboard-{number}" for number in range(10, 16)])
    assert [text.get_text() for text in figure.axes[0].texts] == ["10", "11", "12", "13", "14", "15"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", WIDTHS_MM)
def test_label_count_layout_handles_long_names_and_many_classes(width: float) -> None:
    peers, labels = ["clinic", LONG_NAME], ["no heart disease", "heart disease", "never examined"]
    split = pd.DataFrame(
        [(peer, label, 20_000) for peer in peers for label in labels], columns=["peer", "label", "count"]
    )
    with style.width(width):
        assert layout_problems(figures.plot_label_counts(split, peers)) == []
        many = pd.DataFrame([("a", str(label), 1) for label in range(100)], columns=["peer", "label", "count"])
        assert layout_problems(figures.plot_label_counts(many, ["a"])) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", WIDTHS_MM)
@pytest.mark.parametrize("name", ["exponential", "one-peer-exponential"])
def test_topology_figures_have_no_layout_problems(width: float, name: str) -> None:
    predicted = prediction.Prediction(synthetic_run(name, peers=16, rounds=1).recipe.schedule(16))
    with style.width(width):
        assert layout_problems(topologies.plot_topology(predicted)) == []
        assert layout_problems(topologies.plot_topology_comparison([predicted], [1e6])) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", WIDTHS_MM)
@pytest.mark.parametrize(
    ("name", "peers"), [("ring", 2), ("chain", 9), ("star", 30), ("barbell", 20), ("complete", 40)]
)
def test_nodes_are_not_clipped_and_names_do_not_overlap(width: float, name: str, peers: int) -> None:
    predicted = prediction.Prediction(synthetic_run(name, peers=peers, rounds=1).recipe.schedule(peers))
    with style.width(width):
        figure = topologies.plot_topology(predicted)
    assert layout_problems(figure) == []
    panel = figure.axes[0]
    nodes = panel.transData.transform(panel.collections[-1].get_offsets())
    radius = panel.collections[-1].get_sizes()[0] ** 0.5 / 2 * figure.dpi / 72
    circles = [Bbox.from_extents(x - radius, y - radius, x + radius, y + radius) for x, y in nodes]
    assert [circle for circle in circles if is_clipped(circle, panel.bbox)] == []
    names = [text.get_window_extent() for text in panel.texts]
    assert len(names) in (0, peers)
    assert [1 for first, second in combinations(names, 2) if first.overlaps(second)] == []


@pytest.mark.slow
def test_legend_groups_long_names_to_fit_more_columns() -> None:
    curve = curves(synthetic_run("ring", rounds=3))
    names = ["ring", "random-regular:k=4,seed=11", "star", "erdos-renyi:p=0.4", "torus", "one-peer-exponential", "tree"]
    with style.width(85):
        figure = figures.plot_curves(dict.fromkeys(names, curve))
    assert layout_problems(figure) == []
    lefts = {round(text.get_window_extent().x0) for text in figure.legends[0].get_texts()}
    assert len(lefts) == 2


@pytest.mark.parametrize("limits", [(0.8, 1.3), (0.6, 9.0)])
def test_narrow_log_axis_has_several_labels_that_do_not_overlap(limits: tuple[float, float]) -> None:
    with style.width(50):
        figure, (panel,) = style.panels(1)
    panel.plot(limits, [1, 2])
    ticks.set_log_scale(panel.xaxis)
    assert layout_problems(figure) == []
    assert sum(limits[0] <= tick <= limits[1] for tick in panel.get_xticks()) >= 2
    assert not any(label.get_text() for label in panel.get_xticklabels(minor=True))


@pytest.mark.slow
def test_axis_switched_to_log_scale_gets_automatic_limits() -> None:
    figure = figures.plot_curves({"ring": curves(synthetic_run("ring", rounds=20))}, "accuracy", ["bytes"])
    assert figure.axes[0].get_xlim()[0] == 0
    figure.axes[0].set_xscale("log")
    assert figure.axes[0].get_xlim()[0] == pytest.approx(0.002, rel=0.2)
