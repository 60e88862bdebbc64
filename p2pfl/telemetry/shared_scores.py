"""Decides which of the scores that members share are points of their learning curves."""

from collections.abc import Mapping
from typing import NamedTuple

from p2pfl.events import ScoreShared

_COLUMNS = {"accuracy": "accuracy", "test loss": "test_loss"}
_CHANGE_FINAL_MODEL = ("common_model", "stop_after", "tune")


class CurvePoint(NamedTuple):
    """A member's "accuracy" or "test_loss" in a round, which counts from 0."""

    round: int
    column: str
    value: float


def to_curve_point(score: ScoreShared, settings: Mapping[str, object]) -> CurvePoint | None:
    """Return a shared score as a point, or None if it has another metric or does not describe a round's model."""
    if score.metric not in _COLUMNS or score.together is None or score.round == 0:
        return None
    if score.is_final and any(settings.get(name) for name in _CHANGE_FINAL_MODEL):
        return None
    if score.metric == "accuracy" and score.together > 1:
        return None
    return CurvePoint(score.round - 1, _COLUMNS[score.metric], score.together)
