"""Defines each quantity by which runs are compared: its names, direction, format, final value and rounding error.

The terminal, the tables, the figures and the page all read these definitions. A quantity's key is its column in
`analysis.curves`.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from p2pfl.migrations.outcomes import is_test_loss_the_objective
from p2pfl.optimization.losses import AUTO, loss_for_model
from p2pfl.specs import parse_name
from p2pfl.specs.dataset_names import QUADRATIC
from p2pfl.telemetry.run_folder.final_scores import final_scores
from p2pfl.telemetry.run_folder.outcome import Outcome, is_higher_better

LOCAL_LOSS = "train_loss"  # never ranks runs, because a peer that averages less fits its own batches better
# In order of preference. The excess loss comes first, because f* would hide small differences in the loss.
RANKING_METRICS = ("excess_loss", "accuracy", "test_loss", "mae", "train_objective")
FLOAT32_ROUNDING = 1e-6  # relative error of a weight or a score, a few units in the last place
_FLOAT64_ROUNDING = 1e-14
_OBJECTIVE = ("loss", "class_weight", "weighting", "objective_decay")
_DEFINED_BY = {  # the settings that change what a quantity measures
    **dict.fromkeys(("test_loss", "own_test_loss"), ("loss",)),
    **dict.fromkeys(("validation_loss", "own_validation_loss"), ("loss", "class_weight")),
    **dict.fromkeys(("excess_loss", "suboptimality", "gradient_norm"), _OBJECTIVE),
    **dict.fromkeys(("train_objective", "mean_model_objective"), (*_OBJECTIVE, "samples", "validation")),
}
_SETTING_NAMES = {
    "loss": "loss function",
    "class_weight": "class weights",
    "weighting": "weighting",
    "objective_decay": "weight decay",
    "samples": "training samples",
    "validation": "training samples",
}


@dataclass(frozen=True)
class Quantity:
    """How a quantity is named and shown.

    Attributes:
        name: The name in sentences and on axes.
        heading: The shorter name for a table's column.
        is_higher_better: None if the direction is unknown.
        is_percent: Whether the values are fractions, which are shown in percent.
        digits: The number of decimal places or, if negative, of significant digits.
        is_logarithmic: Whether its axis is logarithmic. None if that depends on the range of the values.
        symbol: The formula that follows the name on an axis.
    """

    name: str
    heading: str
    is_higher_better: bool | None = False
    is_percent: bool = False
    digits: int = -4
    is_logarithmic: bool | None = True
    symbol: str = ""

    @property
    def sign(self) -> int:
        """1 if a higher value is better, and otherwise -1."""
        return 1 if self.is_higher_better else -1

    @property
    def scale(self) -> int:
        """The factor by which tables and figures multiply the values."""
        return 100 if self.is_percent else 1

    @property
    def heading_with_unit(self) -> str:
        return f"{self.heading} (%)" if self.is_percent else self.heading

    @property
    def axis_label(self) -> str:
        return f"{self.name} (%)" if self.is_percent else f"{self.name} {self.symbol}".rstrip()


def _accuracy(name: str, heading: str) -> Quantity:
    return Quantity(name, heading, is_higher_better=True, is_percent=True, digits=1, is_logarithmic=False)


def _cost(name: str) -> Quantity:
    return Quantity(name, name, is_logarithmic=False)


QUANTITIES: Mapping[str, Quantity] = {
    "accuracy": _accuracy("test accuracy", "accuracy"),
    "accuracy_worst": _accuracy("accuracy of the worst peer", "worst peer"),
    "accuracy_p5": _accuracy("5th percentile of the peers' accuracies", "5th percentile"),
    "accuracy_std": Quantity("standard deviation of the peers' accuracies", "std across peers", is_logarithmic=False),
    "accuracy_jain": Quantity("Jain index", "Jain index", is_higher_better=True, digits=4, is_logarithmic=False),
    "mean_model_accuracy": _accuracy("accuracy of the averaged model", "averaged model"),
    "validation_accuracy": _accuracy("validation accuracy", "validation accuracy"),
    "own_accuracy": _accuracy("accuracy on own test data", "on own test data"),
    "own_validation_accuracy": _accuracy("accuracy on own validation data", "on own validation data"),
    "test_loss": Quantity("test loss", "test loss"),
    "validation_loss": Quantity("validation loss", "validation loss"),
    "own_test_loss": Quantity("loss on own test data", "loss on own test data"),
    "own_validation_loss": Quantity("loss on own validation data", "loss on own validation data"),
    "mae": Quantity("mean absolute test error", "mae", is_logarithmic=None),
    LOCAL_LOSS: Quantity("local training loss", "local training loss"),
    "train_objective": Quantity("global training objective", "training objective"),
    "mean_model_objective": Quantity("training objective of the averaged model", "averaged model's objective"),
    "excess_loss": Quantity("excess loss of the peers' models", "peers' excess loss", digits=-3),
    "suboptimality": Quantity(
        "excess loss of the averaged model", "averaged model's excess loss", digits=-3, symbol="f(x̄) − f*"
    ),
    "gradient_norm": Quantity("gradient norm", "gradient norm", digits=-3, symbol="‖∇f(x̄)‖"),
    "consensus_distance": Quantity("consensus distance", "consensus distance", digits=-3, symbol="Ξ²"),
    "consensus_distance_settled": Quantity("steady-state consensus distance", "steady-state distance", digits=-3),
    "relative_distance": Quantity("relative consensus distance", "relative distance", digits=-3, symbol="Ξ/‖x̄‖"),
    "neighbor_distance": Quantity("mean squared distance to neighbors", "neighbor distance", digits=-3),
    "rounds": _cost("rounds"),
    "steps": _cost("steps per peer"),
    "bytes": _cost("bytes sent per peer"),
    "wall_s": _cost("wall-clock seconds"),
    "simulated_s": _cost("simulated seconds"),
}


def quantity_of(key: str) -> Quantity:
    """Return the definition of a built-in quantity, or one for a custom metric."""
    return QUANTITIES.get(key) or Quantity(key, key, is_higher_better(key), is_logarithmic=None)


def choose_ranking_metric(
    measured: Collection[Collection[str]], explain: Callable[[str], str], on_own_data: bool = False
) -> str:
    """Return the key of the quantity by which runs are compared, given the keys that each of them has measured.

    It is a score of the peers' own models: on test data, or else the global training objective. A score that means
    the same in all runs is preferred. If the runs have no such score at all, it is `LOCAL_LOSS`.

    Args:
        explain: A function that returns the `explain_unranked` of a key for these runs.
    """
    if on_own_data:
        return "own_accuracy" if any("own_accuracy" in keys for keys in measured) else "own_test_loss"
    candidates = [key for key in RANKING_METRICS if any(key in keys for keys in measured)]
    if "excess_loss" in candidates and not all("excess_loss" in keys for keys in measured):
        candidates.remove("excess_loss")
    comparable = [key for key in candidates if not explain(key)]
    return next(iter(comparable or candidates), LOCAL_LOSS)


def explain_unranked(key: str, runs: Iterable[tuple[Mapping[str, Any], Mapping[str, Any]]]) -> str:
    """Return why a quantity cannot tell which of some runs has better models, or "" if it can.

    Args:
        runs: The settings and the summary of each run that has measured the quantity.
    """
    if key == LOCAL_LOSS:
        return "the local training loss measures each peer only on its own batches"
    if key not in _DEFINED_BY:
        return ""
    definitions = [
        {**settings, "loss": _loss_name(settings), "objective_decay": summary.get("objective_decay", 0.0)}
        for settings, summary in runs
    ]
    for setting in _DEFINED_BY[key]:
        if len({definition.get(setting) for definition in definitions}) > 1:
            return (
                f"the runs differ in their {_SETTING_NAMES[setting]}, so the {QUANTITIES[key].name} is not comparable"
            )
    return ""


def _loss_name(settings: Mapping[str, Any]) -> object:
    """Return the `loss` setting of a run, or the loss that its model has selected."""
    named = loss_for_model(str(settings.get("model"))) if settings.get("loss") == AUTO else None
    return settings.get("loss") if named is None else parse_name(named.spec)


def is_quadratic(data: object) -> bool:
    """Return whether a value of the setting `data` is a quadratic objective, whose test loss is that objective."""
    return str(data).partition(":")[0] == QUADRATIC


def recorded_final_values(outcome: Outcome, summary: Mapping[str, Any]) -> dict[str, float | None]:
    """Return the final values that a run's summary determines. None means that the saved models lack that score.

    Any other quantity ends with the last value of its curve.
    """
    values = final_scores(outcome)
    distance, relative_distance = summary.get("consensus_distance"), summary.get("relative_distance")
    if distance is not None and "engine" in summary:  # that of a live run may be hidden by its common model
        values["consensus_distance"] = final_distance(distance, relative_distance)
    if is_quadratic(summary.get("data")):
        values["excess_loss"] = None
    objective = objective_key(outcome, summary)
    if objective is not None and (loss := values[objective]) is not None:
        # Subtracting f* loses digits, which the suboptimality keeps.
        is_average = are_identical(relative_distance) and outcome.has_last_round_model and "suboptimality" in values
        values["excess_loss"] = values["suboptimality"] if is_average else max(0.0, loss - summary["lowest"])
    return values


def round_excess_loss(lowest: float, objective: float, suboptimality: float, relative_distance: float) -> float:
    """Return the peers' excess loss from a row of rounds.csv, or NaN if the subtraction cannot resolve it."""
    if are_identical(relative_distance):
        return suboptimality
    excess = objective - lowest
    return excess if excess > _FLOAT64_ROUNDING * abs(lowest) else math.nan


