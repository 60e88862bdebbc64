"""Compares a live peer's final model with a model that the peer trains on its own data only."""

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from msgspec import UNSET, structs
from torch import nn

from p2pfl.data.examples import Data, Examples
from p2pfl.data.schema.convert import left_out_note
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
from p2pfl.errors import DataError, TrainingError, UsageError
from p2pfl.learning.decision import Weights
from p2pfl.learning.learner import Learner
from p2pfl.learning.modules import copy_module
from p2pfl.learning.training.converged import train_alone
from p2pfl.learning.training.fine_tuning import fine_tune
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.learning.verdict.record import MAE, Verdict
from p2pfl.learning.verdict.scoreboard import Scoreboard
from p2pfl.live.driver.learner_setup import Build
from p2pfl.live.state.config import PeerConfig
from p2pfl.live.state.run_record import RunRecorder
from p2pfl.recipe.auto import VALIDATION_FRACTION
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.runtime.thread_limits import limit_threads
from p2pfl.storage.models.model_files import ModelMetadata, read_model_metadata, read_vector
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.types import Setting
from p2pfl.vectors.layout import Vector

if TYPE_CHECKING:
    from p2pfl.learning.verdict.linear_model import Predict

_NO_THRESHOLD_NOTE = (
    "A class is rare here, but the model has no threshold for it, because the peers have not added up their class "
    "sizes. To get a model with this site's threshold, add --personalize."
)


