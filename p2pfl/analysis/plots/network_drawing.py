"""Draws the nodes and edges of a network on Matplotlib axes."""

import math
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any

import numpy as np
import numpy.typing as npt
from matplotlib import rcParams
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.collections import LineCollection, PathCollection
from matplotlib.patches import FancyArrowPatch
from matplotlib.patheffects import withStroke
from matplotlib.text import Annotation

from p2pfl.analysis.plots.labels import width_of
from p2pfl.analysis.plots.style import COLORS
from p2pfl.graphs.positions import circular_layout, is_lattice, node_positions
from p2pfl.graphs.topology import Topology

SEQUENTIAL_COLORMAP = "cividis"  # lightness increases evenly, so it works in grayscale print
_MAX_LABELED_NODES = 40  # larger networks have no node labels
_MAX_ARROWS = 200  # with more directed edges, the arrowheads would overlap
_MAX_EDGES = 20_000  # larger networks show only a sample of their edges
_DARKEST_GRAY, _LIGHTEST_GRAY = 0.55, 0.75  # gray levels for networks with few and with many edges
_EDGES_FOR_LIGHTEST_GRAY = 500  # number of edges at which the lightest gray is used
_EDGE_CURVATURE = 0.18  # curvature of a curved edge, relative to its length
_MIN_LABELED_NODE_SIZE = 9.0  # smallest node diameter that fits two letters, in points
_MIN_FONT_SIZE = 6.0  # in points
_INCHES_PER_POINT = 1 / 72
_PANEL_FILL_FRACTION = 0.8  # fraction of the panel that the nodes occupy
_MIN_ASPECT_RATIO = 0.35  # minimum height / width of the view, since a chain has zero height
_MARGIN = 0.12  # margin around the network, as a fraction of its longer side


def draw_network(
    axes: Axes,
    topology: Topology,
    values: Sequence[float] | npt.NDArray[np.float64] | None = None,
    volume: Mapping[tuple[int, int], float] | None = None,
    names: Sequence[str] | None = None,
    coordinates: npt.NDArray[np.float64] | None = None,
    scale: float = 1.0,
    color_limits: tuple[float, float] | None = None,
) -> ScalarMappable | None:
    """Draw a network, and return the mappable for a color bar, or None if the nodes have no values.

    Args:
        values: One value per node, shown as its color. Nodes with NaN are white.
        volume: The traffic by (sender, receiver), shown as the edge width.
        names: The node labels. Defaults to the topology's labels or the node indices.
        coordinates: The node positions, with shape [nodes, 2].
        scale: The relative node size. 1 suits three networks side by side on a page.
        color_limits: The limits of the color scale. Defaults to the minimum and maximum of `values`.
    """
    coordinates = node_positions(topology) if coordinates is None else coordinates
    edge_stride = math.ceil(len(topology.pairs) / _MAX_EDGES) or 1
    pairs = topology.pairs[::edge_stride]
    widths = _edge_widths(pairs, volume, is_directed=topology.directed)
    edge_color = str(_DARKEST_GRAY + (_LIGHTEST_GRAY - _DARKEST_GRAY) * min(1.0, len(pairs) / _EDGES_FOR_LIGHTEST_GRAY))

    # Choose the node diameter. The nodes may lie on a circle, possibly around one central node as in a star.
    has_center = topology.nodes > 2 and np.allclose(coordinates[1:], circular_layout(topology.nodes - 1))
    on_circle = has_center or np.allclose(coordinates, circular_layout(topology.nodes))
    size = min(13.0, 180 / topology.nodes if on_circle else 48 / math.sqrt(topology.nodes)) * scale
    size = max(size, 0.8)

    # Draw the edges.
    if topology.directed and len(pairs) <= _MAX_ARROWS:
        for (sender, receiver), width in zip(pairs, widths, strict=True):
            arrow = FancyArrowPatch(
                tuple(coordinates[sender]),
                tuple(coordinates[receiver]),
                arrowstyle="-|>",
                mutation_scale=4 + 3 * scale,
                connectionstyle=f"arc3,rad={_EDGE_CURVATURE / 2}",
                shrinkA=size / 2,
                shrinkB=size / 2,
                linewidth=width,
                color=edge_color,
            )
            axes.add_patch(arrow)
    else:
        axes.add_collection(
            LineCollection(_edge_paths(coordinates, pairs, is_lattice(topology)), linewidths=widths, colors=edge_color)
        )

    # Draw and label the nodes.
    nodes = _draw_nodes(axes, coordinates, values, color_limits, size, has_outline=topology.nodes <= 200)
    if topology.nodes <= _MAX_LABELED_NODES * scale:
        shades = None if values is None else nodes.norm(np.asarray(values, dtype=np.float64))
        node_labels = _strip_common_prefix(names or topology.labels or [str(node) for node in range(topology.nodes)])
        if max(map(len, node_labels)) <= 2 and size >= _MIN_LABELED_NODE_SIZE:
            _label_inside_nodes(axes, coordinates, node_labels, shades, size)
        else:
            _label_beside_nodes(axes, coordinates, node_labels, size, outwards=on_circle)

    if len(pairs) < len(topology.pairs):
        axes.set_title(f"showing {len(pairs):,} of {len(topology.pairs):,} edges")
    axes.set_aspect("equal")
    _set_view_limits(axes)
    axes.set_axis_off()
    has_values = values is not None and np.isfinite(np.asarray(values, dtype=np.float64)).any()
    return nodes if has_values else None


