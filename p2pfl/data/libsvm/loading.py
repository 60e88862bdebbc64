"""Loads LIBSVM (SVMlight) files, whose lines have the form `LABEL INDEX:VALUE INDEX:VALUE …`.

Source: Chang and Lin, "LIBSVM: a library for support vector machines", 2011.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import numpy.typing as npt
from scipy.sparse import csr_array

from p2pfl.data.examples import Array, Data, Measured, Task, assemble, hold_back
from p2pfl.data.feature_ranges import FIRST_INDEX, alignment_notes, require_input_memory
from p2pfl.data.libsvm.files import READ_ERRORS, open_uncompressed
from p2pfl.data.sparse_examples import assemble_sparse
from p2pfl.errors import DataError, MissingExtra, UsageError
from p2pfl.printable import format_names, pluralize, without_period
from p2pfl.runtime.input_paths import input_path
from p2pfl.specs import parse

_OPTIONS = ("test", "features")
_FEATURES = re.compile(r"(0-)?([1-9][0-9]{0,9})")
_MULTIPLE_LABELS = re.compile(r"\s*[^\s,]+,")
_MAX_USUAL_CLASSES = 20  # more integer labels may be quantities, such as the years in YearPredictionMSD
_MIN_SPARSE_FEATURES = 1000  # narrower samples need little memory, and dense ones train faster
_MAX_SPARSE_DENSITY = 0.05


@dataclass(frozen=True)
class _Samples:
    """The content of one file. `features` is a SciPy CSR matrix whose column numbers are the file's indices."""

    path: Path
    features: Any
    labels: npt.NDArray[np.float64]

    def subset(self, rows: npt.NDArray[np.int64]) -> "_Samples":
        return _Samples(self.path, self.features[rows], self.labels[rows])

    def contents(self) -> Iterator[bytes]:
        """Yield the bytes of each sample, which do not depend on the other samples."""
        indices, values = self.features.indices.astype("<i8"), self.features.data.astype("<f4")
        for label, (start, end) in zip(self.labels.astype("<f8"), pairwise(self.features.indptr), strict=True):
            yield label.tobytes() + indices[start:end].tobytes() + values[start:end].tobytes()

    def columns(self, indices: range) -> csr_array:
        """Return the features [samples, len(indices)]."""
        features = self.features.copy()
        features.resize(len(self.labels), indices.stop)
        return csr_array(features[:, indices.start :])


class _CountedLines:
    """A file for scikit-learn that counts its lines, because that library's errors do not name the line."""

    def __init__(self, file: TextIO) -> None:
        self._file = file
        self.read = file.read  # scikit-learn recognizes a file by this attribute
        self.count = 0
        self.last = ""

    def __iter__(self) -> Iterator[bytes]:
        for line in self._file:
            self.count += 1
            self.last = line
            yield line.encode()


def load_libsvm(path: Path, options: str, task: Task | None, whole: bool) -> Data:
    """Load a LIBSVM file as unscaled inputs, which stay sparse if they are wide and mostly zero.

    Args:
        options: The options after the file's name, such as `test=a9a.t,features=123`.
        task: The task. By default, it is classification if all labels are integers.
        whole: Whether all samples become the test set, unless there is a test file.

    Raises:
        DataError: A file or an option is invalid, or the inputs do not fit in memory.
    """
    values = _parse_options(path, options)
    files = [_read_samples(path)]
    if "test" in values:
        files.append(_read_samples(input_path(values["test"])))
    indices = _declared_indices(values["features"], files) if "features" in values else _used_indices(files)
    count = sum(len(file.labels) for file in files)
    density = sum(file.features.nnz for file in files) / (count * len(indices))
    is_sparse = len(indices) >= _MIN_SPARSE_FEATURES and density <= _MAX_SPARSE_DENSITY
    require_input_memory(path.name, count, indices, is_sparse)

    if "test" in values:
        train, test = files
    else:
        [samples] = files
        train_positions, test_positions = hold_back(samples.contents(), whole=whole)
        train, test = samples.subset(train_positions), samples.subset(test_positions)
    (train_targets, test_targets), classes = _to_targets(train, test, task)
    pairs = (train.columns(indices), train_targets), (test.columns(indices), test_targets)
    if is_sparse:
        data = assemble_sparse(path.name, *pairs, classes)
    else:
        train_pair, test_pair = ((matrix.toarray(), targets) for matrix, targets in pairs)
        data = assemble(path.name, train_pair, test_pair, classes)

    measured: set[Measured] = {"classes"} if classes else set()
    if "features" not in values or task is None:
        measured.add("features")
    return replace(
        data,
        preparation={**data.preparation, FIRST_INDEX: indices.start},
        measured=frozenset(measured),
        notes=() if whole else tuple(_notes(files, guessed_classes=0 if task else len(classes))),
    )


