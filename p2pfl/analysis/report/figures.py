"""Selects and plots the figures of a report, each with a file name and a caption."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pfl.analysis import consensus, measures
from p2pfl.analysis.loading.interface import (
    Measured,
    is_on_lan,
    is_simulated,
    members,
    peers_of,
    schedule_of,
    shared_machines_note,
    topology_label,
)
from p2pfl.analysis.loading.mixing import (
    averages_exactly,
    has_constant_members,
    is_complete_graph,
    is_plain_averaging,
    mixing_schedule,
)
from p2pfl.analysis.missing_records import describe_missing_records
from p2pfl.analysis.plots import curves, custom_metrics, run_curves, setting_sweeps, suboptimality, x_axes
from p2pfl.analysis.plots.groups import LOCAL_LOSS_NOTE, group_line_styles, plot_block
from p2pfl.analysis.plots.label_counts import plot_label_counts
from p2pfl.analysis.plots.labels import add_note
from p2pfl.analysis.plots.style import CaptionedFigure
from p2pfl.analysis.report.caveats import study_warnings
from p2pfl.analysis.settings.display_labels import short_name
from p2pfl.analysis.study import Study
from p2pfl.errors import DataError
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.topology import Topology
from p2pfl.printable import format_names
from p2pfl.telemetry.run_folder.quantities import QUANTITIES

if TYPE_CHECKING:
    import pandas as pd

NUMBERS = "results by numeric setting"
_RANKING_FIGURES = ("ranking", "over-")  # how the names of the figures with final results start
_MAX_PLOTTED_NODES = 256  # larger networks, matrices and label counts are not plotted
_MIN_COLOR_RANGE = 20  # minimum range of the accuracy color scale, in percentage points
_VISIBLE_TRAFFIC_RATIO = 1.2  # traffic ratio above which edge widths differ visibly
_MAX_DETAILED_GROUPS = 12  # groups whose network is also plotted
_MAX_LISTED_SPANS = 3  # of the rounds in which a peer took part
_ERROR_FIGURES = {  # column: (file name, start of the caption)
    "test_loss": ("loss", "Test loss"),
    "mae": ("mae", "Mean absolute test error, in the unit of the target,"),
}
_DISTANCE_CAPTIONS = {
    "neighbor_distance": "Mean squared distance between neighbors' models before averaging.",
    "consensus_distance": "The consensus distance is measured from the averaged model, after averaging.",
    "predicted": (
        "The prediction assumes that the models drift independently in each round. A measured value above it indicates "
        "persistent drift, such as that caused by non-IID data."
    ),
}


def plot_run(run: Measured, curve: "pd.DataFrame") -> list[CaptionedFigure]:
    """Plot all figures that mean something for a single run, given its per-round metrics from `measures.curves`."""
    costs, cost_note = x_axes.choose_x_axes([curve], [run])
    label, saved = short_name(topology_label(run)), run.outcome.model
    notes = _describe_attendance(run) + cost_note
    if run.outcome.end == "diverged":
        notes = f" The run diverged, and values that are not finite are not drawn.{notes}"
    test_figures = _plot_test_scores(run, curve, costs, notes)
    figures = [
        *test_figures,
        *_plot_training_loss(run, curve, costs, notes, has_test_scores=bool(test_figures)),
        *custom_metrics.plot_own_accuracy({"mean over peers": curve}, saved=saved),
        *suboptimality.plot_suboptimality({label: curve}, costs=costs),
        *_plot_distances(run, curve),
        *custom_metrics.plot_custom_metrics(
            {label: [run]}, {label: curves.with_missed_rounds(curve)}, costs=costs, saved=saved
        ),
    ]
    return [*_add_caveats(figures, describe_missing_records([run]), [run]), *of_network(run)]


def _add_caveats(figures: list[CaptionedFigure], missing: str, runs: Iterable[Measured]) -> list[CaptionedFigure]:
    """Print the missing records on every figure, and the shared machines on those whose captions mention them."""
    shared = shared_machines_note(runs)
    return [add_note(each, missing or (shared if shared in each.caption else "")) for each in figures]


def _plot_test_scores(run: Measured, curve: "pd.DataFrame", costs: list[str], notes: str) -> list[CaptionedFigure]:
    """Plot the test accuracy, or else the test loss and the error in the unit of the target."""
    versus = f"versus {x_axes.describe_x_axes(costs)} on {short_name(topology_label(run))}."
    measured = run.metrics["peer"].nunique()
    if curve["accuracy"].notna().any():
        baselines = measures.baseline_accuracies(run)
        if is_simulated(run) or measured > run_curves.MAX_PEER_LINES:
            figure = curves.plot_peer_accuracy(curve, costs, baselines, run.outcome.model)
        else:
            figure = run_curves.plot_run_metric(run, curve, "accuracy", costs, baselines)
        equal_note = " All peers have the same accuracy." if measured > 1 and curves.alike(curve) else ""
        return [CaptionedFigure("accuracy", f"Test accuracy {versus}{equal_note}{notes}", figure)]
    return [
        CaptionedFigure(
            name,
            f"{title} {versus}{notes}",
            run_curves.plot_run_metric(run, curve, column, costs),
        )
        for column, (name, title) in _ERROR_FIGURES.items()
        if column in curve and np.isfinite(curve[column]).any()
    ]


def _plot_training_loss(
    run: Measured, curve: "pd.DataFrame", costs: list[str], notes: str, *, has_test_scores: bool
) -> list[CaptionedFigure]:
    if not np.isfinite(curve["train_loss"]).any():
        return []
    if "steps" not in costs and x_axes.steps_per_round(curve) is None and curve["steps"].max() > 0:
        costs = [costs[0], "steps", *costs[1:]]
    caption = f"Local training loss of each round's steps. {LOCAL_LOSS_NOTE}"
    if curve["validation_loss"].notna().any():
        caption += " The validation loss is measured after averaging."
    if not has_test_scores:
        caption += " The run has no test scores."
    figure = run_curves.plot_run_metric(run, curve, "train_loss", costs)
    return [CaptionedFigure("training-loss" if has_test_scores else "loss", caption + notes, figure)]


def _plot_distances(run: Measured, curve: "pd.DataFrame") -> list[CaptionedFigure]:
    """Plot how far the models are apart, and describe only the distances that are drawn."""
    is_exact = averages_exactly(run) and is_plain_averaging(run)
    if is_exact and peers_of(run) == 2:  # their models are identical after every round
        return []
    is_comparable = not is_exact and not is_on_lan(run)  # a sweep on the LAN cannot measure the consensus distance
    predicted = consensus.predicted_distance_for_run(run, curve) if is_comparable else None
    lines = curves.distance_lines(curve, predicted)
    if not lines:
        return []
    sentences = [_DISTANCE_CAPTIONS[name] for name in lines]
    if not curves.apart({"": curve}):
        sentences.append(
            "After averaging, all models are identical." if is_simulated(run) else "The final models are identical."
        )
    figure = curves.consensus(curves.with_missed_rounds(curve) if predicted is None else curve, ["rounds"], predicted)
    return [CaptionedFigure("consensus", " ".join(sentences), figure)]


def of_network(run: Measured) -> list[CaptionedFigure]:
    """Plot a run's network graph, mixing matrix, eigenvalues and label distribution across peers.

    A complete graph is not drawn, and neither are the weights of two peers or of an exact average.
    """
    figures: list[CaptionedFigure] = []
    names, schedule = members(run), mixing_schedule(run) or schedule_of(run)
    missing = describe_missing_records([run])
    if schedule is not None and 2 < schedule.nodes == len(names) <= _MAX_PLOTTED_NODES:
        subject = short_name(topology_label(run)) + ("" if schedule.static else " in the first round")
        if not is_complete_graph(run):
            figures.append(add_note(_plot_network(run, subject), missing))
        if mixing_schedule(run) is not None and not averages_exactly(run):
            figures += _plot_weights(schedule.at(0), names, subject)
    return figures + [add_note(captioned, missing) for captioned in _plot_labels(run)]


def _plot_network(run: Measured, subject: str) -> CaptionedFigure:
    """Plot the graph of a run's first round, with accuracy as node color and uneven traffic as edge width."""
    from p2pfl.analysis.plots import topologies

    names, schedule = members(run), schedule_of(run)
    assert schedule is not None
    accuracy = 100 * measures.final_accuracy(run).reindex(list(names))
    node_index = {name: node for node, name in enumerate(names)}
    volume = {
        (node_index[sender], node_index[receiver]): size
        for sender, receiver, size in measures.volume(run).by_edge.itertuples(index=False)
        if sender in node_index and receiver in node_index
    }

    caption = f"The network: {subject}."
    if not has_constant_members(run):
        caption += " This is the graph of all members. It was rebuilt whenever a peer joined or left."
    if accuracy.count():
        caption += " Node color shows each peer's test accuracy."
        if run.recipe.attack and is_simulated(run):
            caption += " Attackers have no color."
    is_traffic_known = bool(volume) and (is_simulated(run) or run.metrics["peer"].nunique() == len(names))
    # In a live run, no two edges carry exactly the same traffic.
    is_traffic_uneven = is_traffic_known and max(volume.values()) > _VISIBLE_TRAFFIC_RATIO * min(volume.values())
    if is_traffic_known:
        caption += (
            " Edge width shows the traffic." if is_traffic_uneven else " All edges carried about the same traffic."
        )

    figure = topologies.plot_network(
        schedule.at(0),
        np.asarray(accuracy, dtype=np.float64) if accuracy.count() else None,
        volume if is_traffic_uneven else None,
        names,
        QUANTITIES["accuracy"].axis_label,
        percent_span(accuracy.dropna()),
    )
    return CaptionedFigure("network", caption, figure)


