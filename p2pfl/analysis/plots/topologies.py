"""Plots topologies: the network graph, its mixing matrix and eigenvalues, and comparisons of topologies.

Each public function returns a `matplotlib.figure.Figure`, which `style.save` can write. pyplot is never used.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes
from matplotlib.container import Container
from matplotlib.figure import Figure, SubFigure
from matplotlib.patches import Circle
from scipy.sparse import csr_array

from p2pfl.analysis.plots import ticks
from p2pfl.analysis.plots.final_results import format_noise_floor_axis
from p2pfl.analysis.plots.labels import legend_below, name_columns, shortened, title, width_of
from p2pfl.analysis.plots.network_drawing import SEQUENTIAL_COLORMAP, draw_network
from p2pfl.analysis.plots.style import COLORS, COLUMN, PAGE, figure, panels, with_style
from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.positions import circular_layout, node_positions
from p2pfl.graphs.prediction import Prediction
from p2pfl.graphs.spectra import Eigenvalues, Matrix, is_spectrum_tractable
from p2pfl.graphs.spectra import spectrum as eigenvalues_of
from p2pfl.graphs.topology import Topology

_MAX_HEAT_MAP_CELLS = 512  # cells per side of a heat map
_MAX_ROUNDS_SHOWN = 4  # rounds shown for a time-varying topology
_NARROW_WIDTH_INCHES = 5.0  # narrower figures show the rounds in two rows
_MIN_ASPECT_RATIO = 0.6  # minimum height / width of a network figure
_MAX_LABEL_FRACTION = 0.4  # maximum width of the tick labels, as a fraction of the figure width
_ZERO_TOLERANCE = 1e-12  # a smaller noise floor is rounding error and counts as 0
_MAX_NAMED_NODES = 12  # larger mixing matrices show node indices instead of names
_MAX_NAME_INCHES = 0.8  # longer node names are shortened
_MATRIX_WIDTH_FRACTION = 0.7  # fraction of the figure width taken by a mixing matrix and its row labels
_NOISE_FLOOR_MARKERS: Mapping[str, Mapping[str, Any]] = {  # by the method that has computed the floor
    "formula": {"fmt": "s", "mfc": "black", "label": "noise floor (closed form)"},
    "exact": {"fmt": "s", "mfc": "white", "label": "noise floor (solved exactly)"},
    "monte carlo": {"fmt": "D", "mfc": "white", "label": "noise floor (Monte Carlo)"},
}
_SAMPLED_ROUNDS = 40  # rounds in the mean matrix of a topology that is resampled every round


@with_style
def plot_network(
    topology: Topology,
    values: Sequence[float] | npt.NDArray[np.float64] | None = None,
    volume: Mapping[tuple[int, int], float] | None = None,
    names: Sequence[str] | None = None,
    label: str = "test accuracy",
    color_limits: tuple[float, float] | None = None,
) -> Figure:
    """Plot a network graph, with node colors showing a value and edge widths showing the traffic.

    Args:
        values: One value per node, such as its accuracy. Nodes with NaN are white.
        volume: The traffic by (sender, receiver), in any unit. The two directions of an undirected edge are summed.
        names: The node labels, shown for up to 40 nodes. Defaults to the node indices.
        label: The label of the color bar.
        color_limits: The limits of the color scale. Defaults to the range of `values`, which exaggerates small
            differences.
    """
    coordinates = node_positions(topology)
    width, height = np.maximum(np.ptp(coordinates, axis=0), 1e-9)
    aspect_ratio = min(1.0, max(_MIN_ASPECT_RATIO, height / width))
    fig = figure(COLUMN, COLUMN * aspect_ratio * (1 if values is None else 0.8), square=True)
    axes = fig.add_subplot()
    mappable = draw_network(axes, topology, values, volume, names, coordinates, scale=1.4, color_limits=color_limits)
    if mappable is not None:
        ticks.set_linear_ticks(fig.colorbar(mappable, ax=axes, label=label, shrink=0.8).ax.yaxis)
    return fig


@with_style
def plot_mixing_matrix(matrix: Matrix, names: Sequence[str] | None = None) -> Figure:
    """Plot a mixing matrix as a heat map, in which row i holds node i's averaging weights and zeros are white.

    Args:
        names: The node labels, shown for up to 12 nodes. Defaults to the node indices.
    """
    fig = figure(COLUMN, COLUMN * 0.82, square=True)
    panel = fig.add_subplot()
    _draw_matrix(fig, panel, csr_array(matrix))
    if names is not None and len(names) <= _MAX_NAMED_NODES:
        tick_labels = [shortened(name, _MAX_NAME_INCHES) for name in names]
        panel.set_yticks(range(len(names)), tick_labels)
        name_columns(panel, tick_labels, _MATRIX_WIDTH_FRACTION * fig.get_figwidth() - max(map(width_of, tick_labels)))
    return fig


@with_style
def plot_spectrum(matrix: Matrix) -> Figure:
    """Plot the eigenvalues of a mixing matrix in sorted order, or in the complex plane if they are complex."""
    fig, (panel,) = panels(1, COLUMN * 0.7)
    _draw_eigenvalues(panel, eigenvalues_of(matrix) if is_spectrum_tractable(matrix) else None)
    return fig


@with_style
def plot_topology(prediction: Prediction) -> Figure:
    """Plot the network graph, mixing matrix and eigenvalues of the topology in `prediction`.

    For a time-varying topology, the figure shows the graphs of the first rounds and the mean mixing matrix. The
    eigenvalues are those of the product over one period, or of the first round if there is no period.
    """
    schedule = prediction.schedule
    if schedule.static:
        fig, (graph_panel, matrix_panel, eigenvalue_panel) = panels(3, 2.6)
        title(fig, f"{schedule.name}, {schedule.nodes} peers")
        draw_network(graph_panel, schedule.at(0))
        _draw_matrix(fig, matrix_panel, mixing_csr(schedule.at(0)))
        _draw_eigenvalues(eigenvalue_panel, prediction.eigenvalues)
        return fig
    return _plot_time_varying_topology(prediction)


def _plot_time_varying_topology(prediction: Prediction) -> Figure:
    """Plot the graphs of the first rounds above the mean mixing matrix and the eigenvalues."""
    schedule = prediction.schedule
    rounds = min(schedule.period or _MAX_ROUNDS_SHOWN, _MAX_ROUNDS_SHOWN)
    fig = figure(PAGE, 4.6)
    is_narrow = fig.get_figwidth() < _NARROW_WIDTH_INCHES
    if is_narrow:  # two graphs in each row
        graph_rows, graph_columns = math.ceil(rounds / 2), min(rounds, 2)
        fig.set_figheight(1.7 * graph_rows + 5)
        height_ratios = [1.7 * graph_rows, 4.8]
    else:
        graph_rows, graph_columns = 1, rounds
        height_ratios = [1, 1.35]
    subfigures = fig.subfigures(2, 1, height_ratios=height_ratios, squeeze=False)
    above, below = subfigures[0, 0], subfigures[1, 0]
    period_text = f"repeats every {schedule.period} rounds" if schedule.period else "resampled every round"
    title(fig, f"{schedule.name}, {schedule.nodes} peers, {period_text}")

    # Above: one graph for each round, all with the same node positions.
    coordinates = node_positions(schedule.at(0)) if schedule.nodes <= 2 else circular_layout(schedule.nodes)
    round_axes = above.subplots(graph_rows, graph_columns, squeeze=False)
    for extra in round_axes.flat[rounds:]:
        extra.set_axis_off()
    for round, axes in enumerate(round_axes.flat[:rounds]):
        draw_network(axes, schedule.at(round), coordinates=coordinates, scale=0.65)
        axes.set_title(f"round {round + 1}")

    # Below: the mean mixing matrix and the eigenvalues.
    left, right = below.subplots(2, 1) if is_narrow else below.subplots(1, 2)
    count = schedule.period or _SAMPLED_ROUNDS
    mean = csr_array(sum(mixing_csr(schedule.at(round)) for round in range(count)) / count)
    _draw_matrix(below, left, mean)
    left.set_title(f"mean mixing matrix over {count} rounds" if count > 1 else "mixing matrix")
    if schedule.period:
        _draw_eigenvalues(right, prediction.eigenvalues)
        right.set_title(f"eigenvalues of the product over {count} rounds", pad=16)
    else:
        first_matrix = mixing_csr(schedule.at(0))
        has_spectrum = is_spectrum_tractable(first_matrix)
        _draw_eigenvalues(right, eigenvalues_of(first_matrix) if has_spectrum else None)
        right.set_title("eigenvalues of the mixing matrix in round 1", pad=16)
    return fig


@with_style
def plot_topology_comparison(predictions: Sequence[Prediction], bytes_per_round: Sequence[float]) -> Figure:
    """Plot the noise floor, effective neighbors and traffic per round of several topologies side by side.

    Args:
        predictions: The predictions in order of increasing noise floor, as returned by `prediction.predict`.
        bytes_per_round: The bytes that the entire network sends per round, for each topology.
    """
    fig, (left, middle, right) = panels(3, 0.9 + 0.2 * len(predictions), share_y=True)
    _draw_noise_floors(left, predictions)
    _draw_effective_neighbors(middle, predictions)
    _draw_traffic(right, bytes_per_round)
    max_label_width = fig.get_figwidth() * _MAX_LABEL_FRACTION
    names = [shortened(prediction.schedule.name, max_label_width) for prediction in predictions]
    left.set_yticks(range(len(names)), names)
    left.set_ylim(len(names) - 0.4, -0.6)
    floor_handles, floor_labels = left.get_legend_handles_labels()
    floor_markers = [handle[0] if isinstance(handle, Container) else handle for handle in floor_handles]  # no bars
    neighbor_markers, neighbor_labels = middle.get_legend_handles_labels()
    legend_below(fig, floor_markers + neighbor_markers, floor_labels + neighbor_labels)
    return fig


def _draw_noise_floors(panel: Axes, predictions: Sequence[Prediction]) -> None:
    """Draw each topology's noise floor in its row, with a bar of two standard errors."""
    all_floors: list[float] = []
    for method, marker_style in _NOISE_FLOOR_MARKERS.items():
        points = []
        for row, prediction in enumerate(predictions):
            estimate = prediction.noise_floor
            if estimate is None or estimate.how != method:
                continue
            if estimate.value <= _ZERO_TOLERANCE:
                points.append((0.0, row, 0.0))
            else:
                points.append((estimate.value, row, 2 * estimate.standard_error))
        if points:
            floors, rows, errors = zip(*points, strict=True)
            panel.errorbar(floors, rows, xerr=errors, color="black", capsize=2, **marker_style)
            all_floors += floors
    format_noise_floor_axis(panel, all_floors)


