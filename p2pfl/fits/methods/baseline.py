"""Computes a baseline table: counts and percentages of categories, and means and quartiles of numbers, by group.

Each variable is summarized over the rows in which it has a value.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from p2pfl.fits.guards.categories import merge_small_categories
from p2pfl.fits.guards.disclosure import DisclosureGuard
from p2pfl.fits.guards.selection import describe_protective_criterion
from p2pfl.fits.methods.baseline_checks import ALL_GROUPS, OTHERS, BaselineChecks, ShownVariable
from p2pfl.fits.methods.quartiles import QUARTILES, QuartileSearch, find_quartiles
from p2pfl.fits.methods.survival import find_groups
from p2pfl.fits.pooling.sums import (
    PAUSE_AFTER_CHECKS,
    Exact,
    Floats,
    Program,
    add_over_owners,
    exact_moments,
    mean_and_scatter,
    row_count_of,
    run_together,
)
from p2pfl.fits.requests.formula import Formula, Term, Variable
from p2pfl.fits.requests.request import Cell, Deviation, FitError, FitReport, to_columns
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names

_COLUMNS = ("variable", "level", "group", "count", "percent", "mean", "std", *QUARTILES, "precision")


@dataclass(frozen=True)
class _GroupSample:
    """This owner's values of one numeric variable in one group."""

    variable: Variable
    group: str
    values: Floats
    patient_count: int


@dataclass(frozen=True)
class _SampleMoments:
    """The size, mean and sample standard deviation of a `_GroupSample` over all owners."""

    row_count: int
    patient_count: int
    mean: float
    std: float

    @classmethod
    def from_totals(cls, moments: Exact, patient_count: int) -> "_SampleMoments":
        """Compute the mean and standard deviation from the total of all owners' `exact_moments`."""
        row_count = row_count_of(moments)
        if not row_count:
            return cls(row_count, patient_count, mean=math.nan, std=math.nan)
        [mean], [[scatter]] = mean_and_scatter(moments)
        std = math.sqrt(max(scatter, 0) / (row_count - 1))
        return cls(row_count, patient_count, float(mean), std)

    def summary(self) -> dict[str, Cell]:
        """Return the cells of the table. An empty sample has only a count."""
        if not self.row_count:
            return {"count": 0}
        return {"count": self.row_count, "mean": self.mean, "std": self.std}

    def allows_quartiles(self) -> bool:
        """Return whether each quarter has enough patients, and the values differ by more than rounding errors."""
        return self.patient_count >= 4 * MIN_ROWS and self.std > 1e-12 * abs(self.mean)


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
    samples = _read_samples(shown, checks.cells)
    yield PAUSE_AFTER_CHECKS

    table = yield from _compute_table(shown, samples, checks.cells, guard)
    return FitReport(table=to_columns(table), notes=tuple(_describe_table(variables, checks, guard)))


def _read_samples(shown: Sequence[ShownVariable], groups: Mapping[str, Term]) -> list[_GroupSample]:
    """Return the local values of each numeric variable in each group."""
    numeric = [each for each in shown if each.is_numeric]
    samples = []
    for each in numeric:
        rows = each.guard.rows
        for group, cell in groups.items():
            mask = each.guard.used_rows_with(cell)
            samples.append(
                _GroupSample(each.variable, group, rows.numbers(each.variable, mask), rows.count_patients(mask))
            )
    return samples


