"""Puts the common model into the last checkpoints of a Lightning trainer."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch


class LastCheckpoints:
    """The checkpoints of the latest step that has any. A trainer may write them before it decides to stop."""

    def __init__(self) -> None:
        self._step = -1
        self._paths: set[str] = set()
        self._outdated: dict[str, Callable[[], None]] = {}

    def record(self, path: str, step: int, save: Callable[[], None], *, is_final: bool) -> None:
        """Record a checkpoint, with the function that writes it, and whether the run had already ended."""
        self._advance(step)
        self._paths.add(path)
        if not is_final:
            self._outdated[path] = save

    def rewrite(self, trainer: Any) -> None:
        """Write the checkpoints of the last step again, if they preceded the end of the run."""
        self._advance(trainer.global_step)
        for path, save in self._outdated.items():
            is_remote = "://" in path
            if trainer.strategy.broadcast(is_remote or Path(path).exists()):  # all ranks save, but only rank 0 writes
                save()

    def complete(self, trainer: Any, callback: Any) -> None:
        """Make a `ModelCheckpoint` that keeps the latest model save the last step, even between two intervals."""
        values = callback._monitor_candidates(trainer)
        values["epoch"] = torch.tensor(trainer.current_epoch - 1)  # the trainer has already counted the last epoch
        if callback.monitor is None and self.is_earlier(callback.best_model_path):
            callback._save_topk_checkpoint(trainer, values)
        if callback.last_model_path not in self._paths:
            callback._save_last_checkpoint(trainer, values)  # no effect without save_last

    def is_earlier(self, path: str) -> bool:
        """Return whether a path is that of an earlier step. An empty path stands for no checkpoint."""
        return bool(path) and path not in self._paths

    def _advance(self, step: int) -> None:
        if step != self._step:
            self._step = step
            self._paths.clear()
            self._outdated.clear()
