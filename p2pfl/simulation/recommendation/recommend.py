"""Implements `recommend`, which selects a topology, algorithm, compressor and learning rate for a dataset."""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import msgspec
import numpy as np
from torch import nn

from p2pfl.averaging.algorithms.named import ALGORITHMS
from p2pfl.averaging.compression.named import make_compressor
from p2pfl.command_lines import command_line, setting_arguments
from p2pfl.data.heterogeneity import Heterogeneity, measure_heterogeneity
from p2pfl.data.lazy_examples import stop_loader_workers
from p2pfl.data.sources.frames import frame_as_file, with_frames_as_files
from p2pfl.errors import RecipeError, UsageError
from p2pfl.graphs.schedule import Schedule
from p2pfl.learning.devices import explain_device_errors
from p2pfl.learning.learner import DatasetLike, Loss
from p2pfl.learning.models.named import Builder
from p2pfl.optimization.named import DEFAULT_LR_BY_OPTIMIZER
from p2pfl.recipe.from_settings import dependent_defaults
from p2pfl.recipe.protocol_rules import build_slice_sizes
from p2pfl.recipe.recipe import NetworkRecipe, Recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.runtime.thread_limits import limit_threads
from p2pfl.setting_references import PYTHON
from p2pfl.simulation.engines import changed_network_settings
from p2pfl.simulation.network.distributions import parse_distribution
from p2pfl.simulation.network.limits import LIMIT_SETTINGS, NetworkLimits
from p2pfl.simulation.network.round_time import RoundTime, RoundWork, predict_round_time
from p2pfl.simulation.recommendation.explanation import (
    describe_heterogeneity,
    explain_recommendation,
    format_rounds,
    format_traffic,
)
from p2pfl.simulation.recommendation.search import INITIAL_LEARNING_RATES, SearchResult, SearchSpace, SettingsSearch
from p2pfl.simulation.recommendation.topologies import TopologyCandidate, select_topologies
from p2pfl.simulation.recommendation.trials import Trial, TrialConfig, apply_trial_config
from p2pfl.simulation.setup.arguments import with_named_data
from p2pfl.simulation.setup.data_split import labels_of
from p2pfl.simulation.setup.problem import OWN, Problem
from p2pfl.simulation.setup.resolve import resolve
from p2pfl.simulation.setup.topology import schedule_of
from p2pfl.simulation.simulate import merge_recipe, with_clients
from p2pfl.simulation.training.batches import steps_per_round
from p2pfl.specs import parse_name, split_names
from p2pfl.types import Setting
from p2pfl.vectors.layout import ModelLayout

if TYPE_CHECKING:
    import pandas as pd

_COMPRESSORS = ("quantize:bits=8", "quantize:bits=4")
_GRADIENT_TRACKING = "gradient-tracking"
_SKEW_THRESHOLD = 0.25  # total variation above which algorithms for non-IID data are tried
_MAX_ROUNDS = 500  # cap on the rounds if only a time budget is specified
_MESSAGES_PER_ROUND = 3  # sequential messages per round: the offer, the request and the model
_RECOMMENDED_SETTINGS = (*TrialConfig.__dataclass_fields__, "rounds")

Measure: TypeAlias = Literal["accuracy", "loss"]


