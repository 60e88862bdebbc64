"""Computes a baseline table: counts and percentages of categories, and means and quartiles of numbers, by group.

Each variable is summarized over the rows in which it has a value.
"""

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from p2pfl.fits.columns import Mask
from p2pfl.fits.disclosure import DisclosureGuard, Subset, is_small
from p2pfl.fits.formula import Formula, Variable
from p2pfl.fits.quartiles import QUARTILES, QuartileSearch, find_quartiles
from p2pfl.fits.request import Cell, FitReport, to_columns
from p2pfl.fits.sums import Program, add, exact_moments, mean_and_scatter
from p2pfl.fits.survival import find_groups
from p2pfl.privacy.aggregation.totals import MIN_ROWS

_COLUMNS = ("variable", "level", "group", "count", "percent", "mean", "std", *QUARTILES, "precision")


def summarize_groups(formula: Formula, guard: DisclosureGuard) -> Program[FitReport]:
    """Compute the baseline table. A variable whose summary could reveal individual rows is withheld."""
    rows, variables = guard.rows, [variable for (variable,) in formula.terms]
    groups = yield from find_groups(guard, (formula.outcome,) if formula.outcome else ())
    members = {name: guard.select(cell) for name, cell in groups.items()} | {"all": guard.mask}
    levels = {variable: rows.levels(variable) for variable in variables}
    present = {variable: rows.has_values([variable.column]) for variable in variables}
    # For each variable: the rows with a value, then those of each level. The last column counts owners.
    masks = [mask for v in variables for mask in (present[v], *(rows.matches([level]) for level in levels[v]))]
    sizes = [[int((mask & member).sum()) for member in members.values()] for mask in (guard.mask, *masks)]
    totals = iter((yield from add([[*size, int(size[-1] >= MIN_ROWS)] for size in sizes])).astype(int))
    group_sizes = next(totals)[:-1]

    summaries: dict[Variable, list[dict[str, Cell]]] = {}
    numeric = []
    subsets = [
        Subset(formula.outcome.column, cell, guard.complete) for cell in ((), *groups.values()) if formula.outcome
    ]
    for variable in variables:
        *with_value, owners = next(totals)
        counts = {level: next(totals)[:-1] for level in levels[variable]}
        # The sizes of the groups would reveal the groups of a few rows with an empty cell.
        has_few_empty = len(groups) > 1 and is_small(guard.count - with_value[-1])
        if owners < guard.min_owners or any(map(is_small, with_value)) or has_few_empty:
            continue
        shown = _merge_rare_levels(counts, np.array(with_value)) if counts else {}
        if counts and (list(shown) == [None] or (rows.is_threshold(variable) and len(shown) < 2)):
            continue
        summaries[variable] = [
            {
                "level": _level_name(level),
                "group": group,
                "count": int(count),
                "percent": 100 * int(count) / int(total) if total else None,
            }
            for level, by_group in shown.items()
            for group, count, total in zip(members, by_group, with_value, strict=True)
        ]
        numeric += [variable] * (not counts)
        complete = tuple(sorted({*guard.complete, *[variable.column] * bool(rows.missing[variable.column])}))
        conditions = [(), *((level,) for level in shown if level and variable.operation)]
        subsets += [
            Subset(variable.column, (*cell, *more), complete) for cell in ((), *groups.values()) for more in conditions
        ]
        if formula.outcome:  # the counts of a level also describe the group column
            subsets += [Subset(formula.outcome.column, more, complete) for more in conditions[1:]]
    yield from guard.check_subsets(subsets)
    selections = [(v, group, present[v] & member) for v in numeric for group, member in members.items()]
    numbers = (yield from _summarize_numbers(guard, [(v, mask) for v, _, mask in selections])) if selections else []
    for (variable, group, _), summary in zip(selections, numbers, strict=True):
        summaries[variable].append({"group": group, **summary})

    table: list[dict[str, Cell]] = [
        dict.fromkeys(_COLUMNS) | {"variable": "rows", "group": group, "count": int(size)}
        for group, size in zip(members, group_sizes, strict=True)
    ]
    table += [{"variable": str(variable), **row} for variable, summary in summaries.items() for row in summary]
    notes = []
    if numeric:
        notes.append(f"Quartiles are rounded to about two significant digits or more, and need {4 * MIN_ROWS} rows.")
    if any(row.get("level") == _level_name(None) for row in table):
        notes.append(f"'others' merges the smallest categories, so that no count is between 1 and {MIN_ROWS - 1}.")
    if incomplete := [
        f"{name} ({rows.missing[name]})" for name in dict.fromkeys(v.column for v in summaries) if rows.missing[name]
    ]:
        notes.append(f"Each variable is summarized without its empty cells: {', '.join(incomplete)}.")
    if withheld := [str(variable) for variable in variables if variable not in summaries]:
        notes.append(
            f"Withheld because a count is below {MIN_ROWS} or fewer than {guard.min_owners} owners have values: "
            f"{', '.join(withheld)}. For a column with only a few empty cells, add complete(NAME) to the formula."
        )
    return FitReport(table=to_columns(table), notes=tuple(notes))


def _merge_rare_levels(
    counts: dict[Variable, npt.NDArray[np.int64]], totals: npt.NDArray[np.int64]
) -> dict[Variable | None, npt.NDArray[np.int64]]:
    """Return the counts by group, with rare and unknown levels merged under the key None.

    All groups merge the same levels. Otherwise, a hidden count would follow from the other groups and the total.
    """
    shown = {level: count for level, count in counts.items() if count.any() and not any(map(is_small, count))}
    while any(map(is_small, others := totals - sum(shown.values()))):
        del shown[min(shown, key=lambda level: shown[level][-1])]
    merged: dict[Variable | None, npt.NDArray[np.int64]] = dict(shown.items())
    return merged | {None: others} if others.any() else merged


def _level_name(level: Variable | None) -> str:
    if level is None:
        return "others"
    return level.argument if level.operation == "==" else f"{level.operation} {level.argument}"


def _summarize_numbers(
    guard: DisclosureGuard, selections: Sequence[tuple[Variable, Mask]]
) -> Program[list[dict[str, Cell]]]:
    """Return the count, mean, sample standard deviation and rounded quartiles of variables in selected rows."""
    local = [guard.rows.numbers(variable, mask) for variable, mask in selections]
    moments = yield from add([exact_moments(values[:, None]) for values in local])
    summaries: list[dict[str, Cell]] = [{"count": int(total[0, 0])} for total in moments]
    searches: dict[QuartileSearch, dict[str, Cell]] = {}
    for values, total, summary in zip(local, moments, summaries, strict=True):
        if not (count := int(total[0, 0])):
            continue
        [mean], [[scatter]] = mean_and_scatter(total)
        std = math.sqrt(max(scatter, 0) / (count - 1))
        summary |= {"mean": float(mean), "std": std}
        if count >= 4 * MIN_ROWS and std > 1e-12 * abs(mean):  # each quarter has the minimum number of rows
            searches[QuartileSearch(values, count, mean, std)] = summary
    for summary, quartiles in zip(searches.values(), (yield from find_quartiles(list(searches))), strict=True):
        summary |= quartiles
    return summaries