def are_identical(relative_distance: float | None) -> bool:
    """Return whether models with this relative consensus distance differ only by rounding."""
    return relative_distance is not None and relative_distance <= FLOAT32_ROUNDING


def final_distance(distance: float, relative_distance: float | None) -> float:
    """Return the consensus distance of the last round, or 0 if it is only rounding error."""
    return 0.0 if are_identical(relative_distance) else distance


def objective_key(outcome: Outcome, summary: Mapping[str, Any]) -> str | None:
    """Return the key of f at the peers' models of a quadratic run, or None if the run has no excess loss."""
    if not is_quadratic(summary.get("data")) or summary.get("lowest") is None:
        return None
    if "train_objective" in outcome.scores:
        return "train_objective"
    return "test_loss" if is_test_loss_the_objective(summary, FLOAT32_ROUNDING) else None


def rounding_error(key: str, values: Mapping[str, float | None], summary: Mapping[str, Any], dtype: object) -> float:
    """Return the largest difference in a run's final value of a quantity that rounding explains.

    Args:
        values: The run's final values.
        dtype: The run's setting `dtype`.
    """
    epsilon = _FLOAT64_ROUNDING if dtype == "float64" else FLOAT32_ROUNDING
    value = abs(values.get(key) or 0.0)
    if not math.isfinite(value):
        return 0.0
    lowest = abs(summary.get("lowest") or 0.0)
    if key == "relative_distance":
        return epsilon * (1 + value)
    if key == "gradient_norm":  # the peers' gradients cancel near the minimum, but their errors do not
        return epsilon * (math.sqrt(lowest) + value)
    if key not in ("excess_loss", "suboptimality"):
        return epsilon * value
    loss = lowest + value
    error = epsilon * math.sqrt(value * loss) + epsilon**2 * loss  # of rounded weights near a quadratic's minimum
    if key == "suboptimality":
        return error
    if value == values.get("suboptimality"):  # it omits the remaining distance between the models
        distance: float = summary.get("consensus_distance") or 0.0
        return error + distance
    relative_error = epsilon if values.get("train_objective") is None else _FLOAT64_ROUNDING
    return error + loss * relative_error
