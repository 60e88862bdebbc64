"""Plots the number of samples of each label that each peer holds."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from p2pfl.analysis.plots import ticks
from p2pfl.analysis.plots.labels import name_columns, shortened, width_of
from p2pfl.analysis.plots.style import panels, with_style

if TYPE_CHECKING:
    import pandas as pd

_MAX_ANNOTATED_PEERS = 30  # with more peers, the cells show no counts
_MAX_ANNOTATED_LABELS = 12  # with more labels, the cells show no counts
_MAX_NAMED_PEERS = 60
_SIDE_MARGIN_INCHES = 0.9  # inches reserved for the color bar and the axis label
_MAX_LABEL_FRACTION = 0.4  # maximum width of the peer names, as a fraction of the figure width


@with_style
def plot_label_counts(partition: "pd.DataFrame", peers: Sequence[str]) -> Figure:
    """Plot a heat map of the number of samples per peer and label, with darker cells for higher counts.

    Args:
        partition: A table with the columns peer, label and count.
        peers: The peer names, from top to bottom.
    """
    labels = list(dict.fromkeys(partition["label"]))
    counts = partition.pivot_table(index="peer", columns="label", values="count", aggfunc="sum", fill_value=0)
    counts = counts.reindex(index=list(peers), columns=labels, fill_value=0)

    use_numeric_axis = len(peers) > _MAX_ANNOTATED_PEERS and list(peers) == [str(index) for index in range(len(peers))]
    show_names = len(peers) <= _MAX_NAMED_PEERS and not use_numeric_axis
    height = 0.7 + 0.17 * len(peers) if show_names else 4.0
    fig, (panel,) = panels(1, min(8.0, max(1.6, height)))
    image = panel.imshow(counts, cmap="Greys", aspect="auto", vmin=0, interpolation="nearest")
    panel.grid(visible=False)

    # Label the axes. The figure grows by the height that the column names need.
    max_name_width = fig.get_figwidth() * _MAX_LABEL_FRACTION
    row_labels = [shortened(name, max_name_width) for name in peers] if show_names else []
    if show_names:
        panel.set(yticks=range(len(peers)), yticklabels=row_labels)
    else:
        ticks.set_linear_ticks(panel.yaxis, integer=True)
    panel_width = fig.get_figwidth() - max(map(width_of, row_labels), default=0.3) - _SIDE_MARGIN_INCHES
    fig.set_figheight(fig.get_figheight() + name_columns(panel, [str(label) for label in labels], panel_width))
    panel.set_xlabel("label")
    panel.set_ylabel("peer")

    if len(peers) <= _MAX_ANNOTATED_PEERS and len(labels) <= _MAX_ANNOTATED_LABELS:
        _write_counts(panel, counts)
    else:
        bar = fig.colorbar(image, ax=panel, label="examples", fraction=0.06, pad=0.02)
        ticks.set_linear_ticks(bar.ax.yaxis, integer=True)
    return fig


def _write_counts(panel: Axes, counts: "pd.DataFrame") -> None:
    """Write each nonzero count into its cell of the heat map, in white if the cell is dark."""
    max_count = counts.to_numpy().max(initial=1)
    for y, row in enumerate(counts.to_numpy()):
        for x, count in enumerate(row):
            if count:
                color = "white" if count > 0.55 * max_count else "black"
                panel.text(x, y, str(int(count)), ha="center", va="center", fontsize=6, color=color, in_layout=False)
