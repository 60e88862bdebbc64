"""Hashes dataset rows, so that `budget.row_overlaps` can recognize them in another file or format.

Table cells are identified by their column name, and numbers by their value. The `row_values` module adds a row sample
that still matches after larger changes. An image is identified by its pixels, regardless of its file, format or class.
Texts are identified by their sentences, whether they are stored in files or in a table column. For arrays, the input of
a sample counts as one cell and its target as another.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial, reduce
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.budget.ledger import Ledger, counted
from p2pfl.budget.log import open_release_log
from p2pfl.budget.model_cost import unaccounted_runs
from p2pfl.budget.row_overlaps import HashedRows, load_overlaps, register_rows
from p2pfl.budget.shared_budgets import is_frame_dataset, strip_reader_options
from p2pfl.data.sources.row_values import MAX_COLUMNS, hash_column, hash_row_sample, sample_row_indices
from p2pfl.data.tables.parsing.decoding import is_table, read_text, sheet_names
from p2pfl.data.tables.parsing.files import TableFile, is_string_column, read_table
from p2pfl.errors import DataError, UsageError
from p2pfl.migrations.row_hashes import may_be_encoded_texts
from p2pfl.privacy.row_sketch import CellHasher, TableSketch, Words, build_sketch, merge_chunks

if TYPE_CHECKING:  # importing PyTorch takes seconds, and tables do not need it
    import pandas as pd
    import torch

    from p2pfl.data.examples import Examples

_CHUNK_CELLS = 1 << 20  # maximum number of cells processed at a time
_SENTENCE_END = re.compile(r"[.!?](?=\s|$)|[。！？]|\n\s*\n")
_NON_DATA_FILES = re.compile(
    r"\.|readme|licen[cs]e", re.IGNORECASE
)  # files that unrelated folders often have in common
_MIN_FILES_OF_OTHER_TYPE = 10  # minimum number of images in a text folder (or vice versa) that count as data
_MIN_PROSE_CHARS = 12  # minimum mean cell length of a column of free text rather than categories


def store_row_hashes(
    data: str, examples: "Sequence[Examples]" = (), *, spends: bool = True, others: Iterable[str] = ()
) -> None:
    """Store hashes of a dataset's rows, so that their privacy budget still applies under another file name.

    Args:
        data: The name of the dataset in the privacy ledger.
        examples: The samples of a dataset that is not a file. Files are read again from disk.
        spends: Whether the dataset is about to spend privacy budget. If not, and this machine tracks no budgets yet,
            the function does nothing, except for a DataFrame, whose rows cannot be read later.
        others: The names of additional datasets that have a budget but are not in the ledger.

    Raises:
        UsageError: If the ledger folder cannot be read or written.
    """
    budgets = counted() | set(others)
    is_frame = any(map(is_frame_dataset, (data, *(entry.origin for entry in examples))))
    if not (spends or budgets or is_frame):
        return
    # Files with a budget may have changed since their rows were hashed.
    for name in sorted((budgets | _unaccounted_datasets()) - {data}):
        _store_dataset_hashes(name, ())
    _store_dataset_hashes(data, examples, spends)


def update_row_hashes() -> None:
    """If any dataset has a budget, store the hashes of the files that may share its rows."""
    if budgets := counted():
        for name in sorted(budgets | _unaccounted_datasets()):
            _store_dataset_hashes(name, ())


def _unaccounted_datasets() -> set[str]:
    """Return the datasets that were trained on without noise, whose rows another file may share."""
    try:
        return {run.data for run in unaccounted_runs(Ledger(), open_release_log().entries)}
    except UsageError:  # the gate sends nothing while these records are damaged, but a limit can still be set
        return set()


def _store_dataset_hashes(data: str, examples: "Sequence[Examples]", spends: bool = True) -> None:
    origin = next((entry.origin for entry in examples if entry.origin), strip_reader_options(data))
    path = Path(origin)
    if path.is_absolute() and path.exists():
        if examples and any(may_be_encoded_texts(entry.form, entry.stamp) for entry in load_overlaps().values()):
            register_rows(
                data,
                partial(_hash_path_and_samples, path, examples),
                (*_modification_stamp(path), sum(map(len, examples))),
            )
        else:
            register_rows(data, partial(_hash_path, path), _modification_stamp(path))
    elif origin in ("mnist10k", "digits"):
        register_rows(
            data, partial(_hash_builtin_dataset, origin), (1,)
        )  # constant stamp: built-in datasets never change
    elif examples:
        register_rows(
            data, partial(_hash_samples, examples), store_hashes=spends
        )  # stored only if needed: there may be many


def _modification_stamp(path: Path) -> tuple[int, ...]:
    """Return the file count, total size and latest modification time of a file or folder, to detect changes.

    The result is empty if the path cannot be read or the folder is empty.
    """
    try:
        stats = [entry.stat() for entry in ([path] if path.is_file() else path.rglob("*"))]
    except OSError:
        return ()
    newest = max((max(entry.st_mtime_ns, entry.st_ctime_ns) for entry in stats), default=0)
    return (len(stats), sum(entry.st_size for entry in stats), newest) if stats else ()


def _hash_path(path: Path, hashes: CellHasher) -> HashedRows | None:
    """Hash the rows of a data file or folder, or return None if it cannot be read.

    Read errors are not reported here, but when the dataset is loaded for training.
    """
    try:
        if is_table(path, target=path.suffix.lower() != ".txt"):
            from p2pfl.data.images.labels import read_label_table

            rows, labels = _hash_table_file(path, hashes), read_label_table(path, {})
            images = labels and _hash_images([file for _, files in labels.matches for file in files], hashes)
            return replace(rows, extra=(*rows.extra, images.exact)) if rows and images else rows
        if path.is_dir():
            return _hash_folder(path, hashes)
        if texts := _hash_text_files([path], hashes):
            # A .txt file may also be used as a table.
            table = _hash_table_file(path, hashes, min_columns=2) if is_table(path, target=True) else None
            return texts if table is None else replace(texts, extra=(*texts.extra, table.exact), sample=table.sample)
        from p2pfl.data.sources.load import load_data

        data = load_data(path)
    except OSError, ValueError, DataError:  # pandas errors are subclasses of ValueError
        return None
    return _hash_samples((data.train, data.test), hashes)


def _hash_folder(path: Path, hashes: CellHasher) -> HashedRows | None:
    """Hash the images and text files in a folder.

    If there are only a few files of one of the two types, such as a logo among texts, those files are ignored.
    """
    texts = _hash_text_files((file for file in path.rglob("*") if not _NON_DATA_FILES.match(file.name)), hashes)
    images = _hash_images(sorted(path.rglob("*")), hashes)
    if texts is None or images is None:
        return images or texts
    fewer, more = sorted((texts, images), key=lambda rows: len(rows.exact.rows))
    if len(fewer.exact.rows) < _MIN_FILES_OF_OTHER_TYPE:
        return more
    return replace(more, extra=(*more.extra, *fewer.extra, fewer.exact))


def _hash_path_and_samples(path: Path, examples: "Sequence[Examples]", hashes: CellHasher) -> HashedRows | None:
    rows, encoded = _hash_path(path, hashes), _array_sketch(examples, hashes)
    return rows if rows is None or encoded is None else replace(rows, extra=(*rows.extra, encoded))


def _hash_builtin_dataset(name: str, hashes: CellHasher) -> HashedRows | None:
    from p2pfl.data.sources.load import load_data

    try:
        data = load_data(name)
    except DataError:  # scikit-learn is not installed
        return None
    return _hash_samples((data.train, data.test), hashes)


# Tables


def _hash_table_file(path: Path, hashes: CellHasher, min_columns: int = 1) -> HashedRows | None:
    """Hash the uncleaned rows of a table file, so that the result covers any sheet, header row and recoding."""
    tables = []
    for sheet in sheet_names(path) or [""]:
        for header_row in (None, 0):
            with suppress(DataError):
                tables.append(read_table(path, sheet=sheet, header_row=header_row, cleans=False))
                break
    tables.sort(key=lambda table: -table.frame.size)
    parts = [rows for table in tables if table.frame.shape[1] >= min_columns and (rows := _hash_table(table, hashes))]
    return replace(parts[0], extra=(*parts[0].extra, *(part.exact for part in parts[1:]))) if parts else None


def _hash_table(table: TableFile, hashes: CellHasher) -> HashedRows | None:
    rows, columns = table.frame.shape
    step = max(1, _CHUNK_CELLS // max(1, columns))
    exact = _merge_sketches(build_sketch(_hash_cells(chunk, hashes)) for chunk in table.chunks(step) if len(chunk))
    if exact is None:
        return None
    sample = table.frame.iloc[sample_row_indices(rows, columns, _seed_from_sketch(exact))]
    prose = [name for name, cells in sample.items() if _is_prose(cells)]
    texts = [text for name in prose for text in table.frame[name].dropna().tolist()]
    return HashedRows(exact, _hash_sentences(texts, hashes), hash_row_sample(sample, rows, hashes))


def _is_prose(cells: "pd.Series[Any]") -> bool:
    """Return whether a column contains multi-word free text, as opposed to categories, dates or IDs."""
    if not is_string_column(cells):
        return False
    texts = cells.dropna().head(1000)
    words = texts.str.count(r"[^\W\d]\W*\s+[^\W\d]|[\u3040-\u9fff]")  # Chinese and Japanese have no spaces
    return bool(texts.str.len().mean() >= _MIN_PROSE_CHARS and words.mean() >= 1 and 2 * texts.nunique() > len(texts))


def _seed_from_sketch(rows: TableSketch) -> int:
    return int(rows.rows.sum(dtype=np.uint64))


def _hash_cells(frame: "pd.DataFrame", hashes: CellHasher) -> dict[int, Words]:
    cell_hashes = {}
    for index, name in enumerate(frame.columns):
        column = hashes.column_id(str(name))
        cell_hashes[column] = hash_column(frame.iloc[:, index], column, hashes)
    return cell_hashes


# Texts


def _hash_text_files(files: Iterable[Path], hashes: CellHasher) -> HashedRows | None:
    """Hash each text file as one row, and also hash the individual sentences. Other file types are ignored."""
    from p2pfl.data.text.reading import TEXT_EXTENSIONS

    texts = []
    for file in files:
        if file.suffix.lower() in TEXT_EXTENSIONS:
            with suppress(DataError):
                texts.append(read_text(file).data.decode())
    file_sketch = _text_sketch("whole text", texts, hashes)
    return None if file_sketch is None else HashedRows(file_sketch, _hash_sentences(texts, hashes))


def _hash_sentences(texts: Sequence[str], hashes: CellHasher) -> list[TableSketch]:
    """Hash the sentences of the texts, both with and without splitting at line breaks.

    Both variants are needed, because a line break can either end a sentence or merely wrap it.
    """
    sentences = [sentence for text in texts for sentence in _SENTENCE_END.split(text)]
    sketches = [_text_sketch("sentence of a text", sentences, hashes)]
    if any("\n" in sentence.strip() or "\r" in sentence.strip() for sentence in sentences):
        lines = (line for sentence in sentences for line in sentence.splitlines())
        sketches.append(_text_sketch("sentence of a text", lines, hashes))
    return [candidate for candidate in sketches if candidate is not None]


def _text_sketch(unit: str, texts: Iterable[str], hashes: CellHasher) -> TableSketch | None:
    column = hashes.column_id(unit)
    normalized = [" ".join(words) for text in texts if (words := text.split())]
    return build_sketch({column: hashes.hash_strings(column, normalized)}) if normalized else None


# Images and arrays


def _hash_images(files: Sequence[Path], hashes: CellHasher) -> HashedRows | None:
    from p2pfl.data.images.loading import iter_image_bytes

    column = hashes.column_id("image")
    image_hashes = hashes.hash_bytes(column, iter_image_bytes(files))
    return HashedRows(build_sketch({column: image_hashes}), is_distinctive=True) if len(image_hashes) else None


def _hash_samples(examples: "Sequence[Examples]", hashes: CellHasher) -> HashedRows | None:
    """Hash the rows of in-memory datasets.

    Unless the inputs are images, the result also includes a row sample with one column per input feature.
    """
    import pandas as pd
    import torch

    exact = _array_sketch(examples, hashes)
    if exact is None or examples[0].first_input.dtype == torch.uint8:
        return None if exact is None else HashedRows(exact)
    chunks = (chunk for part in examples if len(part) for chunk in part.input_chunks())
    inputs = torch.cat([chunk.flatten(1)[:, : 8 * MAX_COLUMNS].clone() for chunk in chunks]).numpy()
    chosen = sample_row_indices(len(inputs), inputs.shape[1], _seed_from_sketch(exact))
    return HashedRows(exact, sample=hash_row_sample(pd.DataFrame(inputs[chosen], index=chosen), len(inputs), hashes))


def _array_sketch(examples: "Sequence[Examples]", hashes: CellHasher) -> TableSketch | None:
    return _merge_sketches(build_sketch(table) for part in examples for table in _iter_array_hashes(part, hashes))


def _iter_array_hashes(examples: "Examples", hashes: CellHasher) -> Iterator[dict[int, Words]]:
    """Yield hashes of a dataset's inputs and targets in chunks, omitting the targets of image datasets."""
    import torch

    inputs, targets = hashes.column_id("inputs"), hashes.column_id("targets")
    step = max(1, _CHUNK_CELLS // max(1, examples.first_input.numel()))
    for start in range(0, len(examples), step):
        x, y = examples.batch(torch.arange(start, min(start + step, len(examples))))
        table = {inputs: hashes.hash_bytes(inputs, _iter_row_bytes(x))}
        if examples.first_input.dtype != torch.uint8:
            table[targets] = hashes.hash_bytes(targets, _iter_row_bytes(y))
        yield table


def _iter_row_bytes(values: "torch.Tensor") -> Iterator[bytes]:
    dtype = "<f4" if values.is_floating_point() else "<i8"
    return (row.tobytes() for row in (values + 0).numpy().astype(dtype))


def _merge_sketches(parts: Iterable[TableSketch]) -> TableSketch | None:
    sketches = iter(parts)
    first = next(sketches, None)
    return None if first is None else reduce(merge_chunks, sketches, first)
