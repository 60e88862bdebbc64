"""Agrees on the columns and classes of several tables.

Peers, proposals, statistics queries and fits all use these rules, and convert their wire formats to and from `Column`.
Lists of categories and classes are united. Two names are never taken to mean the same, unless they differ only in
spelling. The caller sorts a united list.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import combinations
from math import isfinite
from typing import Literal

from msgspec.structs import replace

from p2pfl.data.scales import scale_from_range, units_may_differ
from p2pfl.data.schema.spelling import SIMILAR, pair_names, similarity
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.declarations.specification import MISSING
from p2pfl.printable import shell_join
from p2pfl.specs.matching import match_key, unify_spellings

UNKNOWN_VALUE = "NEW"  # in a suggested recoding, stands for a value that the user has to choose
_MAX_UNKNOWN_VALUES = 12
_MAX_COMPARED_CLASSES = 100  # among more classes, some always have similar names


class ColumnConflict(Exception):
    """The error raised if no column covers several descriptions. `reason` is the property in which they differ."""

    def __init__(self, reason: Literal["unit", "type", "range", "classes"]) -> None:
        super().__init__(reason)
        self.reason = reason


def unify_columns(tables: Sequence[Sequence[Column]]) -> list[list[Column]]:
    """Return the tables with each column name and category in the spelling of the first table that has it."""
    headers = unify_spellings([[column.name for column in table] for table in tables])
    category_lists: dict[str, list[tuple[str, ...]]] = defaultdict(list)
    for header, table in zip(headers, tables, strict=True):
        for name, column in zip(header, table, strict=True):
            category_lists[name].append(column.categories or ())

    # The columns are visited in the same order again, so each takes the next respelled list of its name.
    respelled = {name: iter(unify_spellings(lists)) for name, lists in category_lists.items()}
    unified: list[list[Column]] = []
    for header, table in zip(headers, tables, strict=True):
        columns = [
            replace(column, name=name, categories=next(respelled[name]) or column.categories)
            for name, column in zip(header, table, strict=True)
        ]
        unified.append(columns)
    return unified


def merge_column(columns: Sequence[Column]) -> Column:
    """Return the column that covers the categories and ranges of several descriptions that are spelled alike.

    The categories of a target are its classes.

    Raises:
        ColumnConflict: If no column covers them.
    """
    if len({match_key(column.unit) for column in columns if column.unit}) > 1:
        raise ColumnConflict("unit")
    if len({column.kind for column in columns}) > 1:
        raise ColumnConflict("type")
    ranges = [column.range for column in columns if column.range and column.kind != "bool"]
    if ranges_suggest_different_units(ranges):
        raise ColumnConflict("range")
    category_lists = [column.categories or () for column in columns]
    if columns[0].role == "target" and len(group_by_classes(dict(enumerate(category_lists)))) > 1:
        raise ColumnConflict("classes")

    all_categories = {name for names in category_lists for name in names}
    return replace(
        columns[0],
        categories=tuple(sorted(all_categories)) or None,
        low=min((low for low, _ in ranges), default=None),
        high=max((high for _, high in ranges), default=None),
    )


def ranges_suggest_different_units(ranges: Sequence[tuple[float, float]]) -> bool:
    scales = [scale_from_range(*declared) for declared in set(ranges)]
    return any(units_may_differ(scale, other) for scale in scales for other in scales)


def merge_classes(sets: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the union of the members' class lists.

    If all lists are identical, their order is preserved. Otherwise, numeric labels are sorted by value and other labels
    alphabetically.
    """
    if len(set(sets)) == 1:
        return sets[0]
    return tuple(sorted({label for labels in sets for label in labels}, key=_label_sort_key))


def group_by_classes(classes: Mapping[int, Sequence[str]]) -> list[set[int]]:
    """Group the members whose class lists are compatible, directly or through other members."""
    groups: list[set[int]] = []
    for index, own in classes.items():
        linked = [group for group in groups if any(classes_are_compatible(own, classes[other]) for other in group)]
        groups = [group for group in groups if group not in linked] + [{index}.union(*linked)]
    return groups


def classes_are_compatible(first: Sequence[str], second: Sequence[str]) -> bool:
    """Return whether two class lists are compatible, which normally means that they have a class in common.

    Purely numeric labels are compatible only if one list is a subset of the other.
    """
    common = set(first) & set(second)
    if all(map(_is_finite_number, (*first, *second))):
        return common in (set(first), set(second))
    return bool(common)