@dataclass(frozen=True)
class Recommendation:
    """The recommended training settings for a dataset, with the expected results and the reasons.

    Attributes:
        recipe: The complete recipe, which can be passed to `simulate`.
        uneven: Statistics on how much the data differs between peers.
        measure: The metric measured on held-out training samples: "accuracy", or "loss" if the data has no classes.
        score: The metric's mean over peers after `tried_rounds` rounds, or None if no trial could be run.
        error: The standard error of the accuracy, or None if there is no accuracy. It is the larger of the estimates
            from the number of held-out samples and from the variation between folds.
        tried_rounds: The number of rounds in the best trial. It equals the recipe's rounds unless time ran short.
        bytes_per_round: The number of bytes that all peers together send per round.
        round_s: The estimated duration of a round in seconds, at the specified bandwidth and latency.
        reasons: An explanation for each recommended setting.
        trials: The trials, sorted by number of rounds and then by score, best first. A diverged trial has no score.
        complete: Whether the search finished within the time limit.
        commands: The commands that run the recommendation. Empty if the data or model was passed as an object.
        round_s_is_upper_bound: Whether `round_s` depends on limits for which the network file has only lower bounds.
    """

    recipe: Recipe
    uneven: Heterogeneity
    measure: Measure
    score: float | None
    error: float | None
    tried_rounds: int
    bytes_per_round: float
    round_s: float
    reasons: tuple[str, ...]
    trials: tuple[Mapping[str, Any], ...]
    complete: bool
    commands: tuple[str, ...]
    round_s_is_upper_bound: bool = False

    @property
    def settings(self) -> dict[str, Setting]:
        """The recommended topology, algorithm, compressor, learning rate and number of rounds."""
        return {name: getattr(self.recipe, name) for name in _RECOMMENDED_SETTINGS}

    @property
    def forecast_lines(self) -> tuple[str, ...]:
        """Lines of text that describe the expected score, traffic and duration of a run."""
        recipe = self.recipe
        sent = self.bytes_per_round
        rounds = format_rounds(recipe.rounds)
        total_s = recipe.rounds * self.round_s
        speed = (
            f"on the network of {recipe.network_file}"
            if recipe.network_file
            else f"at {recipe.step_s} s per training step"
        )
        cost = (
            f"{format_traffic(sent)} sent per round by all peers together ({format_traffic(recipe.rounds * sent)} for "
            f"{rounds})",
            "at most " * self.round_s_is_upper_bound
            + f"{self.round_s:.2g} s per round {speed} ({total_s:.3g} s for {rounds})",
        )
        if self.score is None:
            return cost
        error_text = "" if self.error is None else f" ± {100 * self.error:.1f}"
        score_text = (
            (f"validation loss {self.score:.4g}")
            if self.measure == "loss"
            else (f"validation accuracy {100 * self.score:.1f}{error_text} %")
        )
        method = "measured on held-out training samples that also chose the settings, so slightly optimistic"
        if self.error is not None:
            method += " (± is one standard error)"
        return f"{score_text} after {format_rounds(self.tried_rounds)}, {method}", *cost

    @property
    def heterogeneity_summary(self) -> str:
        """A sentence that describes how much the data differs between peers."""
        return describe_heterogeneity(self.uneven, self.recipe.peers)

    @property
    def summary(self) -> dict[str, Any]:
        """The recommendation as a JSON-serializable dict, as printed by `--json`."""
        fields = {name: getattr(self, name) for name in self.__dataclass_fields__ if name != "recipe"}
        return {"settings": self.settings, **fields, "uneven": asdict(self.uneven)}

    def __str__(self) -> str:
        """Return the recommended settings, the expected results and the reasons as text."""
        chosen = ", ".join(f"{name} {value}" for name, value in self.settings.items())
        return "\n".join([chosen, *self.forecast_lines, *self.reasons])


