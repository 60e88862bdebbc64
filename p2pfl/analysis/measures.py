"""Computes the metrics of a run: learning curves, variation across peers, traffic and time to a target."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pfl.analysis.loading.interface import Measured, is_simulated, members, sample_counts
from p2pfl.analysis.loading.mixing import averages_exactly
from p2pfl.analysis.loading.time_axis import finish_times, latest_metrics
from p2pfl.analysis.loading.traffic import bytes_sent, expected_bytes_per_round
from p2pfl.analysis.targets import Target
from p2pfl.data.heterogeneity import Heterogeneity, measure_heterogeneity
from p2pfl.errors import DataError
from p2pfl.recipe.baseline_notes import describe_unequal_costs
from p2pfl.storage.run_layout import VALIDATION_COLUMNS
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import PRIVACY_BUDGET
from p2pfl.telemetry.run_folder.quantities import (
    QUANTITIES,
    are_identical,
    objective_key,
    quantity_of,
    recorded_final_values,
    round_excess_loss,
)
from p2pfl.telemetry.run_folder.tables import METRICS_COLUMNS, OBJECTIVE_COLUMNS, OWN_TEST_COLUMNS, ROUNDS_COLUMNS
from p2pfl.vectors.layout import ModelLayout

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.graphs.schedule import Schedule

ROUNDING = 1e-9  # a consensus distance below this fraction of the largest one counts as 0
_CSV_TOLERANCE = 1e-6  # of an accuracy that was written with six digits
_NETWORK_COLUMNS = ("mean_model_accuracy", "relative_distance", "suboptimality", "gradient_norm", *OBJECTIVE_COLUMNS)
REFERENCES = ("alone", "fedavg", "pooled")  # the baselines, typically from worst to best


@dataclass(frozen=True)
class Spread:
    """The distribution of a metric, usually the accuracy, across peers.

    Attributes:
        mean: The mean over peers.
        worst: The lowest value of any peer.
        p5: The 5th percentile, with linear interpolation between peers.
        std: The population standard deviation (divided by n), because the peers are the entire network.
        jain: Jain's fairness index (Σa)² / (n Σa²). It is 1 if all values are equal, 1/n if only one is nonzero, and
            NaN if all are 0.
    """

    mean: float
    worst: float
    p5: float
    std: float
    jain: float


@dataclass(frozen=True)
class Volume:
    """The model traffic of a run in bytes, including framing but excluding control messages.

    Only the peers whose metrics are available count as senders. The folder of a live peer has only its own.

    Attributes:
        total: The bytes sent by all peers over the entire run.
        by_peer: The bytes sent by each peer.
        by_edge: The bytes sent over each directed edge, in the columns from, to and bytes.
        by_round: The bytes sent by all peers in each round.
        busiest: The name of the peer that sent the most bytes, and that number of bytes.
        analytic_per_round: The expected value of `per_round` (peers × degree × message size). None if the size of a
            message or the number of neighbors is unknown.
    """

    total: int
    by_peer: "pd.Series[int]"
    by_edge: "pd.DataFrame"
    by_round: "pd.Series[int]"
    busiest: tuple[str, int] | None
    analytic_per_round: float | None

    @property
    def per_round(self) -> float:
        """The mean number of bytes that all peers together send per round."""
        return self.total / len(self.by_round) if len(self.by_round) else 0.0


def jain_index(values: npt.ArrayLike) -> float:
    """Return Jain's fairness index (Σa)² / (n Σa²): 1 if all values are equal, 1/n if only one is nonzero.

    Source: Jain, Chiu and Hawe, "A quantitative measure of fairness and discrimination for resource allocation in
    shared computer systems", 1984.
    """
    array = np.asarray(values, dtype=np.float64)
    squares = len(array) * float(np.square(array).sum())
    return float(array.sum()) ** 2 / squares if squares else float("nan")


def spread(values: npt.ArrayLike) -> Spread:
    """Return summary statistics of a metric across peers, ignoring NaN values.

    Raises:
        DataError: If no peer has a value.
    """
    array = np.asarray(values, dtype=np.float64)
    array = array[~np.isnan(array)]
    if not len(array):
        raise DataError("no peer has a value for this metric. Check that the run was evaluated.")
    return Spread(
        mean=float(array.mean()),
        worst=float(array.min()),
        p5=float(np.percentile(array, 5)),
        std=float(array.std()),
        jain=jain_index(array),
    )


def curves(run: Measured) -> "pd.DataFrame":
    """Return a data frame with the network-wide metrics and cumulative costs of a run for each round.

    The index is the round, starting at 0. Values that were not measured are NaN. The columns are:

    - `rounds`: The number of completed rounds.
    - `steps`: The cumulative gradient steps per peer (mean over peers). A live peer counts from when it joined.
    - `bytes`, `bytes_total`: The cumulative bytes sent per peer (mean) and by all peers.
    - `wall_s`: The wall-clock seconds until the last peer finished the round.
    - `simulated_s`: The simulated time in seconds at which the last peer finished the round.
    - `accuracy`, `accuracy_worst`, `accuracy_p5`, `accuracy_std`, `accuracy_jain`: The mean, minimum, 5th percentile,
      standard deviation and Jain index of the peers' test accuracies, as fractions.
    - `mean_model_accuracy`: The test accuracy of the average of all models.
    - `test_loss`, `validation_accuracy`, `validation_loss`: Means over peers.
    - `train_loss`: The mean of each peer's loss on its own batches. It does not show which run has better models.
    - `train_objective`, `mean_model_objective`: The global training objective f at the peers' models (mean over the
      honest peers) and at their average, in the rounds in which a simulation has measured it.
    - `excess_loss`: The mean of f(xᵢ) − f* over the peers. Only simulations of the quadratic dataset have it.
    - `consensus_distance`: The mean squared distance Ξ² of the models from their average x̄, after averaging.
    - `neighbor_distance`: The mean squared distance between neighbors' models, before averaging.
    - `relative_distance`: The square root of the consensus distance divided by the averaged model's norm, Ξ/‖x̄‖.
    - `suboptimality`, `gradient_norm`: The excess training loss f(x̄) − f* and the gradient norm ‖∇f(x̄)‖ of the
      averaged model, if a simulation computed them.
    - `own_accuracy`, `own_test_loss`: Means on the clients' own test data. Only runs with such data have them.
    - `mae`: The mean absolute test error of a regression. Only runs that measured it in their rounds have it.
    - `peers`: The number of peers that finished the round.
    - `trained_at_s`, `evaluated_at_s`: The time by which the peers had on average finished as many rounds or
      evaluations as this row. It is simulated time if the run has any, and otherwise wall-clock time.
    - `latest_train_loss`: The mean of each peer's latest training loss at `trained_at_s`.
    - `latest_accuracy`, `latest_accuracy_worst`, `latest_accuracy_p5`, `latest_own_accuracy`, `latest_test_loss`: The
      same for the test metrics at `evaluated_at_s`. Until every peer has been evaluated once, `latest_accuracy` counts
      the missing peers as 0, and the other columns are NaN.
    - Each custom metric under its name, unless one of the columns above has that name.

    Raises:
        DataError: If the run completed no round.
    """
    import pandas as pd

    rows = run.metrics
    if rows.empty:
        raise DataError("the run completed no round, so there is nothing to analyze")
    rows = rows.assign(bytes_sent=bytes_sent(run))
    by_round = rows.groupby("round")
    curve = pd.DataFrame(index=by_round.size().index)
    curve["rounds"] = curve.index + 1
    peers = _count_sharing_peers(run)
    curve["steps"] = (by_round["steps"].sum() / peers).cumsum()
    curve["bytes"] = (by_round["bytes_sent"].sum() / peers).cumsum()
    curve["bytes_total"] = by_round["bytes_sent"].sum().cumsum().astype(float)
    curve["wall_s"] = finish_times(rows).groupby(rows["round"]).max().cummax()
    curve["simulated_s"] = by_round["simulated_time_s"].max().cummax()
    accuracy = by_round["test_accuracy"]
    curve["accuracy"], curve["accuracy_worst"] = accuracy.mean(), accuracy.min()
    curve["accuracy_p5"], curve["accuracy_std"] = accuracy.quantile(0.05), accuracy.std(ddof=0)
    squares = (rows["test_accuracy"] ** 2).groupby(rows["round"]).mean()
    curve["accuracy_jain"] = curve["accuracy"] ** 2 / squares.where(squares > 0)
    for name in ("test_loss", "train_loss", "consensus_distance", "neighbor_distance"):
        curve[name] = by_round[name].mean()
    for name in ("validation_accuracy", "validation_loss"):
        curve[name] = by_round[name].mean() if name in rows else np.nan
    if "own_test_accuracy" in rows:
        curve["own_accuracy"] = by_round["own_test_accuracy"].mean()
    if "own_test_loss" in rows:
        curve["own_test_loss"] = by_round["own_test_loss"].mean()
    if "mae" in rows and rows["mae"].notna().any():
        curve["mae"] = by_round["mae"].mean()
    curve["peers"] = by_round.size()
    if curve["consensus_distance"].isna().all():
        curve.loc[curve.index[-1], "consensus_distance"] = _distance_of_saved_models(run)
    curve = curve.join(_network_metrics(run, curve.index, [*_NETWORK_COLUMNS])).join(latest_metrics(rows))
    if (objective := objective_key(run.outcome, run.summary)) is not None:
        columns = _network_metrics(run, curve.index, [objective, "suboptimality", "relative_distance"])
        curve["excess_loss"] = [round_excess_loss(run.summary["lowest"], *row) for row in columns.to_numpy(dtype=float)]
    return curve.join(custom_metric_curves(run).drop(columns=curve.columns, errors="ignore"))


def _count_sharing_peers(run: Measured) -> "pd.Series[int] | int":
    """Return the number of peers among which each round's costs are divided: in a live run, those that have joined."""
    rows = run.metrics
    if is_simulated(run):
        return int(rows["peer"].nunique())
    first_rounds = rows.groupby("peer")["round"].min()
    return first_rounds.value_counts().reindex(np.unique(rows["round"]), fill_value=0).cumsum()


