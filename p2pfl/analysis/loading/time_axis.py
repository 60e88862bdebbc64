"""Dates the peers' metrics by the clock, because peers that do not wait for each other are in different rounds."""

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    import pandas as pd


def latest_metrics(rows: "pd.DataFrame") -> "pd.DataFrame":
    """Return the metrics of the peers' latest models at one moment per round. See `measures.curves` for the columns.

    Args:
        rows: The rows of metrics.csv, one per peer and round.
    """
    import pandas as pd

    rows = rows.sort_values("round", kind="stable")
    times = rows["simulated_time_s"]
    away = pd.DataFrame()  # a simulated peer keeps its model while it is absent
    if times.isna().all():
        times = finish_times(rows)
        away = _absences(rows)
    rows = rows.assign(time=times).dropna(subset=["time"]).sort_values("time", kind="stable")
    is_evaluated = rows["test_accuracy"].notna() | rows["test_loss"].notna()
    accuracy, is_known = _latest(rows[is_evaluated], "test_accuracy", away)
    complete = accuracy[is_known.all(axis=1)]
    columns = {
        "trained_at_s": _moments(rows),
        "evaluated_at_s": _moments(rows[is_evaluated]),
        "latest_accuracy": accuracy.mean(axis=1).where(accuracy.where(is_known).notna().any(axis=1)),
        "latest_accuracy_worst": complete.min(axis=1),
        "latest_accuracy_p5": complete.quantile(0.05, axis=1) if len(complete) else pd.Series(),
        "latest_test_loss": _mean_if_known(rows[is_evaluated], "test_loss", away),
        "latest_train_loss": _mean_if_known(rows, "train_loss", away),
    }
    if "own_test_accuracy" in rows:
        columns["latest_own_accuracy"] = _mean_if_known(rows[is_evaluated], "own_test_accuracy", away)
    return pd.DataFrame(columns, dtype=float).rename_axis("round")


def finish_times(rows: "pd.DataFrame") -> "pd.Series[float]":
    """Return the wall-clock seconds from the start of the run to the end of each row of metrics.csv.

    A peer records only the duration of its rounds. When it joins or returns, its clock therefore advances to the time
    at which the first of the other peers finished the preceding round.
    """
    rows = rows.sort_values("round", kind="stable")
    times = rows.groupby("peer")["wall_time_s"].cumsum()
    times += _start_delays(rows, times)
    follows_absence = rows.groupby("peer")["round"].diff().ne(1) & rows["round"].gt(rows["round"].min())
    for round, arrivals in rows[follows_absence & rows["simulated_time_s"].isna()].groupby("round"):
        reached_s = times[rows["round"] == round - 1].min()  # type: ignore[operator]  # a round is an integer
        delays = reached_s - (times[arrivals.index] - arrivals["wall_time_s"])
        delay_by_peer = delays.clip(lower=0).set_axis(arrivals["peer"]).groupby(level=0).max()
        times += rows["peer"].map(delay_by_peer).where(rows["round"] >= round).fillna(0)
    return times


def _start_delays(rows: "pd.DataFrame", elapsed: "pd.Series[float]") -> "pd.Series[float] | float":
    """Return for each row how much later than the earliest founder its peer started its clock.

    A late founder makes the others wait in the first round, and its clock then shows less than theirs in every round.
    A wait that a slow machine's training explains is no sign of a late start.
    """
    if "wait_s" not in rows:
        return 0.0
    first = rows[rows["round"] == rows["round"].min()].groupby("peer")[["wall_time_s", "wait_s"]].max()
    first = first[first["wall_time_s"].notna()]
    unexplained_s = first["wall_time_s"].max() - (first["wall_time_s"] - first["wait_s"].fillna(0)).max()
    if not unexplained_s > 0:
        return 0.0
    is_earliest = rows["peer"] == first["wall_time_s"].idxmax()
    earliest_clock = elapsed[is_earliest].groupby(rows["round"]).max()
    leads = (rows["round"].map(earliest_clock) - elapsed).groupby(rows["peer"]).min()
    delays = leads[first.index[first["wait_s"] > 0]].clip(lower=0, upper=unexplained_s)
    return rows["peer"].map(delays).astype(float).fillna(0)


def axis_columns(curve: "pd.DataFrame", cost: str, metric: str) -> tuple[str, str]:
    """Return the names of the two columns of a curve that show a metric against a cost."""
    is_simulated = "simulated_s" in curve and curve["simulated_s"].notna().any()
    latest = f"latest_{metric}"
    if cost != ("simulated_s" if is_simulated else "wall_s") or latest not in curve or curve[latest].isna().all():
        return cost, metric
    return "trained_at_s" if metric == "train_loss" else "evaluated_at_s", latest


def exists_at_one_time(curve: "pd.DataFrame", cost: str) -> bool:
    """Return whether a round's averaged model has a place on an axis, which fails in time if peers are rounds apart."""
    column, _ = axis_columns(curve, cost, "accuracy")
    return bool((curve[column].shift(-1) < curve[cost]).sum() == 0)


def _absences(rows: "pd.DataFrame") -> "pd.DataFrame":
    """Return where a peer missed a round and returned later, with shape [rounds, peers]."""
    is_present = rows.groupby(["round", "peer"]).size().unstack().notna()
    return ~is_present & is_present.cummax() & is_present.iloc[::-1].cummax()


def _moments(rows: "pd.DataFrame") -> "pd.Series[float]":
    """Return for each round the time at which the peers had recorded as many rows as exist up to that round."""
    counts = rows.groupby("round").size().cumsum()
    return rows["time"].iloc[counts.to_numpy() - 1].set_axis(counts.index)


def _latest(rows: "pd.DataFrame", column: str, away: "pd.DataFrame") -> "tuple[pd.DataFrame, pd.DataFrame]":
    """Return each peer's latest value at the `_moments`, with shape [rounds, peers], and where that value is known.

    The value is NaN before a peer joins, after it leaves, and where `away` is true. It is unknown, and 0, until a
    founder's first row.
    """
    import pandas as pd

    rounds = rows["round"].to_numpy()
    index = pd.Index(np.unique(rounds), name="round")
    peers, names = pd.factorize(rows["peer"])
    moment = index.get_indexer(pd.Index(np.sort(rounds)))  # the first moment at which each row exists
    latest_row = np.full((len(index), len(names)), -1)
    np.maximum.at(latest_row, (moment, peers), np.arange(len(rows)))
    latest_row = np.maximum.accumulate(latest_row, axis=0)
    is_founder, stays = (np.isin(np.arange(len(names)), peers[np.isin(rounds, end)]) for end in (index[:1], index[-1:]))
    is_last_row = latest_row == latest_row[-1:]
    has_left = ~stays & (np.cumsum(is_last_row, axis=0) > 1)
    is_away = away.reindex(index=index, columns=names).eq(True).to_numpy(dtype=bool)
    values = np.where((latest_row < 0) | has_left | is_away, np.nan, rows[column].to_numpy(dtype=float)[latest_row])
    is_unknown = is_founder & (latest_row < 0)
    return pd.DataFrame(np.where(is_unknown, 0.0, values), index), pd.DataFrame(~is_unknown, index)


def _mean_if_known(rows: "pd.DataFrame", column: str, away: "pd.DataFrame") -> "pd.Series[float]":
    values, is_known = _latest(rows, column, away)
    return values.mean(axis=1)[is_known.all(axis=1)]
