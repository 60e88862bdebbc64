"""Converts round reports to table rows, as text for CSV files and as arrays for pandas.

A column that has the same value for all peers in a round is stored as a single value. This keeps runs with thousands of
peers and hundreds of rounds small in memory and fast to write.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.simulation.setup.engine_interface import PeerCounts, RoundReport, RoundSpan
from p2pfl.telemetry.run_folder.tables import METRICS_COLUMNS, OBJECTIVE_COLUMNS, TRAIN_OBJECTIVE

if TYPE_CHECKING:
    import pandas as pd

_FULL_PRECISION_COLUMNS = {
    "test_loss",
    "mean_model_loss",
    "suboptimality",
    "gradient_norm",
    *OBJECTIVE_COLUMNS,
}  # written at full precision

ColumnValues: TypeAlias = int | float | npt.NDArray[Any] | None  # one value for all peers, or one per present peer


def peer_metric_columns(report: RoundReport, cumulative_steps: PeerCounts) -> dict[str, ColumnValues]:
    """Return the metrics.csv columns for one round, with one row per present peer and without the peer names.

    Args:
        cumulative_steps: The cumulative number of gradient steps per peer, including this round.
    """
    present = report.present
    scalars: dict[str, ColumnValues] = {
        "round": report.round,
        "wall_time_s": report.wall_s,
        "consensus_distance": _float_or_none(report.consensus_distance),
    }
    per_peer: dict[str, npt.NDArray[Any] | None] = {
        "step": cumulative_steps,
        "steps": report.steps,
        "simulated_time_s": report.simulated_time_s,
        "train_loss": report.train_loss,
        "test_loss": report.test_loss if report.evaluated else None,
        "test_accuracy": report.test_accuracy if report.evaluated else None,
        "neighbor_distance": report.neighbor_distance,
        "neighbors": report.neighbors,
        "bytes_sent": report.bytes_sent,
        "bytes_received": report.bytes_received,
        "train_s": report.train_s,
        "wait_s": report.wait_s,
        "mix_s": report.mix_s,
        TRAIN_OBJECTIVE: report.train_objective,
        **report.metrics,
    }
    return scalars | {
        name: None if cells is None else _compact_column(cells[present]) for name, cells in per_peer.items()
    }


def round_metrics(report: RoundReport) -> dict[str, int | float | None]:
    """Return one round's row of rounds.csv, with metrics averaged over the present peers and steps and bytes summed."""
    present = report.present
    accuracies = None if report.test_accuracy is None or not report.evaluated else report.test_accuracy[present]
    losses = None if report.test_loss is None or not report.evaluated else report.test_loss[present]
    times = report.simulated_time_s[present]
    return {
        "round": report.round,
        "peers": int(present.sum()),
        "steps": int(report.steps[present].sum()),
        "wall_time_s": report.wall_s,
        "simulated_time_s": _aggregate(np.max, times),
        "train_loss": _aggregate(np.mean, report.train_loss[present]),
        "test_loss": _aggregate(np.mean, losses),
        "test_accuracy": _aggregate(np.mean, accuracies),
        "worst_accuracy": _aggregate(np.min, accuracies),
        "consensus_distance": _float_or_none(report.consensus_distance),
        "relative_distance": _relative_distance(report.consensus_distance, report.norm),
        "mean_model_loss": _float_or_none(report.mean_loss),
        "mean_model_accuracy": _float_or_none(report.mean_accuracy),
        "norm": _float_or_none(report.norm),
        "bytes_sent": int(report.bytes_sent.sum()),
        "bytes_received": int(report.bytes_received.sum()),
        "suboptimality": _float_or_none(report.suboptimality),
        "gradient_norm": _float_or_none(report.gradient_norm),
        "distance_before_mixing": _float_or_none(report.distance_before),
    }


def objective_metrics(report: RoundReport) -> dict[str, float | None]:
    """Return one round's values of `OBJECTIVE_COLUMNS`."""
    values = _aggregate(np.mean, report.train_objective), _float_or_none(report.mean_objective)
    return dict(zip(OBJECTIVE_COLUMNS, values, strict=True))