def _distance_of_saved_models(run: Measured) -> float:
    """Return the consensus distance of a live run's last round, or NaN if the saved models do not show it.

    All models are available together only once, after the peers have saved them. A common model hides their distance.
    """
    distance = run.summary.get("consensus_distance")
    has_common_model = run.recipe.common_model or run.recipe.stops_early
    if distance is None or (has_common_model and not averages_exactly(run)):
        return np.nan
    return float(distance)


def _network_metrics(run: Measured, index: "pd.Index[int]", names: list[str]) -> "pd.DataFrame":
    """Return columns of rounds.csv, which has the metrics that need all models of a round.

    Metrics that the run did not record are NaN.
    """
    import pandas as pd

    rounds = getattr(run, "rounds", None)
    if not isinstance(rounds, pd.DataFrame):
        return pd.DataFrame(np.nan, index=index, columns=names)
    return rounds.drop_duplicates("round", keep="last").set_index("round").reindex(index=index, columns=names)


def final_values(run: Measured, curve: "pd.DataFrame") -> dict[str, float]:
    """Return the final value of each metric that a run has measured, given its `curves`.

    A score is that of the saved models, and is omitted if it was measured only on other weights. Any other metric has
    its last value. `consensus_distance_settled` is the `steady_state_mean` of the consensus distance.
    """
    has_last_models = run.outcome.has_last_round_model
    custom = custom_metric_names(run)
    values: dict[str, float | None] = {
        str(name): value
        for name, value in curve.ffill().iloc[-1].items()
        if name in QUANTITIES or (name in custom and has_last_models) or name in PRIVACY_BUDGET
    }
    if is_simulated(run):  # its outcome has these scores, unless they are not finite
        values |= dict.fromkeys(name for name in (*custom, "mae") if name not in PRIVACY_BUDGET)
    distances = curve["consensus_distance"]
    values["consensus_distance_settled"] = 0.0 if models_are_identical(curve) else steady_state_mean(distances)
    accuracies = final_accuracy(run)
    values |= dict.fromkeys(("accuracy_p5", "accuracy_std", "accuracy_jain"))
    if len(accuracies):
        stats = spread(accuracies)
        values |= {"accuracy_p5": stats.p5, "accuracy_std": stats.std, "accuracy_jain": stats.jain}
    values |= recorded_final_values(run.outcome, run.summary)
    return {name: float(value) for name, value in values.items() if value is not None and not math.isnan(value)}


