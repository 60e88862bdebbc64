"""Warns once about each setting of a sweep that none of its runs uses."""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from p2pfl.errors import P2pflError
from p2pfl.recipe.auto import is_auto
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.recipe.settings.conditions import Condition, RunFacts
from p2pfl.recipe.unused import describe_unused, find_unused, given_settings
from p2pfl.simulation.results.warning_output import WarningOutput
from p2pfl.simulation.sweeps.jobs import SweepJob
from p2pfl.telemetry.run_folder.folder import RunFolder


class UnusedSweepSettings:
    """The settings of a sweep that may be unused. Recipes prove some before the sweep starts, and the runs the rest."""

    def __init__(self, jobs: Sequence[SweepJob], typed: Collection[str], say: Callable[[str], None] | None) -> None:
        """Take the jobs of all shards, including the baselines. See `given_settings` for `typed`."""
        self._output = WarningOutput(say)
        self._jobs_by_setting: dict[str, list[SweepJob]] = {}
        for job in jobs:
            for name in given_settings(job.settings, typed):
                if SETTINGS[name].about.unused_if:
                    self._jobs_by_setting.setdefault(name, []).append(job)

    def warn(self) -> None:
        """Warn about the settings that are now known to be unused in every run that has them."""
        unused = {}
        for name, jobs in self._jobs_by_setting.items():
            if (condition := _why_unused(name, jobs[0])) and all(_why_unused(name, job) for job in jobs[1:]):
                unused[name] = condition
        for name in unused:
            del self._jobs_by_setting[name]
        for text in describe_unused(unused):
            self._output.show(text, prefix="warning: ")


def _why_unused(name: str, job: SweepJob) -> Condition | None:
    """Return why a job does not use a setting, or None if it does or that is not known yet."""
    summary = RunFolder(Path(job.folder)).summary_or_empty()
    reason = summary.get("unused_settings", {}).get(name)
    for condition in SETTINGS[name].about.unused_if:
        if condition.reason == reason:
            return condition
    if not is_auto(job.settings.get("model")):  # `auto` may still choose another optimizer or topology
        with suppress(P2pflError):  # the job reports an invalid recipe
            facts = RunFacts(is_simulated=True)
            return find_unused(build_run_recipe(job.settings), [name], facts).get(name)
    return None
