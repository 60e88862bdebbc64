"""Finds what limits the result of a run, and which change of its settings tests that.

Each rule returns its candidates only if the data show its cause. `tests/benchmarks/diagnosis.py` runs the changes.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from math import sqrt
from typing import Literal, TypeAlias

import msgspec
import numpy as np

from p2pfl.analysis import measures
from p2pfl.analysis.diagnosis.schedule import read_decay
from p2pfl.analysis.diagnosis.state import Finding, describe_fluctuation, format_value, is_loop
from p2pfl.analysis.loading.interface import Measured, is_simulated, members, peers_of, schedule_of
from p2pfl.errors import UsageError
from p2pfl.events import Listening, ShareReceived
from p2pfl.graphs.connectivity import disconnection_warning
from p2pfl.graphs.topology import Topology
from p2pfl.optimization.named import make_optimizer, optimizer_default_lr
from p2pfl.optimization.trend import HORIZON, Curve, LearningCurves
from p2pfl.printable import format_names
from p2pfl.protocol.rounds.tally import describe_shortfall
from p2pfl.recipe.from_settings import build_recorded_recipe
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.specs import is_function_reference, parse_name, plugins
from p2pfl.types import Setting

Cause: TypeAlias = Literal[
    "rounds",
    "disagreement",
    "learning rate",
    "overfitting",
    "participation",
    "network time",
    "attackers",
    "privacy noise",
]
Promise: TypeAlias = Literal["score", "participation", "time"]

_MIN_AVERAGE_GAIN = 2.0  # in tolerances, by which the average of all models must beat them
_MIN_LABEL_SKEW = 0.4  # total variation distance
_MIN_LOSS_RATIO = 3.0  # of the test loss to the training loss, for peers that fit only their own classes
_MIN_DRIFT_STEPS = 5
_STEP_FACTOR = 5
_MIN_NOISE = 1.5  # in tolerances
_MIN_TRANSFER_FRACTION = 0.5  # of a run's time
_MIN_TRANSFER_S = 5.0  # in a whole live run
_MAX_LIVE_LATENCY_S = 0.1
_MAX_COMPLETE_PEERS = 256  # a larger complete graph is too expensive for a test
_SPARSE_COMPRESSORS = ("top-k", "random-k")  # on any graph, gossip with these does not average the omitted weights
_SLOW_LOSS_FRACTION = 0.75  # of the first loss, which a slow run has not yet reached
_STEADY_FRACTION = 0.9  # of the rounds, in which small steps lower the loss
_PATIENCE = 10
_MIN_MEDIAN_NEIGHBORS = 3
_LATE_DECAY = 0.7  # with a higher mean factor, a schedule has hardly acted yet


@dataclass(frozen=True)
class Limit:
    """What limits the result of a run, and a change that tests it.

    Attributes:
        cause: The kind of limit.
        evidence: The sentences that name the limit and give the measurements that show it.
        expectation: The sentence that says what to change, and what should then happen.
        settings: The settings to change. It is empty if the run only needs to be resumed, or if no setting helps.
        promise: What the change should improve: the model's `score`, the `participation` of a site, or the `time`.
        command: The command that runs the test, or None if no command can repeat the run.
    """

    cause: Cause
    evidence: str
    expectation: str
    settings: Mapping[str, Setting] = field(default_factory=dict)
    promise: Promise = "score"
    command: str | None = None


@dataclass(frozen=True)
class _Evidence:
    """A run with what has been found out about it."""

    run: Measured
    curves: LearningCurves
    finding: Finding

    @property
    def recipe(self) -> Recipe:
        return self.run.recipe

    @property
    def score_curve(self) -> Curve | None:
        """The curve of the score that a change should improve."""
        return self.curves.accuracy or self.curves.loss or self.curves.training_loss

    def expect(self, change: str, curve: Curve | None = None) -> str:
        """Return the sentence that a change should improve a curve's score."""
        curve = curve or self.score_curve
        if curve is None:
            return f"{change}, the loss should stay finite."
        return f"{change}, the {curve.name} should {'rise' if curve.is_accuracy else 'fall'}."

    def allows(self, settings: Mapping[str, Setting]) -> bool:
        """Return whether changed settings are compatible with the run's other settings."""
        try:
            build_recorded_recipe({**msgspec.structs.asdict(self.recipe), **settings})
        except UsageError:
            return False
        return True


