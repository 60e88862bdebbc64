"""Finds the state of a run from its outcome, its recipe and its curves, and describes the evidence."""

import math
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from p2pfl.analysis.diagnosis.schedule import Decay, has_custom_schedule, read_decay
from p2pfl.analysis.loading.interface import Measured, is_simulated
from p2pfl.analysis.loading.join import shared_scores_of
from p2pfl.analysis.rates import Rate, global_objective, predicted_rate
from p2pfl.optimization.trend import (
    MIN_FLAT_POINTS,
    Curve,
    Floats,
    GapCurve,
    LearningCurves,
    State,
    beats_constant,
    find_state,
    finite_curve,
)
from p2pfl.printable import format_names, format_percent, pluralize
from p2pfl.recipe.recipe import Recipe
from p2pfl.telemetry.run_folder.outcome import Outcome, is_own_loop
from p2pfl.telemetry.run_folder.tables import TRAIN_OBJECTIVE

if TYPE_CHECKING:
    import pandas as pd

_REGULAR_FRACTION = 0.8  # of the most scores that any peer has
_MAX_NAMED_PEERS = 12
_VISIBLE_GAIN = 0.5  # in tolerances
_HELD_BACK_GAIN = 3.0  # in tolerances, which a constant rate must promise for the schedule to be at fault
_LOW_REACH = 0.5
_HALVING_LR_SUM = 0.35  # ln(2) / 2: at curvature 1, such a sum of learning rates halves the excess loss
_UNDENIABLE_ERRORS = 6.0  # a worsening by this many standard errors counts even against the theory
_SHRINKING_GAIN = 14.0  # in tolerances of a `GapCurve`, which is a factor of 2
_ROUNDING_EPSILONS = 10
_STAGES = {"common": " before the final average", "fine-tuned": " before fine-tuning"}
_COLUMNS = {"accuracy": "test_accuracy"}  # the names in metrics.csv, where they differ from those in `curves`


@dataclass(frozen=True)
class Finding:
    """The state of a run with its evidence.

    Attributes:
        text: The sentences that give both.
        converged_round: The round from which the scores no longer changed, if the run has converged.
        shown_by: The curve that shows the state, or None if the state follows from how the run ended.
        is_held_back: Whether the model was improving until its schedule lowered the learning rate.
        awaits_step: Whether the run has ended on a plateau before the first step of its schedule.
        is_worse_than_start: Whether the models have settled farther from a known optimum than they began.
    """

    state: State
    text: str
    converged_round: int | None = None
    shown_by: Curve | None = None
    is_held_back: bool = False
    awaits_step: bool = False
    is_worse_than_start: bool = False


def is_loop(recipe: Recipe) -> bool:
    """Return whether the user's own loop trained the run, so that the recipe does not describe its training."""
    return is_own_loop(msgspec.structs.asdict(recipe))


def _named_curve(run: Measured, table: "pd.DataFrame", name: str, column: str) -> Curve | None:
    """Return a column of `table` as a curve, or None. Its name is extended by the peers and the stage it covers."""
    if column not in table:
        return None
    values = table[column]
    peers: list[str] = []  # those to mention in the name
    if shared_scores_of(run).final:  # the result covers more peers than the curve
        peers = list(run.metrics["peer"].unique())

    # If the number of peers has changed, follow only those that reported in most rounds.
    regulars = _scores_of_regulars(run, column) if table["peers"].nunique() > 1 else None
    if regulars is not None:
        values = regulars.mean(axis=1).reindex(table.index)
        if len(regulars.columns) < run.metrics["peer"].nunique() <= _MAX_NAMED_PEERS:
            peers = list(regulars.columns)

    if len(peers) > 2:
        name += f" of {len(peers)} of the peers"
    elif peers:
        labels = [f"peer {peer}" if str(peer).isdigit() else peer for peer in peers]
        name += f" of {format_names(labels, conjunction='and')}"

    curve = finite_curve(name, table["rounds"], values, is_accuracy=column.endswith("accuracy"))
    if curve is None:
        return None
    return replace(curve, name=name + _stage_suffix(run.outcome, column, curve))


