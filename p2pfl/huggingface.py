"""Provides the callback that turns a Hugging Face `Trainer` into a peer."""

import sys
import threading
import time
import traceback
from collections.abc import Mapping
from importlib import import_module
from types import FrameType
from typing import Any

from p2pfl.errors import UsageError
from p2pfl.loop.callback import TrainerPeer
from p2pfl.loop.peer import LoopPeer

__all__ = ["GossipCallback"]

_POLL_S = 0.5
_Callback: Any = import_module("transformers").TrainerCallback


class GossipCallback(TrainerPeer, _Callback):  # type: ignore[misc]  # transformers is optional
    """A callback with which `Trainer.train` learns together with other peers, and ends with the common model."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if args.load_best_model_at_end:
            raise UsageError(
                "load_best_model_at_end would replace the common model with this peer's own checkpoint. Turn it off."
            )
        self._start(objects["model"], state.global_step, args.world_size)
        if call := next((frame for frame in _stack(threading.get_ident()) if frame.f_code.co_name == "train"), None):
            arguments = (call, threading.get_ident(), self.peer)
            threading.Thread(target=_leave_after, args=arguments, name="p2pfl-trainer", daemon=True).start()

    def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._advance(state.global_step)

    def on_log(self, args: Any, state: Any, control: Any, logs: Mapping[str, Any], **objects: Any) -> None:
        if "train_runtime" not in logs:  # those are the means of the whole training
            self._log(logs)

    def on_train_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._finish()


def _stack(thread: int) -> list[FrameType]:
    innermost = sys._current_frames().get(thread)
    return [] if innermost is None else [frame for frame, _ in traceback.walk_stack(innermost)]


def _leave_after(call: FrameType, thread: int, peer: LoopPeer) -> None:
    """Leave the network once a call has ended, because the trainer tells its callbacks of no exception."""
    while call in _stack(thread):
        time.sleep(_POLL_S)  # poll, because no event signals the end of a call
    peer.leave("an exception")  # no effect after a regular end
