"""Handles the errors that arise when another program or machine uses the same file."""

import errno
import time
from pathlib import Path

_RETRY_DELAYS_S = (0.001, 0.01, 0.04, 0.15, 0.3, 0.5)
_IN_USE_ERRORS = frozenset({errno.EACCES, errno.EPERM, errno.EBUSY, errno.ETXTBSY})


def replace_path(source: Path, target: Path) -> None:
    """Call `Path.replace`, and repeat it for up to a second while either path is in use. Raises OSError.

    Windows cannot rename or replace an open file. That also applies to the folders that it shares with other systems.
    Virus scanners and the page open files briefly at any time.
    """
    for delay_s in _RETRY_DELAYS_S:
        try:
            source.replace(target)
            return
        except OSError as error:
            if error.errno not in _IN_USE_ERRORS:
                raise
            time.sleep(delay_s)  # no event reports that the other process has closed the file
    source.replace(target)


def is_deleted(error: OSError) -> bool:
    """Return whether an error says that a file is gone. NFS reports ESTALE if another machine deleted an open file."""
    return error.errno in (errno.ENOENT, errno.ESTALE)
