"""Answers three questions about a run: whether it converged, what it delivered, and what limits it."""

from p2pfl.analysis.diagnosis.headline import Diagnosis, diagnose
from p2pfl.analysis.diagnosis.limits import Limit

__all__ = ["Diagnosis", "Limit", "diagnose"]
