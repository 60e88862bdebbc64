"""Runs a trial, which trains a simulated network for a few rounds and scores it on held-out training samples."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace

import msgspec
import numpy as np
import torch

from p2pfl.averaging.compatibility import topology_incompatibility
from p2pfl.data.partition import Indices
from p2pfl.errors import FastPathMismatch, RecipeError, TrainingError
from p2pfl.recipe.from_settings import build_run_recipe, recipe_to_settings
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.seeds import derive_seed
from p2pfl.simulation.engines import changed_network_settings, select_engine
from p2pfl.simulation.network.limits import LIMIT_SETTINGS
from p2pfl.simulation.setup.engine_interface import InitialState, RoundReport, StateTensors
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.topology import schedule_of

NUM_FOLDS = 5  # each fold holds out a fifth of the samples
_MAX_VALIDATION_SAMPLES = 2000  # maximum number of validation samples per fold


@dataclass(frozen=True)
class TrialConfig:
    """A combination of topology, algorithm, compressor and learning rate to try or recommend."""

    topology: str
    algorithm: str
    compressor: str
    lr: float

    def __str__(self) -> str:
        """Return the configuration as it is shown in progress messages."""
        compressor = "" if self.compressor == "none" else f", {self.compressor}"
        return f"{self.topology}, {self.algorithm}{compressor}, lr {self.lr:g}"


def hold_out_fold(problem: Problem, fold: int) -> Problem | None:
    """Return a copy of the problem whose test set is one fifth of each peer's training samples.

    If the original test set comes from data owners that are absent from the training set, a fifth of the owners is held
    out instead. The same applies to the groups of a table. Returns None if the peers have too few samples.

    Args:
        fold: The zero-based index of the fifth to hold out.
    """
    held_out = []
    owners = _owners_if_disjoint_from_test(problem)
    for peer, part in enumerate(problem.parts):
        indices = np.unique(part)
        if owners is not None:
            held_out.append(
                indices[np.isin(owners[indices], _shuffle_for_folds(problem, np.unique(owners))[fold::NUM_FOLDS])]
            )
        elif len(indices) >= NUM_FOLDS:
            held_out.append(_shuffle_for_folds(problem, indices, peer)[fold::NUM_FOLDS])
    validation_indices = np.unique(np.concatenate(held_out)) if held_out else np.empty(0, dtype=np.int64)
    if not len(validation_indices):
        return None
    parts = tuple(_remove_held_out(part, validation_indices) for part in problem.parts)
    if len(validation_indices) > _MAX_VALIDATION_SAMPLES:
        rng = np.random.default_rng(derive_seed(problem.recipe.seed_for("data"), "judged on"))
        validation_indices = np.sort(rng.choice(validation_indices, _MAX_VALIDATION_SAMPLES, replace=False))
    return replace(problem, parts=parts, test=problem.data.train.subset(torch.from_numpy(validation_indices)))


def _owners_if_disjoint_from_test(problem: Problem) -> Indices | None:
    """Return the group or owner of each training sample if the test set comes from different ones, or else None."""
    rows = problem.data.train.rows
    if rows is not None and rows.groups is not None and len(np.unique(rows.groups)) > 1:
        return rows.groups
    train, test = problem.data.train.held_by, problem.data.test.held_by
    if train is None or test is None or not len(test) or torch.isin(test, train).any():
        return None
    owners: Indices = train.numpy()
    return owners if len(np.unique(owners)) > 1 else None


def _shuffle_for_folds(problem: Problem, items: Indices, *purpose: int) -> Indices:
    """Shuffle items deterministically before they are assigned to folds."""
    key = derive_seed(problem.recipe.seed_for("data"), "held back", *purpose)
    return np.random.default_rng(key).permutation(items)


def _remove_held_out(part: Indices, held_out: Indices) -> Indices:
    """Remove the held-out indices from a peer's partition, keeping one sample if none would remain."""
    remaining = part[~np.isin(part, held_out)]
    return remaining if len(remaining) else part[:1]


