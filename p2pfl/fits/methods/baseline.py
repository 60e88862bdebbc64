"""Computes a baseline table: counts and percentages of categories, and means and quartiles of numbers, by group.

Each variable is summarized over the rows in which it has a value.
"""

import math
from collections.abc import Iterator, Sequence

from p2pfl.fits.guards.categories import merge_small_categories
from p2pfl.fits.guards.disclosure import DisclosureGuard
from p2pfl.fits.guards.selection import describe_protective_criterion
from p2pfl.fits.methods.baseline_checks import ALL_GROUPS, OTHERS, BaselineChecks, ShownVariable
from p2pfl.fits.methods.quartiles import QUARTILES, QuartileSearch, find_quartiles
from p2pfl.fits.methods.survival import find_groups
from p2pfl.fits.pooling.sums import (
    PAUSE_AFTER_CHECKS,
    Floats,
    Program,
    add_over_owners,
    exact_moments,
    mean_and_scatter,
    row_count_of,
    run_together,
)
from p2pfl.fits.requests.formula import Formula, Variable
from p2pfl.fits.requests.request import Cell, Deviation, FitError, FitReport, to_columns
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.totals import MIN_ROWS

_COLUMNS = ("variable", "level", "group", "count", "percent", "mean", "std", *QUARTILES, "precision")


def summarize_groups(formula: Formula, guard: DisclosureGuard) -> Program[FitReport]:
    """Compute the baseline table. A variable whose summary could reveal individual rows is withheld."""
    cut_columns = {each.name for each in guard.rows.derived if each.kind == "cut"}
    if formula.outcome:  # the outcome defines the groups
        formula = yield from merge_small_categories(formula, [formula.outcome], outcomes=[], guard=guard)
    groups = yield from find_groups(guard, (formula.outcome,) if formula.outcome else ())
    # Small ranges are joined with their neighbors here. Small categories without an order later become "others".
    cuts = [variable for (variable,) in formula.terms if variable.column in cut_columns]
    formula = yield from merge_small_categories(formula, cuts, [*groups.values()], guard)
    variables = [variable for (variable,) in formula.terms]
    checks = BaselineChecks(guard, formula.outcome, groups)
    yield from checks.run(variables)
    if checks.conflicts and not checks.shown:
        raise FitError(next(iter(checks.conflicts.values())))
    shown = [checks.shown[variable] for variable in variables if variable in checks.shown]
    cells = checks.cells
    numeric = [
        (each.variable, each.guard.used_rows_with(cell)) for each in shown if each.is_numeric for cell in cells.values()
    ]
    values = [guard.rows.numbers(variable, mask) for variable, mask in numeric]
    yield PAUSE_AFTER_CHECKS

    sizes, numbers = yield from run_together(
        add_over_owners([int(guard.used_rows_with(cell).sum()) for cell in cells.values()]),
        _summarize_numbers(values, [guard.rows.count_patients(mask) for _, mask in numeric]),
    )
    table: list[dict[str, Cell]] = [
        dict.fromkeys(_COLUMNS) | {"variable": "rows", "group": group, "count": int(size)}
        for group, size in zip(cells, sizes, strict=True)
    ]
    summaries = iter(numbers)  # one for each numeric variable and group
    for each in shown:
        if each.is_numeric:
            lines = _number_lines(each, {group: next(summaries) for group in cells})
        else:
            lines = _category_lines(each, list(cells))
        table += [{"variable": str(each.variable), **line} for line in lines]
    return FitReport(table=to_columns(table), notes=tuple(_describe_table(variables, checks, guard)))


def _category_lines(shown: ShownVariable, groups: Sequence[str]) -> Iterator[dict[str, Cell]]:
    """Yield a table row with the count and percentage for each category and group. The merged others come last."""
    levels: list[Variable | None] = [*shown.guard.rows.in_declared_order(shown.named_levels)]
    if OTHERS in shown.levels:
        levels.append(OTHERS)
    for level in levels:
        counts = shown.levels[level]
        for group, count, total in zip(groups, counts.rows.tolist(), shown.sizes.tolist(), strict=True):
            percent = 100 * count / total if total else None
            yield {"level": _level_name(level), "group": group, "count": count, "percent": percent}


def _number_lines(shown: ShownVariable, summary_by_group: dict[str, dict[str, Cell]]) -> Iterator[dict[str, Cell]]:
    """Yield a table row with each group's summary, in which a withheld mean or standard deviation is None."""
    for group, summary in summary_by_group.items():
        line = {"group": group, **summary}
        if not shown.has_mean:
            line["mean"] = None
        if not shown.has_std:
            line["std"] = None
        yield line