@dataclass
class Comparison:
    """The test results of one peer's models. The methods block, and send nothing to other peers."""

    config: PeerConfig
    settings: Mapping[str, Setting]
    rounds: int
    has_averaged: bool
    warn: Callable[[str], None]
    threads: int = 0  # as in the run, because its other peers on this machine train alone at the same time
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
        comparison.score(learner, read_vector(files.model_path, learner.layout), personalized, files.model_path)
        return comparison

    @contextmanager
    def warning_on_error(self) -> Iterator[None]:
        """Turn an error into a warning, because a failed comparison must not fail a finished run."""
        try:
            yield
        except Exception as error:  # models and datasets may contain the user's code
            self.warn(f"cannot complete the verdict, but the run is not affected: {error!r}")

    def score(self, learner: Learner | None, final: Vector, personalized: Vector | None, file: Path | None) -> None:
        """Score the final models, if the learner has test samples. The learner ends with `final`.

        Args:
            file: The file of the final model. If there is one, its weights, encoding and decision rule are scored.
        """
        if self.config.options["untrained"] is None and not isinstance(self.config.training.model, LearnerBuilder):
            return  # a custom module is only run for a verdict on request, since it may have hooks or other state
        if not isinstance(learner, TorchLearner) or not learner.training_examples or not learner.test_examples:
            return
        with self.warning_on_error():
            metadata = self.config.output.facts() if file is None else read_model_metadata(file)
            board = Scoreboard(learner.training_examples, self._test_samples(learner.test_examples, metadata), metadata)
            board.findings.append(left_out_note(self._data) if self._data else "")
            if self.own_weights and not metadata.decision_weights and personalized is None:
                board.findings.append(_NO_THRESHOLD_NOTE)
            learner.load(final if file is None else read_vector(file, learner.layout))
            if board.add("together" if self.has_averaged else "alone", learner):
                self._board = board
                if personalized is not None:
                    learner.load(personalized)
                    board.add("personalized", learner, self.own_weights)
        learner.load(final)

    @property
    def _data(self) -> Data | None:
        model = self.config.training.model
        return model.loaded if isinstance(model, LearnerBuilder) else None

    @property
    def own_weights(self) -> Weights:
        """The decision weights of a model that only this peer uses."""
        model = self.config.training.model
        return model.own_decision_weights() if isinstance(model, LearnerBuilder) else UNSET

    def _test_samples(self, test: Examples, metadata: ModelMetadata) -> Examples:
        """Return all test samples, including classes that the model lacks. Table rows are encoded as `predict` does."""
        if (data := self._data) is None:
            return test
        test = test if data.left_out is None else test.followed_by(data.left_out.test)
        if test.rows is None or data.preparation.get("kind") != "table":
            return test
        from p2pfl.data.tables.encoding.samples import encode_samples

        table = decode_table_preprocessing(metadata.preparation)
        return encode_samples(test, table, structs.replace(table, labels=(data.left_out or data).labels))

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
        try:
            with limit_threads(self.threads) if self.threads else nullcontext():
                learner = self._train_recipe(stopped, on_round)
                linear = None if stopped() else self._better_linear_model(learner, stopped, on_round)
        except TrainingError as error:
            self._board.findings.append(f"Training alone failed: {error}")
            return
        self._has_trained_alone = not stopped()
        if self._has_trained_alone and not self._board.add("alone", linear or learner):
            self._board.findings.append("Training alone failed: the model's outputs are not finite.")
        elif self._has_trained_alone and linear:
            self._board.notes.append("Alone is a linear model, which beat the run's recipe on validation rows.")

    def _train_recipe(
        self, stopped: Callable[[], bool], on_round: Callable[[int], None], validation: float = 0.0
    ) -> TorchLearner:
        """Train the run's recipe on this peer's data. `validation` is a fraction to hold out if the run has none."""
        setup, recipe = self.config.training.with_converted_data(), build_network_recipe(self.settings)
        if isinstance(setup.model, LearnerBuilder):
            builder = copy.copy(setup.model)
            builder.validation, builder.is_fresh = validation or builder.validation, bool(validation)
            model: nn.Module | Build = builder.__call__  # a plain function keeps the agreed schema
        else:
            model = copy_module(self.config.options["untrained"])
        held_out = validation or setup.validation
        alone = replace(setup, model=model, resumed=None, validation=held_out, has_live_defaults=False)
        prepared, learner = alone.build(dict(self.settings))
        assert isinstance(learner, TorchLearner)  # built from a module or a model name
        if setup.init and setup.init.exists():
            from p2pfl.extensions.initial_weights.live import check_initial_model, read_initial_weights

            if check_initial_model(self.config.training, recipe)[0]:
                load = read_initial_weights(setup.init, learner, prepared, self.warn, may_send=False).load
                assert load is not None
                load(True)
        learner.remove_noise()
        learner.proximal_term = None  # there is no shared model to stay close to
        train_alone(learner, recipe, self.rounds, stopped, on_round)
        fine_tune(learner, self.rounds, 0 if stopped() else recipe.tune)
        return learner

    def _better_linear_model(
        self, learner: TorchLearner, stopped: Callable[[], bool], on_round: Callable[[int], None]
    ) -> "Predict | None":
        """Return a regularized linear model, unless the recipe validates better."""
        from p2pfl.learning.verdict.linear_model import fit_linear_model, suits_linear_model

        metadata, data = self.config.output.facts(), self._data
        if data is None or not suits_linear_model(data.train, data.preparation):
            return None
        if learner.validation_examples is None:
            with suppress(DataError):  # there are too few rows
                learner = self._train_recipe(stopped, on_round, VALIDATION_FRACTION)
        train = learner.training_examples
        validation = learner.validation_examples
        labels = data.labels
        if train is None or validation is None:
            return None
        if data.left_out is not None and len(labels) > 2:  # on its own, a site can also learn its secret classes
            is_held_out = torch.arange(len(data.left_out.train)) % round(1 / VALIDATION_FRACTION) == 1
            train, validation = (
                part.followed_by(data.left_out.train.subset(torch.nonzero(is_held_out == side)[:, 0]))
                for part, side in ((train, False), (validation, True))
            )
            labels = data.left_out.labels
        candidate, refit = fit_linear_model(train, validation, data.preparation, len(labels), stopped)
        board = Scoreboard(train, validation, metadata)
        if board.add("together", learner) and board.add("alone", candidate):
            verdict = board.verdict()
            gain = verdict.versus_alone.value if verdict.versus_alone else 0.0
            if (-gain if verdict.metric == MAE else gain) > 0:
                return None
        return refit