class Trial:
    """A resumable training run of one candidate configuration.

    Attributes:
        scores: The score by number of completed rounds. The score is the peers' mean accuracy, their negated mean loss
            if the data has no classes, or −inf if training diverged.
        fold_scores: The latest score of each fold.
        bytes_per_round: The mean number of bytes that all peers together sent per round.
        finished: Whether the trial has completed all the rounds allotted to it.
    """

    def __init__(self, choice: TrialConfig, problems: Sequence[Problem], rounds: int) -> None:
        """Create the trial without training it.

        Args:
            problems: One problem per validation fold. The score is the mean over the folds.
            rounds: The number of rounds in a full run with this configuration. The trial may stop earlier.
        """
        self.choice = choice
        self.scores: dict[int, float] = {}
        self.fold_scores: tuple[float, ...] = ()
        self.bytes_per_round = 0.0
        self.finished = False
        self._problems = [_configure_problem(problem, choice, rounds) for problem in problems]
        self._states: list[tuple[int, torch.Tensor | None, StateTensors]] = [(0, None, {})] * len(problems)
        self._bytes_sent = self._counted_rounds = 0  # total bytes sent, and the number of rounds they cover

    @property
    def rounds(self) -> int:
        """The number of completed rounds."""
        return max(self.scores, default=0)

    @property
    def score(self) -> float:
        """The score after the latest round, or −inf before the first round."""
        return self.scores[self.rounds] if self.scores else -np.inf

    @property
    def diverged(self) -> bool:
        """Whether training diverged, which is indicated by a non-finite score."""
        return bool(self.scores) and not np.isfinite(self.score)

    def train(self, until: int, stopped: Callable[[], bool]) -> bool:
        """Train until `until` rounds are complete, and return False if `stopped` interrupted the training."""
        if self.diverged or self.rounds >= until:
            return True
        fold_scores = []
        for fold, problem in enumerate(self._problems):
            recorder = _TrialRecorder(self._states[fold][0], until, stopped)
            try:
                self._resume_fold(fold, problem, recorder)
            except FastPathMismatch as mismatch:
                logging.getLogger("p2pfl").warning("a trial was restarted, because %s", mismatch)
                self._problems[fold] = replace(problem, fast_path_mismatch=str(mismatch))
                self._states = [(0, None, {}) for _ in self._problems]
                return self.train(until, stopped)
            except TrainingError:
                self.scores[until] = -np.inf
                return True
            if recorder.completed_rounds < until:
                return False
            self._bytes_sent, self._counted_rounds = (
                self._bytes_sent + recorder.bytes_sent,
                self._counted_rounds + recorder.rounds,
            )
            fold_scores.append(recorder.score)
        self.scores[until] = float(np.mean(fold_scores)) if np.isfinite(fold_scores).all() else -np.inf
        self.fold_scores = tuple(fold_scores)
        self.bytes_per_round = self._bytes_sent / self._counted_rounds
        return True

    def _resume_fold(self, fold: int, problem: Problem, recorder: "_TrialRecorder") -> None:
        completed_rounds, vectors, memory = self._states[fold]
        engine, name, _ = select_engine(problem)
        if name != "matrix":  # other engines restart, because their peers may stop in different rounds
            problem = replace(problem, recipe=msgspec.structs.replace(problem.recipe, rounds=recorder.until))
            recorder.runs_to_end = True
            engine.run(problem, recorder, InitialState(0))
            return
        ending = engine.run(
            problem, recorder, InitialState(completed_rounds, vectors, memory, stop_round=recorder.until)
        )
        self._states[fold] = ending.round, ending.vectors, ending.memory


def apply_trial_config(problem: Problem, choice: TrialConfig) -> Recipe:
    """Return the problem's recipe with a candidate's topology, algorithm, compressor and learning rate.

    Raises:
        RecipeError, TopologyError, UsageError: The candidate is incompatible with the recipe.
    """
    configured = build_run_recipe({**recipe_to_settings(problem.recipe), **asdict(choice)})
    error = topology_incompatibility(
        configured.method, schedule_of(configured, problem.data, problem.parts, problem.names)
    )
    if error:
        raise RecipeError(error)
    return configured


def _configure_problem(problem: Problem, choice: TrialConfig, rounds: int) -> Problem:
    # All engines compute the same result, so use the fastest. A trial is always evaluated in the round where it pauses.
    overrides = {"engine": "auto", "rounds": rounds, "evaluate_every": rounds}
    if not set(LIMIT_SETTINGS).isdisjoint(changed_network_settings(problem.recipe)):  # they only set the time per round
        overrides |= {key: SETTINGS[key].default for key in (*LIMIT_SETTINGS, "step_s")}
    recipe = msgspec.structs.replace(apply_trial_config(problem, choice), **overrides)
    return replace(problem, recipe=recipe, schedule=schedule_of(recipe, problem.data, problem.parts, problem.names))


class _TrialRecorder:
    """A `Recorder` that collects a trial's metrics and stops the engine at the target round."""

    def __init__(self, completed_rounds: int, until: int, stop_requested: Callable[[], bool]) -> None:
        self.completed_rounds, self.until = completed_rounds, until
        self.runs_to_end = False  # whether the engine stops at the target round by itself
        self.bytes_sent = self.rounds = 0
        self.score = -np.inf
        self._stop_requested = stop_requested

    def report(self, report: RoundReport) -> None:
        self.completed_rounds = report.round + 1
        self.rounds += 1
        self.bytes_sent += int(report.bytes_sent.sum())
        if report.evaluated:
            self.score = _round_score(report)

    def keep(self, round: int, vectors: Callable[[], torch.Tensor], memory: Callable[[], StateTensors] = dict) -> None:
        """Do nothing, because trials save no checkpoints."""

    def warn(self, text: str) -> None:
        """Ignore the warning, which the actual run will report."""

    @property
    def stopped(self) -> bool:
        return self._stop_requested() or (not self.runs_to_end and self.completed_rounds + 1 >= self.until)


def _round_score(report: RoundReport) -> float:
    for values, sign in ((report.test_accuracy, 1), (report.test_loss, -1)):
        if values is not None and not np.isnan(values[report.present]).all():
            return sign * float(np.mean(values[report.present]))
    return -np.inf