def _parse_options(path: Path, options: str) -> Mapping[str, str]:
    usage = f"Valid options: test=FILE and features=N, as in {path.name}:test={path.name}.t."
    try:
        values = parse(f"libsvm:{options}").options if options else {}
    except UsageError as error:
        raise DataError(f"cannot parse the options {options!r} of the LIBSVM file {path.name}. {usage}") from error
    if unknown := [key for key in values if key not in _OPTIONS]:
        raise DataError(f"the LIBSVM file {path.name} has no option {unknown[0]!r}. {usage}")
    return values


def _read_samples(path: Path) -> _Samples:
    try:
        from sklearn.datasets import load_svmlight_file
    except ImportError as error:
        raise MissingExtra("libsvm", "the packages for LIBSVM files") from error

    try:
        with open_uncompressed(path) as file:
            lines = _CountedLines(file)
            features, labels = load_svmlight_file(lines, dtype=np.float32, zero_based=True)
    except READ_ERRORS as error:
        reason = getattr(error, "strerror", None) or without_period(error)
        raise DataError(f"cannot read {path}: {reason}. Check the path, or download the file again.") from error
    except (ValueError, OverflowError) as error:
        has_multiple_labels = _MULTIPLE_LABELS.match(lines.last)
        reason = "the label contains a comma" if has_multiple_labels else without_period(error)[:200]
        raise DataError(
            f"{path.name}, line {lines.count}: {reason}. Write one label and then INDEX:VALUE pairs with ascending "
            "indices, as in '+1 3:1 11:0.5'."
        ) from error
    if not features.nnz:
        raise DataError(f"{path.name} contains no INDEX:VALUE pairs. Check that it is a LIBSVM file.")
    return _Samples(path, features, labels)


def _used_indices(files: Sequence[_Samples]) -> range:
    """Return the indices up to the highest one in the files. They start at 1, unless a file contains the index 0."""
    lowest = min(int(file.features.indices.min()) for file in files)
    return range(min(lowest, 1), max(file.features.shape[1] for file in files))


def _declared_indices(text: str, files: Sequence[_Samples]) -> range:
    """Return the indices that the option `features` declares: 1 to N for `N`, or 0 to N for `0-N`."""
    declared = _FEATURES.fullmatch(text)
    if declared is None:
        raise DataError(
            f"invalid option features={text}. Use the highest index, such as features=123, or features=0-122 if the "
            "indices start at 0."
        )
    indices = range(0 if declared[1] else 1, int(declared[2]) + 1)
    used = _used_indices(files)
    if used.start < indices.start or used.stop > indices.stop:
        start = "0-" if 0 in (used.start, indices.start) else ""
        raise DataError(
            f"{files[0].path.name} has the features {used[0]} to {used[-1]}, but the option is features={text}. Use "
            f"features={start}{max(used[-1], indices[-1])}."
        )
    return indices


def _to_targets(train: _Samples, test: _Samples, task: Task | None) -> tuple[list[Array], list[str]]:
    """Return the training targets and the test targets, and the class names in numeric order."""
    labels = np.unique(np.concatenate([train.labels, test.labels]))
    if task == "regression" or (task is None and not all(label.is_integer() for label in labels)):
        return [train.labels, test.labels], []
    if not np.isfinite(labels).all():
        raise DataError(f"{train.path.name} has labels that are NaN or infinite. Remove these samples.")
    names = [str(int(label) if label.is_integer() else label) for label in labels]
    return [np.searchsorted(labels, part.labels) for part in (train, test)], names


def _notes(files: Sequence[_Samples], guessed_classes: int) -> Iterator[str]:
    """Yield notes about the features, the test set and the labels.

    Args:
        files: The training file, followed by the test file if there is one.
        guessed_classes: The number of classes if the task was inferred, or else 0.
    """
    train = files[0]
    path = train.path
    yield from alignment_notes([_used_indices([file]) for file in files])
    if len(files) == 1 and (test_path := path.with_name(f"{path.name}.t")).is_file():
        yield f"a fifth of the samples is held out. To test on {test_path.name}, use --data {path}:test={test_path}."
    if guessed_classes > _MAX_USUAL_CLASSES:
        yield f"the labels are read as {guessed_classes:,} classes. If they are quantities, add --task regression."
    elif guessed_classes and len(unseen := np.setdiff1d(files[-1].labels, train.labels)):
        names = format_names([f"{label:g}" for label in unseen])
        yield (
            f"{files[-1].path.name} has {pluralize(len(unseen), 'label')} that {path.name} lacks: {names}. Check that "
            "both files name the classes alike."
        )