def final_accuracy(run: Measured) -> "pd.Series[float]":
    """Return the test accuracy of each peer's saved model, indexed by peer name in seat order.

    Peers that crashed or left earlier are excluded. The result is empty if the accuracies are unknown.
    """
    import pandas as pd

    model = run.outcome.model
    if model is None or "accuracy" not in model.scores:
        return pd.Series(dtype=float)
    accuracies = model.accuracies
    if not accuracies:  # the table has them if the models are those of a round
        score, rows = model.scores["accuracy"], run.metrics.dropna(subset=["test_accuracy"])
        of_round = rows[rows["round"] == model.round - 1].set_index("peer")["test_accuracy"]
        if abs(of_round.mean() - score.mean) < _CSV_TOLERANCE:
            accuracies = {str(peer): accuracy for peer, accuracy in of_round.items()}
        elif score.worst is not None and abs(score.worst - score.mean) < _CSV_TOLERANCE:
            accuracies = dict.fromkeys(of_round.index, score.mean)
    return pd.Series({name: accuracies[name] for name in members(run) if name in accuracies}, dtype=float)


def models_are_identical(curve: "pd.DataFrame") -> bool:
    """Return whether all models are identical after every round, up to rounding (False if not measured)."""
    return "relative_distance" in curve and are_identical(float(curve["relative_distance"].max()))


