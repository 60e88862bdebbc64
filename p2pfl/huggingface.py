"""Provides the callback that turns a Hugging Face `Trainer` into a peer."""

import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from types import FrameType
from typing import Any

from p2pfl.errors import UsageError
from p2pfl.loop.peer import LoopPeer
from p2pfl.loop.trainers.callback import TrainerPeer, overrides
from p2pfl.loop.wrapping import wrap_method

__all__ = ["GossipCallback"]

_POLL_S = 0.5
_transformers: Any = import_module("transformers")
_Callback: Any = _transformers.TrainerCallback
_SAVE_ADVICE = "To keep the common model, save the model after train()."


class GossipCallback(TrainerPeer, _Callback):  # type: ignore[misc]  # transformers is optional
    """A callback with which `Trainer.train` learns together with other peers, and ends with the common model.

    Evaluation and checkpoints use the latest average, and the last checkpoint has the common model.
    """

    _trainer: Any = None
    _call: FrameType | None = None  # of `Trainer.train`
    _thread = 0
    _is_ending = False
    _has_final_checkpoint = False

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if args.load_best_model_at_end:
            raise UsageError(
                "load_best_model_at_end would replace the common model with an earlier checkpoint, which differs "
                "between peers. Turn it off. EarlyStoppingCallback works without it, if you set metric_for_best_model."
            )
        optimizer = objects.get("optimizer")
        optimizers = [] if optimizer is None else [getattr(optimizer, "optimizer", optimizer)]  # Accelerate wraps it
        self._thread = threading.get_ident()
        call = next((frame for frame in _stack(self._thread) if frame.f_code.co_name == "train"), None)
        is_retry = call is not None and call is self._call  # of auto_find_batch_size
        peer = self.peer
        if is_retry and peer is not None and peer.is_open:  # if all sites left, no member could admit them again
            self._follow_training(peer, optimizers, state.global_step, state.max_steps)
        else:
            peer = self._start(objects["model"], optimizers, state.global_step, state.max_steps, args.world_size)
            if call is not None:
                arguments = (call, self._thread, peer)
                # The frame may hold the last references to tensors. PyTorch aborts if a daemon thread frees a tensor
                # while the interpreter exits, so this thread is a daemon only if the training thread is one.
                threading.Thread(target=_leave_after, args=arguments, name="p2pfl-trainer").start()
        self._has_final_checkpoint = False
        self._is_ending = False
        self._call = call
        trainer = None if call is None else call.f_locals.get("self")  # no hook receives the trainer
        if isinstance(trainer, _transformers.Trainer):
            self._attach(trainer)
        else:
            peer.warn(f"this trainer's evaluations and checkpoints use only this peer's weights. {_SAVE_ADVICE}")

    def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._advance(state.global_step)

    def on_log(self, args: Any, state: Any, control: Any, logs: Mapping[str, Any], **objects: Any) -> None:
        if "train_runtime" not in logs:  # those are the means of the whole training
            self._log(logs)

    def on_save(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._has_final_checkpoint = not self._is_open

    def on_train_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._finish()
        if self._trainer is not None and self._call is not None:
            self._save_last_checkpoint(args, state, self._call.f_locals.get("trial"))
        self._detach()

    def _attach(self, trainer: Any) -> None:
        self._trainer = trainer
        # No hook precedes an evaluation or a checkpoint, and any later callback may request one.
        wrap_method(self._wrappers, trainer, "evaluate", self._validate)
        wrap_method(self._wrappers, trainer, "save_model", self._save)
        wrap_method(self._wrappers, trainer.callback_handler, "on_save", self._save)  # callbacks may add files
        wrap_method(self._wrappers, trainer.callback_handler, "on_train_end", self._end_training)
        self._patience.guard_scheduler(trainer.lr_scheduler)
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, _transformers.EarlyStoppingCallback):
                self._patience.guard_method(callback, "check_metric_value")

    def _detach(self) -> None:
        super()._detach()
        self._trainer = None
        self._call = None

    def _has_final_weights(self) -> bool:
        trainer = self._trainer
        if self._is_ending:
            return True
        if any(map(_may_change_final_weights, trainer.callback_handler.callbacks)):
            return False
        return bool(trainer.control.should_training_stop and trainer.state.global_step == self._step)

    @contextmanager
    def _shared_weights(self) -> Iterator[None]:
        if self._call not in _stack(self._thread):  # the script has caught an exception before the next poll
            self._leave("an exception")
        with super()._shared_weights():
            yield

    def _save(self, save: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        with self._shared_weights():
            return save(*arguments, **keywords)

    def _save_last_checkpoint(self, args: Any, state: Any, trial: Any) -> None:
        """Save the common model, if the trainer has stopped between two checkpoints or has deleted the last one."""
        trainer = self._trainer
        if not self._can_save_checkpoint(trainer, ("_get_output_dir", "_save_checkpoint"), _SAVE_ADVICE):
            return
        folder = Path(trainer._get_output_dir(trial), f"checkpoint-{state.global_step}")
        if self._has_final_checkpoint and folder.exists():
            return
        if args.save_strategy in ("steps", "epoch") or state.best_global_step == state.global_step:
            trainer._save_checkpoint(trainer.model, trial)
            trainer.callback_handler.on_save(args, state, trainer.control)
        elif args.save_strategy == "best":
            self._warn_of_best_checkpoint(state.best_model_checkpoint or f"in {args.output_dir}", _SAVE_ADVICE)

    def _end_training(self, call_hooks: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        self._is_ending = True
        control = call_hooks(*arguments, **keywords)
        self._check_result("another callback has changed the weights. Add GossipCallback as the last one")
        return control


def _may_change_final_weights(callback: object) -> bool:
    """Return whether a callback runs after the last step, and is not known to leave the weights unchanged."""
    if isinstance(callback, GossipCallback) or type(callback).__module__.startswith("transformers."):
        return False
    return overrides(callback, _Callback, "on_epoch_end", "on_train_end")


def _stack(thread: int) -> list[FrameType]:
    innermost = sys._current_frames().get(thread)
    return [] if innermost is None else [frame for frame, _ in traceback.walk_stack(innermost)]


def _leave_after(call: FrameType, thread: int, peer: LoopPeer) -> None:
    """Leave the network once a call has ended, because the trainer tells its callbacks of no exception."""
    while call in _stack(thread):
        time.sleep(_POLL_S)  # poll, because no event signals the end of a call
    peer.leave("an exception")  # no effect after a regular end
