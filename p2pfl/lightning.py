"""Provides the callback that turns a Lightning `Trainer` into a peer."""

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from math import inf
from typing import Any

from p2pfl.errors import UsageError
from p2pfl.loop.epochs.loader import RepeatedLoader
from p2pfl.loop.peer import LoopPeer
from p2pfl.loop.trainers.callback import TrainerPeer, overrides
from p2pfl.loop.trainers.checkpoints import LastCheckpoints
from p2pfl.loop.trainers.peer import CallbackPeer
from p2pfl.loop.trainers.weight_averaging import AveragedCopy, averages_weights
from p2pfl.loop.weights import SHARDED_REASON
from p2pfl.loop.wrapping import wrap_method

__all__ = ["GossipCallback"]

# Lightning has two package names, each with its own classes.
_uses_old_name = "lightning" not in sys.modules and ("pytorch_lightning" in sys.modules or not find_spec("lightning"))
_lightning: Any = import_module("pytorch_lightning" if _uses_old_name else "lightning.pytorch")
_Callback: Any = _lightning.Callback


class GossipCallback(TrainerPeer, _Callback):  # type: ignore[misc]  # Lightning is optional
    """A callback with which `Trainer.fit` learns together with other peers, and ends with the common model.

    Validation and checkpoints use the latest average, and the last checkpoint has the common model.
    """

    _trainer: Any  # set at the start of a training
    _checkpoints: LastCheckpoints  # likewise
    _copies: Sequence[AveragedCopy] = ()
    _has_joined = False
    _has_missed_loading = False
    _is_in_batch = False
    _has_reached_limit = False

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if stage != "fit":
            return
        strategies = _package_of(trainer).strategies
        is_replicated = isinstance(trainer.strategy, strategies.DDPStrategy)
        if trainer.world_size > 1 and (not is_replicated or isinstance(trainer.strategy, strategies.DeepSpeedStrategy)):
            raise UsageError(f"GossipCallback does not support {type(trainer.strategy).__name__}. {SHARDED_REASON}")
        self._has_joined = False
        self._loading_wrappers.close()
        wrap_method(self._loading_wrappers, trainer.strategy, "setup", partial(self._set_up_strategy, trainer))

    def _set_up_strategy(self, trainer: Any, set_up: Callable[..., None], /, *arguments: Any) -> None:
        """Watch the loading of the training data from now on, because the model has its checkpoint and its layers."""
        self._has_missed_loading = trainer.train_dataloader is not None
        wrap_method(self._loading_wrappers, trainer.fit_loop, "setup_data", partial(self._load_data, trainer))
        set_up(*arguments)

    def _load_data(self, trainer: Any, load: Callable[[], None]) -> None:
        with ExitStack() as stack:
            wrap_method(stack, trainer.strategy, "process_dataloader", partial(self._prepare_loader, trainer))
            load()

    def _prepare_loader(self, trainer: Any, process: Callable[[Any], Any], loader: Any) -> Any:
        loader = process(loader)
        self._loader = loader
        epochs = _count_epochs(trainer)
        if not (self._may_repeat and epochs):
            return loader
        length = self._join(trainer).choose_length(loader, trainer.accumulate_grad_batches, epochs)
        return loader if length is None else RepeatedLoader(loader, length)

    def _join(self, trainer: Any) -> CallbackPeer:
        """Return the peer of this training, which the first call starts."""
        if self._has_joined and self.peer is not None:
            return self.peer
        model = trainer.lightning_module
        self._copies = [AveragedCopy(callback, model) for callback in trainer.callbacks if averages_weights(callback)]
        self._has_joined = True
        return self._start(model, trainer.world_size, trainer.optimizers)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        peer = self._join(trainer)
        if self._has_missed_loading and self._may_repeat and _count_epochs(trainer):
            peer.warn(
                "the trainer has loaded its data in setup(), before the sites could agree on the length of an epoch. "
                "Read estimated_stepping_batches in configure_optimizers instead."
            )
        total_steps = trainer.estimated_stepping_batches if pl_module.automatic_optimization else trainer.max_steps
        accumulation = trainer.accumulate_grad_batches
        self._follow_training(peer, trainer.optimizers, trainer.global_step, total_steps, accumulation)
        self._trainer = trainer
        self._checkpoints = LastCheckpoints()
        self._has_reached_limit = False
        for copy in self._copies:
            copy.start(peer, self._wrappers)
        trainer.callbacks = _with_weight_averaging_before(self, trainer.callbacks)

        # Hooks would miss the module's own validation hooks, and checkpoints with save_weights_only.
        wrap_method(self._wrappers, trainer.fit_loop.epoch_loop.val_loop, "run", self._validate)
        wrap_method(self._wrappers, trainer, "save_checkpoint", self._save)
        for callback in trainer.early_stopping_callbacks:
            self._patience.guard_method(callback, "_run_early_stopping_check")
        for config in trainer.lr_scheduler_configs:
            peer.adapt_scheduler(config.scheduler)
            self._patience.guard_scheduler(config.scheduler)

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        self._is_in_batch = True
        self._count_classes(batch)

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None:  # Lightning has divided it for the accumulation of gradients
            self._log({"loss": loss * trainer.accumulate_grad_batches})
        self._advance(trainer.global_step)
        self._is_in_batch = False
        self._has_reached_limit = _is_last_batch_of_fit(trainer, batch_idx)

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        self._log({name: value for name, value in trainer.callback_metrics.items() if name.startswith("val")})

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        for copy in self._copies:
            copy.restore_constants()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._finish()
        for copy in self._copies:  # later validations and checkpoints use the copy
            copy.load_model()
        self._copies = ()
        self._checkpoints.rewrite(trainer)
        checkpoint_class = _package_of(trainer).callbacks.ModelCheckpoint
        for callback in trainer.checkpoint_callbacks:
            if isinstance(callback, checkpoint_class) and not trainer.fast_dev_run:
                self._checkpoints.complete(trainer, callback)
                if self._checkpoints.is_earlier(callback.best_model_path):
                    self._warn_of_best_checkpoint(callback.best_model_path, _advice_on_best(callback))
        self._detach()

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if stage == "fit":
            self._loading_wrappers.close()
            self._has_joined = False
            self._leave("the trainer had nothing left to train")  # no effect after a regular end
        if stage != "fit" and trainer.ckpt_path:
            self._check_result(f"the trainer has loaded the checkpoint {trainer.ckpt_path}")
        else:
            self._check_result("a hook or the script has changed the weights after the training")

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._loading_wrappers.close()
        self._leave(type(exception).__name__)

    def _has_final_weights(self) -> bool:
        trainer = self._trainer
        if self._is_in_batch or _may_change_final_weights(trainer):
            return False
        stops_early = trainer.should_stop and trainer.fit_loop._can_stop_early
        return self._has_reached_limit or bool(stops_early)

    def _swap_weights(self, peer: LoopPeer, stack: ExitStack) -> None:
        super()._swap_weights(peer, stack)
        for copy in self._copies:
            stack.enter_context(copy.shared_weights())

    def _save(self, save_checkpoint: Callable[..., None], /, filepath: Any, *arguments: Any, **keywords: Any) -> None:
        save = partial(save_checkpoint, filepath, *arguments, **keywords)
        with self._shared_weights():
            save()
        self._checkpoints.record(str(filepath), self._trainer.global_step, save, is_final=not self._is_open)


