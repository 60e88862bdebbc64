"""Reads texts from files, folders and table columns, together with their writers or classes."""

import mimetypes
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Literal, TypeAlias

from p2pfl.data.images.folders import find_split_folders, list_children, path_order
from p2pfl.data.libsvm.files import find_libsvm_file
from p2pfl.data.tables.parsing.decoding import is_table, read_text
from p2pfl.data.tables.parsing.files import read_table
from p2pfl.data.tables.parsing.notes import plain_notes
from p2pfl.errors import DataError
from p2pfl.printable import format_names, pluralize
from p2pfl.runtime.input_paths import input_path
from p2pfl.specs import did_you_mean_suffix

PredictOption: TypeAlias = Literal["words", "classes"]

TEXT_EXTENSIONS: Final = (".txt", ".md", ".text")
MAX_BYTES: Final = 100 << 20  # maximum total size of all files: about 20 million words
TEXT_COLUMN_EXAMPLE: Final = "reviews.csv:text=review"  # example of a text column, for messages
_EXTRA_IMAGE_EXTENSIONS = (
    ".webp",
    ".heic",
    ".avif",
    ".jp2",
    ".jfif",
)  # image types that some Python versions do not recognize
_DOCUMENT_EXTENSIONS = (".doc", ".docx", ".odt", ".rtf", ".pdf", ".html", ".htm", ".pages")
_OPTIONS = ("text", "target", "writer", "predict", "vocabulary", "length")
_SPEC_PATTERN = re.compile(r"(?P<path>.+?):(?P<options>\w+=[^=]+(?:,\w+=[^=]+)*)")
_NON_DATA_FILES = re.compile(
    "readme|licen[cs]e", re.IGNORECASE
)  # files that describe the dataset and are not part of it
_MAX_FILES_LISTED = 3  # maximum number of files listed in a message


@dataclass(frozen=True)
class TextSource:
    """The location of a text dataset and the options for loading it.

    Attributes:
        path: A text file, a folder of text files, or a table.
        text: The table column that contains the texts.
        target: The table column that contains the class of each text. Empty for next-word prediction.
        writer: The table column that identifies the writer of each text.
        predict: "words" for next-word prediction, "classes" for classification, or None to infer the task from the
            source.
        vocabulary: The path of a vocabulary file with one word per line. Empty for the built-in vocabulary.
        length: The maximum number of words per sample, or 0 for the default.
    """

    path: Path
    text: str = ""
    target: str = ""
    writer: str = ""
    predict: PredictOption | None = None
    vocabulary: str = ""
    length: int = 0


@dataclass(frozen=True)
class TextCorpus:
    """A collection of texts in memory, with their writers and classes.

    Attributes:
        texts: The texts as they were saved.
        writers: The writer of each text. Empty if the writers are unknown.
        classes: The class of each text. Empty for next-word prediction.
        test_count: The number of texts at the end that form the test set, or 0 if the source defines no test set.
        notes: Messages about loading decisions that the user may not expect.
        rows: The table row of each text, starting at 1.
        class_folders: The names of the class subfolders, including empty subfolders.
        is_task_guessed: Whether next-word prediction was chosen only because there are text files next to the
            subfolders.
    """

    texts: Sequence[str]
    writers: Sequence[str] = ()
    classes: Sequence[str] = ()
    test_count: int = 0
    notes: tuple[str, ...] = ()
    rows: Sequence[int] = ()
    class_folders: tuple[str, ...] = ()
    is_task_guessed: bool = False