def learning_curves(run: Measured, table: "pd.DataFrame") -> LearningCurves:
    """Return the curves from which the state of a run follows, given its table from `measures.curves`."""
    curve = partial(_named_curve, run, table)
    optimum = run.summary.get("optimum")
    if optimum is not None:  # a quadratic problem, whose loss is mostly that constant
        excess = finite_curve("excess loss", table["rounds"], (table["test_loss"] - optimum).clip(lower=0))
        return LearningCurves(loss=excess, beats_trivial=not _is_untrained(run, table), gap=_gap_curve(run, table))

    accuracy = curve("test accuracy", "accuracy") or curve("accuracy on own test data", "own_accuracy")
    loss = (
        curve("test loss", "test_loss")
        or curve("loss on own test data", "own_test_loss")
        or curve("validation loss", "validation_loss")
    )

    curves = LearningCurves(accuracy, loss, None, _beats_trivial(run))
    objective = None if curves.usable else curve("training objective", TRAIN_OBJECTIVE)
    if objective is not None and len(objective.values) >= MIN_FLAT_POINTS:  # local batches hide the disagreement
        return replace(curves, training_loss=objective)
    return replace(curves, training_loss=curve("training loss", "train_loss"))


def _gap_curve(run: Measured, table: "pd.DataFrame") -> GapCurve | None:
    """Return the excess loss of a quadratic problem, in which all values within the rounding error are equal."""
    if (
        "excess_loss" not in table
        or (gap := finite_curve("excess loss", table["rounds"], table["excess_loss"])) is None
    ):
        return None
    epsilon = _ROUNDING_EPSILONS * np.finfo(run.recipe.dtype).eps
    floor = epsilon**2 * (abs(run.summary["lowest"]) + gap.values.max())  # of rounded weights near the minimum
    if len(gap.values) < MIN_FLAT_POINTS or floor <= 0:
        return None
    return GapCurve(gap.name, gap.rounds, gap.values.clip(min=floor))


def _find_shrinking_gap(gap: GapCurve, rounds: int) -> Finding | None:
    """Return the finding that a gap, however small it has become, still shrinks by a factor in each round."""
    start = len(gap.values) - 1 - gap.window
    if gap.expected_gain >= _SHRINKING_GAIN and gap.values[-1] < gap.values[start:-1].min():
        factor = (gap.values[-1] / gap.values[start]) ** (1 / (gap.rounds[-1] - gap.rounds[start]))
        change = f"{describe_change(gap, start).removesuffix('.')}, a factor of {factor:.4g} per round."
        return Finding("still improving", f"Still improving after {pluralize(rounds, 'round')}. {change}", None, gap)
    return None


def _is_untrained(run: Measured, table: "pd.DataFrame") -> bool:
    """Return whether all steps together were too short to get halfway to a known optimum, and indeed did not."""
    gaps, curvature = table["suboptimality"].dropna(), run.summary.get("curvature")
    if gaps.empty or curvature is None:
        return False
    decay = read_decay(run.recipe, run.outcome.rounds)
    lr_sum = run.recipe.lr * (decay.mean_factor if decay else 1) * table["steps"].iloc[-1]
    return bool(lr_sum * curvature[1] < _HALVING_LR_SUM and gaps.iloc[-1] > gaps.iloc[0] / 2)


def _scores_of_regulars(run: Measured, column: str) -> "pd.DataFrame | None":
    """Return a score by round and peer, for the peers with most values. Others would add jumps with their test sets."""
    name = _COLUMNS.get(column, column)
    if name not in run.metrics or run.metrics[name].isna().all():
        return None
    by_peer = run.metrics.pivot_table(index="round", columns="peer", values=name)
    counts = by_peer.count()
    regulars = by_peer.loc[:, counts >= _REGULAR_FRACTION * counts.max()].dropna()
    return regulars if 2 * len(regulars) >= counts.max() else None  # loops may log in different rounds


def _stage_suffix(outcome: Outcome, column: str, curve: Curve) -> str:
    """Return the words that explain why a curve does not end at the score of the saved model, or ""."""
    saved = outcome.mean(column.removeprefix("test_"))
    if outcome.model is None or outcome.model.round != outcome.rounds or saved is None:
        return ""
    differs = abs((saved - curve.values[-1]) * curve.gain_per_unit) >= _VISIBLE_GAIN
    return _STAGES.get(outcome.model.kind, "") if differs else ""


def verdict_outcomes(run: Measured, comparison: str) -> list[str | None]:
    """Return each live peer's outcome of `versus_alone` or `versus_trivial`, with None if it has none."""
    if comparison in run.summary:  # a run on the LAN
        return list(run.summary[comparison].values())
    verdicts = [part.summary.get("verdict") or {} for part in getattr(run, "parts", (run,))]
    outcomes = [(verdict.get(comparison) or {}).get("outcome") for verdict in verdicts]
    if comparison == "versus_alone":
        outcomes += [score.outcome or None for score in shared_scores_of(run).final.values()]
    return outcomes