def span_peer_columns(span: RoundSpan, earlier_steps: PeerCounts) -> dict[str, ColumnValues]:
    """Return `peer_metric_columns` for all rounds of a span, without the empty columns."""
    peers = len(earlier_steps)
    columns: dict[str, npt.NDArray[Any]] = {
        "round": np.repeat(span.rounds, peers),
        "wall_time_s": span.wall_s.repeat(peers),
        "consensus_distance": span.consensus_distance.repeat(peers),
        "step": earlier_steps + span.steps.cumsum(axis=0),
        "steps": span.steps,
        "train_loss": span.train_loss,
        "neighbor_distance": span.neighbor_distance,
        "neighbors": np.array([traffic.neighbors for traffic in span.traffic]),
        "bytes_sent": np.array([traffic.sent for traffic in span.traffic]),
        "bytes_received": np.array([traffic.received for traffic in span.traffic]),
        "train_s": span.train_s,
        "mix_s": span.mix_s,
    }
    if span.evaluations:
        columns["test_loss"], columns["test_accuracy"] = _span_scores(span)
    return {"wait_s": 0.0, **{name: _compact_column(cells.ravel()) for name, cells in columns.items()}}


def span_round_columns(span: RoundSpan) -> dict[str, npt.NDArray[Any]]:
    """Return `round_metrics` for all rounds of a span as columns, with NaN for None and without the empty columns."""
    with np.errstate(all="ignore"):
        relative_distances = np.where(span.norm > 0, np.sqrt(span.consensus_distance) / span.norm, np.nan)
    columns = {
        "round": np.array(span.rounds),
        "peers": np.full(len(span.rounds), span.steps.shape[1]),
        "steps": span.steps.sum(axis=1),
        "wall_time_s": span.wall_s,
        "train_loss": _aggregate_rows(np.mean, span.train_loss),
        "consensus_distance": span.consensus_distance,
        "relative_distance": relative_distances,
        "norm": span.norm,
        "bytes_sent": np.sum([traffic.sent for traffic in span.traffic], axis=1),
        "bytes_received": np.sum([traffic.received for traffic in span.traffic], axis=1),
    }
    if not span.evaluations:
        return columns
    losses, accuracies = _span_scores(span)
    evaluations = span.evaluations.items()
    return columns | {
        "test_loss": _aggregate_rows(np.mean, losses),
        "test_accuracy": _aggregate_rows(np.mean, accuracies),
        "worst_accuracy": _aggregate_rows(np.min, accuracies),
        "mean_model_loss": span_column(span, {index: each.mean_loss for index, each in evaluations}),
        "mean_model_accuracy": span_column(span, {index: each.mean_accuracy for index, each in evaluations}),
        "distance_before_mixing": span.distance_before,
    }


def span_column(span: RoundSpan, values: Mapping[int, float | None]) -> npt.NDArray[np.float64]:
    """Return a column with the given values at their indices in the span, and NaN elsewhere."""
    return np.array([values.get(index) for index in range(len(span.rounds))], dtype=np.float64)


