"""Records which groups of peers were queried for secure statistics, to prevent differencing attacks.

    networks/NAME.statistics/questions.json    the groups queried for each column, as peer names by ID

A query is recorded before any data is sent. Even if the query fails, one peer may have obtained the total without the
others noticing, by withholding its own contribution from them.
"""

from collections.abc import Iterable, Mapping
from typing import TypeAlias

from p2pfl.errors import UsageError
from p2pfl.privacy.aggregation.differencing import are_safe_to_compare
from p2pfl.storage.files.home import network_folder
from p2pfl.storage.files.json_file import JsonFile

Group: TypeAlias = Mapping[str, str]  # peer names by ID, or by ID/PART if a peer's rows may change

_QueryHistory: TypeAlias = dict[str, list[dict[str, str]]]
_DELETION_WARNING = (
    "If you delete it, do not repeat any earlier query, because the difference between two totals could reveal the "
    "rows of a single peer."
)


def load_queried_groups(network: str, columns: Iterable[str]) -> list[Group]:
    """Return the groups of peers that were previously queried for statistics on any of the given columns.

    Raises:
        UsageError: The query history file is damaged.
    """
    history = _history_file(network).read() or {}
    return [group for column in columns for group in history.get(column, [])]


def record_query(network: str, columns: Iterable[str], group: Group, *, allows_amendments: bool = False) -> None:
    """Record on disk that a group of peers is about to be queried for statistics on the given columns.

    Args:
        allows_amendments: Whether to compare only the peers, because the query itself hides changes of their rows.

    Raises:
        UsageError: An almost identical group was already queried for one of the columns, or the file cannot be written.
    """
    file = _history_file(network)
    with file.locked() as stored:
        history = stored or {}
        for column in columns:
            earlier_groups = history.setdefault(column, [])
            for earlier in earlier_groups:
                units = (
                    {key.partition("/")[0] if allows_amendments else key for key in each} for each in (earlier, group)
                )
                if not are_safe_to_compare(*units):
                    raise UsageError(_differencing_message(column, earlier, group))
            if all(earlier.keys() != group.keys() for earlier in earlier_groups):
                earlier_groups.append(dict(group))
        file.write(history)


def _history_file(network: str) -> JsonFile[_QueryHistory]:
    return JsonFile(
        network_folder(network) / "questions.json",
        _QueryHistory,
        lock=".questions.lock",
        deletion_warning=_DELETION_WARNING,
    )


def _differencing_message(column: str, earlier: Group, group: Group) -> str:
    all_peers = {**earlier, **group}
    differing_names = ", ".join(
        dict.fromkeys(name for peer, name in all_peers.items() if (peer in earlier) != (peer in group))
    )
    return (
        f"column {column!r} was already queried with a slightly different group of peers, and the difference between "
        f"the two totals would reveal the data of {differing_names}. Repeat the query with exactly these peers: "
        f"{', '.join(earlier.values())} (--min-peers {len(earlier)})."
    )