def _edge_widths(
    pairs: npt.NDArray[np.int64], volume: Mapping[tuple[int, int], float] | None, *, is_directed: bool
) -> npt.NDArray[np.float64]:
    """Return each edge's line width, which grows with its traffic. Without `volume`, all widths are equal."""
    if not volume:
        width = max(0.05, 0.7 * min(1.0, 250 / max(len(pairs), 1)))  # thinner in dense networks
        return np.full(len(pairs), width)
    traffic = np.array([volume.get((i, j), 0.0) for i, j in pairs], dtype=np.float64)
    if not is_directed:
        traffic += [volume.get((j, i), 0.0) for i, j in pairs]
    widths: npt.NDArray[np.float64] = 0.3 + 2.7 * traffic / max(traffic.max(initial=0), 1e-300)
    return widths


def _draw_nodes(
    axes: Axes,
    coordinates: npt.NDArray[np.float64],
    values: Sequence[float] | npt.NDArray[np.float64] | None,
    color_limits: tuple[float, float] | None,
    size: float,
    *,
    has_outline: bool,
) -> PathCollection:
    """Draw the nodes as circles with a diameter of `size` points, colored by their values if they have any."""
    colors: dict[str, Any]
    if values is None:
        colors = {"c": "white" if has_outline else COLORS[0]}
    else:
        low, high = color_limits or (None, None)
        colors = {"c": np.asarray(values, dtype=np.float64), "cmap": SEQUENTIAL_COLORMAP, "plotnonfinite": True}
        colors |= {"vmin": low, "vmax": high}
    outline_color = "black" if has_outline else "none"
    nodes = axes.scatter(
        coordinates[:, 0], coordinates[:, 1], s=size**2, edgecolors=outline_color, linewidths=0.7, zorder=3, **colors
    )
    if values is not None:
        nodes.set_cmap(nodes.get_cmap().with_extremes(bad="white"))
    return nodes


def _strip_common_prefix(names: Sequence[str]) -> Sequence[str]:
    """Strip the names' common prefix up to a separator, so that keyboard-1 and keyboard-2 become 1 and 2."""
    char_pairs = zip(min(names), max(names), strict=False)  # the common prefix of these two is common to all
    prefix = "".join(char for char, _ in takewhile(lambda pair: pair[0] == pair[1], char_pairs))
    end = max(prefix.rfind(separator) for separator in "-_ .")
    return names if len(names) < 2 else [name[end + 1 :] or name for name in names]


def _set_view_limits(axes: Axes) -> None:
    """Set axis limits with equal margins on all sides, padding very flat and very tall layouts."""
    axes.margins(0)
    limits = np.array([axes.get_xlim(), axes.get_ylim()])
    width, height = np.ptp(limits, axis=1)
    min_extent = np.array([height, _MIN_ASPECT_RATIO * width])
    (x, y), (half_x, half_y) = (
        limits.mean(axis=1),
        np.maximum([width, height], min_extent) / 2 + _MARGIN * max(width, height),
    )
    axes.set_xlim(x - half_x, x + half_x)
    axes.set_ylim(y - half_y, y + half_y)