def _span_scores(span: RoundSpan) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return the test losses and accuracies [rounds, peers], with NaN in rounds without an evaluation."""
    losses, accuracies = np.full((2, *span.steps.shape), np.nan)
    for index, evaluation in span.evaluations.items():
        losses[index] = evaluation.losses
        accuracies[index] = evaluation.accuracies
    return losses, accuracies


def columns_to_rows(
    columns: Mapping[str, npt.NDArray[Any]], header: Iterable[str]
) -> list[dict[str, int | float | None]]:
    """Return rows with the keys of `header`, and with None for NaN and for missing columns."""
    empty_row = dict.fromkeys(header)
    cells = [np.where(np.isnan(column), np.array(None), column).tolist() for column in columns.values()]
    return [empty_row | dict(zip(columns, row, strict=True)) for row in zip(*cells, strict=True)]


def format_round_row(cells: Mapping[str, int | float | None], header: Sequence[str]) -> list[object]:
    """Return the values of a rounds.csv row in header order, without rounding `_FULL_PRECISION_COLUMNS`."""
    values = ((name, cells.get(name)) for name in header)
    return [repr(value) if name in _FULL_PRECISION_COLUMNS and value is not None else value for name, value in values]


def format_round_columns(columns: Mapping[str, npt.NDArray[Any]], header: Sequence[str]) -> list[object]:
    """Return `format_round_row` for several rounds, with one entry per column."""
    texts = {
        name: ["" if value != value else repr(value) for value in columns[name].tolist()]
        for name in _FULL_PRECISION_COLUMNS & columns.keys()
    }
    return [texts.get(name, columns.get(name)) for name in header]


def metrics_frame(
    rounds: Sequence[tuple[Mapping[str, ColumnValues], npt.NDArray[np.str_]]], extra: Sequence[str]
) -> Any:
    """Return the per-peer metrics of all rounds as a DataFrame with the columns of metrics.csv.

    Args:
        rounds: For each round or span of rounds, its columns and the name of the peer in each row.
        extra: The names of additional metric columns.
    """
    import pandas as pd

    table: dict[str, Any] = {}
    for name in (*METRICS_COLUMNS, *extra):
        if name == "peer":
            parts = [peers for _, peers in rounds]
            table[name] = np.concatenate(parts).astype(object) if parts else np.empty(0, dtype=object)
            continue
        pieces = []
        for cells, peers in rounds:
            value = cells.get(name)
            filled = np.nan if value is None else value
            pieces.append(filled if isinstance(filled, np.ndarray) else np.full(len(peers), filled))
        table[name] = np.concatenate(pieces) if pieces else np.empty(0)
    return pd.DataFrame(table)


def edges_frame(
    rounds: Sequence[tuple[int, npt.NDArray[np.int64], int | PeerCounts]], names: npt.NDArray[np.str_]
) -> "pd.DataFrame":
    """Return all model transfers between peers as a DataFrame with the columns of edges.csv.

    `rounds` contains one tuple per round: (round number, sender-receiver pairs [k, 2], bytes per transfer).
    """
    import pandas as pd

    peer_names = names.astype(object)
    counts = [len(arcs) for _, arcs, _ in rounds]
    sizes = [np.broadcast_to(size, len(arcs)) for _, arcs, size in rounds]
    endpoints = np.concatenate([arcs for _, arcs, _ in rounds]) if rounds else np.empty((0, 2), dtype=np.int64)
    return pd.DataFrame(
        {
            "round": np.repeat([round for round, _, _ in rounds], counts).astype(np.int64),
            "from": peer_names[endpoints[:, 0]],
            "to": peer_names[endpoints[:, 1]],
            "bytes": np.concatenate(sizes) if sizes else np.empty(0, dtype=np.int64),
        }
    )


def format_edge_lines(arcs: npt.NDArray[np.int64], names: Sequence[str], size: int | PeerCounts) -> str:
    """Format one edges.csv line per model transfer, omitting the leading round number."""
    sizes = np.broadcast_to(size, len(arcs)).tolist()
    return "".join(
        [
            f",{names[sender]},{names[receiver]},{num_bytes}\n"
            for (sender, receiver), num_bytes in zip(arcs.tolist(), sizes, strict=True)
        ]
    )


def prefix_with_round(round: int, lines: str) -> str:
    """Prefix each edges.csv line with the round number, so that a static topology is formatted only once."""
    return str(round) + lines[:-1].replace("\n", f"\n{round}") + "\n" if lines else ""


def _compact_column(cells: npt.NDArray[Any]) -> ColumnValues:
    if cells.dtype.kind == "f":
        if np.isnan(cells).all():
            return None
        if (cells == cells[0]).all():
            return float(cells[0])
        return cells
    if (cells == cells[:1]).all() and len(cells):
        return int(cells[0])
    return cells.astype(np.int32) if len(cells) and np.abs(cells).max() < 1 << 31 else cells


def _aggregate(reduce: Any, cells: npt.NDArray[Any] | None) -> float | None:
    if cells is None:
        return None
    valid = cells[~np.isnan(cells)]
    return _float_or_none(reduce(valid)) if len(valid) else None


def _aggregate_rows(reduce: Any, table: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    """Return `_aggregate` of each row, with NaN for None."""
    values: npt.NDArray[np.float64] = reduce(table, axis=1)
    for index in np.flatnonzero(np.isnan(values) & ~np.isnan(table).all(axis=1)):
        values[index] = _aggregate(reduce, table[index])
    return values


def _relative_distance(squared_distance: float, norm: float) -> float | None:
    """Return the relative consensus distance, sqrt(`squared_distance`) / `norm`, or None if `norm` is 0."""
    return _float_or_none(float(np.sqrt(squared_distance)) / norm) if norm > 0 else None


def _float_or_none(value: float | None) -> float | None:
    return None if value is None or value != value else float(value)
