"""Adds the statistics queries of earlier releases, which only the release log lists, to the history of answers."""

from collections.abc import Iterable, Iterator

from p2pfl.budget.log import open_release_log
from p2pfl.budget.queried_groups import group_version, load_groups_by_column
from p2pfl.fits.guards.history import Subset, SubsetHistory, query_subset
from p2pfl.fits.requests.formula import Term
from p2pfl.specs.matching import match_key


def open_history(network: str, dataset: str, version: str = "", criteria: Term = ()) -> SubsetHistory:
    """Return the history of a dataset. The first call imports the earlier queries from the release log.

    Call this before the current request is logged, or it would be imported as answered even if it is refused.

    Args:
        version: The `LocalTable.version` of the current rows.
        criteria: The comparisons that select the rows of a statistics query.
    """
    history = SubsetHistory(network, dataset)
    history.migrate(lambda: _logged_queries(network, dataset, version, criteria))
    return history


def _logged_queries(network: str, dataset: str, version: str, criteria: Term) -> Iterator[Subset]:
    """Yield a subset for each queried column whose totals the release log lists for a dataset."""
    groups_by_column = load_groups_by_column(network)
    if not groups_by_column:
        return
    entries = [each for each in open_release_log().entries if each.what == "totals" and each.data == dataset]
    logged = set().union(*(_split_names(each.columns) for each in entries))
    for column, groups in groups_by_column.items():
        if logged.issuperset(_split_names(column)):  # a name with a comma has been split in `logged` too
            yield query_subset(column, criteria, _queried_version(groups, version))


def _queried_version(groups: Iterable[Iterable[str]], current: str) -> str:
    """Return the data version to record for a column, given the groups of peers that were queried about it.

    If any query saw another version than the current one, that is returned, so that the column counts as amended.
    """
    if not current:  # only the grid has versions
        return ""
    return next((version for version in map(group_version, groups) if version != current), current)


def _split_names(names: str) -> set[str]:
    """Return the `match_key` of each name in a comma-separated list, as the release log stores it."""
    return set(map(match_key, names.split(", ")))
