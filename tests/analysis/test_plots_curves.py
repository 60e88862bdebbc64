"""Tests for plots: their content, the saved files, and that matplotlib's global settings stay unchanged."""

from pathlib import Path

import matplotlib as mpl
import numpy as np
import pandas as pd
import pytest
from matplotlib.colors import to_rgb
from matplotlib.figure import Figure

from p2pfl.analysis.consensus import predicted_distance
from p2pfl.analysis.loading.interface import schedule_of
from p2pfl.analysis.measures import curves
from p2pfl.analysis.plots import curves as figures
from p2pfl.analysis.plots import style
from p2pfl.analysis.report import figures as report_figures
from p2pfl.analysis.study import study
from p2pfl.errors import DataError, UsageError
from tests.support.messages import mentions, naming
from tests.support.synthetic_runs import synthetic_run


@pytest.fixture(scope="module")
def curve() -> pd.DataFrame:
    return curves(synthetic_run("ring", rounds=20))


def lines_by_label(figure: Figure) -> dict[str, np.ndarray]:
    """Return the lines of the first panel by label, each with shape [points, 2]."""
    return {line.get_label(): np.array(line.get_xydata()) for line in figure.axes[0].get_lines()}


def test_accuracy_is_plotted_in_percent_against_rounds(curve: pd.DataFrame) -> None:
    lines = lines_by_label(figures.plot_curves({"ring": curve, "other": curve}, "accuracy", ["rounds"]))
    assert lines["ring"][:, 0].tolist() == list(range(1, 21))
    assert lines["ring"][:, 1].tolist() == pytest.approx(list(100 * curve["accuracy"]))


@pytest.mark.parametrize(
    ("cost", "label", "unit"), [("bytes", "sent per peer (MB)", 1e6), ("wall_s", "wall-clock time (s)", 1)]
)
def test_costs_are_plotted_in_labeled_units(curve: pd.DataFrame, cost: str, label: str, unit: float) -> None:
    figure = figures.plot_curves({"ring": curve}, "accuracy", [cost])
    assert figure.axes[0].get_xlabel() == label
    assert lines_by_label(figure)["ring"][-1, 0] == pytest.approx(curve[cost].iloc[-1] / unit)


@pytest.mark.slow
def test_each_cost_has_panel_with_shared_accuracy_scale(curve: pd.DataFrame) -> None:
    figure = figures.plot_curves({"ring": curve}, "accuracy", ["rounds", "bytes", "simulated_s"])
    assert [axes.get_xlabel() for axes in figure.axes] == ["rounds", "sent per peer (MB)", "simulated time (s)"]
    assert len({axes.get_ylim() for axes in figure.axes}) == 1
    assert figure.get_size_inches()[0] == style.PAGE


def test_baselines_are_horizontal_lines(curve: pd.DataFrame) -> None:
    lines = lines_by_label(figures.plot_curves({"ring": curve}, references={"alone": 0.2, "pooled": 0.98}))
    assert set(lines["each peer alone"][:, 1]) == {20}
    assert set(lines["all data in one place"][:, 1]) == {98}


@pytest.mark.slow
@pytest.mark.parametrize(("column", "value"), [("accuracy", 8.9), ("train_loss", 0.089)])
def test_rounding_error_is_not_magnified(curve: pd.DataFrame, column: str, value: float) -> None:
    constant = curve.assign(**{column: 0.089 + 1e-9 * curve["rounds"]})
    (panel,) = figures.plot_curves({"ring": constant}, column).axes
    assert panel.get_ylim() == pytest.approx((0.995 * value, 1.005 * value), rel=1e-3)
    labels = panel.yaxis.get_major_formatter().format_ticks(panel.get_yticks())
    assert [float(label) for label in labels] == pytest.approx(list(panel.get_yticks()))


def test_panel_without_curves_says_so(curve: pd.DataFrame) -> None:
    drawn = figures.CurvePanel("drawn", {"ring": curve}, {}, {}, {"ring": style.line(0)})
    empty = figures.CurvePanel("empty", {}, {}, {}, drawn.lines)
    assert [len(panel.texts) for panel in figures.plot_panels([drawn, empty], "accuracy", 2).axes] == [0, 1]


def test_bands_are_one_standard_deviation(curve: pd.DataFrame) -> None:
    spread = curve * 0 + 0.05
    figure = figures.plot_curves({"ring": curve}, stds={"ring": spread})
    band = figure.axes[0].collections[0].get_paths()[0].vertices
    first = band[band[:, 0] == 1, 1]
    assert first.max() - first.min() == pytest.approx(10)


def test_consensus_axis_is_logarithmic_with_positive_band(curve: pd.DataFrame) -> None:
    figure = figures.plot_curves({"ring": curve}, "consensus_distance", stds={"ring": curve * 10})
    assert figure.axes[0].get_yscale() == "log"
    assert figure.axes[0].collections[0].get_paths()[0].vertices[:, 1].min() > 0


