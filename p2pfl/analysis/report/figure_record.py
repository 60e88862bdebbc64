"""Records which figures `p2pfl analyze` has drawn from which files, so that it draws them again only after a change."""

import hashlib
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TypeAlias

import msgspec

from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import EVENTS_FILE, SWEEP_RESULTS_FILE

_RECORD_FILE = ".figures.json"
_MATPLOTLIB_SETTINGS = (
    ".",
    "$MATPLOTLIBRC",
    "$MPLCONFIGDIR",
    "$XDG_CONFIG_HOME/matplotlib",
    "~/.config/matplotlib",
    "~/.matplotlib",
)
_PACKAGE = Path(__file__).parents[2]
_Stamps: TypeAlias = list[tuple[Path, int, int, int]]


class _Record(msgspec.Struct):
    digest: str  # of the options, and of the sizes and times of the inputs and outputs
    captions: dict[str, str]  # by file name


def stamp_inputs(runs: Sequence[Path]) -> _Stamps:
    """Describe the files of the runs, the code and Matplotlib's settings. Call this before reading the runs."""
    files = [path for run in runs for path in run.rglob("*") if path.suffix != ".html" and path.is_file()]
    files += [path for path in _PACKAGE.rglob("*.*") if path.suffix != ".pyc"]
    if (matplotlib := find_spec("matplotlib")) and matplotlib.origin:  # importing it would take longer than the rest
        files.append(Path(matplotlib.origin))
    # The methods of `Path` would raise an error if there is no home folder, or if a folder is not readable.
    settings = [Path(os.path.expandvars(os.path.expanduser(place))) for place in _MATPLOTLIB_SETTINGS]  # noqa: PTH111
    return _stamps([*files, *(path / "matplotlibrc" if os.path.isdir(path) else path for path in settings)])  # noqa: PTH112


class FigureRecord:
    """The figures in an output folder.

    Attributes:
        was_up_to_date: Whether an earlier call has written the figures and the report from the same inputs.
        captions: The caption of each current figure, by file name.
    """

    def __init__(self, inputs: _Stamps, folder: Path, report: Path | None, options: object) -> None:
        self._folder, self._reports = folder, [] if report is None else [report]
        has_inputs = any((folder / name).exists() for name in (EVENTS_FILE, SWEEP_RESULTS_FILE))
        self._inputs = options, [stamp for stamp in inputs if has_inputs or stamp[0].parent != folder]
        record = _Record("", {})
        with suppress(OSError, UnicodeError, msgspec.DecodeError):
            record = msgspec.json.decode((folder / _RECORD_FILE).read_bytes(), type=_Record)
        self.was_up_to_date = record.digest == self._digest(record.captions)
        self.captions = record.captions

    def save(self, captions: dict[str, str]) -> None:
        """Record that the figures and the report have been written. Without the record, they are only drawn again."""
        self.captions = captions
        with suppress(OSError):
            record = _Record(self._digest(captions), captions)
            atomic_files.overwrite(self._folder / _RECORD_FILE, msgspec.json.encode(record))

    def _digest(self, names: Iterable[str]) -> str:
        outputs = _stamps([*(self._folder / name for name in names), *self._reports])
        return hashlib.sha256(ascii((self._inputs, self._reports, outputs)).encode()).hexdigest()


def _stamps(paths: Iterable[Path]) -> _Stamps:
    """Return the name, size and change times of each file that exists."""
    stamps = []
    for path in sorted(paths):
        with suppress(OSError, ValueError):
            status = path.stat()
            stamps.append((path, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    return stamps
