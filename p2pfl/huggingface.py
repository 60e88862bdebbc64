"""Provides the callback that turns a Hugging Face `Trainer` into a peer."""

import json
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from types import FrameType
from typing import Any, Self

import torch

from p2pfl.errors import UsageError
from p2pfl.loop.epochs.loader import RepeatedLoader, count_batches
from p2pfl.loop.peer import LoopPeer
from p2pfl.loop.trainers.callback import TrainerPeer, overrides
from p2pfl.loop.trainers.peer import CallbackPeer
from p2pfl.loop.weights import SHARDED_REASON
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
    _has_loaded_best = False
    _has_final_checkpoint = False

    def __new__(cls, *arguments: Any, **keywords: Any) -> Self:
        _observe_trainers()
        return object.__new__(cls)

    def _load_data(self, trainer: Any, load: Callable[[], Any]) -> Any:
        """Return the training loader with the agreed length, from which the trainer derives its steps."""
        loader = load()
        args = trainer.args
        call = _find_call()
        has_begun = self._is_training and call is self._call
        if call is None or (has_begun and not args.auto_find_batch_size):  # a callback asks for the data
            return loader
        if args.world_size > 1 and (trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled):
            raise UsageError(f"GossipCallback supports neither FSDP nor DeepSpeed. {SHARDED_REASON}")
        self._loader = loader
        self._tokenizer = trainer.processing_class
        if not self._may_repeat or args.max_steps > 0 or args.num_train_epochs <= 0:
            return loader
        peer = self._join(trainer.model, args, trainer.optimizer)
        resumed_steps = _read_steps_per_epoch(call.f_locals.get("resume_from_checkpoint"))
        length = peer.choose_length(loader, args.gradient_accumulation_steps, args.num_train_epochs, resumed_steps)
        return loader if length is None else _ResumableLoader(loader, length)

    def _join(self, model: Any, args: Any, optimizer: Any) -> CallbackPeer:
        """Return the peer of the current call of `train`, which also serves the retries of auto_find_batch_size."""
        self._thread = threading.get_ident()
        call = _find_call()
        if call is not None and call is self._call and self.peer is not None and self.peer.is_open:
            return self.peer
        peer = self._start(model, args.world_size, _unwrap(optimizer))
        self._call = call
        if call is not None:
            # The frame may hold the last references to tensors. PyTorch aborts if a daemon thread frees a tensor
            # while the interpreter exits, so this thread is a daemon only if the training thread is one.
            threading.Thread(target=_leave_after, args=(call, self._thread, peer), name="p2pfl-trainer").start()
        return peer

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        optimizer = objects.get("optimizer")
        peer = self._join(objects["model"], args, optimizer)
        call = self._call  # which the next line resets
        accumulation = args.gradient_accumulation_steps
        self._follow_training(peer, _unwrap(optimizer), state.global_step, state.max_steps, accumulation)
        self._has_final_checkpoint = False
        self._is_ending = False
        self._has_loaded_best = False
        self._call = call
        trainer = None if call is None else call.f_locals.get("self")  # no hook receives the trainer
        if isinstance(trainer, _transformers.Trainer):
            peer.adapt_scheduler(getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler))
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
        if not self._has_loaded_best:
            self._finish_and_save()
        self._detach()

    def _finish_and_save(self) -> None:
        self._finish()
        if self._trainer is not None and self._call is not None:
            self._save_last_checkpoint(self._trainer.args, self._trainer.state, self._call.f_locals.get("trial"))

    def _load_best(self, load: Callable[[], None]) -> None:
        """End the run before the trainer loads its best checkpoint, which must not enter the average."""
        self._finish_and_save()
        self._trainer.accelerator.wait_for_everyone()  # rank 0 may have rewritten that checkpoint
        load()
        self._has_loaded_best = True
        path = self._trainer.state.best_model_checkpoint
        self._check_result(f"load_best_model_at_end has loaded the earlier average in {path}")

    def _attach(self, trainer: Any) -> None:
        self._trainer = trainer
        wrap_method(self._wrappers, trainer, "training_step", self._train_on)  # no hook receives the batch
        # No hook precedes an evaluation or a checkpoint, and any later callback may request one.
        wrap_method(self._wrappers, trainer, "evaluate", self._validate)
        wrap_method(self._wrappers, trainer, "save_model", self._save)
        wrap_method(self._wrappers, trainer.callback_handler, "on_save", self._save)  # callbacks may add files
        wrap_method(self._wrappers, trainer.callback_handler, "on_train_end", self._end_training)
        if trainer.args.load_best_model_at_end:
            wrap_method(self._wrappers, trainer, "_load_best_model", self._load_best)
        self._patience.guard_scheduler(trainer.lr_scheduler)
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, _transformers.EarlyStoppingCallback):
                self._patience.guard_method(callback, "check_metric_value")

    def _train_on(self, step: Callable[..., Any], /, model: Any, inputs: Any, *arguments: Any, **keywords: Any) -> Any:
        self._count_classes(inputs)
        return step(model, inputs, *arguments, **keywords)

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
        folder = Path(trainer._get_output_dir(trial), f"checkpoint-{state.global_step}")
        is_saved = torch.tensor([int(self._has_final_checkpoint and folder.exists())], device=args.device)
        if trainer.accelerator.gather(is_saved)[0]:  # all ranks save, but only rank 0 may have the folder
            return
        if args.save_strategy in ("steps", "epoch") or state.best_global_step == state.global_step:
            trainer._save_checkpoint(trainer.model, trial)
            trainer.callback_handler.on_save(args, state, trainer.control)
        elif args.save_strategy == "best" and not args.load_best_model_at_end:
            self._warn_of_best_checkpoint(state.best_model_checkpoint or f"in {args.output_dir}", _SAVE_ADVICE)

    def _end_training(self, call_hooks: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        self._is_ending = True
        control = call_hooks(*arguments, **keywords)
        self._check_result("another callback has changed the weights. Add GossipCallback as the last one")
        return control


class _ResumableLoader(RepeatedLoader):
    """A loader whose batch sampler repeats too, because the trainer builds a new loader from it to resume an epoch."""

    @property
    def batch_sampler(self) -> Any:
        sampler = self.__wrapped__.batch_sampler
        return RepeatedLoader(sampler, len(self)) if count_batches(sampler) else sampler


@cache
def _observe_trainers() -> None:
    """Wrap `Trainer.train` for good. It counts its steps before it calls a callback that was added to it."""

    def train_with_callbacks(train: Callable[..., Any], trainer: Any, /, *arguments: Any, **keywords: Any) -> Any:
        with ExitStack() as stack:
            for callback in trainer.callback_handler.callbacks:
                if isinstance(callback, GossipCallback):
                    wrap_method(stack, trainer, "get_train_dataloader", partial(callback._load_data, trainer))
            return train(trainer, *arguments, **keywords)

    wrap_method(ExitStack(), _transformers.Trainer, "train", train_with_callbacks)


def _find_call() -> FrameType | None:
    return next((frame for frame in _stack(threading.get_ident()) if frame.f_code.co_name == "train"), None)


def _unwrap(optimizer: Any) -> list[Any]:
    """Return the trainer's optimizer without the wrapper of Accelerate, if it has one yet."""
    return [] if optimizer is None else [getattr(optimizer, "optimizer", optimizer)]


def _read_steps_per_epoch(checkpoint: str | Path | None) -> int:
    """Return the length of the epochs with which a checkpoint was trained, or 0 if there is none."""
    if not checkpoint or not (file := Path(checkpoint, "trainer_state.json")).exists():
        return 0
    state = json.loads(file.read_text(encoding="utf-8"))
    return round(state["global_step"] / state["epoch"]) if state.get("epoch") else 0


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