def _compute_table(
    shown: Sequence[ShownVariable], samples: Sequence[_GroupSample], groups: Mapping[str, Term], guard: DisclosureGuard
) -> Program[list[dict[str, Cell]]]:
    """Return the rows of the table over all owners: first the group sizes, and then each variable by group."""
    local_sizes = [int(guard.used_rows_with(cell).sum()) for cell in groups.values()]
    sizes, summaries = yield from run_together(add_over_owners(local_sizes), _summarize_numbers(samples))
    summary_of = {(sample.variable, sample.group): summary for sample, summary in zip(samples, summaries, strict=True)}
    table: list[dict[str, Cell]] = [
        dict.fromkeys(_COLUMNS) | {"variable": "rows", "group": group, "count": int(size)}
        for group, size in zip(groups, sizes, strict=True)
    ]
    for each in shown:
        if each.is_numeric:
            lines = _number_lines(each, {group: summary_of[each.variable, group] for group in groups})
        else:
            lines = _category_lines(each, list(groups))
        table += [{"variable": str(each.variable), **line} for line in lines]
    return table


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
    yield from _describe_omitted_rows(shown, names, guard)
    yield from _describe_reduced_detail(shown)
    too_small = [names[variable] for variable in variables if variable not in (*checks.shown, *checks.conflicts)]
    yield from _note_if_any(
        f"Withheld because a count is below {MIN_ROWS} or fewer than {guard.min_owners} owners have values", too_small
    )
    for variable, reason in checks.conflicts.items():
        yield Deviation(f"{names[variable]} is withheld, because {reason}")


def _describe_omitted_rows(
    shown: Sequence[ShownVariable], names: Mapping[Variable, str], guard: DisclosureGuard
) -> Iterator[str]:
    """Yield a note on the variables that omit only their empty cells, and one on those that omit further rows."""
    only_empty_cells = []
    further_rows = []
    for each in shown:
        omitted = guard.row_count - each.sizes[ALL_GROUPS]
        if reasons := _further_exclusions(each, guard):
            further_rows.append(f"{names[each.variable]} ({omitted} in total; {', or '.join(reasons)})")
        elif omitted:
            only_empty_cells.append(f"{each.variable.column} ({omitted})")
    if only_empty_cells:
        yield f"Each variable is summarized without its empty cells: {', '.join(dict.fromkeys(only_empty_cells))}."
    yield from _note_if_any(
        "To protect patients, further rows are omitted from some variables, besides any empty cells", further_rows
    )


def _describe_reduced_detail(shown: Sequence[ShownVariable]) -> Iterator[str]:
    """Yield the notes on merged categories, and on withheld means and standard deviations."""
    merged = [_describe_others(each) for each in shown if OTHERS in each.levels]
    yield from _note_if_any("The smallest and the undeclared categories are merged into 'others'", merged)
    without_mean = [str(each.variable) for each in shown if not each.has_mean]
    yield from _note_if_any("The mean is withheld, because it would single out a few rows", without_mean)
    without_std = [str(each.variable) for each in shown if not each.has_std]
    yield from _note_if_any("The standard deviation is withheld, because it would single out a few rows", without_std)


def _note_if_any(text: str, affected: Sequence[str]) -> Iterator[str]:
    """Yield a note that lists the affected variables, if there are any."""
    if affected:
        yield Deviation(f"{text}: {', '.join(affected)}.")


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


def _summarize_numbers(samples: Sequence[_GroupSample]) -> Program[list[dict[str, Cell]]]:
    """Return the count, mean, sample standard deviation and rounded quartiles of each sample over all owners.

    Quartiles are omitted for few or constant values.
    """
    if not samples:
        return []
    pooled = yield from _pool_moments(samples)
    summaries = [moments.summary() for moments in pooled]
    search_by_index = {
        index: QuartileSearch(samples[index].values, moments.row_count, moments.mean, moments.std)
        for index, moments in enumerate(pooled)
        if moments.allows_quartiles()
    }
    results = yield from find_quartiles(list(search_by_index.values()))
    for index, quartiles in zip(search_by_index, results, strict=True):
        summaries[index].update(quartiles)
    return summaries


def _pool_moments(samples: Sequence[_GroupSample]) -> Program[list[_SampleMoments]]:
    """Return the size, mean and standard deviation of each sample over all owners."""
    # Each sample contributes its flattened 2 × 2 matrix of moments, followed by its number of patients.
    totals = yield from add_over_owners(
        [[*exact_moments(sample.values[:, None]).flat, sample.patient_count] for sample in samples]
    )
    return [_SampleMoments.from_totals(total[:-1].reshape(2, 2), patient_count=int(total[-1])) for total in totals]
