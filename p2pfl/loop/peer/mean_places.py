"""Tells the calls of `LoopPeer.mean` apart by their place in the script, where their values have no names."""

import hashlib
import inspect
import traceback
from pathlib import Path
from types import FrameType

import p2pfl
from p2pfl.protocol.mean_request import MeanPlace

_PACKAGE = Path(p2pfl.__file__).parent


class MeanPlaces:
    """The places from which one loop has called `mean`."""

    def __init__(self) -> None:
        self._first_calls: dict[tuple[object, ...], int] = {}

    def find(self, call: int) -> MeanPlace:
        """Return the place of the running call, which has the given number."""
        frames = [frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if _is_script(frame)]
        caller = frames[0]
        file = caller.f_code.co_filename
        path = tuple((frame.f_code, frame.f_lineno) for frame in frames if frame.f_code.co_filename == file)
        code = caller.f_code.co_code + repr(list(caller.f_code.co_lines())).encode()
        function = hashlib.blake2b(code, digest_size=8).digest()
        return MeanPlace(function, caller.f_lineno or 0, self._first_calls.setdefault(path, call))


def _is_script(frame: FrameType) -> bool:
    is_decorator = frame.f_globals.get("__name__") == "contextlib"
    return not (is_decorator or Path(frame.f_code.co_filename).is_relative_to(_PACKAGE))
