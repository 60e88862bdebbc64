"""Decides which of a loop's logged values are scores of its final model."""

from collections.abc import Collection, Mapping
from dataclasses import replace

from p2pfl.learning.learner import Evaluation
from p2pfl.live.result import Result

_HELD_OUT = ("test", "val", "eval")  # beginnings of the names of scores on held-out data
_TIMINGS = ("runtime", "second", "time")  # last words of names, as in eval_steps_per_second
_STANDARD = frozenset({"loss", "test_loss", "test_accuracy"})  # not reported as additional scores


def held_out_names(values: Mapping[str, float]) -> list[str]:
    """Return the names of the scores on held-out data. Other values may describe a training batch or the speed."""
    return [name for name in values if name.startswith(_HELD_OUT) and name.rpartition("_")[2] not in _TIMINGS]


def with_logged_values(result: Result, values: Mapping[str, float], final: Collection[str] = ()) -> Result:
    """Add values to the metrics of a loop's result. `final` names those that were measured on the final model."""
    known = result.tuned or Evaluation()  # a round's scores are not those of the final model
    evaluation = Evaluation(
        values["test_loss"] if "test_loss" in final else known.loss,
        values["test_accuracy"] if "test_accuracy" in final else known.accuracy,
        {**known.metrics, **values},
    )
    unverified = (result.unverified_metrics | values.keys()) - (set(final) - _STANDARD)
    return replace(result, tuned=evaluation, unverified_metrics=unverified)


def without_scores(result: Result) -> Result:
    """Return the result of a loop whose model no longer has the weights that were scored."""
    metrics = dict(result.metrics)
    return replace(result, tuned=Evaluation(metrics=metrics), unverified_metrics=frozenset(metrics))
