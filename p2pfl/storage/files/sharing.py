"""Retries file operations that Windows denies while another program has the file open."""

import os
import time
from collections.abc import Callable
from pathlib import Path

_RETRY_DELAYS_S = (0.001, 0.01, 0.04, 0.15, 0.3, 0.5) if os.name == "nt" else ()


def retry_while_in_use[T](operation: Callable[[], T]) -> T:
    """Call a file operation. On Windows, repeat it for up to a second while it raises PermissionError.

    Windows cannot rename or replace an open file, or open a file that is being deleted. Virus scanners and the page
    open files briefly at any time.
    """
    for delay_s in _RETRY_DELAYS_S:
        try:
            return operation()
        except PermissionError:
            time.sleep(delay_s)  # Windows does not report when the other process closes the file
    return operation()


def replace_path(source: Path, target: Path) -> None:
    """Rename a file or folder like `Path.replace`, and wait briefly if either path is in use. Raises OSError."""
    retry_while_in_use(lambda: source.replace(target))