def _plot_weights(topology: Topology, names: Sequence[str], subject: str) -> list[CaptionedFigure]:
    from p2pfl.analysis.plots import topologies

    matrix = mixing_matrix(topology)
    return [
        CaptionedFigure(
            "mixing-matrix",
            f"The mixing matrix (averaging weights) of {subject}. White cells are zero.",
            topologies.plot_mixing_matrix(matrix, names),
        ),
        CaptionedFigure(
            "spectrum", f"The eigenvalues of the mixing matrix of {subject}.", topologies.plot_spectrum(matrix)
        ),
    ]


def _plot_labels(run: Measured) -> list[CaptionedFigure]:
    try:
        partition = run.partition
    except DataError:
        return []
    recorded = set(partition["peer"])  # a live peer's folder describes only its own samples
    names = [name for name in members(run) if name in recorded]
    if not 0 < len(names) <= _MAX_PLOTTED_NODES or partition["label"].nunique() < 2:  # a regression has one label
        return []
    caption = "The number of training samples per peer and label."
    return [CaptionedFigure("labels", caption, plot_label_counts(partition, names))]


def percent_span(values: Iterable[float]) -> tuple[float, float]:
    """Return color scale limits in percent: multiples of 10, wide enough not to exaggerate differences."""
    percentages = list(values) or [0.0]
    low, high = 10 * math.floor(min(percentages) / 10), 10 * math.ceil(max(percentages) / 10)
    while high - low < _MIN_COLOR_RANGE:
        low, high = (low, high + 10) if high < 100 else (low - 10, high)
    return float(low), float(high)


