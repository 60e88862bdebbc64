"""Lists local folders for the console's file chooser, in which an owner selects the data to publish."""

import getpass
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import url2pathname

from p2pfl.data.tables.parsing.decoding import TABLE_EXTENSIONS, is_table
from p2pfl.errors import DataError

_MAX_ENTRIES = 500  # entries listed per folder
_MAX_PROBED_ENTRIES = 20  # subfolders, and files per subfolder, that are checked for images
_IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp")
_COMMON_FOLDERS = ("Desktop", "Documents", "Downloads", "Pictures")


def browse(raw_path: str) -> dict[str, Any]:
    """Return the contents of a folder for the file chooser, or the path of a selected data file.

    Args:
        raw_path: A path, which may be quoted or a file:// URL. An empty string selects the home folder.

    Returns:
        {"file": path} for a file that can be published. For a folder, a dict with these keys:

        - "folder", "name", "above": The folder's path, its name, and its parent's path ("" for the root).
        - "entries": A list of {name, path, kind, bytes, when}. "kind" is "folder", "table" or "arrays", and "when" is
          the modification time as a Unix timestamp. Hidden and unsupported files are omitted.
        - "others", "more": The number of unsupported files, and the number of entries beyond the listing limit.
        - "images": Whether the folder has one subfolder of images per class, and so can be published as a dataset.
        - "places": A list of {name, path} shortcuts to common folders.

    Raises:
        DataError: If the path does not exist, cannot be opened or has an unsupported file type.
    """
    path = _parse_path(raw_path)
    try:
        if path.is_dir():
            return _list_folder(path)
        if not path.exists():
            raise DataError(f"the file or folder {path} does not exist. Check the path, or choose a file below.")
    except OSError as error:
        raise DataError(f"cannot open {path} ({error.strerror}). Choose another file or folder.") from error
    if not _file_kind(path):
        raise DataError(
            f"{path.name} has an unsupported file type. Choose a table ({', '.join(TABLE_EXTENSIONS)}), a folder of "
            "images or an .npz file. Most programs can export a table as .csv."
        )
    return {"file": str(path)}


def _parse_path(raw_path: str) -> Path:
    text = raw_path.strip().strip("\"'")
    try:
        if text.startswith("file://"):
            text = url2pathname(urlsplit(text).path)
        path = Path(text).expanduser() if text else Path.home()
    except (ValueError, OSError, RuntimeError) as error:  # an invalid URL, or ~user for an unknown user
        raise DataError(
            f"the file or folder {raw_path} does not exist. Check the path, or choose a file below."
        ) from error
    return Path(path.absolute())


def _list_folder(folder: Path) -> dict[str, Any]:
    """List the subfolders and then the supported files of a folder as JSON values, omitting hidden ones."""
    entries: list[dict[str, Any]] = []
    num_unsupported = 0
    for child in folder.iterdir():
        if child.name.startswith(".") or not _is_valid_utf8(child.name):
            continue
        try:
            file_stat = child.stat()
            kind = "folder" if child.is_dir() else _file_kind(child)
        except OSError:  # a broken symbolic link
            continue
        if not kind:
            num_unsupported += 1
            continue
        size, modified_at = file_stat.st_size, round(file_stat.st_mtime)
        entries.append({"name": child.name, "path": str(child), "kind": kind, "bytes": size, "when": modified_at})
    entries.sort(key=lambda entry: (entry["kind"] != "folder", entry["name"].casefold()))
    return {
        "folder": str(folder),
        "name": folder.name or str(folder),
        "above": str(folder.parent) if folder.parent != folder else "",
        "entries": entries[:_MAX_ENTRIES],
        "others": num_unsupported,
        "more": max(0, len(entries) - _MAX_ENTRIES),
        "images": _is_image_dataset(folder),
        "places": [{"name": name, "path": str(path)} for name, path in _shortcuts()],
    }


def _file_kind(file: Path) -> str:
    """Return "table" or "arrays" for a supported data file, or "" for any other file."""
    return "table" if is_table(file) else "arrays" if file.suffix.lower() == ".npz" else ""


def _is_image_dataset(folder: Path) -> bool:
    """Return whether a folder, or its train/ subfolder, has at least two subfolders that all contain images.

    Only the first `_MAX_PROBED_ENTRIES` subfolders, and that many files in each, are checked.
    """
    with suppress(OSError):
        root = folder / "train" if (folder / "train").is_dir() else folder
        subfolders = (child for child in root.iterdir() if child.is_dir() and not child.name.startswith("."))
        classes = [*islice(subfolders, _MAX_PROBED_ENTRIES)]
        return len(classes) > 1 and all(map(_contains_images, classes))
    return False


def _contains_images(folder: Path) -> bool:
    with suppress(OSError):
        return any(file.suffix.lower() in _IMAGE_SUFFIXES for file in islice(folder.iterdir(), _MAX_PROBED_ENTRIES))
    return False


def _shortcuts() -> Iterator[tuple[str, Path]]:
    """Yield (name, path) shortcuts to the home folder, its usual subfolders, the working directory and drives."""
    home = Path.home()
    yield "Home", home
    yield from ((name, home / name) for name in _COMMON_FOLDERS if (home / name).is_dir())
    if Path.cwd() != home:
        yield f"{Path.cwd().name or 'Start'} (working directory)", Path.cwd()
    user = ""
    with suppress(OSError, KeyError, ImportError):  # the user may have no login name
        user = getpass.getuser()
    for drives in (Path("/media", user), Path("/run/media", user), Path("/Volumes")):
        with suppress(OSError):
            yield from ((drive.name, drive) for drive in sorted(drives.iterdir()) if drive.is_dir())


def _is_valid_utf8(name: str) -> bool:
    """Return whether a file name is valid UTF-8. Names on old drives may use another encoding."""
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True