def parse_text_source(name: str | Path, target: str | None = None) -> TextSource | None:
    """Parse a dataset name into a text source, or return None if the name does not refer to text data.

    Args:
        name: A folder, a file, or a table column such as `reviews.csv:text=review`.
        target: The column that contains the classes, unless `name` specifies it.

    Raises:
        DataError: If an option is unknown or has an invalid value.
    """
    if find_libsvm_file(name):  # a browser may have added .txt to its name
        return None
    if (path := _existing_path(name)) is not None:
        return TextSource(path) if not is_table(name, target) and _has_texts(path) else None

    # Any other text source is a path followed by options.
    match = _SPEC_PATTERN.fullmatch(str(name))
    if match is None or (path := _existing_path(match["path"])) is None:
        return None
    options = dict(pair.split("=", 1) for pair in match["options"].split(","))
    options = {key: value.strip() for key, value in options.items()}
    for key in options:
        if key not in _OPTIONS:
            raise DataError(
                f"text datasets have no option {key!r}{did_you_mean_suffix(key, _OPTIONS) or '.'} Valid options: "
                f"{', '.join(_OPTIONS)}."
            )

    # A table needs the options that name its columns, and no other source may have them.
    if target is not None and options.setdefault("target", target) != target:
        raise DataError(
            f"two different target columns were specified, {target!r} and {options['target']!r}. Specify only one."
        )
    if is_table(path) and "text" not in options:
        raise DataError(f"no text column was specified for {path.name}. Specify it as in {path.name}:text=review.")
    if not is_table(path, options.get("text")):
        for key in ("text", "target", "writer"):
            if key in options:
                raise DataError(
                    f"the option {key} refers to a table column, but {path} is not a table. Remove the option."
                )

    predict = options.pop("predict", None)
    length = options.pop("length", "0")
    if predict not in (None, "words", "classes"):
        raise DataError(f"invalid value {predict!r} for the option predict. Use predict=words or predict=classes.")
    if not (length.isascii() and length.isdigit() and int(length) <= 1000):
        raise DataError(
            f"invalid value {length!r} for the option length. Use a word count of at most 1000, such as length=50."
        )
    source = TextSource(path, **options, length=int(length))  # type: ignore[arg-type]  # the other options are strings
    return replace(source, predict=predict)  # type: ignore[arg-type]  # checked above


def read_texts(source: TextSource) -> TextCorpus:
    """Read all texts from a file, folder or table column, or raise `DataError` if the source is invalid."""
    if is_table(source.path, source.text):
        return _read_table_column(source)
    if source.path.is_file():
        files = [source.path]
        _check_size(source.path.name, files)
        if source.predict == "classes":
            raise DataError(
                f"{source.path.name} is a single file and has no classes. Use a folder with one subfolder per class."
            )
        texts, notes = _read_files(files)
        return TextCorpus(texts, notes=notes)
    folder = source.path
    top_level_files = [
        file for file in list_children(folder, False) if _is_text_file(file) and not _NON_DATA_FILES.match(file.name)
    ]
    if source.predict == "classes" or (source.predict is None and not top_level_files):
        return _read_by_class(folder)
    has_subfolders = any(_is_text_file(file) for child in list_children(folder, True) for file in child.rglob("*"))
    return replace(_read_by_writer(folder), is_task_guessed=source.predict is None and has_subfolders)


def _existing_path(name: str | Path) -> Path | None:
    """Return the path of the existing file or folder `name`, or None if it does not exist or is not a valid path."""
    try:
        path = input_path(name)
        return path if path.exists() else None
    except OSError, RuntimeError:  # the name is too long, or ~ is followed by an unknown user
        return None


def _has_texts(path: Path) -> bool:
    """Return whether a path is a text file, or a folder that contains text files and no images."""
    if path.is_file():
        return _is_text_file(path)
    has_text_file = False
    for file in path.rglob("*"):
        if _is_text_file(file):
            has_text_file = has_text_file or file.is_file()
        elif _is_image(file):
            return False
    return has_text_file


def _is_image(file: Path) -> bool:
    """Return whether a file is an image, judging by its extension or else by its content."""
    extension = file.suffix.lower()
    if extension in _EXTRA_IMAGE_EXTENSIONS or (mimetypes.guess_type(file.name)[0] or "").startswith("image/"):
        return True
    if extension in _DOCUMENT_EXTENSIONS or file.name.startswith(".") or not file.is_file():
        return False
    from PIL import Image

    try:
        with Image.open(file):
            return True
    except Image.DecompressionBombError:
        return True
    except OSError, SyntaxError, ValueError:
        return False


def _is_text_file(file: Path) -> bool:
    return file.suffix.lower() in TEXT_EXTENSIONS and not file.name.startswith(".")


def _read_by_writer(folder: Path) -> TextCorpus:
    """Read all text files under a folder, treating each top-level file or subfolder as one writer."""
    files = [
        file
        for file in sorted(folder.rglob("*"), key=path_order)
        if _is_text_file(file) and file.is_file() and not _NON_DATA_FILES.match(file.name)
    ]
    _check_size(folder.name, files)
    texts, notes = _read_files(files)
    writers = [file.relative_to(folder).parts[0] for file in files]
    writers = [Path(name).stem if (folder / name).is_file() else name for name in writers]
    return TextCorpus(texts, writers if len(set(writers)) > 1 else (), notes=(*notes, *_skipped_document_notes(folder)))


