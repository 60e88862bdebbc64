"""Turns the output files of runs into plots, tables and reports, and compares the results with theory.

    from p2pfl import analysis
    print(analysis.steady_state_mean(analysis.curves(p2pfl.load_run("runs/torus"))["accuracy"]))

The functions and submodules in `__all__` are public and are imported on first use. `p2pfl.plots` plots the results.
"""

from typing import TYPE_CHECKING

from p2pfl.lazy_exports import lazy_getattr

if TYPE_CHECKING:
    from p2pfl.analysis import consensus, measures, overview, rates, statistics, study, tables
    from p2pfl.analysis.measures import cost_to_target, curves, steady_state_mean
    from p2pfl.analysis.statistics import spearman
    from p2pfl.simulation.setup.data_split import partition_class_counts

__all__ = [
    "consensus",
    "cost_to_target",
    "curves",
    "measures",
    "overview",
    "partition_class_counts",
    "rates",
    "spearman",
    "statistics",
    "steady_state_mean",
    "study",
    "tables",
]

_SOURCE_MODULES = {
    **dict.fromkeys(("cost_to_target", "curves", "steady_state_mean"), "p2pfl.analysis.measures"),
    "partition_class_counts": "p2pfl.simulation.setup.data_split",
    "spearman": "p2pfl.analysis.statistics",
}
__getattr__ = lazy_getattr(__name__, {name: _SOURCE_MODULES.get(name, f"{__name__}.{name}") for name in __all__})
