"""Saves the models of selected rounds during a simulation, including the round with the best validation score."""

from collections.abc import Callable, Sequence
from pathlib import Path

import torch

from p2pfl.recipe.saved_rounds import SavedRounds
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.one_model import mean_model
from p2pfl.storage.run_layout import MEAN_MODEL
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.vectors.layout import ModelLayout


class ModelSnapshotWriter:
    """A writer for model snapshots in folders such as `models/round-10` and `models/best`, which is overwritten."""

    def __init__(
        self, problem: Problem, layout: ModelLayout, folder: Path, rounds: SavedRounds, save_peer_models: bool
    ) -> None:
        """Create the writer. If `save_peer_models` is true, it saves every peer's model as well as the average."""
        self._problem = problem
        self._layout = layout
        self._rounds = rounds
        self._saves_peer_models = save_peer_models
        self._folder = RunFolder(folder)

    def is_selected(self, round: int) -> bool:
        """Return whether the models are saved after `round` completed rounds, whatever their score."""
        return round in self._rounds

    def save_if_selected(
        self, round: int, present: Sequence[int], vectors: Callable[[], torch.Tensor] | None, is_best: bool
    ) -> str:
        """Save the models if this round is selected for a snapshot, and return a warning on failure or else "".

        Args:
            round: The number of completed rounds.
            present: The indices of the peers that finished the round.
            vectors: A function that returns the parameter vectors [peers, size], or None if the engine has none.
            is_best: Whether this round has the best validation score so far.
        """
        folder_names = self._rounds.folder_names(round, best=is_best)
        if not folder_names:
            return ""
        if vectors is None:
            return "this simulation engine does not provide intermediate models, so only the final models are saved"
        models = vectors()
        try:
            for name in folder_names:
                self._write(name, round, present, models)
        except OSError as error:
            return f"could not save the models of round {round}: {error.strerror or error}. The run continues."
        return ""

    def _write(self, folder_name: str, round: int, present: Sequence[int], models: torch.Tensor) -> None:
        mean = mean_model(models, present, torch.float64).to(self._layout.torch_dtype)
        self._problem.save_model(self._folder.model_file(MEAN_MODEL, folder_name), mean, self._layout, round)
        for peer in present if self._saves_peer_models else ():
            name = self._problem.names[peer]
            self._problem.save_model(
                self._folder.model_file(name, folder_name), models[peer], self._layout, round, name
            )
