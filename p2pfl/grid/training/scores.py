"""Combines the scores that the owners disclose, and describes them beside the trivial baseline."""

import math
from collections.abc import Mapping, Sequence

from p2pfl.grid.policy.disclosure import NOISE, SECOND_CLASS, SECOND_CLASS_FOUND
from p2pfl.printable import format_digits, format_percent
from p2pfl.telemetry.run_folder.outcome import Score, combine_scores

_STANDARD_ERRORS = 2.0  # in a margin
_MAX_RECALL_MARGIN = 0.5  # a less certain share says nothing


def pool_scores(disclosed: Sequence[Mapping[str, float]]) -> dict[str, Score]:
    """Return the mean of each score over the owners. The shares of two classes become the usual scores."""
    scores = combine_scores(disclosed)
    for name in (SECOND_CLASS, SECOND_CLASS_FOUND):
        scores.pop(name, None)
    if levels := [own[NOISE] for own in disclosed if NOISE in own]:
        scores[NOISE] = Score(math.hypot(*levels) / len(levels))  # of the mean over the owners

    # With two classes, the recalls follow from the accuracy and two shares of all test samples: those that belong to
    # the second class, and those that belong to it and were classified correctly.
    needed = {"accuracy", SECOND_CLASS, SECOND_CLASS_FOUND}
    shares = combine_scores(own for own in disclosed if own.keys() >= needed)
    if not shares.keys() >= needed:
        return scores
    accuracy = shares["accuracy"].mean
    second_share = shares[SECOND_CLASS].mean
    second_found_share = shares[SECOND_CLASS_FOUND].mean

    derived = {"trivial_accuracy": max(second_share, 1 - second_share)}
    if 0 < second_share < 1:
        first_recall = _clip((accuracy - second_found_share) / (1 - second_share))
        second_recall = _clip(second_found_share / second_share)
        is_second_rare = second_share < 0.5
        derived["balanced_accuracy"] = (first_recall + second_recall) / 2
        derived["rare_class"] = 1 if is_second_rare else 0
        derived["rare_class_recall"] = second_recall if is_second_rare else first_recall
    return scores | {name: Score(round(_clip(value), 3)) for name, value in derived.items()}


def format_noise(scores: Mapping[str, float]) -> str:
    """Format the margin that the noise gives to the pooled mean absolute error or accuracy, as in "± 1.2 %"."""
    margin = _STANDARD_ERRORS * scores.get(NOISE, 0.0)
    if "mae" in scores:
        return f"± {format_digits(margin, 3)}"
    sums = 2 if "balanced_accuracy" in scores else 1  # with two classes, an accuracy adds two noisy shares
    return f"± {format_percent(math.sqrt(sums) * margin)}"


def describe_scores(scores: Mapping[str, float]) -> str:
    """Describe pooled scores beside those of the best constant prediction, or return "" if there are none."""
    margin, noise = _STANDARD_ERRORS * scores.get(NOISE, 0.0), format_noise(scores)
    if "mae" in scores:
        error, trivial = (format_digits(each, 3) for each in (scores["mae"], scores.get("trivial_mae", 0)))
        text = f"mean absolute error {error}, against {trivial} for always predicting the median (noise {noise})"
        return text + _describe_doubt(scores["mae"] - scores.get("trivial_mae", 0), math.sqrt(2) * margin)
    if "accuracy" not in scores:
        return ""
    text = f"accuracy {format_percent(scores['accuracy'])}"
    if "trivial_accuracy" not in scores:
        return text
    trivial = format_percent(scores["trivial_accuracy"])
    text += f", against {trivial} for always predicting the most frequent class (noise {noise})"
    # Owners count the second class. The first is the remainder, whose scores have up to three times the variance.
    rare_margin = math.sqrt(3) * margin if scores.get("rare_class") == 0 else margin
    rare_share = 1 - scores["trivial_accuracy"]
    if "rare_class_recall" in scores and rare_margin < _MAX_RECALL_MARGIN * rare_share:
        recall = f"{100 * scores['rare_class_recall']:.0f} ± {100 * rare_margin / rare_share:.0f} %"
        text += f"; finds {recall} of the rarer class"
    return text + _describe_doubt(scores["accuracy"] - scores["trivial_accuracy"], math.sqrt(2) * rare_margin)


def _describe_doubt(difference: float, margin: float) -> str:
    """Return a remark if the noise could explain the difference between a model's score and the baseline's."""
    return "; the noise hides whether the model beats this baseline" if abs(difference) < margin else ""


def _clip(value: float) -> float:
    return min(1.0, max(0.0, value))