def steady_state_mean(values: "pd.Series[float]", part: float = 0.1) -> float:
    """Return the steady-state value of a metric: its mean over the last fraction `part` of the measurements.

    Averaging is needed because single rounds are noisy and time-varying topologies alternate. Returns NaN if the metric
    was never measured.
    """
    measured = values.dropna()
    return float(measured.iloc[-max(1, round(part * len(measured))) :].mean()) if len(measured) else float("nan")


def cost_to_target(curve: "pd.DataFrame", target: float, column: str = "accuracy") -> dict[str, float | None]:
    """Return the rounds, steps, bytes and time needed until a metric first reached a target value.

    The costs are interpolated between the evaluations before and after that, on a logarithmic scale for a loss or a
    distance. If the very first evaluation reaches the target, its costs are returned. The time is that at which the
    peers' latest models reached the target, whichever rounds they were in.

    Args:
        curve: The per-round metrics from `curves`.
        target: The value to reach. An accuracy is a fraction in (0, 1], and a loss has to fall to the value.
        column: The metric to compare with the target, such as `suboptimality`. The default is the mean accuracy over
            peers.

    Returns:
        A dict with the keys `rounds`, `steps`, `bytes` (mean sent per peer), `wall_s` and `simulated_s`. A value is
        None if the target was never reached or that cost was not measured.

    Raises:
        UsageError: If the target is not a possible value of the metric.
    """
    return Target(column, quantity_of(column), target).costs(curve)


def volume(run: Measured) -> Volume:
    """Return the measured traffic of a run, along with the traffic expected from its topology and model size."""
    rows = run.metrics
    edges = run.edges
    sent = bytes_sent(run)
    by_round = sent.groupby(rows["round"]).sum()
    by_peer = sent.groupby(rows["peer"]).sum()
    if is_simulated(run):
        senders = list(members(run))
    else:
        senders = [name for name in dict.fromkeys([*members(run), *by_peer.index]) if name in by_peer.index]
    by_peer = by_peer.reindex(senders).fillna(0).astype(int)
    by_edge = edges.groupby(["from", "to"])["bytes"].sum().reset_index()
    busiest = (str(by_peer.idxmax()), int(by_peer.max())) if len(by_peer) else None
    return Volume(
        total=int(by_peer.sum()),
        by_peer=by_peer,
        by_edge=by_edge,
        by_round=by_round,
        busiest=busiest,
        analytic_per_round=expected_bytes_per_round(run, None if "share_bytes" in run.summary else _model_bytes(run)),
    )


def parameters(run: Measured) -> int | None:
    """Return the number of model parameters, or None if the run did not record it or save a model."""
    recorded = run.summary.get("parameters")
    if recorded is not None:
        return int(recorded)
    layout = _saved_layout(run)
    return None if layout is None else layout.size