def _label_inside_nodes(
    axes: Axes, coordinates: npt.NDArray[np.float64], names: Sequence[str], shades: Any | None, size: float
) -> None:
    """Draw labels inside the nodes, in a color that contrasts with `shades` (0 is darkest, 1 is lightest)."""
    for node, (position, name) in enumerate(zip(coordinates, names, strict=True)):
        dark = shades is not None and shades[node] < 0.5
        _draw_label(
            axes, name, position, np.zeros(2), min(7.0, max(_MIN_FONT_SIZE, size * 0.52)), "white" if dark else "black"
        )


def _label_beside_nodes(
    axes: Axes, coordinates: npt.NDArray[np.float64], names: Sequence[str], size: float, outwards: bool
) -> None:
    """Draw labels below the nodes or radially outward, unless they would overlap each other or a node."""
    half_sizes = (
        np.array([(width_of(name, _MIN_FONT_SIZE) / _INCHES_PER_POINT, 0.8 * _MIN_FONT_SIZE) for name in names]) / 2
    )  # in points
    below = np.broadcast_to([0.0, -1.0], coordinates.shape)
    directions = np.where(np.hypot(*coordinates.T)[:, None] > 0.5, coordinates, below) if outwards else below
    offsets = directions * (size / 2 + 2 + half_sizes)
    if not _labels_fit(axes, coordinates, offsets, half_sizes, size / 2):
        return
    for position, offset, name in zip(coordinates, offsets, names, strict=True):
        text = _draw_label(axes, name, position, offset, _MIN_FONT_SIZE, "black")
        text.set_path_effects([withStroke(linewidth=1.5, foreground="white")])  # stays legible on top of edges


def _labels_fit(
    axes: Axes,
    coordinates: npt.NDArray[np.float64],
    offsets: npt.NDArray[np.float64],
    half_sizes: npt.NDArray[np.float64],
    radius: float,
) -> bool:
    """Return whether the node labels overlap neither each other nor any node.

    `offsets` from the nodes, the labels' half sizes `half_sizes` and the node `radius` are all in points.
    """
    extent = np.maximum(np.ptp(coordinates, axis=0), 1e-9)
    panel = axes.get_window_extent()
    inches = (
        min(panel.width / extent[0], panel.height / extent[1]) * _PANEL_FILL_FRACTION / float(rcParams["figure.dpi"])
    )
    node_centers = coordinates * inches / _INCHES_PER_POINT
    label_centers = node_centers + offsets
    label_gaps = np.abs(label_centers[:, None] - label_centers[None, :]) - half_sizes[:, None] - half_sizes[None, :]
    node_gaps = (
        np.abs(label_centers[:, None] - node_centers[None, :]) - half_sizes[:, None] - 0.7 * radius
    )  # 0.7: nodes are round
    np.fill_diagonal(label_gaps[..., 0], 1)
    return bool((label_gaps > 0).any(axis=2).all() and (node_gaps > 0).any(axis=2).all())


def _draw_label(
    axes: Axes,
    name: str,
    position: npt.NDArray[np.float64],
    offset: npt.NDArray[np.float64],
    size: float,
    color: str,
) -> Annotation:
    return axes.annotate(
        name,
        (float(position[0]), float(position[1])),
        xytext=(float(offset[0]), float(offset[1])),
        textcoords="offset points",
        ha="center",
        va="center",
        fontsize=size,
        color=color,
        zorder=4,
    )


def _edge_paths(
    coordinates: npt.NDArray[np.float64], pairs: npt.NDArray[np.int64], lattice: bool
) -> list[npt.NDArray[np.float64]]:
    """Return a polyline for each edge. Long edges of a lattice are curved so that they do not overlap."""
    starts, ends = coordinates[pairs[:, 0]], coordinates[pairs[:, 1]]
    directions = ends - starts
    if not lattice:
        return list(np.stack([starts, ends], axis=1))
    normals = np.stack([-directions[:, 1], directions[:, 0]], axis=1)
    bend = np.where(np.hypot(*directions.T) > 1.5, _EDGE_CURVATURE, 0.0)[:, None]
    t = np.linspace(0, 1, 17)[None, :, None]
    return list(starts[:, None] + t * directions[:, None] + 4 * t * (1 - t) * (bend * normals)[:, None] * 0.5)