@pytest.mark.slow
def test_line_keeps_its_color_when_another_line_is_omitted(curve: pd.DataFrame) -> None:
    exact = curve.assign(consensus_distance=1e-30)
    both = {"complete": exact, "ring": curve}
    lines = [figures.plot_curves(both, column).axes[0].get_lines() for column in ("accuracy", "consensus_distance")]
    colors = [{line.get_label(): line.get_color() for line in plot_lines} for plot_lines in lines]
    assert set(colors[1]) == {"ring"}
    assert colors[0]["ring"] == colors[1]["ring"]


def test_plotting_unmeasured_metric_raises(curve: pd.DataFrame) -> None:
    unmeasured = curve.assign(accuracy=np.nan, neighbor_distance=np.nan, consensus_distance=np.nan)
    with pytest.raises(DataError, match=naming("accuracy", "none", "measured")):
        figures.plot_curves({"ring": unmeasured})
    with pytest.raises(DataError, match=naming("accuracy", "did not measure")):
        figures.plot_peer_accuracy(unmeasured, ["rounds"])
    with pytest.raises(DataError, match=naming("no distance")):
        figures.consensus(unmeasured, ["rounds"])
    with pytest.raises(DataError, match=naming("noise floor")):
        figures.plot_against_noise_floor({"ring": (np.nan, 1.0, 0.5)})


def test_single_run_plot_shows_averaged_model_mean_and_worst_peer(curve: pd.DataFrame) -> None:
    assert list(lines_by_label(figures.plot_peer_accuracy(curve, ["rounds"]))) == [
        "averaged model",
        "mean over peers",
        "worst peer",
    ]
    large = lines_by_label(figures.plot_peer_accuracy(curve.assign(peers=25, mean_model_accuracy=np.nan), ["rounds"]))
    assert list(large) == ["mean over peers", "5th percentile", "worst peer"]


def test_consensus_plot_shows_predicted_and_measured_distance(curve: pd.DataFrame) -> None:
    schedule = schedule_of(synthetic_run("ring", rounds=1))
    assert schedule is not None
    predicted = predicted_distance(schedule, curve["neighbor_distance"].tolist())
    lines = lines_by_label(figures.consensus(curve, ["rounds"], predicted))
    assert list(lines) == [
        "neighbor distance before averaging",
        "consensus distance after averaging",
        "predicted consensus distance",
    ]
    assert lines["predicted consensus distance"][:, 1] == pytest.approx(predicted)


def test_distance_measured_only_in_last_round_has_marker(curve: pd.DataFrame) -> None:
    final_only = curve.assign(consensus_distance=curve["consensus_distance"].where(curve.index == curve.index[-1]))
    lines = figures.consensus(final_only, ["rounds"]).axes[0].get_lines()
    markers = {line.get_label(): line.get_markevery() for line in lines}
    assert markers["consensus distance after averaging"][0] == 0


def test_groups_are_ranked_from_top_to_bottom() -> None:
    figure = figures.plot_ranking({"torus": (0.94, 0.01, 0.9), "ring": (0.92, None, 0.8)})
    assert [label.get_text() for label in figure.axes[0].get_yticklabels()] == ["torus", "ring"]
    assert figure.axes[0].yaxis_inverted()


def test_distance_panel_is_omitted_for_single_nonzero_distance() -> None:
    figure = figures.plot_against_noise_floor({"ring": (0.5, 0.84, 0.52), "complete": (0.0, 1e-13, 0.72)})
    assert [panel.get_ylabel() for panel in figure.axes] == ["test accuracy (%)"]


@pytest.mark.slow
def test_prediction_plot_omits_topologies_without_noise_floor() -> None:
    points = {"ring": (2.5, 0.05, 0.92), "torus": (0.3, 0.004, 0.94), "random": (np.nan, 0.01, 0.93)}
    figure = figures.plot_against_noise_floor(points)
    assert figure.axes[0].get_xscale() == figure.axes[0].get_yscale() == "log"
    assert {"ring", "torus"} <= set(lines_by_label(figure))
    assert "random" not in lines_by_label(figure)


def test_exact_consensus_appears_only_in_accuracy_panel() -> None:
    points = {"ring": (2.5, 0.05, 0.92), "grid": (0.9, 0.02, 0.93), "torus": (0.3, 0.0, 0.94)}
    figure = figures.plot_against_noise_floor(points)
    assert "torus" not in lines_by_label(figure)
    assert "torus" in {line.get_label() for line in figure.axes[1].get_lines()}