def _beats_trivial(run: Measured) -> bool | None:
    summary, outcome = run.summary, run.outcome
    if is_simulated(run):
        beats = beats_constant(
            outcome.mean("accuracy"), outcome.mean("loss"), summary.get("trivial"), summary.get("trivial_loss")
        )
        aims_elsewhere = bool(run.recipe.class_weight)  # class weights trade both scores for those on rare classes
        return None if aims_elsewhere and not beats else beats
    comparisons = set(verdict_outcomes(run, "versus_trivial"))
    if "better" in comparisons:
        return True
    return False if comparisons <= {"worse", "no clear difference"} else None


def find_run_state(run: Measured, curves: LearningCurves) -> Finding:
    """Return the state of a run's saved model. It is that of the curves, unless the run's end or recipe decides."""
    outcome = run.outcome
    if outcome.end == "diverged":
        return Finding("diverged", f"Diverged: {_first_sentence(outcome.reason)}.")
    state, curve = find_state(curves)
    saved_round = outcome.rounds if outcome.model is None else outcome.model.round
    has_kept_best = run.recipe.stops_early and saved_round < outcome.rounds
    has_peaked = outcome.end == "converged" or (has_kept_best and state in ("overfitting", "diverged"))
    if has_peaked and curves.beats_trivial is False:
        return _describe_state(run, curves, "not learning", None)
    if has_peaked:
        later = pluralize(outcome.rounds - saved_round, "more round")
        text = f"Converged at round {saved_round}. The peers' total validation loss did not improve in {later}."
        return Finding("converged", text, saved_round)
    if curves.loss is not None and _has_reached_floor(run, curves.loss):
        state, curve = "converged", curves.loss
    if state == "converged" and curves.gap and (shrinking := _find_shrinking_gap(curves.gap, outcome.rounds)):
        return shrinking
    finding = _describe_state(run, curves, state, curve)
    if state == "converged" and curve is not None and curve.level > (start := _initial_excess(run)):
        text = f"{finding.text} That is worse than the untrained model, with {format_value(curve, start)}."
        return replace(finding, text=text, is_worse_than_start=True)
    if state == "converged" and has_custom_schedule(run.recipe):
        text = f"Cannot tell. The scores hardly changed after round {finding.converged_round}"
        return Finding("too short to tell", f"{text}, but your learning rate schedule may be the reason.")
    decay = read_decay(run.recipe, outcome.rounds)
    if decay is None or curve is None or state in ("diverged", "overfitting"):
        return finding
    return _correct_for_decay(finding, curves, decay)


def _initial_excess(run: Measured) -> float:
    """Return the excess loss of a quadratic problem before training, or infinity if it is unknown."""
    is_known = run.summary.get("optimum") is not None and run.recipe.model == "point"  # which starts at the origin
    objective = global_objective(run) if is_known else None
    return math.inf if objective is None else float(objective.excess(0 * objective.optimum))


def _has_reached_floor(run: Measured, excess: Curve) -> bool:
    """Return whether the theory shows that only noise and drift remain of a quadratic problem's excess loss.

    Noise at such a floor is correlated over many rounds, so the curve alone would often show a trend. Noise and drift
    only build up, so a curve that has fallen cannot contradict the theory.
    """
    if run.summary.get("optimum") is None or run.recipe.lr_schedule != "constant":
        return False
    if len(excess.values) < MIN_FLAT_POINTS or -excess.rise > max(_VISIBLE_GAIN, _UNDENIABLE_ERRORS * excess.error):
        return False
    factor = predicted_rate(run, Rate("linear", value=0.0, first=1, last=2))  # the same in every round
    if factor is None or factor >= 1:
        return False
    remaining = max(excess.values[0], excess.level) * factor**run.outcome.rounds
    return bool(remaining * abs(excess.gain_per_unit) <= 1)


