"""Predicts how well a run's peers average, from the mixing weights that they really used."""

import math
from typing import TYPE_CHECKING, Any

from p2pfl.analysis import consensus, measures
from p2pfl.analysis.loading.interface import Measured, schedule_of
from p2pfl.analysis.loading.mixing import averages_exactly, is_plain_averaging, mixing_schedule
from p2pfl.graphs.mixing import mixing_csr, mixing_matrix
from p2pfl.graphs.prediction import GAMMAS, Prediction
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.spectra import is_doubly_stochastic

if TYPE_CHECKING:
    import pandas as pd

_ZERO_TOLERANCE = 1e-12  # a smaller prediction is rounding error
_MAX_DENSE_NODES = 1024  # limit for building the dense matrices that predict the contraction
_SAMPLED_ROUNDS = 20  # of a topology that is resampled every round


def predict_run(run: Measured, curve: "pd.DataFrame") -> dict[str, Any] | None:
    """Return the entry `predicted` of `overview.summarize_run`, or None if the run has no known topology.

    A value is None if the run's files do not determine it, or if the theory does not cover the run.
    """
    if schedule_of(run) is None:
        return None
    predicted: dict[str, Any] = dict.fromkeys(("spectral_gap", "singular_gap", "noise_floor", "how"))
    predicted["effective_neighbors"] = dict.fromkeys(map(str, GAMMAS))
    predicted |= dict.fromkeys(("contraction", "consensus_distance", "implied_drift"))
    schedule = mixing_schedule(run)
    if schedule is None:
        if averages_exactly(run):  # whatever the peers' weights are
            predicted |= {"spectral_gap": 1.0, "noise_floor": 0.0, "how": "formula"}
        return predicted
    prediction = Prediction(schedule)
    predicted["spectral_gap"] = prediction.spectral_gap
    predicted["singular_gap"] = _worst_case_gap(prediction)
    for gamma in GAMMAS:
        if (estimate := prediction.effective_neighbors(gamma)) is not None:
            predicted["effective_neighbors"][str(gamma)] = estimate.value
    if (floor := prediction.noise_floor) is not None:
        predicted["noise_floor"] = _without_rounding_error(floor.value)
        predicted["how"] = floor.how
    if not is_plain_averaging(run):
        return predicted
    predicted["contraction"] = predict_contraction(schedule, len(curve))
    distances = consensus.predicted_distance_for_run(run, curve)
    if distances is not None and curve["neighbor_distance"].notna().any():
        steady = measures.steady_state_mean(curve["rounds"] * 0.0 + distances)
        predicted["consensus_distance"] = 0.0 if averages_exactly(run) else steady
    # With overlap, the consensus distance of every round but the last also includes that round's own drift.
    if predicted["noise_floor"] and not run.recipe.overlap and curve["consensus_distance"].notna().any():
        distance = measures.steady_state_mean(curve["consensus_distance"])
        predicted["implied_drift"] = consensus.implied_drift(distance, predicted["noise_floor"])
    return predicted


def predict_contraction(schedule: Schedule, rounds: int) -> dict[str, float] | None:
    """Return the factors of `consensus.predicted_contraction` and the bound `most`, or None for too many peers."""
    if schedule.nodes > _MAX_DENSE_NODES:
        return None
    matrices = [mixing_matrix(schedule.at(t)) for t in range(schedule.period or min(_SAMPLED_ROUNDS, rounds))]
    factors = consensus.predicted_contraction(matrices) | {"most": consensus.max_contraction(matrices)}
    return {name: _without_rounding_error(factor) for name, factor in factors.items()}


def _worst_case_gap(prediction: Prediction) -> float | None:
    """Return the fraction of the models' distance from their average that a round removes at worst.

    Weights that are not doubly stochastic shift the average. The singular value gap counts that shift as a distance,
    even if all peers end with the same model.
    """
    schedule = prediction.schedule
    if schedule.period is None or all(is_doubly_stochastic(mixing_csr(schedule.at(t))) for t in range(schedule.period)):
        return prediction.singular_gap
    contraction = predict_contraction(schedule, schedule.period)
    return None if contraction is None else 1 - math.sqrt(contraction["worst"])


def _without_rounding_error(value: float) -> float:
    return 0.0 if abs(value) < _ZERO_TOLERANCE else value