def _package_of(trainer: Any) -> Any:
    """Return the Lightning package of a trainer. A script or its libraries may have imported both."""
    has_old_name = any(kind.__module__.startswith("pytorch_lightning.") for kind in type(trainer).__mro__)
    return import_module("pytorch_lightning" if has_old_name else "lightning.pytorch")


def _count_epochs(trainer: Any) -> float:
    """Return the number of epochs, or 0 if none is left, or if the steps or batches have a limit."""
    uses_all_batches = isinstance(trainer.limit_train_batches, float) and trainer.limit_train_batches == 1
    built_in = _package_of(trainer).callbacks
    tuners = (built_in.LearningRateFinder, built_in.BatchSizeFinder)  # their trials must not join a run
    is_tuning = any(isinstance(callback, tuners) for callback in trainer.callbacks)
    if is_tuning or trainer.max_steps >= 0 or not uses_all_batches:
        return 0
    epochs = inf if trainer.max_epochs in (None, -1) else float(trainer.max_epochs)
    return epochs if trainer.current_epoch < epochs else 0


def _advice_on_best(checkpoint_callback: Any) -> str:
    if checkpoint_callback.save_last is True:  # with "link", the last checkpoint may point to the best one
        return f"The common model is in {checkpoint_callback.last_model_path}."
    return "To keep the common model, use ModelCheckpoint(save_last=True), or call save_checkpoint() after fit()."


def _with_weight_averaging_before(gossip: GossipCallback, callbacks: list[Any]) -> list[Any]:
    """Return the callbacks in an order in which the last round shares the result of weight averaging."""
    position = callbacks.index(gossip)
    averaging = [callback for callback in callbacks[position:] if averages_weights(callback)]
    others = [callback for callback in callbacks[position:] if not averages_weights(callback)]
    return [*callbacks[:position], *averaging, *others]


def _is_last_batch_of_fit(trainer: Any, batch_index: int) -> bool:
    if 0 <= trainer.max_steps <= trainer.global_step:
        return True
    ends_epoch = trainer.is_last_batch or batch_index + 1 == trainer.num_training_batches
    return bool(ends_epoch and trainer.current_epoch + 1 == trainer.max_epochs)


def _may_change_final_weights(trainer: Any) -> bool:
    """Return whether a hook runs after the last step that is not known to leave the weights unchanged."""
    package = _package_of(trainer)
    built_in = package.callbacks
    harmless = (GossipCallback, built_in.Checkpoint, built_in.EarlyStopping, built_in.ProgressBar, built_in.Timer)
    others = [callback for callback in trainer.callbacks if not isinstance(callback, harmless)]
    if any(overrides(callback, package.Callback, "on_train_epoch_end", "on_train_end") for callback in others):
        return True
    return overrides(trainer.lightning_module, package.LightningModule, "on_train_epoch_end")