def find_renamed_classes(lists: Sequence[Sequence[str]], *, is_table: bool) -> dict[int, dict[str, str]]:
    """Return, by index, the members that seem to have other names for classes, each with the more common names.

    Two similar names are suspect unless some member has both. Tables are also suspect if they fall into two groups
    with two classes each, or with shifted numbers.
    """
    sets = [frozenset(names) for names in lists]
    ranked = [names for names, _ in Counter(sets).most_common()]
    widest = [sorted(names) for names in ranked if not any(names < other for other in ranked)]
    if is_table and len(widest) == 2 and len(widest[0]) == len(widest[1]):
        usual, rare = widest
        is_shifted = not classes_are_compatible(usual, rare) and not set(usual).isdisjoint(rare)
        if len(usual) == 2 or is_shifted:
            pairs = pair_values(rare, usual, is_suspect=True)
            return {index: pairs for index, names in enumerate(sets) if names == set(rare)}

    all_names = dict.fromkeys(name for names in ranked for name in sorted(names))
    if len(widest) < 2 or len(all_names) > _MAX_COMPARED_CLASSES:
        return {}
    renamed: dict[int, dict[str, str]] = {}
    for usual_name, name in combinations(all_names, 2):
        if not any({usual_name, name} <= names for names in ranked) and similarity(usual_name, name) >= SIMILAR:
            for index in (index for index, names in enumerate(sets) if name in names):
                renamed.setdefault(index, {}).setdefault(name, usual_name)
    return renamed


def suggest_recoding(own: Column, other: Column) -> dict[str, str]:
    """Return the values of `own` that may be another coding of values of `other`, each with its likely counterpart.

    The result is only shown to users. The target of data that is not a table has an empty name.
    """
    values = own.categories or ()
    others = other.categories or ()
    if own.role == "target":
        is_binary = bool(own.name) and len(values) == len(others) == 2 and set(values) != set(others)
        is_unrelated = bool(others) and not classes_are_compatible(values, others)
        return pair_values(values, others, is_suspect=is_binary or is_unrelated)

    # It is normal that only one site has a category, so a single similar name means nothing.
    values = tuple(value for value in values if value != MISSING)
    others = tuple(value for value in others if value != MISSING)
    is_shifted = len(values) == len(others) and not set(values).isdisjoint(others)
    pairs = pair_values(values, others, is_suspect=is_shifted and not classes_are_compatible(values, others))
    return pairs if len(pairs) > 1 else {}


def pair_values(own: Sequence[str], other: Sequence[str], *, is_suspect: bool = False) -> dict[str, str]:
    """Pair the values that only `own` has with similar values that only `other` has.

    Args:
        is_suspect: Whether to include dissimilar values too. Their counterpart may be `UNKNOWN_VALUE`.
    """
    # Equally many numbers, such as 0/1 and 1/2, are paired in ascending order.
    if is_suspect and len(own) == len(other) and all(map(_is_finite_number, (*own, *other))):
        by_rank = zip(sorted(own, key=float), sorted(other, key=float), strict=True)
        return {old: new for old, new in by_rank if old != new}

    shared = {MISSING, *set(own).intersection(other)}
    extra = [value for value in own if value not in shared]
    lacking = [value for value in other if value not in shared]
    pairs = pair_names(extra, lacking, SIMILAR)
    if is_suspect:
        unpaired = [value for value in extra if value not in pairs]
        free = [value for value in lacking if value not in pairs.values()]
        is_last_pair = len(unpaired) == len(free) == 1 and len(own) > 1
        counterpart = free[0] if is_last_pair else UNKNOWN_VALUE
        pairs |= dict.fromkeys(unpaired[:_MAX_UNKNOWN_VALUES], counterpart)
    return pairs


def _is_finite_number(label: str) -> bool:
    try:
        return isfinite(float(label))
    except ValueError:
        return False


def _label_sort_key(label: str) -> tuple[bool, float, str]:
    return (False, float(label), label) if _is_finite_number(label) else (True, 0.0, label)


def recode_options(column: str, pairs: Mapping[str, str]) -> str:
    """Return the options that replace values of a column, to end a sentence."""
    options = format_options("--recode", {f"{column}:{old}": new for old, new in pairs.items()})
    return f"{options}, where {UNKNOWN_VALUE} is the matching value" if UNKNOWN_VALUE in pairs.values() else options


def classes_option(lists: Sequence[Sequence[str]]) -> str:
    """Return the option that lists the classes of all members, which confirms that their names differ on purpose."""
    return shell_join(("--classes", ",".join(merge_classes([*map(tuple, lists)]))))


def format_options(flag: str, pairs: Mapping[str, str]) -> str:
    """Return a flag with the value OLD=NEW for each pair."""
    return " ".join(shell_join((flag, f"{old}={new}")) for old, new in pairs.items())