def _draw_effective_neighbors(panel: Axes, predictions: Sequence[Prediction]) -> None:
    for gamma, marker, color in ((0.9, "o", COLORS[0]), (0.99, "^", COLORS[1])):
        estimates = [prediction.effective_neighbors(gamma) for prediction in predictions]
        values = [np.nan if estimate is None else estimate.value for estimate in estimates]
        panel.plot(values, range(len(values)), marker, color=color, label=f"effective neighbors (γ = {gamma})")
    panel.set_xlabel("effective neighbors")
    panel.set_xlim(left=0)
    ticks.set_linear_ticks(panel.xaxis)


def _draw_traffic(panel: Axes, bytes_per_round: Sequence[float]) -> None:
    megabytes = np.array(bytes_per_round) / 1e6
    bars = panel.barh(range(len(megabytes)), megabytes, color=COLORS[2], height=0.6)
    labels = [f"{size:.3g}" if size < 1000 else f"{size:.0f}" for size in megabytes]
    panel.bar_label(bars, labels, padding=2, fontsize=7)
    panel.set_xlim(0, 1.25 * megabytes.max())  # leave room for the bar labels
    panel.set_xlabel("total sent per round (MB)")
    ticks.set_linear_ticks(panel.xaxis)


def _draw_matrix(fig: Figure | SubFigure, axes: Axes, matrix: csr_array) -> None:
    nodes = matrix.shape[0]
    step = math.ceil(nodes / _MAX_HEAT_MAP_CELLS)
    side = math.ceil(nodes / step)
    cells = np.full((side, side), -np.inf)
    entries = matrix.tocoo()
    nonzero = entries.data != 0
    rows, columns = entries.row[nonzero] // step, entries.col[nonzero] // step
    np.maximum.at(cells, (rows, columns), entries.data[nonzero])
    cells[np.isinf(cells)] = np.nan
    extent = (-0.5, nodes - 0.5, nodes - 0.5, -0.5)
    lowest = min(0.0, float(np.nanmin(cells)))
    image = axes.imshow(cells, cmap=f"{SEQUENTIAL_COLORMAP}_r", vmin=lowest, extent=extent, interpolation="nearest")
    axes.grid(visible=False)
    axes.set_xlabel("sending node")
    axes.set_ylabel("receiving node")
    for axis in (axes.xaxis, axes.yaxis):
        ticks.set_linear_ticks(axis, integer=True)
    colorbar_label = "weight" if step == 1 else f"weight (maximum per {step} × {step} block)"
    ticks.set_linear_ticks(fig.colorbar(image, ax=axes, label=colorbar_label, shrink=0.8).ax.yaxis)


