"""Lists the images of a folder that has one subfolder per class."""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.source_rows import SourceRows
from p2pfl.errors import DataError
from p2pfl.migrations.table_reading import CURRENT_READING, ReadingVersion
from p2pfl.printable import printable

MAX_FILES_LISTED = 5  # maximum number of files listed in a message
MAX_DEPTH = 3  # the number of subfolder levels that are searched for images
IMAGE_EXTENSION = re.compile(r"\.(jpe?g|jfif|png|tiff?|bmp|gif|webp|avif|heic|jp2|p[bgp]m)\b", re.IGNORECASE)
_PART_NAME = r"((seg|ima?ge?s?|labels?)[ _-]?)?({})[ _-]?(set|data|ima?ge?s?|photos|labels?|\d+)?"
TRAIN_NAME = re.compile(_PART_NAME.format("train|training"), re.IGNORECASE)
TEST_NAME = re.compile(_PART_NAME.format("test|testing|val|valid|validation"), re.IGNORECASE)
MASKS_NAME = re.compile(r"masks?|labels?|annotations?|seg(mentations?)?|gt|ground[ _-]?truths?", re.IGNORECASE)
IMAGES_NAME = re.compile(r"images?|imgs?|photos?|scans?|frames?|inputs?|originals?|rgb", re.IGNORECASE)
_VALIDATION_NAME = re.compile(_PART_NAME.format("val|valid|validation"), re.IGNORECASE)
_FILLER_WORD = re.compile(r"set|data|tr|ts|class|object|binary|png|jpe?g|tiff?", re.IGNORECASE)
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[^\W\d_A-Z]+")  # splits JPEGImages, imagesTr and masks_png
_TABLE_FIX = "or add a table such as labels.csv with a column of file names and a column of classes."
_TEST_FOLDER_NAMES = ("test", "val", "valid", "validation")
# Files and folders that Windows, macOS and network drives create automatically.
_SYSTEM_FILE_NAMES = (
    "thumbs.db",
    "ehthumbs.db",
    "desktop.ini",
    "icon",
    "@eadir",
    "$recycle.bin",
    "system volume information",
)


@dataclass(frozen=True)
class LabeledImages:
    """Image files and their targets, before any file is opened.

    Attributes:
        targets: For each file, its index into `classes`, its class name, or its regression target.
        classes: The names of the class folders. Empty if the targets come from a table.
        test_count: The number of files at the end that form the test set, or 0 if the source defines no test set.
        rows: The file names, labels and groups, if the files are grouped by a column such as the patient.
    """

    files: Sequence[Path]
    targets: npt.NDArray[Any]
    classes: Sequence[str] = ()
    test_count: int = 0
    notes: tuple[str, ...] = ()
    rows: SourceRows | None = None


def list_class_folders(folder: Path, version: ReadingVersion = CURRENT_READING) -> LabeledImages:
    """List the files in the class subfolders of a folder, which may be inside train/ and test/.

    Raises:
        DataError: If the folder has no class subfolders with files, or its subfolders are clearly not classes.
    """
    split_folders = find_split_folders(folder)
    classes = sorted({child.name for part in split_folders for child in list_children(part, True)})
    parts = [_list_labeled_files(part, classes) for part in split_folders]
    if not parts[0] or not parts[-1]:
        raise DataError(_no_classes_message(folder))
    if _find_pair(classes, TRAIN_NAME, TEST_NAME) or _find_pair(classes, TEST_NAME, _VALIDATION_NAME):
        raise DataError(
            f"{folder}: the subfolders {printable(', '.join(classes))} are parts of a dataset, not classes. Sort their "
            f"images into one subfolder per class, such as train/cat/1.png, {_TABLE_FIX}"
        )
    if pair := _find_pair(classes, IMAGES_NAME, MASKS_NAME):
        raise DataError(
            f"{folder}: {printable(pair)} look like images and their annotations for segmentation or detection, "
            "not like classes. Load the pairs with a function (--data data.py:function), and pass a model for them. "
            "If they are classes, rename the folders."
        )

    # The images in the subfolders of a class belong to it, unless they are annotations.
    skipped = []
    for part, labeled in zip(split_folders, parts, strict=True):
        for class_folder in list_children(part, True):
            for nested in list_children(class_folder, True):
                if version.applies_corrections and not _has_word(nested.name, MASKS_NAME):
                    labeled.extend((file, classes.index(class_folder.name)) for file in list_images(nested, MAX_DEPTH))
                else:
                    skipped.append(nested)
    files, targets = zip(*(pair for part in parts for pair in part), strict=True)
    notes = (*_folder_layout_notes(folder, split_folders, skipped), *_paired_file_notes(files))
    return LabeledImages(files, np.array(targets), classes, len(parts[1]) if len(parts) > 1 else 0, notes)


def _has_word(name: str, *patterns: re.Pattern[str]) -> bool:
    return any(pattern.fullmatch(word) for pattern in patterns for word in (name, *_WORD.findall(name)))


