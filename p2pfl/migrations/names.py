"""Lists the names that modules, functions and classes had when sweeps stored the hashes of code that uses them."""

from collections.abc import Mapping
from typing import Any

_MODULES: Mapping[str, str] = {
    "p2pfl.analysis.loading.run": "p2pfl.analysis.runs",
    "p2pfl.analysis.plots.curves": "p2pfl.analysis.figures",
    "p2pfl.analysis.plots.labels": "p2pfl.analysis.lettering",
    "p2pfl.analysis.plots.style": "p2pfl.analysis.style",
    "p2pfl.analysis.report.compose": "p2pfl.analysis.report",
    "p2pfl.analysis.report.figures": "p2pfl.analysis.report_figures",
    "p2pfl.budget.ledger": "p2pfl.storage.ledger",
    "p2pfl.data.examples": "p2pfl.learning.examples",
    "p2pfl.data.sources.load": "p2pfl.learning.data",
    "p2pfl.demo.keyboards": "p2pfl.learning.keyboard_gains",
    "p2pfl.demo.members": "p2pfl.learning.member_gains",
    "p2pfl.demo.scenarios": "p2pfl.cli.scenarios",
    "p2pfl.fits.queries.secure_statistics": "p2pfl.live.secure_statistics",
    "p2pfl.fits.requests.request": "p2pfl.fits.request",
    "p2pfl.learning.inference.predictor": "p2pfl.grid.safe.files",
    "p2pfl.learning.models.named": "p2pfl.learning.models",
    "p2pfl.learning.training.torch_learner": "p2pfl.learning.torch_learner",
    "p2pfl.simulation.results.simulated_run": "p2pfl.simulation.simulated_run",
    "p2pfl.simulation.setup.data_split": "p2pfl.simulation.data_split",
    "p2pfl.simulation.setup.resolve": "p2pfl.simulation.resolve",
    "p2pfl.storage.keys.network_keys": "p2pfl.storage.network_keys",
    "p2pfl.sweeps.sweep": "p2pfl.simulation.sweeps.sweep",
}
_DEFINITIONS: Mapping[str, str] = {
    "p2pfl.analysis.consensus.max_contraction": "most_kept",
    "p2pfl.analysis.consensus.predicted_distance_for_run": "predicted_for",
    "p2pfl.analysis.measures.baseline_accuracies": "references",
    "p2pfl.analysis.measures.bytes_per_parameter": "number_bytes",
    "p2pfl.analysis.measures.cost_to_target": "to_target",
    "p2pfl.analysis.measures.custom_metric_curves": "own_curves",
    "p2pfl.analysis.measures.models_are_identical": "agree",
    "p2pfl.analysis.measures.steady_state_mean": "settled",
    "p2pfl.analysis.overview.format_summary": "readable",
    "p2pfl.analysis.overview.summarize_run": "of_run",
    "p2pfl.analysis.plots.curves.plot_curves": "against",
    "p2pfl.analysis.plots.curves.plot_peer_accuracy": "one_run",
    "p2pfl.analysis.plots.style.line_styles": "looks",
    "p2pfl.analysis.plots.style.with_style": "drawn",
    "p2pfl.analysis.rates.compare_with_theory": "beside_theory",
    "p2pfl.analysis.rates.convergence_rate": "to_optimum",
    "p2pfl.analysis.rates.fit_rate": "rate_of",
    "p2pfl.analysis.rates.global_objective": "objective_of",
    "p2pfl.analysis.report.figures.plot_run": "of_run",
    "p2pfl.analysis.report.figures.plot_study": "of_study",
    "p2pfl.analysis.tables.drop_constant_columns": "without_repeated",
    "p2pfl.analysis.tables.final_metrics": "run_figures",
    "p2pfl.analysis.tables.format_baselines": "references_line",
    "p2pfl.analysis.tables.format_comparison": "readable",
    "p2pfl.averaging.algorithms.algorithm.LocalResult": "Local",
    "p2pfl.averaging.algorithms.algorithm.StepCorrection": "Steering",
    "p2pfl.learning.models.named.adapt_model_spec": "fitted_to",
    "p2pfl.learning.models.named.default_model_for": "usual_for",
    "p2pfl.simulation.setup.data_split.partition_class_counts": "part_counts",
    "p2pfl.storage.keys.network_keys.load_key_ring": "ring_of",
}


def released_path(module: str) -> str:
    """Return the import path that stored hashes have for a module."""
    return _MODULES.get(module, module)


def released_name(value: Any) -> str:
    """Return the qualified name that stored hashes have for a function or class."""
    name, dot, rest = str(value.__qualname__).partition(".")
    return _DEFINITIONS.get(f"{value.__module__}.{name}", name) + dot + rest
