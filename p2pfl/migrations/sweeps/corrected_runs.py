"""Sets aside the stored runs whose results an earlier release computed wrongly."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from p2pfl.errors import P2pflError
from p2pfl.migrations.sweeps.earlier_faults import find_update_faults
from p2pfl.printable import format_names, pluralize
from p2pfl.recipe.from_settings import convert_types
from p2pfl.recipe.protocol_rules import build_protocol_rules
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.event.round_rules import waits_for_slow_peers
from p2pfl.simulation.results.weight_decay import optimizer_decay
from p2pfl.simulation.setup.baseline_checks import obstacle_to_global_model
from p2pfl.simulation.sweeps.changed_inputs import set_aside
from p2pfl.simulation.sweeps.jobs import SweepJob
from p2pfl.specs import plugins
from p2pfl.storage.run_layout import METRICS_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.sweep_record import SweepRecord, mark_outdated, read_record, recorded_folders

_IGNORED_DECAY = "f* and the gradient norm under a custom optimizer's weight decay"
_COMMON_MODEL_REVISION = 2  # which has corrected runs with a common model
_EPSILON_REVISION = 3  # which reports the largest epsilon instead of the mean
_FEDAVG_REVISION = 4  # the latest revision, in which fedavg always has one global model
_CSV_TOLERANCE = 1e-4  # relative rounding error of the values in metrics.csv
_FEWER_STEPS = "slow peers take fewer steps"  # in earlier summaries, only this warning shows skipped steps


def set_aside_wrong_runs(jobs: Sequence[SweepJob], out: Path, note: Callable[[str], None]) -> None:
    """Leave the wrong runs in `out` out of the results, and free their folders if `jobs` asks for them again."""
    requested = {Path(job.folder): job for job in jobs}
    faults = []
    unchecked: dict[str, list[str]] = {}  # the names of runs, by the fault that they may have
    for folder in sorted({*requested, *recorded_folders(out)}):
        job = requested.get(folder)
        record = read_record(folder) or SweepRecord("", {})
        summary = RunFolder(folder).summary_or_empty()
        if summary.get("revision", 0) >= _FEDAVG_REVISION or (job is None and record.is_outdated):
            continue
        if not (fault := _find_fault(RunFolder(folder), summary, job)):
            continue
        # A killed run has no summary that shows its revision, and only a job's optimizer can be tried.
        if not summary or (job is None and fault == _IGNORED_DECAY):
            unchecked.setdefault(fault, []).append(folder.name)
        else:
            faults.append(fault)
            if job is None:
                mark_outdated(folder, record)
            else:
                set_aside(folder, record)
    if faults:
        note(
            f"leaving out {pluralize(len(faults), 'run')} of an earlier release, which miscalculated "
            f"{'; '.join(sorted(set(faults)))}. Those in this grid are repeated. The folders are kept."
        )
    for fault, names in unchecked.items():
        note(
            f"earlier releases miscalculated {fault}, which may affect {format_names(names)}. To repeat a run "
            "that such a release started, delete its folder."
        )


def _find_fault(run: RunFolder, summary: Mapping[str, Any], job: SweepJob | None) -> str:
    """Return what the release that wrote a summary miscalculated in such a run, or ""."""
    try:
        recipe = convert_types(run.read_settings(), Recipe)
        if recipe.algorithm == "fedavg" and (recipe.compressor != "none" or obstacle_to_global_model(recipe)):
            return "fedavg with a compressor, or with peers that kept different models"
        if summary.get("revision", 0) >= _EPSILON_REVISION:
            return ""
        if recipe.privacy is not None and summary and _understates_epsilon(run, recipe, summary):
            return "the largest epsilon of the peers"
        if summary.get("revision", 0) >= _COMMON_MODEL_REVISION:
            return ""
        if summary and (fault := _find_common_model_fault(recipe, summary)):
            return fault
        if summary.get("revision"):  # revision 1 has corrected the remaining faults
            return ""
        if faults := find_update_faults(recipe):
            return faults[0].settings
        if recipe.participation < 1 and recipe.privacy is not None:
            return "epsilon with participation below 1"
        if plugins.split_function_spec(recipe.optimizer) and _may_have_ignored_decay(summary, job):
            return _IGNORED_DECAY
    except OSError, P2pflError:  # the run has not started, or reports the error itself
        return ""
    return ""


def _understates_epsilon(run: RunFolder, recipe: Recipe, summary: Mapping[str, Any]) -> bool:
    """Return whether a peer has spent more than the summary's epsilon, which was the mean over the peers."""
    reported = (summary.get("metrics") or {}).get("epsilon")
    if reported is None:  # which happened if the first peer had never trained
        return recipe.participation < 1
    rows = run.read_table(METRICS_FILE)
    return "epsilon" in rows and bool(rows["epsilon"].max() > reported * (1 + _CSV_TOLERANCE))


def _find_common_model_fault(recipe: Recipe, summary: Mapping[str, Any]) -> str:
    if not recipe.common_model:
        return ""
    failures = summary.get("failures") or {}
    has_skipped_steps = any(_FEWER_STEPS in warning for warning in summary.get("warnings", ()))
    has_left_out_training = has_skipped_steps or "missing" in failures
    if (
        has_left_out_training
        and not recipe.wait_for_all
        and waits_for_slow_peers(build_protocol_rules(recipe.network), summary["peers"])
    ):
        return "the common model with slow peers or links"
    have_models_agreed = recipe.exact_average and recipe.topology == "complete" and not failures
    if recipe.weighting == "examples" and not have_models_agreed and summary["heterogeneity"]["gini"] > 0:
        return "the common model with weighting = examples"
    return ""


def _may_have_ignored_decay(summary: Mapping[str, Any], job: SweepJob | None) -> bool:
    mean_model = summary.get("mean_model") or {}
    if summary and mean_model.get("gradient_norm") is None:
        return False
    if job is None:
        return True
    return optimizer_decay(convert_types(job.settings, Recipe), lambda: torch.nn.Linear(2, 2)) != 0
