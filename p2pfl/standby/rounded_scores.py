"""Reduces the entries of a run on the owner's data to what a submitter may receive.

The submitter chooses the model and its initial weights, so it can solve an exact loss for the samples behind it.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from p2pfl.limits import MIN_ROWS
from p2pfl.standby.record import Entry, ResultEntry, RoundEntry
from p2pfl.storage.run_layout import VALIDATION_COLUMNS

_FRACTION_STEPS = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2)
_SAMPLES_PER_STEP = 2
_SIGNIFICANT_DIGITS = 2


def round_entry(entry: Entry, test_samples: int) -> Entry:
    """Return an entry with rounded test scores, and without the values that describe samples chosen by the submitter.

    These are the training loss and the distance to the neighbors, which can be those of one batch, and the validation
    scores, which can be those of one sample. The verdict and its metric follow from exact scores and counts.
    """
    if isinstance(entry, ResultEntry):
        return replace(entry, scores=_round_scores(entry.scores, test_samples), metric=None, versus_trivial=None)
    if not isinstance(entry, RoundEntry):
        return entry
    scores = _round_scores({"loss": entry.test_loss, "accuracy": entry.test_accuracy}, test_samples)
    return replace(
        entry,
        train_loss=None,
        neighbor_distance=None,
        test_loss=scores.get("loss"),
        test_accuracy=scores.get("accuracy"),
        metrics=_round_scores(entry.metrics, test_samples),
    )


def _round_scores(scores: Mapping[str, float | None], test_samples: int) -> dict[str, float]:
    if test_samples < MIN_ROWS:
        return {}
    return {
        name: _round_score(name, value, test_samples)
        for name, value in scores.items()
        if value is not None and name not in VALIDATION_COLUMNS
    }


def _round_score(name: str, value: float, test_samples: int) -> float:
    """Round an accuracy to a step of at least two test samples, and any other score to two significant digits."""
    if name != "accuracy":
        return float(f"{value:.{_SIGNIFICANT_DIGITS}g}")
    step = next(step for step in _FRACTION_STEPS if step * test_samples >= _SAMPLES_PER_STEP)
    return round(round(value / step) * step, 3)