def find_limit(run: Measured, curves: LearningCurves, finding: Finding) -> Limit | None:
    """Return the most important limit of a run, without its command, or None if the data do not show one."""
    evidence = _Evidence(run, curves, finding)
    is_disturbed = run.recipe.attack or run.recipe.privacy is not None
    rules = _RULES_IF_DISTURBED if is_disturbed else _RULES
    candidates = (limit for rule in rules for limit in rule(evidence))
    return next((limit for limit in candidates if evidence.allows(limit.settings)), None)


def _usual_lr(recipe: Recipe) -> float | None:
    """Return the learning rate that suits most models with a built-in optimizer, or None for the user's own."""
    if is_loop(recipe) or plugins.split_function_spec(recipe.optimizer) or is_function_reference(recipe.optimizer):
        return None
    if default := optimizer_default_lr(recipe.optimizer):
        return 3 * default  # the default is meant for large models
    gain = make_optimizer(recipe.optimizer).gradient_gain or 1.0
    return float(SETTINGS["lr"].default) / sqrt(gain)


def _change_lr(evidence: _Evidence, text: str, lr: float) -> Limit:
    lr = float(f"{lr:.1g}")
    if is_loop(evidence.recipe):
        return Limit("learning rate", text, evidence.expect("With a tenth of your optimizer's learning rate"))
    change = f"With {lr:g} instead of {evidence.recipe.lr:g}"
    curve = None if evidence.finding.state != "diverged" else evidence.finding.shown_by
    if evidence.run.outcome.end == "diverged":
        return Limit("learning rate", text, f"{change}, the loss should stay finite.", {"lr": lr})
    return Limit("learning rate", text, evidence.expect(change, curve), {"lr": lr})


def _unstable_steps(evidence: _Evidence) -> Iterator[Limit]:
    recipe, usual = evidence.recipe, _usual_lr(evidence.recipe)
    lower = min(recipe.lr / 10, usual or recipe.lr)
    if evidence.finding.state == "diverged":
        is_high = usual is not None and recipe.lr > usual
        is_plain = recipe.compressor == "none" and recipe.algorithm in ("gossip", "fedavg", "alone", "pooled")
        shows_in_training = evidence.finding.shown_by in (None, evidence.curves.training_loss)
        if is_high or (is_plain and shows_in_training):
            yield _change_lr(evidence, "The learning rate is too high: training made the loss grow.", lower)
    elif evidence.finding.is_worse_than_start:
        text = "The learning rate is too high: noise and drift, which grow with it, outweigh the progress."
        yield _change_lr(evidence, text, lower)
    elif evidence.curves.beats_trivial is False and usual is not None and recipe.lr >= 5 * usual:
        text = f"The learning rate is too high: it is {recipe.lr / usual:.0f} times the usual one for this optimizer."
        if (loss := evidence.curves.training_loss) and loss.values.max() > 10 * loss.level > 0:
            text = f"The learning rate is too high: the training loss shot up to {loss.values.max():.3g}."
        yield _change_lr(evidence, text, lower)


def _tiny_steps(evidence: _Evidence) -> Iterator[Limit]:
    loss = evidence.curves.loss
    usual = _usual_lr(evidence.recipe)
    lr = evidence.recipe.lr
    if evidence.finding.state not in ("not learning", "still improving", "too short to tell"):
        return
    if loss is None or len(loss.values) < 3 or usual is None or lr > usual / 2:
        return
    is_slow = loss.values[-1] > _SLOW_LOSS_FRACTION * loss.values[0]
    falls_steadily = np.mean(np.diff(loss.values) <= 0) >= _STEADY_FRACTION
    if is_slow and falls_steadily and (loss.is_straight or lr <= usual / 10):
        first, last = format_value(loss, loss.values[0]), format_value(loss, loss.values[-1])
        progress = f"stays at {last}" if first == last else f"fell steadily, but only from {first} to {last}"
        text = f"The learning rate is too low: the {loss.name} {progress}."
        yield _change_lr(evidence, text, max(3 * lr, usual))


def _noisy_steps(evidence: _Evidence) -> Iterator[Limit]:
    curve, recipe = evidence.score_curve, evidence.recipe
    if curve is None or curve is evidence.curves.training_loss or len(curve.values) < 10:
        return
    is_full_round = recipe.participation == 1 and not recipe.loss_rate and not recipe.stops_early
    if (
        max(curve.noise, curve.error) >= _MIN_NOISE
        and not curve.is_rising
        and recipe.lr_schedule == "constant"
        and is_full_round
    ):
        is_known = describe_fluctuation(curve) in evidence.finding.text
        text = "The learning rate is too high for the model to settle."
        text += "" if is_known else f" {describe_fluctuation(curve)}"
        if not is_loop(recipe):
            expectation = evidence.expect("With a learning rate that decays")
            yield Limit("learning rate", text, expectation, {"lr_schedule": "cosine"})


