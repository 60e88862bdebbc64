"""Returns freed memory to the operating system, because the Linux C library otherwise retains and fragments it."""

import ctypes
import sys
import time

_TRIM_INTERVAL_S = 60.0  # minimum time between trims, each of which takes a few milliseconds


class MemoryTrimmer:
    """A helper that returns this process's freed heap memory to the operating system."""

    def __init__(self) -> None:
        self._last_trim_s = time.monotonic()
        self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None

    def trim(self) -> None:
        """Call `malloc_trim` now. Call this after work that frees much memory, such as loading a dataset."""
        self._last_trim_s = time.monotonic()
        if self._trim is not None:
            self._trim(ctypes.c_size_t(0))

    def trim_if_due(self) -> None:
        """Call `malloc_trim` if a minute has passed since the last trim. Call this between units of work."""
        if time.monotonic() - self._last_trim_s >= _TRIM_INTERVAL_S:
            self.trim()