@dataclass(frozen=True)
class RoundCostModel:
    """A cost model that estimates the duration and traffic of a round.

    Attributes:
        layout: The layout of the model's tensors.
        topologies: The candidate topologies.
        steps: The largest number of gradient steps that any peer takes in a round.
        step_s: The duration of a gradient step in seconds.
        bandwidth: A peer's total upload rate to all neighbors in MB/s, or 0 for unlimited.
        latency: The delay of a message in seconds.
        overlap: Whether peers train while they exchange models.
        predict: If the recipe limits the network, the function that replaces the estimate from `bandwidth`. It takes
            a topology's name, the bytes of a share, and whether it is averaged by slices.
        recipe: The settings that all configurations have in common.
    """

    layout: ModelLayout
    topologies: Sequence[TopologyCandidate]
    steps: int
    step_s: float
    bandwidth: float = 0.0
    latency: float = 0.0
    overlap: bool = False
    predict: Callable[[str, float, bool], RoundTime] | None = None
    recipe: NetworkRecipe = field(default_factory=NetworkRecipe)

    def is_upper_bound(self, choice: TrialConfig) -> bool:
        if self.predict is None:
            return False
        return self.predict(choice.topology, self._share_bytes(choice), self._uses_slices(choice)).is_upper_bound

    def round_s(self, choice: TrialConfig) -> float:
        """Estimate the duration of a round in seconds, from the training time and the busiest peer's uploads."""
        if self.predict is not None:
            return self.predict(choice.topology, self._share_bytes(choice), self._uses_slices(choice)).seconds
        busiest = self._topology(choice).busiest
        sending_s = busiest * self._link_bytes(choice) / 1e6 / self.bandwidth if self.bandwidth else 0.0
        phases = 2 if self._uses_slices(choice) else 1
        training_s = self.steps * self.step_s
        exchange_s = phases * _MESSAGES_PER_ROUND * self.latency + sending_s
        return max(training_s, exchange_s) if self.overlap else training_s + exchange_s

    def bytes_per_round(self, choice: TrialConfig) -> float:
        """Return an upper bound on the number of bytes that all peers together send in a round."""
        return self._topology(choice).shares * self._link_bytes(choice)

    def _topology(self, choice: TrialConfig) -> TopologyCandidate:
        return next(candidate for candidate in self.topologies if candidate.name == choice.topology)

    def _uses_slices(self, choice: TrialConfig) -> bool:
        if not self._topology(choice).slices:
            return False
        return build_slice_sizes(msgspec.structs.replace(self.recipe, **asdict(choice)), self.layout) is not None

    def _link_bytes(self, choice: TrialConfig) -> float:
        share_bytes = self._share_bytes(choice)
        return 2 * share_bytes / self._topology(choice).slices if self._uses_slices(choice) else share_bytes

    def _share_bytes(self, choice: TrialConfig) -> float:
        """Return an upper bound on the number of bytes in a peer's whole share."""
        codec = make_compressor(choice.compressor, self.layout)
        payload_bytes = self.layout.framed_bytes if codec is None else codec.most_bytes
        algorithm = ALGORITHMS.get(parse_name(choice.algorithm))
        relative_traffic = algorithm.relative_traffic if algorithm else 1  # assume one model for a custom algorithm
        return payload_bytes * relative_traffic


