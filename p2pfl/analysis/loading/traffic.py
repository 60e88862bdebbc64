"""Dates the traffic of a run by round, and computes the traffic that its neighbors and model size call for."""

from typing import TYPE_CHECKING

from p2pfl.analysis.loading.interface import Measured, is_simulated, members, schedule_of
from p2pfl.analysis.loading.mixing import has_constant_members, method_of
from p2pfl.graphs import slicing

if TYPE_CHECKING:
    import pandas as pd

_ESTIMATE_TOLERANCE = 0.95  # a model file has a few more tensors than a message, such as BatchNorm's counters


def bytes_sent(run: Measured) -> "pd.Series[int]":
    """Return the bytes that a peer sent for each row of `run.metrics`.

    A live peer reports a download in the round in which it ends, so its rows lack the last downloads of the run.
    edges.csv has them, under the rounds of their models.
    """
    rows = run.metrics
    if is_simulated(run) or run.edges.empty:
        return rows["bytes_sent"]
    transfers = run.edges.groupby(["round", "from"])["bytes"].sum().rename("transferred")
    transferred = rows.join(transfers, on=["round", "peer"])["transferred"].fillna(0).astype(int)
    is_complete = (transferred - rows["bytes_sent"]).groupby(rows["peer"]).transform("sum") >= 0
    return transferred.where(is_complete, rows["bytes_sent"])


def expected_bytes_per_round(run: Measured, model_bytes: int | None) -> float | None:
    """Return the mean bytes per round that the measured peers send if each neighbor downloads their model once.

    The result is None if the size of a message or the number of receivers is unknown.

    Args:
        model_bytes: The size of the whole model, for runs that have not recorded the size of their messages.
    """
    rows, method = run.metrics, method_of(run)
    size = _share_bytes(run, model_bytes)
    if size is None or not _are_receivers_known(run):
        return None
    if method is not None and method.algorithm.exchange == "pairs":  # a peer sends whenever a neighbor asks
        return None
    neighbors = rows["neighbors"]
    models = neighbors.astype(float)
    if size >= slicing.MIN_SLICED_BYTES and (method is None or run.recipe.allows_slices):
        schedule = schedule_of(run)
        if schedule is None or method is None:
            return None
        if schedule.static and slicing.allows_slices(schedule.at(0)):
            models = 2 * neighbors / (neighbors + 1)
        elif not has_constant_members(run):  # fewer members may have formed a complete graph
            return None
    total = models.sum()
    if run.recipe.overlap:  # the last round has a second exchange
        total += models[rows["round"] == run.recipe.rounds - 1].sum()
    return float(total * size / rows["round"].nunique())


def _share_bytes(run: Measured, model_bytes: int | None) -> int | None:
    """Return the size of the message that a peer sends to a neighbor, or None if it varies or is unknown."""
    if "share_bytes" in run.summary:
        recorded: int | None = run.summary["share_bytes"]
        return recorded
    method = method_of(run)
    if model_bytes is None or method is None or run.recipe.compressor != "none" or run.recipe.share:
        return None
    size = model_bytes * method.algorithm.parts
    if run.edges.empty or run.edges["bytes"].max() < _ESTIMATE_TOLERANCE * size:
        return None  # frozen layers or slices have made the messages smaller
    return size


def _are_receivers_known(run: Measured) -> bool:
    """Return whether the measured peers have as many receivers as senders, whose number metrics.csv records."""
    schedule = schedule_of(run)
    if is_simulated(run):
        return schedule is not None
    if run.metrics["peer"].nunique() == len(members(run)) or run.recipe.algorithm == "fedavg":
        return True
    if schedule is None:
        return False
    topologies = map(schedule.at, range(schedule.period or 1))
    return all((topology.degrees == topology.out_degrees).all() for topology in topologies)
