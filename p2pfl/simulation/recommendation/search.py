"""Searches for the best settings with short trials, first maximizing the score and then reducing the traffic.

Algorithms and learning rates are compared by successive halving on the densest topology, where consensus is best.
Stronger quantization and sparser topologies are then accepted as long as the score barely drops. On sparse topologies,
algorithms that correct for non-IID data are also tried, because they help most there.

Source: Jamieson and Talwalkar, "Non-stochastic best arm identification and hyperparameter optimization", 2016.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from p2pfl.data.examples import Examples
from p2pfl.errors import RecipeError, UsageError
from p2pfl.learning.verdict.difference import effective_size, sample_groups
from p2pfl.printable import pluralize
from p2pfl.simulation.recommendation.timing import MIN_TRIAL_ROUNDS, measure_trial_timing, subsample_problem
from p2pfl.simulation.recommendation.topologies import TopologyCandidate
from p2pfl.simulation.recommendation.trials import NUM_FOLDS, Trial, TrialConfig, apply_trial_config, hold_out_fold
from p2pfl.simulation.setup.problem import Problem

INITIAL_LEARNING_RATES = (0.3, 1.0, 0.1, 0.03)  # initial learning rates, the most promising first
_RANGE_EXTENSIONS = ((min, 1 / 3), (max, 3.0))  # factors that extend the range if the lowest or highest rate wins
_RUNGS = (0.2, 0.5, 1.0)  # fractions of the rounds after which the worst trials are dropped
_REDUCTION_FACTOR = 3  # one in this many trials advances, but at least `_MIN_FINALISTS`
_MIN_FINALISTS = 3
_ALGORITHMS_IF_SHORT_OF_TIME = 2  # number of algorithms that are tried if a full search does not fit
_TARGET_VALIDATION_SAMPLES = 1000  # validation samples to aim for, using several folds if one is too small
_CHEAPER_TRAFFIC_RATIO = 0.75  # traffic ratio below which an algorithm counts as cheaper
_MIN_ROUNDS = 10  # minimum number of rounds to aim for on slow links


@dataclass(frozen=True)
class SearchSpace:
    """The search space and the time limit of a search for settings.

    Attributes:
        topologies: The candidate topologies, in order of increasing traffic.
        algorithms: The candidate algorithms, the most promising first.
        compressors: The candidate compressors, the most promising first.
        learning_rates: The candidate learning rates, the most promising first.
        non_iid_algorithms: Algorithms that correct for non-IID data and therefore need fewer neighbors.
        rounds: A function that returns the number of rounds for a configuration, or 0 if no round fits the budget.
        tolerance: The drop in accuracy, or relative increase of the loss, that is acceptable in exchange for less
            traffic.
        deadline: The deadline, as a `time.monotonic` value.
        stopped: A callback that returns True if the user wants to stop early.
        log: A callback that receives a description of each trial.
    """

    topologies: Sequence[TopologyCandidate]
    algorithms: Sequence[str]
    compressors: Sequence[str]
    learning_rates: Sequence[float]
    non_iid_algorithms: Sequence[str]
    rounds: Callable[[TrialConfig], int]
    tolerance: float
    deadline: float
    stopped: Callable[[], bool]
    log: Callable[[str], None]

    def should_stop(self) -> bool:
        """Return whether the deadline has passed or the user has stopped the search."""
        return time.monotonic() >= self.deadline or self.stopped()


@dataclass
class SearchResult:
    """The current result of a search for settings.

    Attributes:
        choice: The best configuration, or the one favored by theory if no trial could be run.
        best: The trial of the best configuration, if there is one.
        trials: All trials, in the order in which they started.
        needed_s: The estimated duration of a minimal search on this machine, in seconds.
        sample_fraction: The fraction of the samples that the trials trained on.
        num_validation_samples: The total number of validation samples in all folds. A group counts as one.
        complete: Whether the search finished.
    """

    choice: TrialConfig
    best: Trial | None = None
    trials: list[Trial] = field(default_factory=list)
    needed_s: float = 0.0
    sample_fraction: float = 1.0
    num_validation_samples: int = 0
    complete: bool = False


class SettingsSearch:
    """A search for the best topology, algorithm, compressor and learning rate. Call `run` only once."""

    def __init__(self, problem: Problem, space: SearchSpace) -> None:
        """Set up the search for a problem that contains the full data of all peers.

        Raises:
            RecipeError, TopologyError, UsageError: No configuration in the search space is valid.
        """
        self._space = space
        self._problem = problem
        self._folds: list[Problem] = []
        self._round_fraction = 1.0  # fraction of a full run's rounds that a trial has time for
        self._initial_topology = self._densest_affordable_topology()
        self._choices = self._valid_configs()
        self.result = SearchResult(replace(self._choices[0], lr=problem.recipe.lr))

    def run(self) -> SearchResult:
        """Run trials until the search finishes or time runs out, and return the result."""
        if self._plan_budget():
            best = self._successive_halving([self._get_or_create_trial(choice) for choice in self._choices])
            if best is not None:
                best = self._refine_learning_rate(self._reduce_traffic(best))
                self.result.best, self.result.choice = best, best.choice
            self.result.complete = best is not None and not self._space.should_stop()
        return self.result

    def _densest_affordable_topology(self) -> TopologyCandidate:
        """Return the densest topology that still allows enough rounds within the training time budget."""
        template = TrialConfig("", self._space.algorithms[0], self._space.compressors[0], 1.0)
        rounds = [
            self._space.rounds(replace(template, topology=candidate.name)) for candidate in self._space.topologies
        ]
        min_rounds = min(max(rounds), _MIN_ROUNDS)
        if not min_rounds:  # a round may still fit with stronger compression
            return self._space.topologies[0]
        affordable = [
            candidate
            for candidate, max_rounds in zip(self._space.topologies, rounds, strict=True)
            if max_rounds >= min_rounds
        ]
        return affordable[-1]  # the topologies are in order of increasing traffic

    def _valid_configs(self) -> list[TrialConfig]:
        """Return the valid combinations of algorithm and learning rate on the initial topology, best guess first."""
        configs = list[TrialConfig]()
        last_error: UsageError = RecipeError("there are no candidate settings to try")
        for compressor in (*self._space.compressors, "none"):
            for lr in self._space.learning_rates:
                for algorithm in self._space.algorithms:
                    choice = TrialConfig(self._initial_topology.name, algorithm, compressor, lr)
                    error = self._config_error(choice)
                    if error is None:
                        configs.append(choice)
                    else:
                        last_error = error
            if configs:
                return configs
        raise last_error

    def _config_error(self, choice: TrialConfig) -> UsageError | None:
        """Return an error if a configuration is invalid or too slow for a single round, or None otherwise."""
        try:
            apply_trial_config(self._problem, choice)
        except UsageError as error:
            return error
        if self._space.rounds(choice):
            return None
        return RecipeError("the training time budget is too short for a single round. Increase the value of 'seconds'.")

    def _plan_budget(self) -> bool:
        """Fit the search into the time limit, and return whether any trial can be run.

        Times a trial, and then chooses the samples, the validation folds, the algorithms and the rounds of all trials.
        """
        first_fold = hold_out_fold(self._problem, 0)
        if first_fold is None or first_fold.test is None:
            return False
        self._folds = [first_fold]
        self.result.num_validation_samples = _count_units(first_fold.test)

        # Time the most promising configuration. If it is too slow, the trials train on a fraction of the samples.
        choice = self._choices[0]
        rounds = self._space.rounds(choice)
        self._space.log(f"measuring the speed of a trial: {choice}")
        remaining_s = self._space.deadline - time.monotonic()
        timing = measure_trial_timing(first_fold, choice, remaining_s, self._space.should_stop)
        self.result.needed_s = timing.estimate_search_s(min(MIN_TRIAL_ROUNDS, rounds))
        self.result.sample_fraction = timing.sample_fraction
        if not timing.sample_fraction or self._space.should_stop():
            return False
        if timing.sample_fraction < 1:
            self._folds = [subsample_problem(first_fold, timing.sample_fraction)]

        # Each fold costs as much as one search with all rounds.
        remaining_s = self._space.deadline - time.monotonic()
        affordable_searches = remaining_s / timing.estimate_search_s(rounds)
        wanted_folds = math.ceil(_TARGET_VALIDATION_SAMPLES / self.result.num_validation_samples)
        self._add_folds(min(NUM_FOLDS, wanted_folds, int(affordable_searches)))

        # If not even one such search fits, try only the most promising algorithms, and shorten the trials.
        if affordable_searches < 1:
            algorithms = self._space.algorithms[:_ALGORITHMS_IF_SHORT_OF_TIME]
            self._choices = [config for config in self._choices if config.algorithm in algorithms]
        affordable_fraction = affordable_searches / len(self._folds)
        self._round_fraction = min(1.0, max(MIN_TRIAL_ROUNDS / rounds, affordable_fraction))
        return True

    def _add_folds(self, num_folds: int) -> None:
        """Add validation folds after the first, up to `num_folds` in all. Folds without validation data are skipped."""
        for fold in range(1, num_folds):
            fold_problem = hold_out_fold(self._problem, fold)
            if fold_problem is not None and fold_problem.test is not None:
                self._folds.append(fold_problem)
                self.result.num_validation_samples += _count_units(fold_problem.test)

    def _get_or_create_trial(self, choice: TrialConfig) -> Trial:
        """Return the existing trial for a configuration, or create a new one."""
        existing = next((trial for trial in self.result.trials if trial.choice == choice), None)
        if existing is not None:
            return existing
        trial = Trial(choice, self._folds, self._space.rounds(choice))
        self.result.trials.append(trial)
        return trial

    def _train(self, trial: Trial, fraction: float = 1.0) -> bool:
        """Train a trial up to the fraction `fraction` of its rounds, and return whether it got there in time."""
        if self._space.should_stop():
            return False
        rounds = max(1, round(fraction * self._round_fraction * self._space.rounds(trial.choice)))
        self._space.log(f"training for {pluralize(rounds, 'round')}: {trial.choice}")
        done = trial.train(rounds, self._space.should_stop)
        trial.finished = done and fraction == 1.0
        return done

    def _successive_halving(self, trials: list[Trial]) -> Trial | None:
        """Run successive halving on the trials, and return the best trial or None if none produced a score."""
        best = None
        for fraction in _RUNGS:
            done = [trial for trial in trials if self._train(trial, fraction)]
            if fraction == _RUNGS[0]:
                done += self._extend_lr_range(done, fraction)
            done = sorted((trial for trial in done if not trial.diverged), key=lambda trial: -trial.score)
            if not done:
                break
            best, trials = self._prefer_cheaper(done), done[: max(_MIN_FINALISTS, -(-len(done) // _REDUCTION_FACTOR))]
        return best

    def _prefer_cheaper(self, done: list[Trial]) -> Trial:
        """Return the best of the sorted trials, preferring one that is nearly as good with much less traffic."""
        max_bytes = _CHEAPER_TRAFFIC_RATIO * done[0].bytes_per_round
        cheaper = (
            trial
            for trial in done
            if trial.bytes_per_round < max_bytes and self._is_within_tolerance(trial, done[0].score)
        )
        return next(cheaper, done[0])

    def _extend_lr_range(self, done: list[Trial], fraction: float) -> list[Trial]:
        """Try a more extreme learning rate for each algorithm whose best rate is the lowest or highest one tried."""
        new_trials = []
        for algorithm in self._space.algorithms if len(self._space.learning_rates) > 1 else ():
            algorithm_trials = [trial for trial in done if trial.choice.algorithm == algorithm]
            best = max(algorithm_trials, key=lambda trial: trial.score, default=None)
            for extreme, factor in _RANGE_EXTENSIONS:
                if best is not None and best.choice.lr == extreme(self._space.learning_rates):
                    new_trial = self._get_or_create_trial(
                        replace(best.choice, lr=float(f"{best.choice.lr * factor:.1g}"))
                    )
                    new_trials += [new_trial] if self._train(new_trial, fraction) else []
        return new_trials

    def _reduce_traffic(self, best: Trial) -> Trial:
        """Switch to stronger quantization and then to sparser topologies, as long as the score barely drops.

        Quantization comes first because it usually costs less accuracy than fewer neighbors for the same saving.
        """
        names = [candidate.name for candidate in self._space.topologies]
        index = names.index(self._initial_topology.name)
        best_score = best.score
        for compressor in self._space.compressors[1:]:
            trial = self._try_variant(best, compressor=compressor)
            if trial is not None and self._is_within_tolerance(trial, best_score):
                best, best_score = trial, max(best_score, trial.score)
        for name in reversed(names[:index]):
            sparser = self._try_sparser_topology(best, name, best_score)
            if sparser is None:
                break
            best, best_score = sparser, max(best_score, sparser.score)
        for name in names[index + 1 :] if best.choice.topology == self._initial_topology.name else ():
            trial = self._try_variant(best, topology=name)
            if trial is None or self._is_within_tolerance(best, trial.score):
                break
            best, best_score = trial, trial.score
        return best

    def _try_sparser_topology(self, best: Trial, topology: str, score: float) -> Trial | None:
        """Return a trial on `topology` that nearly reaches `score`, or None if there is none.

        The current algorithm is tried first, followed by the algorithms that correct for non-IID data.
        """
        for algorithm in dict.fromkeys((best.choice.algorithm, *self._space.non_iid_algorithms)):
            trial = self._try_variant(best, topology=topology, algorithm=algorithm)
            if trial is not None and self._is_within_tolerance(trial, score):
                return trial
        return None

    def _refine_learning_rate(self, best: Trial) -> Trial:
        """Repeatedly double or halve the learning rate as long as the score improves, and return the best trial."""
        first = best
        for factor in (2.0, 0.5) if len(self._space.learning_rates) > 1 else ():
            while True:
                trial = self._try_variant(best, lr=float(f"{best.choice.lr * factor:.1g}"))
                if trial is None or trial.score <= best.score:
                    break
                best = trial
            if best is not first:
                break
        return best

    def _try_variant(self, best: Trial, **changed: str | float) -> Trial | None:
        """Train a variant of the best trial with some settings changed, or return None if invalid or out of time."""
        choice = replace(best.choice, **changed)  # type: ignore[arg-type]  # each value has its field's type
        if self._config_error(choice) is not None:
            return None
        trial = self._get_or_create_trial(choice)
        return trial if self._train(trial) else None

    def _is_within_tolerance(self, trial: Trial, score: float) -> bool:
        """Return whether a trial's score is at most the allowed tolerance below `score`."""
        return trial.score >= score - self._space.tolerance * (1.0 if score >= 0 else abs(score))


def _count_units(validation: Examples) -> int:
    return round(effective_size(sample_groups(validation, {})))