@limit_threads()
@PYTHON.entry_point
def recommend(
    recipe: Recipe | Mapping[str, Setting] | str | Path | None = None,
    *,
    model: nn.Module | Builder | str | None = None,
    train: "DatasetLike | str | Path | pd.DataFrame | None" = None,
    test: DatasetLike | None = None,
    clients: Any = None,
    loss: Loss | None = None,
    topologies: Sequence[str] = (),
    seconds: float | None = None,
    bandwidth: float = 0.0,
    latency: float = 0.0,
    limit_s: float = 60.0,
    sacrifice: float = 0.01,
    say: Callable[[str], None] | None = None,
    stopped: Callable[[], bool] | None = None,
    **settings: Setting,
) -> Recommendation:
    """Recommend a topology, algorithm, compressor and learning rate by running short simulations.

    The result applies to both `simulate` and live peers. Trials are scored on held-out training samples, never on the
    test set.

    Args:
        recipe: The base settings, as for `simulate`.
        model: The model, as for `simulate`.
        train: The training data, as for `simulate`.
        test: The test data, as for `simulate`.
        clients: The clients, as for `simulate`.
        loss: The loss function, as for `simulate`.
        topologies: The topologies to choose from. If empty, a standard set is used.
        seconds: The time budget of the actual training, at the specified bandwidth and latency. The recommended run has
            as many rounds as fit, but no more than `rounds` if that is set.
        bandwidth: Each peer's total upload rate to all neighbors in MB/s, or 0 for unlimited.
        latency: The delay of a message in seconds. The recipe's latency and bandwidth apply only to simulations.
            Its `upload_limit`, `download_limit` and `network_file` also apply here.
        limit_s: The time limit of the search in seconds. A round in progress is completed.
        sacrifice: The drop in accuracy that is acceptable in exchange for less traffic. If the data has no classes,
            this is the acceptable relative increase of the loss.
        say: A callback that receives a description of each trial.
        stopped: A callback that returns True to end the search and return the best result so far.
        settings: Recipe settings, such as `data="digits", peers=16`. If `topology`, `algorithm`, `compressor` or
            `lr` is set here or in a mapping passed as `recipe`, it stays fixed.

    Raises:
        RecipeError, DataError, ModelError, TopologyError, UsageError: An argument or setting is invalid.
    """
    deadline = time.monotonic() + limit_s
    _check_positive(seconds=seconds, limit_s=limit_s, allow_zero=False)
    _check_positive(bandwidth=bandwidth, latency=latency, sacrifice=sacrifice, allow_zero=True)

    # Merge the arguments into one recipe. Afterward, `settings` has the settings that the search must not change.
    if isinstance(model, str):
        settings, model = {**settings, "model": model}, None
    if isinstance(recipe, Mapping):
        recipe = with_frames_as_files(recipe)
    settings, samples = with_named_data(with_frames_as_files(settings), frame_as_file(train), test)
    settings, clients = with_clients(recipe, settings, clients)
    requested = merge_recipe(recipe, settings)
    if isinstance(recipe, Mapping):
        settings = {**recipe, **settings}
    if not requested.averages_models:
        raise RecipeError(
            f"algorithm {requested.algorithm} is a baseline, so there are no settings to recommend. Remove the "
            "algorithm setting."
        )
    if requested.peers < 2:
        raise RecipeError("a recommendation requires at least 2 peers")

    # Load the data and the model once. Each trial replaces the placeholder topology, algorithm and compressor.
    base_recipe = msgspec.structs.replace(requested, topology="complete", algorithm="gossip", compressor="none")
    problem = resolve(base_recipe, model=model, train=samples, test=test, clients=clients, loss=loss)

    # Choose the candidates to search.
    is_topology_fixed = "topology" in settings or requested.method.algorithm.topology  # some algorithms require one
    if is_topology_fixed and not topologies:
        topologies = (requested.topology,)
    candidate_topologies = _candidate_topologies(problem, topologies)
    costs = _build_cost_model(problem, candidate_topologies, bandwidth, latency)
    max_rounds = requested.rounds if seconds is None or "rounds" in settings else _MAX_ROUNDS

    def rounds_for(choice: TrialConfig) -> int:
        return max_rounds if seconds is None else min(max_rounds, int(seconds / costs.round_s(choice)))

    skew = measure_heterogeneity(problem.parts, labels_of(problem.data))
    algorithms = _candidate_algorithms(skew)
    non_iid_algorithms: tuple[str, ...] = ()
    if "algorithm" in settings:
        algorithms = (requested.algorithm,)
    elif _GRADIENT_TRACKING in algorithms:
        non_iid_algorithms = ("d2",)
    compressors = (requested.compressor,) if "compressor" in settings else _COMPRESSORS
    if seconds is not None:
        cheapest = [
            TrialConfig(each.name, algorithms[0], compressors[-1], requested.lr) for each in candidate_topologies
        ]
        _check_time_budget(seconds, min(map(costs.round_s, cheapest)))
    space = SearchSpace(
        topologies=candidate_topologies,
        algorithms=algorithms,
        compressors=compressors,
        learning_rates=(requested.lr,) if "lr" in settings else _candidate_learning_rates(requested.optimizer),
        non_iid_algorithms=non_iid_algorithms,
        rounds=rounds_for,
        tolerance=sacrifice,
        deadline=deadline,
        stopped=stopped or (lambda: False),
        log=say or (lambda text: None),
    )

    try:
        with explain_device_errors():
            result = SettingsSearch(problem, space).run()
    finally:
        stop_loader_workers(problem.data.train, problem.data.test)

    recommended = msgspec.structs.replace(apply_trial_config(problem, result.choice), rounds=rounds_for(result.choice))
    commands: tuple[str, ...] = ()
    if loss is None and OWN not in (recommended.data, recommended.model, recommended.clients):
        commands = _suggested_commands(recommended)  # a command line cannot name Python objects
    measure: Measure = "accuracy" if problem.data.task == "classification" else "loss"
    return _build_recommendation(recommended, skew, measure, result, candidate_topologies, costs, commands)


