"""Reads, locks and atomically replaces the typed JSON files in `P2PFL_HOME`."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Literal

import msgspec

from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import (
    DEFAULT_LOCK_NAME,
    DamagedFile,
    create_and_lock_folder,
    explain_write_errors,
    make_private_folder,
    read_text,
)
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE


@dataclass(frozen=True)
class JsonFile[T]:
    """A typed JSON file that only the user can read.

    All methods raise UsageError on failure. Error messages never include the file's content.

    Attributes:
        content_type: The type against which the content is validated.
        lock: The name of the lock file, which is in the same folder.
        layout: The output format. "line" and "indented" end with a newline, and "bare" is a single line without one.
        deletion_warning: A sentence on the consequences of deleting the file, appended to the error message for a
            damaged file.
        error_path: The path to report if a write fails and the OS error names no file. Defaults to the folder.
    """

    path: Path
    content_type: type[T]
    _: KW_ONLY
    lock: str = DEFAULT_LOCK_NAME
    layout: Literal["line", "indented", "bare"] = "line"
    deletion_warning: str = ""
    error_path: Path | None = None

    def read(self) -> T | None:
        """Return the decoded content of the JSON file, or None if the file does not exist."""
        text = read_text(self.path)
        try:
            return None if text is None else msgspec.json.decode(text, type=self.content_type)
        except (msgspec.MsgspecError, RecursionError) as error:  # RecursionError: the JSON is nested too deeply
            fix = f"Restore it from a backup, or delete it. {self.deletion_warning}".rstrip()
            raise DamagedFile(f"{self.path} is damaged", fix, self.path) from error

    def write(self, content: T) -> None:
        """Replace the JSON file atomically and durably, creating its folder if necessary. Does not take the lock."""
        text = msgspec.json.encode(content)
        if self.layout == "indented":
            text = msgspec.json.format(text)
        make_private_folder(self.path.parent)
        with explain_write_errors(self.error_path or self.path.parent):
            atomic_files.write(self.path, text if self.layout == "bare" else text + b"\n", mode=PRIVATE_FILE_MODE)

    @contextmanager
    def locked(self) -> Iterator[T | None]:
        """Lock the JSON file and yield its content, so that a `write` in the block loses no concurrent update."""
        with create_and_lock_folder(self.path.parent, self.lock):
            yield self.read()


def read_json_files[T](paths: Iterable[Path], content_type: type[T]) -> list[T]:
    """Read several JSON files of the same type, skipping missing files. Raises UsageError if one is damaged."""
    return [content for path in paths if (content := JsonFile(path, content_type).read()) is not None]
