"""Exports the plotting functions: training curves, report figures and their common style."""

from p2pfl.analysis.plots.curves import consensus, plot_curves, plot_peer_accuracy
from p2pfl.analysis.plots.labels import legend_below
from p2pfl.analysis.plots.style import (
    COLORS,
    COLUMN,
    PAGE,
    figure,
    line_styles,
    panels,
    save,
    width,
    with_style,
)
from p2pfl.analysis.report.figures import plot_run, plot_study
from p2pfl.analysis.report.sweep_overview import SweepOverview, compare

__all__ = [
    "COLORS",
    "COLUMN",
    "PAGE",
    "SweepOverview",
    "compare",
    "consensus",
    "figure",
    "legend_below",
    "line_styles",
    "panels",
    "plot_curves",
    "plot_peer_accuracy",
    "plot_run",
    "plot_study",
    "save",
    "width",
    "with_style",
]