def _check_positive(*, allow_zero: bool, **values: object) -> None:
    """Raise `UsageError` unless every value is None or a finite positive number (or 0, if `allow_zero` is true)."""
    for name, value in values.items():
        if value is None:
            continue
        is_valid = False
        if isinstance(value, int | float) and math.isfinite(value):
            is_valid = value >= 0 if allow_zero else value > 0
        if not is_valid:
            expected = "non-negative" if allow_zero else "positive"
            raise UsageError(f"{name} must be a {expected} finite number, got {value!r}")


def _check_time_budget(seconds: float, min_round_s: float) -> None:
    """Raise `RecipeError` if not even the fastest round fits into the training time budget."""
    if min_round_s > seconds:
        raise RecipeError(
            f"a round takes at least {min_round_s:.2g} s at this bandwidth and latency, but the training time budget "
            f"is only {seconds:g} s. Increase the value of 'seconds'."
        )


def _candidate_topologies(problem: Problem, names: Sequence[str]) -> list[TopologyCandidate]:
    """Return the named topologies, or a standard set if there are no names, built for the problem's peers."""

    def build(name: str) -> Schedule:
        recipe = msgspec.structs.replace(problem.recipe, topology=name)
        return schedule_of(recipe, problem.data, problem.parts, problem.names)

    return select_topologies(build, problem.peers, names)


def _candidate_algorithms(skew: Heterogeneity) -> tuple[str, ...]:
    """Return the algorithms to try, including gradient tracking only if the data may be non-IID.

    Gradient tracking doubles the traffic and does not help on IID data.
    """
    skewed = skew.total_variation is None or skew.total_variation > _SKEW_THRESHOLD
    return ("quasi-global-momentum", "gossip", *((_GRADIENT_TRACKING,) if skewed else ()))


def _candidate_learning_rates(optimizer: str) -> tuple[float, ...]:
    """Return the learning rates to try, scaled from those for plain SGD to the optimizer's default rate."""
    sgd_lr: float = NetworkRecipe().lr
    return tuple(
        float(f"{lr * DEFAULT_LR_BY_OPTIMIZER.get(parse_name(optimizer), sgd_lr) / sgd_lr:.3g}")
        for lr in INITIAL_LEARNING_RATES
    )


def _build_cost_model(
    problem: Problem, topologies: Sequence[TopologyCandidate], bandwidth: float, latency: float
) -> RoundCostModel:
    """Return the model that estimates a round's traffic and duration, assuming the slowest step and the most steps."""
    recipe = problem.recipe
    step_times = parse_distribution(recipe.step_s, "step_s").sample(np.random.default_rng(recipe.seed), recipe.peers)
    steps = max(steps_per_round(recipe, len(part)) for part in problem.parts)
    is_limited = not set(LIMIT_SETTINGS).isdisjoint(changed_network_settings(recipe))
    if is_limited and bandwidth:
        raise UsageError("bandwidth cannot be combined with other limits. Use upload_limit, which means the same here.")
    return RoundCostModel(
        layout=recipe.model_layout(problem.build()),
        topologies=topologies,
        steps=steps,
        step_s=float(np.max(step_times)),
        bandwidth=bandwidth,
        latency=latency,
        overlap=recipe.overlap,
        predict=_make_round_predictor(problem, latency) if is_limited else None,
        recipe=recipe.network,
    )