def _describe_table(variables: Sequence[Variable], checks: BaselineChecks, guard: DisclosureGuard) -> Iterator[str]:
    """Yield the notes of a baseline table, which list the omitted rows, merged categories and withheld values."""
    shown = [checks.shown[variable] for variable in variables if variable in checks.shown]
    if guard.is_clustered:
        yield (
            f"The {guard.row_count} rows belong to {guard.patient_count} patients. The table describes rows, so a "
            "patient with several rows counts several times."
        )
    if any(each.is_numeric for each in shown):
        yield f"Quartiles are rounded to about two significant digits or more, and need {4 * MIN_ROWS} rows."
    names = _distinct_names(variables)
    incomplete: list[str] = []
    reduced: list[str] = []
    for each in shown:
        omitted = guard.row_count - each.sizes[ALL_GROUPS]
        if reasons := _further_exclusions(each, guard):
            reduced.append(f"{names[each.variable]} ({omitted} in total; {', or '.join(reasons)})")
        elif omitted:
            incomplete.append(f"{each.variable.column} ({omitted})")
    if incomplete:
        yield f"Each variable is summarized without its empty cells: {', '.join(dict.fromkeys(incomplete))}."
    variables_by_note: dict[str, Sequence[object]] = {
        "To protect patients, further rows are omitted from some variables, besides any empty cells": reduced,
        "The smallest and the undeclared categories are merged into 'others'": [
            _describe_others(each) for each in shown if OTHERS in each.levels
        ],
        "The mean is withheld, because it would single out a few rows": [
            each.variable for each in shown if not each.has_mean
        ],
        "The standard deviation is withheld, because it would single out a few rows": [
            each.variable for each in shown if not each.has_std
        ],
        f"Withheld because a count is below {MIN_ROWS} or fewer than {guard.min_owners} owners have values": [
            names[variable] for variable in variables if variable not in (*checks.shown, *checks.conflicts)
        ],
    }
    for text, items in variables_by_note.items():
        if items:
            yield Deviation(f"{text}: {', '.join(map(str, items))}.")
    for variable, reason in checks.conflicts.items():
        yield Deviation(f"{names[variable]} is withheld, because {reason}")


def _distinct_names(variables: Sequence[Variable]) -> dict[Variable, str]:
    """Name the variables for notes. If a column is listed both as `x` and as `C(x)`, the latter keeps its C."""
    names = {variable: str(variable) for variable in variables}
    for variable in variables:
        if variable.operation == "C" and Variable(variable.column) in variables:
            names[variable] = f"C({variable})"
    return names


def _further_exclusions(shown: ShownVariable, table_guard: DisclosureGuard) -> list[str]:
    """Return the reasons why a variable omits rows of the table in which it has a value."""
    complete, criteria = shown.guard.selection
    added = criteria[len(table_guard.selection.criteria) :]  # a variable's criteria start with those of the table
    columns = [name for name in complete if name not in table_guard.selection.complete]
    columns += [each.column for each in added if each.is_nonempty_test]
    reasons = [f"no value for {name}" for name in columns if name != shown.variable.column]
    reasons += [describe_protective_criterion(each) for each in added if not each.is_nonempty_test]
    return list(dict.fromkeys(reasons))


def _describe_others(shown: ShownVariable) -> str:
    """Name a variable and the categories that its line "others" combines."""
    hidden = [_level_name(level) for level in shown.guard.rows.levels(shown.variable) if level not in shown.levels]
    return f"{shown.variable} ({format_names([*hidden, 'any rare value'], conjunction='or')})"


def _level_name(level: Variable | None) -> str:
    """Return the label of a category in the table, such as "female" or "> 60". None stands for the merged others."""
    if level is None:
        return "others"
    return level.argument if level.operation == "==" else f"{level.operation} {level.argument}"


def _summarize_numbers(local: Sequence[Floats], patients: Sequence[int]) -> Program[list[dict[str, Cell]]]:
    """Return the count, mean, sample standard deviation and rounded quartiles of each array over all owners.

    `patients` has the number of local patients behind each array. Quartiles are omitted for few or constant values.
    """
    if not local:
        return []
    contributions = [
        [*exact_moments(values[:, None]).flat, count] for values, count in zip(local, patients, strict=True)
    ]
    totals = yield from add_over_owners(contributions)
    summaries = []
    summary_by_search = {}
    for values, total in zip(local, totals, strict=True):
        moments = total[:-1].reshape(2, 2)
        patient_count = total[-1]
        row_count = row_count_of(moments)
        summary: dict[str, Cell] = {"count": row_count}
        summaries.append(summary)
        if not row_count:
            continue
        [mean], [[scatter]] = mean_and_scatter(moments)
        std = math.sqrt(max(scatter, 0) / (row_count - 1))
        summary.update(mean=float(mean), std=std)
        has_spread = std > 1e-12 * abs(mean)
        if has_spread and patient_count >= 4 * MIN_ROWS:  # each quarter has the minimum number of patients
            summary_by_search[QuartileSearch(values, row_count, mean, std)] = summary
    results = yield from find_quartiles(list(summary_by_search))
    for summary, quartiles in zip(summary_by_search.values(), results, strict=True):
        summary.update(quartiles)
    return summaries
