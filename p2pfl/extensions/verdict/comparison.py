"""Compares a live peer's final model with a model that the peer trains on its own data only."""

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace

from torch import nn

from p2pfl.errors import TrainingError, UsageError
from p2pfl.learning.learner import Learner
from p2pfl.learning.modules import copy_module
from p2pfl.learning.training.converged import train_alone
from p2pfl.learning.training.fine_tuning import fine_tune
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.learning.verdict.record import Verdict
from p2pfl.learning.verdict.scoreboard import Scoreboard
from p2pfl.live.driver.learner_setup import Build
from p2pfl.live.state.config import PeerConfig
from p2pfl.live.state.run_record import RunRecorder
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.storage.models.model_files import read_vector
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.types import Setting
from p2pfl.vectors.layout import Vector


@dataclass
class Comparison:
    """The test results of one peer's models. The methods block, and send nothing to other peers."""

    config: PeerConfig
    settings: Mapping[str, Setting]
    rounds: int
    has_averaged: bool
    warn: Callable[[str], None]
    _board: Scoreboard | None = field(default=None, init=False)
    _has_trained_alone: bool = field(default=False, init=False)

    @classmethod
    def of_saved_run(cls, config: PeerConfig, warn: Callable[[str], None]) -> "Comparison":
        """Score the saved models of the run that the peer would resume, with that run's split and schema."""
        checkpoint, files = config.checkpoint, config.output.files
        if checkpoint is None or files is None:
            raise UsageError("there is no saved run to compare with. Set --out to the folder of a run of this peer.")
        settings = {**checkpoint.settings}
        with suppress(OSError, UsageError, KeyError):  # the checkpoint of a converged run lacks the maximum
            settings["rounds"] = RunFolder(files.folder).read_settings()["rounds"]
        RunRecorder(config, checkpoint.peer, warn)  # keeps each row on its side of the split
        learner = config.training.build(checkpoint.settings)[1]
        comparison = cls(config, settings, checkpoint.round, not checkpoint.tally or checkpoint.tally.mixed > 0, warn)
        tuned = files.personalized_path
        personalized = read_vector(tuned, learner.layout) if tuned.exists() else None
        comparison.score(learner, read_vector(files.model_path, learner.layout), personalized)
        return comparison

    @contextmanager
    def warning_on_error(self) -> Iterator[None]:
        """Turn an error into a warning, because a failed comparison must not fail a finished run."""
        try:
            yield
        except Exception as error:  # models and datasets may contain the user's code
            self.warn(f"cannot complete the verdict, but the run is not affected: {error!r}")

    def score(self, learner: Learner | None, final: Vector, personalized: Vector | None) -> None:
        """Score the final models, if the learner has test samples. The learner ends with `final`."""
        if self.config.options["untrained"] is None and not isinstance(self.config.training.model, LearnerBuilder):
            return  # a custom module is only run for a verdict on request, since it may have hooks or other state
        if not isinstance(learner, TorchLearner) or not learner.training_examples or not learner.test_examples:
            return
        with self.warning_on_error():
            board = Scoreboard(learner.training_examples, learner.test_examples, self.config.output.facts())
            learner.load(final)
            if board.add("together" if self.has_averaged else "alone", learner):
                self._board = board
                if personalized is not None:
                    learner.load(personalized)
                    board.add("personalized", learner)
        learner.load(final)

    def verdict(self) -> Verdict | None:
        """Return the verdict on the models so far, or None if the final model could not be scored."""
        with self.warning_on_error():
            if self._board is not None:
                return self._board.verdict()
        return None

    def add_alone(self, stopped: Callable[[], bool], on_round: Callable[[int], None] = lambda round: None) -> None:
        """Train and score the local-only model. It is not saved, because no privacy mechanism protects it."""
        if self._board is None or not self.has_averaged or self._has_trained_alone:
            return
        setup, recipe = self.config.training, build_network_recipe(self.settings)
        if isinstance(setup.model, LearnerBuilder):
            model: nn.Module | Build = copy.copy(setup.model).__call__  # a plain function keeps the agreed schema
        else:
            model = copy_module(self.config.options["untrained"])
        prepared, learner = replace(setup, model=model, resumed=None).build(dict(self.settings))
        assert isinstance(learner, TorchLearner)  # built from a module or a model name
        if setup.init and setup.init.exists():
            from p2pfl.extensions.initial_weights.live import check_initial_model, read_initial_weights

            if check_initial_model(setup, recipe)[0]:
                load = read_initial_weights(setup.init, learner, prepared, self.warn, may_send=False).load
                assert load is not None
                load(True)
        learner.remove_noise()
        try:
            train_alone(learner, recipe, self.rounds, stopped, on_round)
            fine_tune(learner, self.rounds, 0 if stopped() else recipe.tune)
        except TrainingError as error:
            self._board.notes.append(f"Training alone failed: {error}")
            return
        self._has_trained_alone = not stopped()
        if self._has_trained_alone and not self._board.add("alone", learner):
            self._board.notes.append("Training alone failed: the model's outputs are not finite.")
