"""Combines the state, the result and the limit of a run into the lines with which its analysis begins."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from p2pfl.analysis import measures
from p2pfl.analysis.diagnosis.limits import Limit, find_limit
from p2pfl.analysis.diagnosis.rerun import rerun_command
from p2pfl.analysis.diagnosis.result import describe_early_end, describe_references, describe_result, describe_verdicts
from p2pfl.analysis.diagnosis.state import find_run_state, is_loop, learning_curves, verdict_outcomes
from p2pfl.analysis.loading.interface import Measured, is_simulated
from p2pfl.optimization.trend import LearningCurves, State
from p2pfl.printable import escape_html, printable
from p2pfl.storage.run_lock import is_run_folder_locked

if TYPE_CHECKING:
    import pandas as pd

_LABEL_WIDTH = len("Result: ")


@dataclass(frozen=True)
class Diagnosis:
    """Whether a run converged, what it delivered, and what limits it. Printing it shows `lines`.

    Attributes:
        state: "converged", "still improving", "overfitting", "diverged", "not learning" or "too short to tell".
        converged_round: The round at which the run converged, counting from 1, or None in another state.
        metric: The name of the score that describes the saved model best, or None if it has no score.
        score: The value of that score, averaged over peers. `run.outcome` has all scores, and those of the baselines.
        limit: What limits the result, or None if the data do not decide.
        lines: At most six lines of text, with which `p2pfl analyze` begins.
    """

    state: State
    converged_round: int | None
    metric: str | None
    score: float | None
    limit: Limit | None
    lines: tuple[str, ...]

    def __str__(self) -> str:
        return "\n".join(self.lines)

    def _repr_html_(self) -> str:
        return "<pre>" + "\n".join(map(escape_html, self.lines)) + "</pre>"


def diagnose(run: Measured, curve: "pd.DataFrame | None" = None) -> Diagnosis:
    """Return the state of a run, the score of its saved model, and what limits that score.

    Args:
        run: The result of `simulate` or `load_run`.
        curve: The run's table from `curves`, if it has already been computed.
    """
    outcome, folder = run.outcome, getattr(run, "folder", None)
    if curve is None and outcome.rounds and not run.metrics.empty:
        curve = measures.curves(run)
    curves = LearningCurves() if curve is None else learning_curves(run, curve)
    finding = find_run_state(run, curves)
    is_running = outcome.end == "unfinished" and folder is not None and bool(is_run_folder_locked(folder))
    limit = find_limit(run, curves, finding)
    if limit is not None and is_running and limit.cause == "rounds":
        limit = None
    if limit is not None and (limit.settings or limit.cause == "rounds"):
        limit = replace(limit, command=rerun_command(run, limit.settings))
    references = describe_references(outcome, run.summary.get("trivial"))
    verdicts = describe_verdicts(verdict_outcomes(run, "versus_alone"))
    lines = [
        ("State:", f"{finding.text} {describe_early_end(outcome, is_running=is_running)}"),
        ("Result:", describe_result(outcome, is_loop=is_loop(run.recipe))),
        ("", " ".join(filter(None, (references, verdicts, measures.describe_baseline_costs([run]))))),
        *(() if limit is None else _describe_limit(run, limit)),
    ]
    return Diagnosis(
        finding.state,
        finding.converged_round,
        outcome.metric,
        None if outcome.metric is None else outcome.mean(outcome.metric),
        limit,
        _format(lines),
    )


def shareable_lines(run: Measured) -> tuple[str, ...]:
    """Return the lines of a run's diagnosis without a live peer's command, which names its files and addresses."""
    diagnosis = diagnose(run)
    if is_simulated(run) or diagnosis.limit is None or diagnosis.limit.command is None:
        return diagnosis.lines
    limit_lines = _format(_describe_limit(run, replace(diagnosis.limit, command=None)))
    return diagnosis.lines[: -len(_describe_limit(run, diagnosis.limit))] + limit_lines


def _describe_limit(run: Measured, limit: Limit) -> list[tuple[str, str]]:
    expectation, action = limit.expectation, limit.command or ""
    if limit.settings and run.recipe.privacy is not None and not is_simulated(run):
        expectation += " A new run spends more of the privacy budget."
    if limit.command and limit.command.startswith("p2pfl start"):
        expectation += " Change every site's command as in this one:"
    elif limit.settings and not limit.command:
        action = "Repeat the run with " + " and ".join(f"{name} = {value!r}" for name, value in limit.settings.items())
    return [("Limit:", limit.evidence), ("Test:", expectation), ("", action)]


def _format(lines: Iterable[tuple[str, str]]) -> tuple[str, ...]:
    """Return the labeled lines that have a text."""
    return tuple(f"{label:<{_LABEL_WIDTH}}{printable(text).strip()}" for label, text in lines if text)