def _saved_layout(run: Measured) -> ModelLayout | None:
    """Return the names and shapes of the tensors in a run's first model file, if it has one."""
    folder = getattr(run, "folder", None)
    model_files = RunFolder(folder).model_files() if folder is not None else []
    if not model_files:
        return None
    from safetensors import safe_open

    with safe_open(model_files[0], framework="numpy") as file:
        names = file.keys()
        return ModelLayout(tuple((name, tuple(file.get_slice(name).get_shape())) for name in names))


def _model_bytes(run: Measured) -> int | None:
    """Estimate the size of a message with the whole model, including its header if the tensors' names are known."""
    size, layout = parameters(run), _saved_layout(run)
    if size is None:
        return None
    return size * bytes_per_parameter(run) + (0 if layout is None else len(layout.header))


def bytes_per_parameter(run: Measured) -> int:
    """Return the size in bytes of one uncompressed model parameter as sent by the peers."""
    return 8 if run.recipe.dtype == "float64" else 4


def shares_per_round(schedule: "Schedule", rounds: int) -> float:
    """Return the mean number of models sent per round (peers × degree), over one period or `rounds` rounds."""
    round_count = max(1, schedule.period or rounds)
    return sum(len(schedule.at(round).arcs) for round in range(round_count)) / round_count


def baseline_accuracies(run: Measured) -> dict[str, float]:
    """Return the mean accuracy, as a fraction, of each baseline of the run (`alone`, `pooled`, `fedavg`)."""
    baselines = run.outcome.baselines
    return {name: baselines[name]["accuracy"].mean for name in REFERENCES if "accuracy" in baselines.get(name, ())}


def describe_baseline_costs(runs: Iterable[Measured]) -> str:
    """Return a note if the baselines of simulated runs see other samples or count other traffic, or else ""."""
    return describe_unequal_costs((run.recipe, run.outcome.baselines) for run in runs if is_simulated(run))


def label_heterogeneity(run: Measured) -> Heterogeneity | None:
    """Return statistics on how unevenly samples and labels are distributed, or None unless all peers recorded them."""
    counts = sample_counts(run)
    if counts is None:
        return None
    table = counts.to_numpy(dtype=np.int64)
    table = table[table.sum(axis=1) > 0]
    if not len(table):
        return None
    labels = np.repeat(np.tile(np.arange(table.shape[1]), len(table)), table.ravel())
    ends = np.cumsum(table.sum(axis=1))
    parts = np.split(np.arange(len(labels), dtype=np.int64), ends[:-1])
    return measure_heterogeneity(parts, labels if table.shape[1] > 1 else None)


_BUILT_IN_COLUMNS = {
    *VALIDATION_COLUMNS,
    *OWN_TEST_COLUMNS,
    *OBJECTIVE_COLUMNS,
    "mae",
    "perplexity",
    "epsilon",
}  # optional columns that are not custom metrics


def custom_metric_names(run: Measured) -> list[str]:
    """Return the names of the user's custom metrics: those of each peer, and then those of the whole network."""
    rounds = getattr(run, "rounds", None)
    names = [name for name in run.metrics.columns if name not in METRICS_COLUMNS]
    names += [name for name in getattr(rounds, "columns", ()) if name not in ROUNDS_COLUMNS]
    return [name for name in dict.fromkeys(names) if name not in _BUILT_IN_COLUMNS]


def custom_metric_curves(run: Measured) -> "pd.DataFrame":
    """Return the user's custom metrics with one row per round, averaging per-peer metrics over the peers."""
    import pandas as pd

    rows, names = run.metrics, custom_metric_names(run)
    of_peers = [name for name in names if name in rows and name not in METRICS_COLUMNS]
    custom_metrics: pd.DataFrame = rows.groupby("round")[of_peers].mean(numeric_only=True)
    rounds = getattr(run, "rounds", None)
    if isinstance(rounds, pd.DataFrame):
        table = rounds.drop_duplicates("round", keep="last").set_index("round")
        of_network = [name for name in names if name in table and name not in {*ROUNDS_COLUMNS, *custom_metrics}]
        custom_metrics = custom_metrics.join(table[of_network])
    return custom_metrics
