"""Finds each client's training file and test file in a folder, and joins the two into one dataset."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pfl.data.clients.forms import Client, file_names, name_without_suffix
from p2pfl.data.clients.leaf import read_leaf_clients
from p2pfl.data.examples import Data
from p2pfl.data.feature_ranges import with_common_features
from p2pfl.data.libsvm.files import find_libsvm_file
from p2pfl.data.schema.convert import renumber_classes
from p2pfl.errors import DataError
from p2pfl.printable import format_names
from p2pfl.runtime.input_paths import input_path
from p2pfl.types import seat_order

_NON_DATA_PREFIXES = (".", "~$", "__", "readme")  # of file names; "~$" marks a lock file of Excel
_HELD_OUT_NAME = re.compile(  # as the last word, so that "test_rig_2.csv" is a client
    r"(?<![a-z])(test(ing|[-_ ]?set|[-_ ]?data)?|validation|h[eo]ld[-_ ]?out|(?-i:val)|valid|eval)(\.|$)", re.IGNORECASE
)
_NAME_WITH_ROLE = re.compile(r"(.+)[-_. ](train|test)", re.IGNORECASE)
_ROLE_AT_EITHER_END = re.compile(r"^(train|test)([-_. ]|$)|[-_. ](train|test)$", re.IGNORECASE)


def find_clients(entries: Sequence[str]) -> list[Client]:
    """Return one client per path. A single folder stands for the clients in it, which may have test files.

    Raises:
        DataError: The folder contains test data that belongs to no client.
    """
    paths = [input_path(entry) for entry in entries]
    if len(paths) > 1 or not paths[0].is_dir():
        return _without_tests(paths)

    # The test data may be in a subfolder of its own, next to one with the training data.
    folder = paths[0]
    files = _list_data(folder)
    train_folder, test_folder = _find_train_and_test(files)
    if train_folder is not None and test_folder is not None and train_folder.is_dir() and test_folder.is_dir():
        train_files, test_files = _list_data(train_folder), _list_data(test_folder)
        if train_files and all(path.suffix == ".json" for path in train_files):
            return read_leaf_clients(train_files, test_files)
        return _pair_by_name(train_files, test_files)

    # Otherwise, test files are recognized by their names, such as a_test.csv next to a.csv.
    held_out = [path for path in files if _is_held_out(path)]
    if not 0 < len(held_out) < len(files):
        return _without_tests(files)
    train_files = [path for path in files if path not in held_out]
    names = set(map(_client_name, train_files))
    if unpaired := [path.name for path in held_out if _client_name(path) not in names]:
        raise DataError(
            f"every entry of {folder} becomes a client, so the run would train on {format_names(unpaired)}. Name a "
            "client's test file after it, as in a.csv and a_test.csv, move it out of the folder, or list the clients "
            "that should train, as in --clients a.csv --clients b.csv."
        )
    return _pair_by_name(train_files, held_out)


def describe_trained_test_data(names: Sequence[str]) -> str:
    """Return a note if a client is named like the test data of another one, as after --clients sites/*.csv, or ""."""
    owners = Counter(_ROLE_AT_EITHER_END.sub("", name) for name in names)
    tests = []
    for name in names:
        role = _ROLE_AT_EITHER_END.search(name)
        if role and "test" in role[0].lower() and owners[_ROLE_AT_EITHER_END.sub("", name)] > 1:
            tests.append(name)
    if not tests:
        return ""
    return (
        f"every file is a client of its own, so the run also trains on {format_names(tests)}. To test on a file "
        "instead, name the files like a.csv and a_test.csv, and pass their folder as clients."
    )


def with_files_of_folder(client: Client) -> Client:
    """Return the client with the files of its folder, if these are one table, or a pair like train.csv and test.csv.

    Any other folder is one dataset, such as images or texts.
    """
    if client.test is not None or not input_path(client.train).is_dir():
        return client
    paths = _list_data(input_path(client.train))
    if len(paths) == 1 and _is_sample_file(paths[0]) and not _is_held_out(paths[0]):
        return Client(client.name, paths[0])
    if len(paths) != 2 or any(path.is_dir() or path.suffix == ".txt" for path in paths):
        return client
    by_role = {_role(path): path for path in paths}
    owners = {_ROLE_AT_EITHER_END.sub("", name_without_suffix(path)) for path in paths}
    if by_role.keys() != {"train", "test"} or len(owners) > 1:
        return client
    return Client(client.name, by_role["train"], by_role["test"])


def describe_unclear_folder(path: Path) -> str:
    """Return why a client's folder cannot be read if it mostly contains tables or arrays, or "" for any other path."""
    entries = _list_data(path) if path.is_dir() else []
    if any(map(Path.is_dir, entries)) or 2 * sum(map(_is_sample_file, entries)) <= len(entries):
        return ""
    return (
        f"{path} contains {format_names([entry.name for entry in entries])}, but a client has one training file and "
        "at most one test file. Keep only these in the folder, with names like train.csv and test.csv. To select by "
        "validation samples, set validation."
    )


def with_test_file(train: Data, test: Data) -> Data:
    """Join a training file and a test file. Both must be loaded `whole`, the second with the encoding of the first."""
    train, test = with_common_features(train, test)
    if train.task != test.task or train.input_shape != test.input_shape:
        raise DataError(
            f"the training file is for {train.task} with inputs of shape {list(train.input_shape)}, but the test "
            f"file is for {test.task} with {list(test.input_shape)}. Use the same form for both."
        )
    labels = tuple(dict.fromkeys((*train.labels, *test.labels)))
    train = renumber_classes(train, labels)[0]
    test = renumber_classes(test, labels)[0]
    preparation = test.preparation if test.preparation.get("kind") == "table" else train.preparation  # with all classes
    if train.test.rows is not None and (rows := test.test.rows) is not None:
        spare = tuple(name for name in train.test.rows.spare_texts if name in rows.table)
        test.test.rows = replace(rows, spare_texts=spare)
    notes = (*train.notes, *(f"test file: {note}" for note in test.notes))
    return replace(train, train=train.test, test=test.test, preparation=preparation, notes=notes)


def _list_data(folder: Path) -> list[Path]:
    paths = [path for path in folder.iterdir() if not path.name.lower().startswith(_NON_DATA_PREFIXES)]
    return sorted(paths, key=lambda path: (seat_order(path.stem), seat_order(path.name)))


def _find_train_and_test(paths: Sequence[Path]) -> tuple[Path, Path] | tuple[None, None]:
    """Return the entries named train and test, if there are no others."""
    by_name = {name_without_suffix(path).lower(): path for path in paths}
    if len(paths) == 2 and by_name.keys() == {"train", "test"}:
        return by_name["train"], by_name["test"]
    return None, None


def _is_sample_file(path: Path) -> bool:
    """Return whether a path is a table, an archive of arrays or a LIBSVM file."""
    from p2pfl.data.tables.parsing.decoding import is_table

    return path.is_file() and (is_table(path) or path.suffix.lower() == ".npz" or bool(find_libsvm_file(path)))


def _is_held_out(path: Path) -> bool:
    """Return whether a path is named like test data, such as a_test.csv or the LIBSVM file a9a.t.bz2."""
    return bool(_HELD_OUT_NAME.search(path.name) or (".t" in path.suffixes and find_libsvm_file(path)))


def _role(path: Path) -> str:
    """Return "train" or "test" if a file's name starts or ends with that word, or else ""."""
    match = _ROLE_AT_EITHER_END.search(name_without_suffix(path))
    return (match[1] or match[3]).lower() if match else ""


def _without_tests(paths: Sequence[Path]) -> list[Client]:
    return [Client(name, path) for name, path in zip(file_names(paths), paths, strict=True)]


def _client_name(path: Path) -> str:
    """Return "a" for a.csv, a_train.csv and a_test.csv."""
    name = name_without_suffix(path)
    match = _NAME_WITH_ROLE.fullmatch(name)
    return match[1] if match else name


def _pair_by_name(train_files: Sequence[Path], test_files: Sequence[Path]) -> list[Client]:
    names = list(map(_client_name, train_files))
    tests: dict[str, Path] = {}
    for path in test_files:
        name = _client_name(path)
        if name in tests:
            raise DataError(f"{tests[name]} and {path} are both test data of client {name}. Join or remove one.")
        if name not in names:
            raise DataError(f"{path} is test data, but no client is named {name}. Add its training data, or remove it.")
        tests[name] = path
    return [Client(name, path, tests.get(name)) for name, path in zip(names, train_files, strict=True)]