def _decayed_steps(evidence: _Evidence) -> Iterator[Limit]:
    recipe, rounds = evidence.recipe, evidence.run.outcome.rounds
    if not evidence.finding.is_held_back or (decay := read_decay(recipe, rounds)) is None:
        return
    if evidence.finding.state == "still improving" and recipe.lr > (_usual_lr(recipe) or 0):
        return  # the progress may be due to the decay of a high rate
    text = (
        f"The schedule has lowered the learning rate from {recipe.lr:g} to "
        f"{recipe.lr * decay.last_factor:.2g} while the model was still improving."
    )
    change = "With a constant rate"
    settings: dict[str, Setting] = {"lr_schedule": "constant"}
    if decay.mean_factor > _LATE_DECAY and not recipe.duration_s:
        settings["rounds"] = HORIZON * rounds
        change += f" and {HORIZON * rounds} rounds"
    yield Limit("learning rate", text, evidence.expect(change, evidence.finding.shown_by), settings)


def _attackers(evidence: _Evidence) -> Iterator[Limit]:
    """Yield a robust rule if nothing resists an attack, unless the run improves steadily despite it."""
    recipe, curve = evidence.recipe, evidence.finding.shown_by
    is_unharmed = evidence.finding.state == "still improving" and curve is not None and not curve.is_noisy
    if not recipe.attack or recipe.robust != "mean" or is_unharmed:
        return
    text = f"Byzantine peers perform the attack {recipe.attack}, and the others average without a defense."
    schedule = schedule_of(evidence.run)
    has_few_neighbors = schedule is None or schedule.at(0).degrees.min() < _MIN_MEDIAN_NEIGHBORS
    rule = "balance" if has_few_neighbors else "geometric-median"
    yield Limit("attackers", text, evidence.expect("With a robust aggregation rule"), {"robust": rule})


def _privacy_noise(evidence: _Evidence) -> Iterator[Limit]:
    """Yield a lower rate if a private run gets worse. Less noise would help too, but would weaken the privacy."""
    if evidence.recipe.privacy is not None and evidence.finding.state == "diverged":
        text = "The privacy noise outweighs the gradients. It grows with the learning rate."
        yield replace(_change_lr(evidence, text, evidence.recipe.lr / 3), cause="privacy noise")


def _disconnection(evidence: _Evidence) -> Iterator[Limit]:
    if not _is_disconnected(evidence.run):
        return
    text = "The topology is disconnected: some peers never receive the others' models."
    yield from _connect_all(evidence, text)
    yield Limit("disagreement", text, evidence.expect("With edges between the groups"))


def _is_disconnected(run: Measured) -> bool:
    """Return whether the graphs of a run leave separate groups. If they are unknown, the recorded transfers decide."""
    if (schedule := schedule_of(run)) is not None:
        return bool(disconnection_warning(schedule, schedule.period or run.outcome.rounds))
    recipe = run.recipe
    if not (is_simulated(run) and recipe.averages_models) or recipe.participation < 1 or recipe.churn:
        return False
    nodes = {name: node for node, name in enumerate(members(run))}
    arcs = {(nodes[sender], nodes[receiver]) for sender, receiver in run.edges[["from", "to"]].to_numpy()}
    return bool(arcs) and not Topology("transfers", len(nodes), arcs, directed=True).connected


def _shortfall(evidence: _Evidence) -> Iterator[Limit]:
    participants = evidence.run.outcome.participants
    short = [participant for participant in participants if participant.shortfall]
    if not short:
        return
    clauses = [describe_shortfall(member.name, msgspec.structs.asdict(member)) for member in short]
    text = f"{format_names(clauses, 2)}."
    whose = "its part" if len(short) == 1 else "their parts"
    if all(participant.shortfall == "absent" for participant in short):
        expectation = f"If the run waits for all sites, and all keep running, {whose} should grow."
        yield Limit("participation", text, expectation, {"min_peers": len(participants)}, "participation")
    elif evidence.recipe.wait_for_all:
        yield Limit("participation", text, "Check the connection there with p2pfl doctor.", {}, "participation")
    elif is_loop(evidence.recipe):
        expectation = f"With a higher min_deadline_s and max_wait_s at every site, {whose} should grow."
        yield Limit("participation", text, expectation, {}, "participation")
    else:
        expectation = f"If every round waits for slow machines and links, {whose} should grow."
        yield Limit("participation", text, expectation, {"wait_for_all": True}, "participation")


