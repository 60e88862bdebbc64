"""Provides the callback that turns a Lightning `Trainer` into a peer."""

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from p2pfl.loop.callback import TrainerPeer

__all__ = ["GossipCallback"]

# Lightning has two package names, and a trainer accepts only the callbacks of its own package.
_uses_old_name = "lightning" not in sys.modules and ("pytorch_lightning" in sys.modules or not find_spec("lightning"))
_Callback: Any = import_module("pytorch_lightning" if _uses_old_name else "lightning.pytorch").Callback


class GossipCallback(TrainerPeer, _Callback):  # type: ignore[misc]  # Lightning is optional
    """A callback with which `Trainer.fit` learns together with other peers, and ends with the common model."""

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        self._start(pl_module, trainer.global_step, trainer.world_size)

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None:  # Lightning has divided it for the accumulation of gradients
            self._log({"loss": loss * trainer.accumulate_grad_batches})
        self._advance(trainer.global_step)

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        self._log({name: value for name, value in trainer.callback_metrics.items() if name.startswith("val")})

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._finish()

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._leave(type(exception).__name__)