def _find_pair(classes: Sequence[str], first: re.Pattern[str], second: re.Pattern[str]) -> str:
    """Name two folders that have a word of each pattern and agree in all specific words, or return ""."""
    generic = TRAIN_NAME, TEST_NAME, IMAGES_NAME, MASKS_NAME, _FILLER_WORD
    rest = {name: [word.lower() for word in _WORD.findall(name) if not _has_word(word, *generic)] for name in classes}
    seconds = [name for name in classes if _has_word(name, second)]
    firsts = [name for name in classes if _has_word(name, first) and name not in seconds]
    return next((f"{a}/ and {b}/" for a in firsts for b in seconds if rest[a] == rest[b]), "")


def _paired_file_notes(files: Sequence[Path]) -> Iterator[str]:
    """Yield a note if two classes have the same file names, unless ordinary classes just number their files."""
    stems: dict[str, set[str]] = defaultdict(set)
    for file in files:
        stems[file.parent.name].add(file.stem)
    seen: dict[frozenset[str], str] = {}
    for name, own in stems.items():
        other = seen.setdefault(frozenset(own), name)
        is_numbered = all(int(re.sub(r"\D", "", stem) or len(own) + 1) <= len(own) for stem in own)
        if other != name and (not is_numbered or _has_word(f"{other} {name}", MASKS_NAME)):
            yield printable(f"{other}/ and {name}/ have the same file names, like masks, but are used as classes")
            return


def _no_classes_message(folder: Path) -> str:
    """Return the error message for a folder that has no class subfolders containing images."""
    for child in list_children(folder, True):
        if any(list_children(grandchild, False) for grandchild in list_children(child, True)):
            return f"{folder} has no class subfolders with images, but {child} does. Use that folder instead."
    problem = (
        "contains files but no class subfolders with images" if list_children(folder, False) else "contains no images"
    )
    return f"{folder} {problem}. Put the images into one subfolder per class, such as {folder}/cat/1.png, {_TABLE_FIX}"


def _folder_layout_notes(folder: Path, split_folders: Sequence[Path], nested: Sequence[Path]) -> Iterator[str]:
    """Yield notes about subfolders that were skipped and about classes that occur only in the test folder."""
    if split_folders != [folder]:
        unused = [child for child in list_children(folder, True) if child not in split_folders]
        if unused:
            yield (
                f"skipped these folders next to {split_folders[0].name}: "
                f"{', '.join(child.name for child in unused[:MAX_FILES_LISTED])}"
            )
    if nested:
        listing = ", ".join(path.relative_to(folder).as_posix() for path in nested[:MAX_FILES_LISTED])
        yield f"skipped these folders because they are nested inside a class folder: {listing}"
    if len(split_folders) > 1:
        train_classes = {child.name for child in list_children(split_folders[0], True)}
        test_only_classes = [
            child.name for child in list_children(split_folders[1], True) if child.name not in train_classes
        ]
        if test_only_classes:
            yield (
                f"the folder {split_folders[1].name} has classes that are missing from {split_folders[0].name}: "
                f"{', '.join(test_only_classes[:MAX_FILES_LISTED])}"
            )


def find_split_folders(folder: Path) -> list[Path]:
    """Return the folders that contain the class subfolders: the train and test folders, or else `folder` itself."""
    # A folder named "train" that has no subfolders is a class, not the training set.
    parts = {child.name.lower(): child for child in list_children(folder, True) if list_children(child, True)}
    if "train" in parts:
        return [parts["train"], *[parts[name] for name in _TEST_FOLDER_NAMES if name in parts][:1]]
    trains = [part for name, part in parts.items() if TRAIN_NAME.fullmatch(name) and not list_children(part, False)]
    tests = [part for name, part in parts.items() if TEST_NAME.fullmatch(name)]
    return [trains[0], tests[0]] if trains and tests else [folder]


def list_children(folder: Path, folders: bool) -> list[Path]:
    """List a folder's subfolders (if `folders` is true) or files, excluding hidden and system entries."""
    children = (
        child
        for child in folder.iterdir()
        if child.is_dir() == folders
        and not child.name.startswith((".", "__"))
        and child.name.strip().lower() not in _SYSTEM_FILE_NAMES
    )
    return sorted(children, key=path_order)


def list_images(folder: Path, depth: int) -> Iterator[Path]:
    """Yield the files with the extension of an image in a folder, and in `depth` levels of subfolders."""
    yield from (file for file in list_children(folder, False) if IMAGE_EXTENSION.fullmatch(file.suffix))
    for child in list_children(folder, True) if depth else ():
        yield from list_images(child, depth - 1)


def path_order(path: Path) -> tuple[str, ...]:
    """Return a sort key that orders samples alike on every system. On Windows, paths compare without case."""
    return path.parts


def _list_labeled_files(folder: Path, names: Sequence[str]) -> list[tuple[Path, int]]:
    """Return `(file, class index)` pairs for the files in all class subfolders, in a deterministic order."""
    return [
        (file, target)
        for target, name in enumerate(names)
        if (folder / name).is_dir()
        for file in list_children(folder / name, False)
    ]