def test_label_count_plot_shows_every_count() -> None:
    split = pd.DataFrame([("a", "x", 3), ("b", "y", 40), ("b", "x", 0)], columns=["peer", "label", "count"])
    figure = figures.plot_label_counts(split, ["b", "a"])
    assert figure.axes[0].images[0].get_array().tolist() == [[0, 40], [3, 0]]
    assert sorted(text.get_text() for text in figure.axes[0].texts) == ["3", "40"]


def test_large_label_count_plot_has_no_cell_text() -> None:
    split = pd.DataFrame([(str(i), "x", i) for i in range(100)], columns=["peer", "label", "count"])
    assert not figures.plot_label_counts(split, [str(i) for i in range(100)]).axes[0].texts


def test_thirty_line_styles_are_distinct() -> None:
    styles = [style.line(index) for index in range(30)]
    assert (
        len({(line_style["color"], line_style["marker"], str(line_style["linestyle"])) for line_style in styles}) == 30
    )
    assert all(styles[i]["linestyle"] != styles[i + 1]["linestyle"] for i in range(29))


def test_colors_are_distinguishable_with_deuteranopia() -> None:
    # Simulates deuteranopia in linear RGB (Viénot, Brettel and Mollon, 1999).
    deuteranopia = np.array([[0.29275, 0.70725, -0.02234], [0.29275, 0.70725, 0.02234], [0, 0, 1]])
    perceived = [np.clip(deuteranopia @ np.array(to_rgb(color)) ** 2.2, 0, 1) ** (1 / 2.2) for color in style.COLORS]
    distances = [float(np.linalg.norm(a - b)) for index, a in enumerate(perceived) for b in perceived[:index]]
    assert min(distances) > 0.15


@pytest.mark.exhaustive
@pytest.mark.parametrize(("suffix", "signature"), [("png", b"\x89PNG"), ("svg", b"<?xml"), ("pdf", b"%PDF")])
def test_saved_figure_is_reproducible(tmp_path: Path, curve: pd.DataFrame, suffix: str, signature: bytes) -> None:
    written = [
        style.save(figures.plot_curves({"ring": curve}), tmp_path / str(index) / f"accuracy.{suffix}").read_bytes()
        for index in range(2)
    ]
    assert written[0].startswith(signature)
    assert written[0] == written[1]


def test_unknown_file_format_is_rejected(tmp_path: Path, curve: pd.DataFrame) -> None:
    with pytest.raises(UsageError, match=naming(".png", ".svg", ".pdf")):
        style.save(figures.plot_curves({"ring": curve}), tmp_path / "accuracy.gif")


def test_plotting_leaves_matplotlib_settings_unchanged(curve: pd.DataFrame) -> None:
    before = dict(mpl.rcParams)
    figures.plot_curves({"ring": curve})
    assert dict(mpl.rcParams) == before


@pytest.mark.slow
def test_run_report_has_expected_figures() -> None:
    run = synthetic_run("ring", rounds=6)
    plots = report_figures.plot_run(run, curves(run))
    assert [captioned.name for captioned in plots] == [
        "accuracy",
        "training-loss",
        "consensus",
        "network",
        "mixing-matrix",
        "spectrum",
        "labels",
    ]
    assert all(captioned.caption.endswith(".") for captioned in plots)


@pytest.mark.exhaustive
def test_study_report_has_figures_for_each_block() -> None:
    runs = [synthetic_run(t, rounds=6, alpha=a) for t in ("ring", "star", "complete") for a in (0.1, 10.0)]
    blocks = report_figures.plot_study(study(runs))
    assert list(blocks) == ["alpha = 0.1", "alpha = 10"]
    names = [captioned.name for captioned in blocks["alpha = 0.1"]]
    assert names == [
        f"{name}-alpha-0.1" for name in ("accuracy", "ranking", "training-loss", "consensus", "prediction")
    ]


@pytest.mark.slow
def test_baseline_run_has_no_network_figures() -> None:
    plots = report_figures.of_network(synthetic_run("ring", rounds=2, algorithm="alone"))
    assert [captioned.name for captioned in plots] == ["labels"]


@pytest.mark.slow
def test_available_costs_prefer_simulated_time() -> None:
    assert figures.available_costs([curves(synthetic_run(rounds=3))]) == ["rounds", "bytes", "simulated_s"]
    live = curves(synthetic_run(rounds=3, simulated=False))
    assert figures.available_costs([live]) == ["rounds", "bytes", "wall_s"]
    assert figures.available_costs([live], use_wall_time=False) == ["rounds", "bytes"]


@pytest.mark.exhaustive
def test_constant_round_cost_is_reported_in_caption_without_panel(curve: pd.DataFrame) -> None:
    run = synthetic_run("ring", rounds=6)
    accuracy = report_figures.plot_run(run, curves(run))[0]
    assert [axes.get_xlabel() for axes in accuracy.figure.axes] == ["rounds"]
    assert mentions(accuracy.caption, "Each round", "2 kB", "2 s")
    assert figures.constant_round_costs([curve, curve.assign(bytes=2 * curve["bytes"])], ["rounds", "bytes"]) == {}


