"""Unpacks the files that the release of each format has stored, from `tests/migrations/stored.tar.xz`.

The releases wrote these files themselves. The data are made up, and the keys belong to no real network.
"""

import tarfile
from pathlib import Path

FORMATS = (1, 2, 3, 4, 5, 6, 7)
_ARCHIVE = Path(__file__).parents[1] / "migrations/stored.tar.xz"
_ORIGINAL_FOLDERS = ("@HERE@", "/srv/wards")  # of the published tables


def unpack(format: int, parent: Path) -> Path:
    """Return a new folder with one format's runs, their data, and the `home` folder."""
    with tarfile.open(_ARCHIVE) as archive:
        members = (member for member in archive if member.name.startswith(f"{format}/"))
        archive.extractall(parent, members, filter="data")
    folder = parent / str(format)
    for entry in folder.glob("home/catalog/*/dataset.json"):
        text = entry.read_text(encoding="utf-8")
        for original in _ORIGINAL_FOLDERS:
            text = text.replace(original, folder.as_posix())
        entry.write_text(text, encoding="utf-8")
    return folder


def sweep_arguments(format: int) -> dict:
    """Return the arguments with which the sweep in the folder `swept` was started."""
    common = {"out": "swept", "model": "logistic", "peers": 4}
    if format == 1:
        return common | {"data": "digits", "rounds": 3, "steps": 2, "grid": {"seed": [0, 1]}}
    return common | {"data": "a.csv", "target": "state", "rounds": 2, "grid": {"lr": [0.1, 0.3]}}


def sweep_events() -> dict[Path, bytes]:
    """Return the event logs of the runs in the folder `swept`, which change if a run is added or repeated."""
    return {file: file.read_bytes() for file in Path("swept").glob("*/events.jsonl")}
