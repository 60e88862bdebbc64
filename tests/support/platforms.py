"""Defines the markers that skip tests of features that an operating system lacks.

A test of anything else must pass on every system. A gap of Wine skips a test only under Wine, not on Windows.
"""

import ctypes
import stat
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

IS_WINDOWS = sys.platform == "win32"
IS_WINE = IS_WINDOWS and hasattr(ctypes.WinDLL("ntdll"), "wine_get_version")
SIGKILL = 9  # on Windows, `os.kill` terminates the process with this number as its exit status
KILLED_STATUS = SIGKILL if IS_WINDOWS else -SIGKILL


def _error_text(posix_text: str, windows_code: int) -> str:
    return ctypes.FormatError(windows_code).rstrip(".") if IS_WINDOWS else posix_text


# The system's error messages for `stat` and `mkdir`, which Windows gives in the user's language.
NO_SUCH_FILE = _error_text("No such file or directory", 2)
NO_SUCH_FOLDER = _error_text("No such file or directory", 3)
FILE_EXISTS = _error_text("File exists", 183)
PARENT_IS_A_FILE = _error_text("Not a directory", 183)
# The message for opening a folder as a file.
IS_A_FOLDER = "Permission denied" if IS_WINDOWS else "Is a directory"


def windows_lacks(feature: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(IS_WINDOWS, reason=f"Windows lacks {feature}")


def wine_lacks(feature: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(IS_WINE, reason=f"Wine lacks {feature}")


def _can_create_symlinks() -> bool:
    """Try to create a symbolic link. Windows requires a privilege, and Wine reports success but creates nothing."""
    with TemporaryDirectory() as folder:
        link = Path(folder, "link")
        try:
            link.symlink_to("target")
        except OSError:
            return False
        return link.is_symlink()


def has_mode(path: Path, mode: int) -> bool:
    """Return whether a path exists with the given permission bits. Windows has only the owner's write bit."""
    compared = stat.S_IWUSR if IS_WINDOWS else 0o7777
    return path.stat().st_mode & compared == mode & compared


HAS_SYMLINKS = _can_create_symlinks()

needs_dev_full = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /dev/full")
needs_fifos = windows_lacks("mkfifo")
needs_flock = windows_lacks("flock")
needs_fork = windows_lacks("fork")
needs_loader_workers = wine_lacks("the function behind os.getppid(), which the workers of a DataLoader call")
needs_posix_file_names = windows_lacks('file names with control characters or any of <>:"|?*')
needs_permission_bits = windows_lacks("POSIX owners and permission bits")
needs_posix_signals = windows_lacks("signals to a single other process")
needs_pty = windows_lacks("pseudo-terminal devices")
needs_resource_limits = windows_lacks("setrlimit")
needs_service_manager = windows_lacks("systemd and launchd")
needs_symlinks = pytest.mark.skipif(not HAS_SYMLINKS, reason="this user cannot create symbolic links")
needs_tenseal = pytest.mark.skipif(sys.version_info >= (3, 15), reason="TenSEAL has no build for Python 3.15")