@pytest.mark.slow
def test_widely_different_costs_use_logarithmic_axis(curve: pd.DataFrame) -> None:
    for factor, scale in ((2, "linear"), (20, "log")):
        both = {"ring": curve, "complete": curve.assign(bytes=factor * curve["bytes"])}
        assert [axes.get_xscale() for axes in figures.plot_curves(both, costs=["rounds", "bytes"]).axes] == [
            "linear",
            scale,
        ]


def test_distances_within_rounding_error_are_not_plotted(curve: pd.DataFrame) -> None:
    exact = curve.assign(relative_distance=1e-7)
    assert set(figures.apart({"ring": curve, "complete": exact})) == {"ring"}
    assert list(lines_by_label(figures.consensus(exact, ["rounds"], curve["rounds"]))) == [
        "neighbor distance before averaging"
    ]


def test_live_run_with_identical_models_plots_only_neighbor_distance(curve: pd.DataFrame) -> None:
    measured = curve["consensus_distance"].where(curve.index == curve.index[-1], np.nan)
    live = curve.assign(relative_distance=np.nan, consensus_distance=1e-12 * measured)
    figure = figures.consensus(live, ["rounds"], curve["rounds"])
    assert list(lines_by_label(figure)) == ["neighbor distance before averaging"]
    assert figure.axes[0].get_ylabel() == "mean squared distance\nto neighbors"


@pytest.mark.slow
def test_equally_accurate_peers_are_plotted_as_one_line(curve: pd.DataFrame) -> None:
    identical = curve.assign(accuracy_worst=curve["accuracy"])
    assert list(lines_by_label(figures.plot_peer_accuracy(identical, ["rounds"]))) == ["mean over peers"]
    assert set(lines_by_label(figures.plot_peer_accuracy(curve, ["rounds"]))) > {"mean over peers", "worst peer"}


@pytest.mark.exhaustive
def test_topology_with_identical_models_is_named_in_caption() -> None:
    runs = [synthetic_run(t, rounds=6) for t in ("ring", "complete")]
    (consensus,) = [plot for plot in report_figures.plot_study(study(runs))[""] if plot.name == "consensus"]
    assert mentions(consensus.caption, "Not shown", "identical", "complete")
    assert [text.get_text() for text in consensus.figure.legends[0].get_texts()] == ["ring"]


@pytest.mark.exhaustive
def test_dollar_signs_in_names_are_not_parsed_as_math(tmp_path: Path, curve: pd.DataFrame) -> None:
    name = r"a$\frac$b.graphml"
    plots = [figures.plot_curves({name: curve, "ring": curve}, "consensus_distance", ("rounds",))]
    plots += [figures.plot_ranking({name: (0.5, 0.1, 0.2), "ring": (0.4, 0.0, 0.1)}, {})]
    for index, figure in enumerate(plots):
        assert style.save(figure, tmp_path / f"{index}.png").stat().st_size > 1000
        assert style.save(figure, tmp_path / f"{index}.png").stat().st_size > 1000  # again, now that the ticks exist


@pytest.mark.exhaustive
def test_group_has_same_color_in_all_study_figures() -> None:
    runs = [synthetic_run(t, rounds=6, alpha=a) for t in ("ring", "star", "complete") for a in (0.1, 10.0)]
    colors: dict[str, set[str]] = {}
    for block in report_figures.plot_study(study(runs)).values():
        for captioned in block:
            for line in [line for axes in captioned.figure.axes for line in axes.get_lines()]:
                if line.get_label() in ("ring", "star", "complete"):
                    colors.setdefault(line.get_label(), set()).add(line.get_color())
    assert colors == {"complete": {style.COLORS[0]}, "ring": {style.COLORS[1]}, "star": {style.COLORS[2]}}


@pytest.mark.slow
def test_numeric_legend_labels_include_setting_name() -> None:
    plots = report_figures.plot_study(study([synthetic_run("ring", rounds=4, lr=lr) for lr in (0.02, 0.1)]))[""]
    legends = {
        captioned.name: [text.get_text() for text in captioned.figure.legends[0].get_texts()] for captioned in plots
    }
    assert set(legends["accuracy"]) == {"lr = 0.02", "lr = 0.1"}


@pytest.mark.parametrize(
    ("accuracies", "span"), [([87.2, 89.1], (80, 100)), ([99.0], (80, 100)), ([3.0, 51.0], (0, 60)), ([], (0, 20))]
)
def test_color_scale_does_not_exaggerate_small_differences(accuracies: list[float], span: tuple[float, float]) -> None:
    assert report_figures.percent_span(accuracies) == span
