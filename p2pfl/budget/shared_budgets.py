"""Determines which datasets share a privacy budget, based on their names and the overlap of their rows."""

import re
from collections.abc import Callable, Mapping
from pathlib import Path

from p2pfl.budget.row_overlaps import DatasetOverlaps, OverlapTable
from p2pfl.specs.dataset_names import BUILTIN_DATASET_NAMES
from p2pfl.storage.files.memory_files import is_placeholder
from p2pfl.storage.run_layout import RECIPE_FILE

MIN_SHARED_FRACTION = 0.5  # datasets share a budget if one contains at least this fraction of the other's rows
_MIN_INHERITED_OVERLAP = 0.1  # minimum overlap for a dataset to inherit limits from a subset of a larger file
_OPTIONS = re.compile(r":(?=[A-Za-z_]\w*=)")


def is_frame_dataset(data: str) -> bool:
    """Return whether a dataset is a DataFrame, whose rows only the process that has received it can hash."""
    path = Path(strip_reader_options(data))
    return path.is_absolute() and is_placeholder(path)


def strip_reader_options(data: str) -> str:
    """Strip the reader options from a dataset name `PATH:key=value`, and return the absolute path.

    Other names are returned unchanged. An absolute path does not have to exist. A relative path does, because the
    options of built-in datasets, as in `emnist:split=letters`, select different records.
    """
    ends = [option_match.start() for option_match in _OPTIONS.finditer(data) if option_match.start()]
    if not ends or data[: ends[0]] in BUILTIN_DATASET_NAMES or _is_data_path(data):
        return data
    for end in reversed(ends):
        if _is_data_path(data[:end]):
            return str(Path(data[:end]).expanduser().resolve())
    return data[: ends[-1]] if Path(data).is_absolute() else data


def _is_data_path(name: str) -> bool:
    """Return whether a dataset name refers to an existing file or folder other than a run's output folder.

    Run folders are excluded because they may have the same name as a built-in dataset, such as `heart`.
    """
    try:
        path = Path(name).expanduser()
        return path.exists() and not (path / RECIPE_FILE).exists()
    except OSError, RuntimeError:  # the name is too long, or ~user names an unknown user
        return False


def merge_option_variants(known: OverlapTable) -> OverlapTable:
    """Merge the overlap records of dataset names that refer to the same file with different reader options."""
    base_names = {name: strip_reader_options(name) for name in known}
    merged: dict[str, DatasetOverlaps] = {}
    for name, record in known.items():
        previous = merged.get(base_names[name], DatasetOverlaps())
        fractions = dict(previous.shared)
        for other, fraction in record.shared.items():
            if (file := base_names.get(other, other)) != base_names[name]:
                fractions[file] = max(fraction, fractions.get(file, 0.0))
        merged[base_names[name]] = DatasetOverlaps(
            shared=fractions,
            certain=(*previous.certain, *(base_names.get(other, other) for other in record.certain)),
            separate=(*previous.separate, *(base_names.get(other, other) for other in record.separate)),
        )
    return merged


def related_datasets(data: str, known: OverlapTable) -> frozenset[str]:
    """Return the other datasets whose privacy limits also apply to dataset `data`.

    Two datasets are related if one contains at least half of the other's rows. The relation extends transitively to
    further datasets that still have rows in common with `data`. Datasets whose rows may match by chance are included
    only if there is no certain copy.
    """
    record = known.get(data, DatasetOverlaps())
    fractions, containing = record.possible_overlaps, _containing_datasets(data, known)
    result = (containing & set(record.certain) or containing) | _contained_datasets(data, known)
    overlapping = {
        name
        for name in fractions
        if max(fractions[name], _overlap_fractions(name, known).get(data, 0.0)) >= _MIN_INHERITED_OVERLAP
    }
    pending = list(result)
    while pending:
        name = pending.pop()
        new_names = (
            _containing_datasets(name, known) & fractions.keys() | _contained_datasets(name, known) & overlapping
        ) - result
        result |= new_names
        pending += new_names
    return frozenset(result)


def budget_group(
    data: str, known: OverlapTable, spent: Callable[[frozenset[str]], float | tuple[float, float]]
) -> frozenset[str]:
    """Return the datasets whose releases count against the privacy budget of `data`, including `data` itself.

    The candidates are the datasets returned by `related_datasets`. If two of them have no row in common, no row was
    part of the releases of both. Therefore only one group of mutually overlapping datasets counts: the group that has
    spent the most.

    Args:
        spent: Function that returns the total budget spent by a set of datasets.
    """
    names = related_datasets(data, known)
    edges = [
        (a, b)
        for a in names
        for b in names
        if a < b and (b in _overlap_fractions(a, known) or a in _overlap_fractions(b, known))
    ]
    if len(edges) < len(names) * (len(names) - 1) // 2:
        import networkx as nx

        graph = nx.Graph(edges)
        graph.add_nodes_from(names)
        groups = [frozenset(group) for group in nx.find_cliques(graph)]
        names = max(groups, key=lambda group: (spent(group), len(group), sorted(group)))
    return names | {data}


def _overlap_fractions(data: str, known: OverlapTable) -> Mapping[str, float]:
    return known[data].possible_overlaps if data in known else {}


def _containing_datasets(data: str, known: OverlapTable) -> set[str]:
    """Return the datasets that contain at least half of the rows of dataset `data`."""
    return {name for name, fraction in _overlap_fractions(data, known).items() if fraction >= MIN_SHARED_FRACTION}


def _contained_datasets(data: str, known: OverlapTable) -> set[str]:
    """Return the datasets that have at least half of their rows in dataset `data`, excluding chance matches.

    Chance matches are excluded because a large table with few possible distinct rows contains every small table.
    """
    certain = known[data].certain if data in known else ()
    return {name for name in certain if _overlap_fractions(name, known).get(data, 0.0) >= MIN_SHARED_FRACTION}
