"""Lets a sweep that a release up to 0.4.0 has started continue with the defaults of that release."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pfl.errors import P2pflError
from p2pfl.simulation.sweeps.plan import Plan
from p2pfl.storage.run_layout import BASELINES_DIR, RECIPE_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.sweep_plan import read_plan


def has_earlier_defaults(out: Path) -> bool:
    """Return whether the first runs in a sweep's folder are from such a release."""
    # Another shard writes the plan before its first run, so the runs must be listed first.
    folders = [file.parent for root in (out, out / BASELINES_DIR) for file in root.glob(f"*/{RECIPE_FILE}")]
    plan = read_plan(out)
    if plan.calls:
        return bool(folders) and not plan.has_current_defaults
    for folder in folders:  # the plan is lost, or older than the setting
        with suppress(OSError, P2pflError):
            return not RunFolder(folder).read_settings().get("fair_baselines")
    return False


def with_earlier_defaults(plan: Plan) -> Plan:
    """Return a plan with unequal baselines and a learning rate that ignores the data, unless it asks for others."""
    sweep = replace(plan.sweep, base={"fair_baselines": False, **plan.sweep.base})
    return replace(plan, sweep=sweep, has_current_defaults=False)
