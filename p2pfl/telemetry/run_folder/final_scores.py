"""Gives the scores of a run's saved models the names of the learning curves, which comparisons use."""

from p2pfl.telemetry.run_folder.outcome import Outcome

_CURVE_NAMES = {"loss": "test_loss", "own_loss": "own_test_loss"}
_AVERAGE_CURVE_NAMES = {
    "accuracy": "mean_model_accuracy",
    "suboptimality": "suboptimality",
    "gradient_norm": "gradient_norm",
    "train_objective": "mean_model_objective",
}
_MODEL_SCORES = (
    *("accuracy", "accuracy_worst", "test_loss", "own_accuracy", "own_test_loss", "mean_model_accuracy"),
    *("validation_accuracy", "validation_loss", "train_objective", "mean_model_objective"),
)


def final_scores(outcome: Outcome) -> dict[str, float | None]:
    """Return the mean scores of the saved models, which replace the last values of the curves with the same names.

    None means that the saved models lack the score. On a client's own data, its personalized model counts.
    """
    scores = dict(outcome.scores)
    personalized = outcome.other_model("personalized")
    if personalized is not None and any(name.startswith("own_") for name in personalized.scores):
        scores = {name: score for name, score in scores.items() if not name.startswith("own_")} | personalized.scores
    values: dict[str, float | None] = dict.fromkeys(_MODEL_SCORES)
    values |= {_CURVE_NAMES.get(name, name): score.mean for name, score in scores.items()}
    if (accuracy := scores.get("accuracy")) is not None:
        values["accuracy_worst"] = accuracy.mean if accuracy.worst is None else accuracy.worst
    if (average := outcome.other_model("average")) is not None:
        values |= {
            curve: average.scores[name].mean for name, curve in _AVERAGE_CURVE_NAMES.items() if name in average.scores
        }
    return values