def _disagreement(evidence: _Evidence) -> Iterator[Limit]:
    """Yield limits if the average of all models is clearly better than the models themselves."""
    outcome = evidence.run.outcome
    recipe = evidence.recipe
    curve = evidence.score_curve
    average = outcome.other_model("average")
    name = "accuracy" if curve and curve.is_accuracy else "loss"
    if curve is None or not curve.name.startswith(("test ", "excess ")) or average is None:
        return
    if name not in average.scores or name not in outcome.scores or outcome.model is None or outcome.model.kind != "own":
        return
    if recipe.share or recipe.buffers == "local" or not recipe.averages_models:  # the models are meant to differ
        return
    optimum = evidence.run.summary.get("optimum") or 0.0
    own, averaged = outcome.scores[name].mean - optimum, max(average.scores[name].mean - optimum, 0.0)
    gain = (averaged - own) * curve.gain_per_unit
    if gain < _MIN_AVERAGE_GAIN or (curve in evidence.curves.usable and gain < curve.rise / 2):
        return
    unit = "" if curve.is_accuracy else f"{curve.name} "
    text = (
        f"The peers disagree. Their models reach {unit}{format_value(curve, own)}, but the average of those models "
        f"reaches {format_value(curve, averaged)}."
    )
    if recipe.algorithm == "gossip" and parse_name(recipe.compressor) in _SPARSE_COMPRESSORS:
        yield Limit("disagreement", text, evidence.expect("If they send all their weights"), {"compressor": "none"})
    yield from _connect_all(evidence, text)
    yield Limit("disagreement", text, evidence.expect("If they end with that average"), {"common_model": True})


def _connect_all(evidence: _Evidence, text: str) -> Iterator[Limit]:
    recipe, peers = evidence.recipe, peers_of(evidence.run)
    is_complete = recipe.topology == "complete" or (recipe.topology == "ring" and peers <= 3)
    averages_all = recipe.participation == 1 and recipe.algorithm not in ("pairwise", "relay", "moshpit")
    if not is_complete and averages_all and 2 < peers <= _MAX_COMPLETE_PEERS:
        settings: dict[str, Setting] = {"topology": "complete"}
        if recipe.mixing != "auto":
            settings["mixing"] = "auto"
        yield Limit("disagreement", text, evidence.expect("With every peer connected to every other"), settings)


