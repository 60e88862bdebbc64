"""Exports the topology schedules, which define the topology of each round, and their theoretical predictions."""

from p2pfl.graphs.designed import neighborhood_skew, stl_fw
from p2pfl.graphs.named import schedule
from p2pfl.graphs.prediction import Prediction
from p2pfl.graphs.schedule import Schedule

__all__ = ["Prediction", "Schedule", "neighborhood_skew", "schedule", "stl_fw"]