def _make_round_predictor(problem: Problem, latency: float) -> Callable[[str, float, bool], RoundTime]:
    recipe, limits = problem.recipe, NetworkLimits(problem.recipe, problem.names)
    training_s = [step_s * problem.steps(peer) for peer, step_s in enumerate(limits.step_s)]

    @cache
    def predict(topology: str, share_bytes: float, uses_slices: bool) -> RoundTime:
        named = msgspec.structs.replace(recipe, topology=topology)
        schedule = schedule_of(named, problem.data, problem.parts, problem.names)
        work = RoundWork(training_s, share_bytes, recipe.overlap, uses_slices)
        return predict_round_time(schedule, limits, latency or limits.file.latency_s or 0.0, work)

    return predict


def _build_recommendation(
    recipe: Recipe,
    skew: Heterogeneity,
    measure: Measure,
    result: SearchResult,
    topologies: Sequence[TopologyCandidate],
    costs: RoundCostModel,
    commands: tuple[str, ...],
) -> Recommendation:
    """Combine the result of a search with the estimated costs. If no trial was run, there is no score."""
    best = result.best
    scored_trials = [trial for trial in result.trials if trial.scores]
    scored_trials.sort(key=lambda trial: (-trial.rounds, -trial.score))  # the longest first, then the best
    score = None if best is None else abs(best.score)
    return Recommendation(
        recipe=recipe,
        uneven=skew,
        measure=measure,
        score=score,
        error=None if best is None or measure == "loss" else _standard_error(best, result.num_validation_samples),
        tried_rounds=0 if best is None else best.rounds,
        bytes_per_round=costs.bytes_per_round(result.choice) if best is None else best.bytes_per_round,
        round_s=costs.round_s(result.choice),
        reasons=explain_recommendation(result, topologies, recipe.peers),
        trials=tuple(_trial_row(trial, measure) for trial in scored_trials),
        complete=result.complete,
        commands=commands,
        round_s_is_upper_bound=costs.is_upper_bound(result.choice),
    )


def _standard_error(best: Trial, num_validation_samples: int) -> float:
    fold_scores = best.fold_scores
    fold_error = float(np.std(fold_scores, ddof=1)) / math.sqrt(len(fold_scores)) if len(fold_scores) > 1 else 0.0
    # Two extra samples of each outcome (Agresti and Coull) keep the error above 0 if all samples are correct.
    accuracy = (best.score * num_validation_samples + 2) / (num_validation_samples + 4)
    return max(fold_error, math.sqrt(accuracy * (1 - accuracy) / num_validation_samples))


def _trial_row(trial: Trial, measure: str) -> Mapping[str, Any]:
    results = {"rounds": trial.rounds, measure: None if trial.diverged else abs(trial.score)}
    return {**asdict(trial.choice), **results, "bytes_per_round": trial.bytes_per_round}


def _suggested_commands(recipe: Recipe) -> tuple[str, ...]:
    """Return the shell commands that simulate a recipe and that start its first live peer."""
    commands = []
    defaults = {name: entry.default for name, entry in SETTINGS.items()}
    effective_defaults = {**defaults, **dependent_defaults(msgspec.structs.asdict(recipe))}
    for command in ("simulate", "start"):
        peers = str(recipe.peers)
        stated = ("lr", "model", "topology", "rounds") if command == "start" else ("lr",)  # peers have other defaults
        words = ["--data", recipe.data]
        words += ["--peers", peers] if command == "simulate" else ["--part", f"1/{peers}", "--min-peers", peers]
        for name, entry in SETTINGS.items():
            value = getattr(recipe, name)
            is_default = value == effective_defaults[name] and name not in stated
            is_redundant = is_default or name in ("peers", "min_peers", "data")
            if is_redundant or command not in entry.about.commands:
                continue
            if entry.about.listed:
                value = split_names(str(value))
            words += setting_arguments({name: f"{value:g}" if isinstance(value, float) else value})
        commands.append(command_line(command, *words))
    return tuple(commands)