def _local_drift(evidence: _Evidence) -> Iterator[Limit]:
    """Yield a limit if peers with different classes fit their own in each round, and averaging undoes much of it."""
    run = evidence.run
    recipe = evidence.recipe
    curves = evidence.curves
    if curves.loss is None or curves.training_loss is None or curves.accuracy is None or is_loop(recipe):
        return
    if evidence.finding.state != "still improving" or not recipe.averages_models or not recipe.rounds:
        return
    steps = round(float(run.metrics["steps"].mean()))
    if steps < _MIN_DRIFT_STEPS or curves.loss.level < _MIN_LOSS_RATIO * curves.training_loss.level:
        return
    skew = measures.label_heterogeneity(run)
    if skew is None or (skew.total_variation or 0) < _MIN_LABEL_SKEW or curves.loss.decline > 0.5:
        return
    text = (
        f"The peers drift apart in their {steps} local steps. Each fits its own classes (training loss "
        f"{curves.training_loss.level:.2g}), but the test loss is {curves.loss.level:.2g}."
    )
    settings: dict[str, Setting] = {"steps": max(1, steps // _STEP_FACTOR)}
    change = "With more frequent averaging"
    if not recipe.duration_s:
        settings["rounds"] = round(recipe.rounds * steps / int(settings["steps"]))
        change = "With as many steps in total, but more frequent averaging"
    yield Limit("disagreement", text, evidence.expect(change, curves.loss), settings)


def _network_time(evidence: _Evidence) -> Iterator[Limit]:
    run, recipe = evidence.run, evidence.recipe
    rows = run.metrics
    if rows.empty or not rows["wait_s"].sum() > 0:
        return
    total_s = float(rows[["train_s", "wait_s", "mix_s"]].sum().sum())
    if not is_simulated(run):
        total_s = max(total_s, float(rows["wall_time_s"].sum()))
    if rows["wait_s"].sum() < _MIN_TRANSFER_FRACTION * total_s:
        return
    transfer_s = _seconds_in_transfers(run, latency_s=0.0)
    is_worthwhile = is_simulated(run) or transfer_s >= _MIN_TRANSFER_S * rows["peer"].nunique()
    if transfer_s < _MIN_TRANSFER_FRACTION * total_s or not is_worthwhile:
        return
    text = f"Time on the network: the peers spent {100 * transfer_s / total_s:.0f} % of it waiting for model transfers."
    if recipe.duration_s:  # such a run cannot take less time
        yield Limit("network time", text, "With a compressor or more steps per round, the peers should train longer.")
        return
    is_limited_by_size = _seconds_in_transfers(run, _latency_s(run)) >= transfer_s / 2
    if is_limited_by_size and recipe.compressor == "none":
        expectation = "With models of a quarter of the size, the run should take less time."
        yield Limit("network time", text, expectation, {"compressor": "quantize:bits=8"}, "time")
    if recipe.rounds >= 2 * _STEP_FACTOR and not is_loop(recipe) and recipe.privacy is None and is_limited_by_size:
        key = "steps" if recipe.steps else "epochs"
        settings = {key: 2 * getattr(recipe, key), "rounds": recipe.rounds // 2}
        expectation = "With as many steps in half as many rounds, the run should take less time."
        yield Limit("network time", text, expectation, settings, "time")


def _latency_s(run: Measured) -> float:
    """Return the one-way latency of a simulation, or a high estimate if it is not known."""
    if not is_simulated(run):
        return _MAX_LIVE_LATENCY_S
    try:
        return float(run.recipe.latency)
    except ValueError:  # a distribution or a file
        return _MAX_LIVE_LATENCY_S


def _seconds_in_transfers(run: Measured, latency_s: float) -> float:
    """Return the waiting time of all peers that downloads explain beyond a round trip, unlike a slow neighbor."""
    events = getattr(run, "events", ())
    names = {event.peer: event.name for event in events if isinstance(event, Listening)}
    longest: dict[tuple[str, int], float] = defaultdict(float)
    for event in events:
        if isinstance(event, ShareReceived):
            key = names.get(event.peer, ""), event.round
            longest[key] = max(longest[key], event.seconds - 2 * latency_s)
    rows = run.metrics.dropna(subset="wait_s")
    waits = zip(rows["peer"], rows["round"], rows["wait_s"], strict=True)
    return float(sum(min(wait_s, longest[str(peer), round]) for peer, round, wait_s in waits))


def _overfitting(evidence: _Evidence) -> Iterator[Limit]:
    curve = evidence.finding.shown_by
    if evidence.finding.state != "overfitting" or curve is None or curve.decline < 2 or evidence.recipe.stops_early:
        return
    text = "The saved model is from the last round, not from the best."
    if is_loop(evidence.recipe):
        yield Limit("overfitting", text, evidence.expect("If your loop keeps its best epoch", curve))
        return
    expectation = evidence.expect("With the best round on validation data", curve)
    yield Limit("overfitting", text, expectation, {"stop_after": _PATIENCE})


def _too_few_rounds(evidence: _Evidence) -> Iterator[Limit]:
    outcome, finding = evidence.run.outcome, evidence.finding
    can_improve = finding.state == "still improving" or finding.awaits_step
    if not can_improve or finding.shown_by is None or outcome.end == "failed":
        return
    curve = finding.shown_by
    if is_loop(evidence.recipe):
        yield Limit("rounds", "Too few rounds.", evidence.expect(f"If your loop runs {HORIZON} times as long", curve))
    elif outcome.end in ("stopped", "unfinished") and outcome.rounds < (outcome.planned_rounds or float("inf")):
        yield Limit("rounds", "Too few rounds.", evidence.expect("If the run is resumed", curve))
    elif outcome.end == "completed" and evidence.recipe.duration_s:
        duration_s = HORIZON * evidence.recipe.duration_s
        expectation = evidence.expect(f"With {duration_s:g} s of simulated time", curve)
        yield Limit("rounds", "Too few rounds.", expectation, {"duration_s": duration_s})
    elif outcome.end == "completed":
        rounds = HORIZON * outcome.rounds
        yield Limit("rounds", "Too few rounds.", evidence.expect(f"With {rounds} rounds", curve), {"rounds": rounds})


# In order of importance: a cause comes before the limits that it would explain.
_RULES = (
    _unstable_steps,
    _shortfall,
    _disconnection,
    _tiny_steps,
    _decayed_steps,
    _disagreement,
    _network_time,
    _overfitting,
    _noisy_steps,
    _local_drift,
    _too_few_rounds,
)
# Attackers and privacy noise confound the evidence of the other rules.
_RULES_IF_DISTURBED = (_shortfall, _disconnection, _tiny_steps, _attackers, _privacy_noise, _network_time)
