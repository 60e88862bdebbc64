"""Records the files that the user's code opens for reading, with their state at that moment.

A folder listing is recorded like a file. Its path is a glob pattern, and its content is the paths that match.
"""

import glob
import hashlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from itertools import takewhile
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from p2pfl.specs.plugins import is_library_file

_SOURCE_READERS = ("importlib._bootstrap", "_frozen_importlib", "zipimport", "linecache")
_DATASET_READERS = ("p2pfl.data.lazy_examples", "p2pfl.simulation.identity.data")  # these also call a library's Dataset
_NATIVE_READERS = ("h5py.", "pyarrow.", "safetensors.")  # these open files without an audit event
_PATH_PARAMETERS = ("name", "source", "filename", "path", "path_or_paths")  # of the functions in `_NATIVE_READERS`
_KERNEL_FOLDERS = ("/proc/", "/sys/")
_WRITE_FLAGS = os.O_WRONLY | os.O_TRUNC | os.O_APPEND | os.O_EXCL
_GLOB_EVENTS = ("glob.glob/2", "pathlib.Path.glob", "pathlib.Path.rglob")
_FOLDER_EVENTS = ("os.listdir", "os.scandir")
_GLOB_FUNCTIONS = ("glob", "iglob", "rglob")  # of the standard library; these raise `_GLOB_EVENTS`
_FOLDER_FUNCTIONS = ("iterdir", "walk", "_walk")
_EXISTENCE_TESTS = ("exists", "isfile", "isdir", "is_file", "is_dir")  # these raise no audit event
_recorders: list["OpenedFiles"] = []
_temporary_folders: set[Path] = set()  # created during any recording, because a later run may use them too
_records_imports = True


class FileState(NamedTuple):
    """The state of a file. The defaults stand for a missing file, and `digest` is empty if the file was not read."""

    size: int = -1
    modified_ns: int = 0
    digest: str = ""

    @property
    def is_listing(self) -> bool:
        """Whether this is the state of a folder listing. An empty file has no digest."""
        return self.size == 0 and bool(self.digest)

    def matches(self, path: Path) -> bool:
        """Return whether a file still has this state: by its content if that is known, and otherwise by its time."""
        if self.digest:
            return read_state(path, self.size).digest == self.digest
        return read_state(path, 0) == self


def read_state(path: Path, max_bytes: int) -> FileState:
    """Return the state of a file, with a digest if it has 1 to `max_bytes` bytes."""
    with suppress(OSError, ValueError):
        if path.is_file():
            status = path.stat()
            if not 0 < status.st_size <= max_bytes:
                return FileState(status.st_size, status.st_mtime_ns)
            with path.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()[:32]
            return FileState(status.st_size, status.st_mtime_ns, digest)
        if glob.has_magic(str(path)) or path.is_dir():  # of a folder itself, only the existence counts
            return _read_listing(path)
    return FileState()


def _read_listing(pattern: Path) -> FileState:
    root = Path(*takewhile(lambda part: not glob.has_magic(part), pattern.parts))
    matches = glob.glob(str(pattern), recursive=True, include_hidden=True)  # noqa: PTH207 (it may be absolute)
    names = sorted(Path(match).relative_to(root).as_posix() for match in matches)
    if not names:
        return FileState()
    return FileState(size=0, digest=hashlib.sha256(ascii(names).encode()).hexdigest()[:32])


class OpenedFiles:
    """A recorder of the files that the user's code reads. A file that the code also writes is an output."""

    def __init__(self, max_bytes: int = 0) -> None:
        """Create a recorder that hashes up to `max_bytes` in total."""
        self.states: dict[Path, FileState] = {}
        self._written: set[Path] = set()
        self._remaining_bytes = max_bytes

    def add(self, path: Path) -> None:
        """Record a file as an input."""
        if path not in self.states and path not in self._written:
            state = read_state(path, self._remaining_bytes)
            self.states[path] = state
            if state.digest:
                self._remaining_bytes -= state.size

    def add_output(self, path: Path) -> None:
        """Record that a file is not an input."""
        self._written.add(path)
        self.states.pop(path, None)

    def discard_folder(self, folder: Path) -> None:
        """Forget the files and listings in a folder that the user's code deletes."""
        for path in list(self.states):
            if path.is_relative_to(folder) and _real_path(path).is_relative_to(_real_path(folder)):
                self.states.pop(path, None)

    @contextmanager
    def record(self) -> Iterator[None]:
        """Record the files that any thread of this process opens through Python inside the block."""
        _install_hook()
        _recorders.append(self)
        try:
            yield
        finally:
            _recorders.remove(self)


def records_imports() -> bool:
    """Return whether the files that the user's code reads on import are recorded, for sweeps and later runs."""
    return _records_imports


@contextmanager
def skip_import_records() -> Iterator[None]:
    """Import the user's code without the audit hook, in a process that no sweep or later run will use."""
    global _records_imports
    previous = _records_imports
    _records_imports = False
    try:
        yield
    finally:
        _records_imports = previous