def _correct_for_decay(finding: Finding, curves: LearningCurves, decay: Decay) -> Finding:
    """Correct a finding for the schedule. A falling rate flattens any curve, so the earlier rounds decide."""
    active = curves.until(decay.active_rounds)
    active_state, curve = find_state(active)
    constant_gain = active.expected_gain if active_state == "still improving" else 0.0
    is_fading = decay.reach < _LOW_REACH
    has_far_to_go = constant_gain >= _HELD_BACK_GAIN or (constant_gain > 0 and active.usable[-1].is_straight)
    is_held_back = is_fading and has_far_to_go and decay.last_factor < 1
    if finding.state == "still improving" and curves.expected_gain * decay.pace >= _VISIBLE_GAIN:
        return replace(finding, is_held_back=is_held_back)
    if curve is not None and constant_gain * decay.reach >= _VISIBLE_GAIN:
        text = f"Still improving until the learning rate decayed. {_describe_curve(active_state, curve)}"
        return Finding("still improving", text, None, curve, is_held_back)
    if curve is not None and is_held_back:
        earlier = _describe_curve(active_state, curve).removeprefix("The ")
        text = f"Hardly learning any more, because the learning rate has decayed. Before that, the {earlier}"
        return Finding("not learning", text, None, curve, is_held_back)
    if is_fading and finding.state == "still improving" and finding.shown_by is not None:
        change = _describe_curve(finding.state, finding.shown_by)
        return Finding("too short to tell", f"Cannot tell, because the learning rate has decayed. {change}")
    if decay.first_step is not None and finding.state in ("converged", "too short to tell"):
        text = f"Too short to tell. The schedule first lowers the learning rate in round {decay.first_step}."
        return Finding("too short to tell", text, None, finding.shown_by, awaits_step=True)
    return finding


def _describe_state(run: Measured, curves: LearningCurves, state: State, curve: Curve | None) -> Finding:
    rounds = pluralize(run.outcome.rounds, "round")
    if state == "not learning" and curves.beats_trivial is False:
        problem = "not clearly better than a constant prediction"
        if run.summary.get("optimum") is not None:
            problem = "still far from the known optimum"
        return Finding(state, f"Not learning. After {rounds}, the model is {problem}.")
    if curve is None:
        return Finding(state, _describe_lack_of_scores(run, curves))
    if state == "converged":
        round = max(curve.settled_round, curves.gap.settled_round if curves.gap else 0)
        later = f"The {curve.name} hardly changed after that."
        if curve.is_noisy:
            later = f"After that, only noise remains. {describe_fluctuation(curve)}"
        return Finding(state, f"Converged at round {round} of {run.outcome.rounds}. {later}", round, curve)
    if state == "not learning":  # the model may also have been good from the start
        level = format_value(curve, curve.level)
        text = f"Not learning anything new. The {curve.name} has been about {level} since round {curve.rounds[0]:.0f}."
        return Finding(state, text, None, curve)
    label = "Getting worse" if state == "diverged" else state.capitalize()
    return Finding(state, f"{label} after {rounds}. {_describe_curve(state, curve)}", None, curve)


def _describe_lack_of_scores(run: Measured, curves: LearningCurves) -> str:
    text = f"Too short to tell after {pluralize(run.outcome.rounds, 'round')}."
    if curves.accuracy or curves.loss or curves.training_loss:
        return text
    if is_loop(run.recipe):
        return "Cannot tell, because the loop logged no loss or test_accuracy. Call peer.log(test_accuracy=…)."
    return f"{text} The run has no scores."


def _describe_curve(state: State, curve: Curve) -> str:
    match state:
        case "still improving":
            earlier = curve.gains[: len(curve.values) - curve.recent_count]
            return describe_change(curve, _latest_below(earlier, curve.gains[-1]))
        case "overfitting":
            return f"{describe_change(curve, int(curve.gains.argmax()))} The training loss fell."
        case "diverged":
            return describe_change(curve, int(curve.gains.argmax()))
        case _:
            return describe_fluctuation(curve)


def _latest_below(gains: Floats, limit: float) -> int:
    """Return the last index with a gain below a limit, so that noise does not reverse the reported change."""
    return max((index for index, gain in enumerate(gains) if gain < limit), default=int(gains.argmin()))


def describe_change(curve: Curve, start: int) -> str:
    """Return a sentence that compares the value at index `start` with the last one."""
    before, after = curve.values[start], curve.values[-1]
    verb = "rose" if after > before else "fell"
    first = f"{format_value(curve, before)} in round {curve.rounds[start]:.0f}"
    return f"The {curve.name} {verb} from {first} to {format_value(curve, after)} in round {curve.rounds[-1]:.0f}."


def describe_fluctuation(curve: Curve) -> str:
    """Return a sentence with the range of a curve's recent values."""
    recent = curve.values[-1 - curve.recent_count :]
    low, high = format_value(curve, recent.min()), format_value(curve, recent.max())
    return f"The {curve.name} moves between {low} and {high}."


def format_value(curve: Curve, value: float) -> str:
    return format_percent(value) if curve.is_accuracy else f"{value:.4g}"


def _first_sentence(text: str) -> str:
    return text.partition(". ")[0].removesuffix(".")