def _read_by_class(folder: Path) -> TextCorpus:
    """Read labeled texts from a folder with one subfolder per class, optionally inside train/ and test/."""
    parts = find_split_folders(folder)
    labeled_files = [
        [
            (file, label.name)
            for label in list_children(part, True)
            for file in list_children(label, False)
            if _is_text_file(file)
        ]
        for part in parts
    ]
    files = [file for part in labeled_files for file, _ in part]
    if not labeled_files[0]:
        raise DataError(
            f"{folder} has no class subfolders with text files. Put the texts into one subfolder per class, such as "
            f"{folder.name}/good/1.txt. For next-word prediction, use {folder}:predict=words."
        )
    _check_size(folder.name, files)
    texts, notes = _read_files(files)
    classes = [label for part in labeled_files for _, label in part]
    test_count = len(labeled_files[1]) if len(labeled_files) > 1 else 0
    names = tuple(sorted({label.name for part in parts for label in list_children(part, True)}))
    return TextCorpus(texts, (), classes, test_count, (*notes, *_skipped_document_notes(folder)), class_folders=names)


def _read_table_column(source: TextSource) -> TextCorpus:
    """Read the texts of a table column with their classes and writers, dropping the rows that lack one of them."""
    import pandas as pd

    used_columns = [name for name in (source.text, source.target, source.writer) if name]
    _check_size(source.path.name, [source.path])
    file = read_table(source.path, keep=used_columns, string_columns=used_columns, cleans=False)
    for name in used_columns:
        if name not in file.frame:
            columns = ", ".join(map(str, file.frame.columns))
            raise DataError(
                f"{source.path.name} has no column "
                f"{name!r}{did_you_mean_suffix(name, map(str, file.frame.columns)) or '.'} Available columns: "
                f"{columns}."
            )

    cells = pd.concat([chunk[used_columns] for chunk in file.chunks(1 << 16)])
    complete_rows = cells.dropna()
    notes = plain_notes(file.notes)
    if dropped_count := len(cells) - len(complete_rows):
        notes += (f"dropped {pluralize(dropped_count, 'row')} with an empty cell in {', '.join(used_columns)}",)
    if source.predict == "classes" and not source.target:
        raise DataError(f"no class column was specified for {source.path.name}. Specify it with --target COLUMN.")

    def read_column(name: str | None) -> tuple[str, ...]:
        return tuple(complete_rows[name].str.strip()) if name else ()

    texts = read_column(source.text)
    writers = read_column(source.writer)
    classes = read_column(source.target)
    text_classes = () if source.predict == "words" else classes
    rows = [row + 1 for row in complete_rows.index.tolist()]
    return TextCorpus(texts, writers if len(set(writers)) > 1 else (), text_classes, notes=notes, rows=rows)


def _check_size(name: str, files: Sequence[Path]) -> None:
    size = sum(file.stat().st_size for file in files)
    if size > MAX_BYTES:
        raise DataError(
            f"{name} contains {size >> 20} MB of text, but the limit is {MAX_BYTES >> 20} MB. Use a subset of the data."
        )


def _read_files(files: Sequence[Path]) -> tuple[list[str], tuple[str, ...]]:
    """Return the text of each file and the decoding notes, merging notes that apply to several files."""
    texts = []
    files_by_note: dict[str, list[str]] = {}
    for file in files:
        content = read_text(file)
        for note in content.notes:
            files_by_note.setdefault(note, []).append(file.name)
        texts.append(content.data.decode().replace("\r\n", "\n").replace("\r", "\n"))
    notes = (
        f"{names[0]}{f' (and {len(names) - 1} more)' if len(names) > 1 else ''}: {note}"
        for note, names in files_by_note.items()
    )
    return texts, tuple(notes)


def _skipped_document_notes(folder: Path) -> Iterator[str]:
    """Yield a note that lists the documents in a folder that were skipped, such as PDF or Word files."""
    documents = [file.name for file in sorted(folder.rglob("*")) if file.suffix.lower() in _DOCUMENT_EXTENSIONS]
    if documents:
        yield (
            f"skipped documents in unsupported formats: {format_names(documents, _MAX_FILES_LISTED)}. Save them as "
            ".txt files to include them."
        )
