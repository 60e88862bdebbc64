"""Imports onnxruntime without its telemetry, which its official builds send to Microsoft by default."""

import os
from typing import Any

_SWITCH = "ORT_DISABLE_TELEMETRY"  # read once, on import


def import_onnxruntime() -> Any:
    """Return the onnxruntime module with its telemetry turned off, and leave the environment unchanged."""
    previous = os.environ.get(_SWITCH)
    os.environ[_SWITCH] = "1"
    try:
        import onnxruntime
    finally:
        if previous is None:
            del os.environ[_SWITCH]
        else:
            os.environ[_SWITCH] = previous
    onnxruntime.disable_telemetry_events()  # the user's program may have imported it first
    return onnxruntime
