"""Measures how much each demo peer gains from collaborative training, and the accuracy cost of differential privacy."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.errors import UsageError
from p2pfl.printable import printable
from p2pfl.recipe.settings import PRIVACY, settings_in_group
from p2pfl.storage.run_layout import PERSONALIZED_DIR
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.types import Setting

if TYPE_CHECKING:
    from p2pfl.demo.members import Outputs
    from p2pfl.recipe.recipe import Recipe

_AUDIT_SAMPLES = 3  # number of samples that the privacy audit tries to reconstruct


def measure_members(
    folder: Path, data: str, holders: Mapping[str, str], custom_model: str | None = None
) -> list[dict[str, Any]]:
    """Evaluate each member's saved models, trained together and alone, and return `summary["members"]`.

    Args:
        folder: Run folder that contains the models.
        data: Name of the dataset.
        holders: Mapping from each member's name to the data holder whose samples the member trained on.
        custom_model: The user's custom model class or function, if any.

    Raises:
        ModelError: A member's model is missing or cannot be read.
    """
    from p2pfl.data.sources.load import load_data
    from p2pfl.demo.members import compare_members
    from p2pfl.learning.inference.predict import compute_outputs
    from p2pfl.learning.models.load_for_inference import load_for_inference
    from p2pfl.runtime.worker_pool import single_threaded
    from p2pfl.storage.models.model_files import read_model_metadata

    dataset = load_data(data)

    def load_predictor(file: Path) -> "Outputs":
        module = load_for_inference(file, read_model_metadata(file), custom_model, dataset.input_shape, dataset.outputs)
        return partial(compute_outputs, str(file), module)

    def if_saved(file_of: Callable[[str], Path]) -> "Callable[[str], Outputs | None]":
        return lambda name: load_predictor(file_of(name)) if file_of(name).exists() else None

    run = RunFolder(folder)
    alone, tuned = if_saved(run.local_baseline_file), if_saved(partial(run.model_file, snapshot=PERSONALIZED_DIR))
    with single_threaded():
        return compare_members(dataset, holders, lambda name: load_predictor(run.model_file(name)), alone, tuned)


def read_holders(folder: Path) -> dict[str, str]:
    """Return the data holder of each member of a finished demo, keyed by member name."""
    summary = RunFolder(folder).read_summary()
    return {member["name"]: printable(member["holder"]) for member in summary.get("members", ())}


def measure_privacy_cost(settings: Mapping[str, Setting], peers: int, data: str) -> dict[str, Any]:
    """Measure the effect of differential privacy by repeating the demo's training without noise.

    A data reconstruction attack is also run on one model update with noise and on one without.

    Args:
        settings: Settings of the demo. The privacy settings are removed for the comparison.

    Returns:
        A dictionary with two keys. "without_noise" contains the accuracy and any binary classification metrics on the
        test samples of all members. "audit" describes what a neighbor can reconstruct of the first member's samples,
        with and without noise. A description is None if the attack does not apply to the model.
    """
    from p2pfl.recipe.from_settings import build_run_recipe
    from p2pfl.runtime.worker_pool import single_threaded
    from p2pfl.simulation.simulate import simulate

    run_settings: dict[str, Setting] = {key: value for key, value in settings.items() if key != "min_peers"} | {
        "data": data,
        "peers": peers,
    }
    plain = {key: value for key, value in run_settings.items() if key not in settings_in_group(PRIVACY)}
    # attack an individual update, before secure aggregation sums it
    noisy = {key: value for key, value in run_settings.items() if key != "secure"}
    with single_threaded():
        run = simulate(plain)
        return {
            "without_noise": _mean_test_metrics(run),
            "audit": {
                "with_noise": _run_reconstruction_attack(build_run_recipe(noisy)),
                "without_noise": _run_reconstruction_attack(build_run_recipe(plain)),
            },
        }


def _mean_test_metrics(run: Any) -> dict[str, float]:
    """Return the test metrics of a simulation, averaged over all peers."""
    from p2pfl.demo.members import figures
    from p2pfl.learning.inference.predict import compute_outputs

    test = run.problem.data.test
    peer_metrics = [figures(compute_outputs("model", run.model(name), test), test.targets) for name in run.peers]
    return {
        key: sum(metrics[key] or 0.0 for metrics in peer_metrics) / len(peer_metrics)
        for key in peer_metrics[0]
        if peer_metrics[0][key] is not None
    }


def _run_reconstruction_attack(recipe: "Recipe") -> str | None:
    from p2pfl.audit.audit import audit
    from p2pfl.audit.findings import summarize_audit
    from p2pfl.simulation.setup.resolve import resolve

    problem = resolve(recipe)
    try:
        return summarize_audit(audit(problem, problem.examples(0), canaries=_AUDIT_SAMPLES, attacks=("first-layer",)))
    except UsageError:
        return None