def plot_study(study: Study) -> dict[str, list[CaptionedFigure]]:
    """Plot the comparison figures of a study, keyed by block description ("" if there is only one block).

    If numeric settings vary, the plots against those settings come first, under the key `NUMBERS`.
    """
    figures: dict[str, list[CaptionedFigure]] = {}
    for within, groups in study.blocks.items():
        description = study.describe(within)
        figures[description] = plot_block(study, groups, description)
    if setting_figures := setting_sweeps.plot_numeric_settings(study, group_line_styles(study)):
        figures = {NUMBERS: setting_figures} | figures
    warnings = study_warnings(study)
    for plots in figures.values():
        for index, plot in enumerate(plots):
            if warnings and plot.name.startswith(_RANKING_FIGURES):
                plots[index] = replace(plot, caption=f"{plot.caption} {warnings}")
    return {key: _add_caveats(plots, study.missing_records_note, study.runs) for key, plots in figures.items()}


def of_groups(study: Study) -> dict[str, list[CaptionedFigure]]:
    """Plot the `of_network` figures for the first run of up to 12 groups in a study's first block.

    If topologies are compared, the label distribution is the same in all groups and is plotted only once.
    """
    groups = next(iter(study.blocks.values()))[:_MAX_DETAILED_GROUPS]
    figures = {group.label: of_network(group.first) for group in groups}
    if study.compared == "topology":
        for label in list(figures)[1:]:
            figures[label] = [captioned for captioned in figures[label] if captioned.name != "labels"]
    return figures


def _describe_attendance(run: Measured) -> str:
    """Return the caption sentences about peers that joined late or missed rounds."""
    rows = run.metrics
    if is_simulated(run):
        counts = rows.groupby("round").size()
        varies = counts.min() < counts.max()
        return f" The number of peers per round ranges from {counts.min()} to {counts.max()}." if varies else ""
    notes = []
    last_round = rows["round"].max()
    rounds_by_peer = {str(peer): np.unique(own) for peer, own in rows.groupby("peer")["round"]}
    partial = [
        f"{peer} took part in {_describe_rounds(rounds + 1)}"
        for peer, rounds in rounds_by_peer.items()
        if len(rounds) <= last_round
    ]
    if partial:
        notes.append(f"Peer {format_names(partial, conjunction='and')}.")
    if rows["round"].nunique() <= last_round:
        notes.append("Costs cover only the rounds that are shown.")
    return "".join(f" {note}" for note in notes)


def _describe_rounds(rounds: npt.NDArray[np.int64]) -> str:
    """Describe sorted round numbers, as in "rounds 1–12 and 45–60"."""
    spans = np.split(rounds, np.flatnonzero(np.diff(rounds) > 1) + 1)
    if len(spans) > _MAX_LISTED_SPANS:
        return f"{len(rounds)} rounds"
    texts = [f"{span[0]}–{span[-1]}" if len(span) > 1 else str(span[0]) for span in spans]
    return f"{'rounds' if len(rounds) > 1 else 'round'} {format_names(texts, conjunction='and')}"