def _draw_eigenvalues(axes: Axes, values: Eigenvalues | None) -> None:
    if values is None:
        axes.text(
            0.5, 0.5, "too many nodes to\ncompute all eigenvalues", ha="center", va="center", transform=axes.transAxes
        )
        axes.set_axis_off()
        return
    absolute = np.sort(np.abs(values))
    second = float(absolute[-2]) if len(values) > 1 and absolute[-2] > 1e-12 else 0.0
    legend_label = f"second eigenvalue: |λ| = {second:.4g}"
    marker_style: dict[str, Any] = {"color": COLORS[0], "markersize": 3 if len(values) <= 100 else 1.5}
    if np.isrealobj(values):
        axes.plot(np.arange(1, len(values) + 1), values, "o", **marker_style)
        for side in (second, -second):
            axes.axhline(side, color=COLORS[1], linestyle="--", linewidth=0.8, zorder=1.5)
        axes.plot([], [], color=COLORS[1], linestyle="--", linewidth=0.8, label=legend_label)
        axes.set_xlabel("eigenvalue index")
        axes.set_ylabel("eigenvalue")
        axes.set_ylim(min(-0.05, float(values.min())) - 0.08, 1.08)
        ticks.set_linear_ticks(axes.xaxis, integer=True)
        ticks.set_linear_ticks(axes.yaxis)
    else:
        axes.add_patch(Circle((0, 0), 1, fill=False, color="0.6", linewidth=0.8))
        axes.add_patch(Circle((0, 0), second, fill=False, color=COLORS[1], linestyle="--", linewidth=0.8))
        axes.plot(values.real, values.imag, "o", **marker_style)
        axes.plot([], [], color=COLORS[1], linestyle="--", linewidth=0.8, label=legend_label)
        axes.set_xlabel("real part")
        axes.set_ylabel("imaginary part")
        axes.set_aspect("equal")
        axes.set_xlim(-1.08, 1.08)
        axes.set_ylim(-1.08, 1.08)
    axes.legend(loc="lower center", bbox_to_anchor=(0.5, 1), handletextpad=0.4)