@contextmanager
def watch_calls() -> Iterator[None]:
    """Also record the paths that this thread tests with `exists`, or passes to h5py, PyArrow and safetensors.

    This slows down every call.
    """
    if sys.getprofile() is not None:  # a profiler that is written in C could not be restored
        yield
        return
    sys.setprofile(_on_call)
    try:
        yield
    finally:
        _stop_watching_calls()


@cache  # an audit hook cannot be removed
def _install_hook() -> None:
    sys.addaudithook(_on_audit_event)
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=_stop_watching_calls)


def _stop_watching_calls() -> None:
    if sys.getprofile() is _on_call:
        sys.setprofile(None)


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    if not _recorders:
        return
    if event == "open" and _is_for_user(sys._getframe().f_back):
        name, _, flags = arguments
        _report(name, is_written=bool(flags & _WRITE_FLAGS))
    elif event == "sqlite3.connect" and _is_called_by_user(sys._getframe().f_back, through=()):
        _report(arguments[0], is_written=False)
    elif event == "tempfile.mkdtemp" and _is_for_user(sys._getframe().f_back):
        _temporary_folders.add(Path(os.fsdecode(arguments[0])).resolve())
    elif event == "os.mkdir" and _is_for_user(sys._getframe().f_back):
        _report(arguments[0], is_written=True)
    elif event == "shutil.rmtree" and (deleted := _absolute_path(arguments[0])):
        for recorder in tuple(_recorders):
            recorder.discard_folder(deleted)
    elif event in _FOLDER_EVENTS and _is_called_by_user(sys._getframe().f_back, through=_FOLDER_FUNCTIONS):
        _report_listing(arguments[0], "*")
    elif event in _GLOB_EVENTS and _is_called_by_user(sys._getframe().f_back, through=_GLOB_FUNCTIONS):
        if event == "glob.glob/2":
            pattern, _, folder, _ = arguments
        else:
            folder, pattern = arguments
        _report_listing(folder, f"**/{pattern}" if event.endswith("rglob") else pattern)


def _on_call(frame: FrameType, event: str, _: object) -> None:
    if event != "call":
        return
    module = _module_name(frame)
    if module.startswith(_NATIVE_READERS):
        for parameter in _PATH_PARAMETERS:
            name = frame.f_locals.get(parameter)
            if isinstance(name, str | Path) and read_state(Path(name), 0).size > 0 and _is_for_user(frame):
                _report(name, is_written=False)
    elif frame.f_code.co_name in _EXISTENCE_TESTS and module.startswith(("genericpath", "pathlib")):
        first_argument = frame.f_locals[frame.f_code.co_varnames[0]]
        if _is_called_by_user(frame, through=_EXISTENCE_TESTS):
            _report(first_argument, is_written=False)


def _absolute_path(name: Any) -> Path | None:
    try:
        return Path(os.fsdecode(name)).absolute()
    except TypeError, OSError:  # a file descriptor, or a working directory that was deleted
        return None


def _real_path(path: Path) -> Path:
    try:
        return path.resolve()
    except OSError, RuntimeError, ValueError:  # the user's call reports an invalid path
        return path


def _is_temporary(path: Path) -> bool:
    """Return whether a path is in a temporary folder of the user's code, and is not a link to a file elsewhere."""
    if not _temporary_folders:
        return False
    target = _real_path(path)
    return not _temporary_folders.isdisjoint((target, *target.parents))


def _report(name: Any, *, is_written: bool) -> None:
    path = _absolute_path(name)
    if path is None or str(path).startswith(_KERNEL_FOLDERS) or _is_temporary(path):
        return
    for recorder in tuple(_recorders):
        if is_written:
            recorder.add_output(path)
        else:
            recorder.add(path)


def _report_listing(folder: Any, pattern: Any) -> None:
    with suppress(TypeError, OSError):  # a file descriptor, or a working directory that was deleted
        absolute = Path(os.fsdecode(folder or ".")).absolute()
        _report(Path(glob.escape(str(absolute)), os.fsdecode(pattern)), is_written=False)


def _is_called_by_user(frame: FrameType | None, through: tuple[str, ...]) -> bool:
    """Return whether the user's code itself makes a call. Libraries also search folders, to find their plugins."""
    while frame is not None and not _module_name(frame).startswith("p2pfl."):
        if _module_name(frame).partition(".")[0] not in sys.stdlib_module_names:
            return not is_library_file(frame.f_code.co_filename)
        if frame.f_code.co_name not in through:
            break
        frame = frame.f_back
    return False


def _is_for_user(frame: FrameType | None) -> bool:
    """Return whether a call comes from the user's code or dataset, rather than from p2pfl or from an import."""
    while frame is not None:
        module = _module_name(frame)
        if module.startswith(_SOURCE_READERS) or frame.f_code.co_name == "rmtree":  # which opens folders to delete them
            return False
        if module.startswith("p2pfl."):
            return module in _DATASET_READERS
        if module == "__main__" or not is_library_file(frame.f_code.co_filename):
            return True
        frame = frame.f_back
    return True  # a thread that runs only a library's function, as in `pool.map(numpy.load, files)`


def _module_name(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
