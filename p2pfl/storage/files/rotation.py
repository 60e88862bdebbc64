"""Rotates log files that grow for months: NAME is the current file, NAME.1 the previous one, and so on."""

import glob
from contextlib import closing, suppress
from dataclasses import dataclass
from logging.handlers import RotatingFileHandler
from pathlib import Path


@dataclass(frozen=True)
class Rotation:
    """A log rotation policy: the file size that triggers a rotation, and the number of old files to keep."""

    max_bytes: int = 16_000_000
    backup_count: int = 9

    def rotate(self, path: Path) -> None:
        """Rotate a log file: rename it to NAME.1, renumber older files and delete the excess. Raises OSError."""
        with closing(RotatingFileHandler(path, backupCount=self.backup_count, encoding="utf-8", delay=True)) as handler:
            handler.doRollover()


def rotated_files(path: Path) -> list[Path]:
    """Return the existing files of a rotated log, oldest first."""
    by_number = {0: path} if path.exists() else {}
    with suppress(OSError):
        for part in path.parent.glob(f"{glob.escape(path.name)}.*"):
            number = part.suffix[1:]
            if part.stem == path.name and number.isdecimal() and number != "0":
                by_number[int(number)] = part
    return [by_number[number] for number in sorted(by_number, reverse=True)]
