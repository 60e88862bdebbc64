"""Adds the time per round and the time to consensus on a given network to `p2pfl topology compare`."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from p2pfl.cli.experiments.topology import format_number
from p2pfl.errors import UsageError
from p2pfl.recipe.settings import SETTINGS

if TYPE_CHECKING:
    from p2pfl.graphs.prediction import Prediction

TIME_TITLES = ("s per round", "s to consensus")


@dataclass
class NetworkOptions:
    """The options that describe the network. `latency` and `steps` replace the network file's values unless 0."""

    seed: int
    latency: float
    steps: int
    upload_limit: str = str(SETTINGS["upload_limit"].default)
    download_limit: str = str(SETTINGS["download_limit"].default)
    network_file: str = ""
    step_s: str = str(SETTINGS["step_s"].default)


def predict_times(prediction: "Prediction", network: NetworkOptions, model_bytes: int) -> dict[str, Any]:
    """Return a topology's times on a network as entries for `--json`."""
    from p2pfl.simulation.network.file import read_network_file
    from p2pfl.simulation.network.limits import NetworkLimits
    from p2pfl.simulation.network.round_time import RoundWork, predict_round_time

    if network.steps < 0:
        raise UsageError(f"--steps is {network.steps}, but it must be positive")
    schedule = prediction.schedule
    file = read_network_file(network.network_file)

    # Identify the peers by name if the network file names any of them, and by number otherwise.
    labels = schedule.at(0).labels
    names_in_file = {name.casefold() for name in file.names}
    is_named = any(label.casefold() in names_in_file for label in labels)
    limits = NetworkLimits(network, labels if is_named else [str(peer) for peer in range(schedule.nodes)])

    steps_by_peer = [network.steps or steps or 1 for steps in limits.steps]
    training_s = [step_s * steps for step_s, steps in zip(limits.step_s, steps_by_peer, strict=True)]
    latency_s = network.latency or file.latency_s or 0.0
    time = predict_round_time(schedule, limits, latency_s, RoundWork(training_s, model_bytes))
    rounds = prediction.mixing_time
    return {
        "round_s": time.seconds,
        "consensus_s": None if rounds is None else rounds * time.seconds,
        "times_are_upper_bounds": time.is_upper_bound and not file.partial,
        "training_s": max(training_s),
        "latency_s": latency_s,
        "warnings": limits.notes,
    }


def format_times(row: dict[str, Any]) -> list[str]:
    """Return the table cells for the entries of `predict_times`."""
    cells = []
    for seconds in (row["round_s"], row["consensus_s"]):
        prefix = "≤ " if row["times_are_upper_bounds"] and seconds is not None else ""
        cells.append(prefix + format_number(seconds, 3))
    return cells
