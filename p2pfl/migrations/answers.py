"""Completes the history of statistics queries and fits, of which earlier releases stored less.

They listed statistics queries only in the release log, and stored no data version with the subsets of a fit.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol, Self

from p2pfl.budget.log import open_release_log
from p2pfl.budget.queried_groups import group_version, load_groups_by_column
from p2pfl.specs.matching import match_key
from p2pfl.storage.files.json_file import JsonFile


class _Subset(Protocol):
    def is_covered_by(self, others: Iterable[Self]) -> bool: ...


def import_logged_queries[S: _Subset](
    file: JsonFile[dict[str, list[S]]], network: str, dataset: str, version: str, make_subset: Callable[[str, str], S]
) -> None:
    """Add the queries that only the release log lists to a history. Only the first call for a dataset has an effect.

    Args:
        file: The history, which has the subsets of each dataset.
        version: The identifier of the current rows. Only the grid has one.
        make_subset: Returns the subset that a query describes, given its column and its data version.
    """
    with file.locked() as stored:
        datasets = stored or {}
        if _imported_key(dataset) in datasets:
            return
        recorded = datasets.get(dataset, [])
        missing = []
        for column, queried_version in _logged_queries(network, dataset, version).items():
            query = make_subset(column, queried_version)
            if not query.is_covered_by(recorded):
                missing.append(query)
        subsets = [*missing, *recorded]
        file.write({**datasets, dataset: subsets, _imported_key(dataset): subsets})


def imported_subsets[S](file: JsonFile[dict[str, list[S]]], dataset: str) -> list[S]:
    """Return the subsets that a dataset had when its queries were imported.

    Those answers counted only the categories that this owner has declared.
    """
    datasets = file.read() or {}
    return datasets.get(_imported_key(dataset), [])


def _imported_key(dataset: str) -> str:
    return f"{dataset}\0migrated"


def _logged_queries(network: str, dataset: str, version: str) -> dict[str, str]:
    """Return the data version of each column whose totals the release log lists for a dataset."""
    groups_by_column = load_groups_by_column(network)
    if not groups_by_column:
        return {}
    logged: set[str] = set()
    for entry in open_release_log().entries:
        if entry.what == "totals" and entry.data == dataset:
            logged |= _split_names(entry.columns)
    versions = {}
    for column, groups in groups_by_column.items():
        if logged.issuperset(_split_names(column)):  # a name with a comma has been split in `logged` too
            versions[column] = first_data_version(groups, version) if version else ""
    return versions


def first_data_version(groups: Iterable[Iterable[str]], current: str) -> str:
    """Return the data version of the answers that have none, given the groups of peers that gave them.

    If any group saw another version than the current one, that is returned, so that the data counts as amended.
    """
    for group in groups:
        version = group_version(group)
        if version != current:
            return version
    return current


def missing_subset_fields(stored_version: str, first_version: str, trained_rows: object) -> Mapping[str, object]:
    """Return the fields to add to a stored subset of a table in the grid. Its first fits used only the training rows.

    Args:
        first_version: The result of `first_data_version`.
        trained_rows: The criteria that select the training rows.
    """
    if stored_version:
        return {}
    return {"criteria": trained_rows, "version": first_version}


def _split_names(names: str) -> set[str]:
    """Return the `match_key` of each name in a comma-separated list, as the release log stores it."""
    return set(map(match_key, names.split(", ")))
