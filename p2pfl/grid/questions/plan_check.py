"""Checks the plan of a study against published schemas, without reading a row."""

from collections.abc import Sequence

from p2pfl.fits.requests.formula import COMPARISONS, to_number
from p2pfl.fits.requests.plan import ParsedPlan, prefix_errors_with
from p2pfl.fits.requests.request import FitError
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.questions.columns import build_column_query, missing_column_reason
from p2pfl.printable import format_names
from p2pfl.specs.matching import find_name


def plan_mismatch_reason(schema: Schema, plan: ParsedPlan) -> str:
    """Return why a dataset lacks a column of a plan, or "" if it has all. Dates can only be used for durations."""
    dates = [column.name for column in schema.columns if column.is_date]
    durations = [each.sources for each in plan.derived if each.kind == "days"]
    is_dated = {name for sources in durations if all(find_name(each, dates) for each in sources) for name in sources}
    return missing_column_reason(
        schema, [name for name in plan.columns if name in _used_directly(plan) or name not in is_dated]
    )


def check_plan(schemas: Sequence[Schema], plan: ParsedPlan) -> None:
    """Raise `UsageError` if no owner has a column of a plan, or if the plan uses a column against its type."""
    dates = [column.name for schema in schemas for column in schema.columns if column.is_date]
    categories: dict[str, tuple[str, ...]] = {}
    for name in plan.columns:
        is_date = any(find_name(name, [date]) for date in dates)
        if is_date and name in _used_directly(plan):
            raise FitError(f"column {name!r} contains dates. Derive a duration from it, with days_from and to.")
        categories[name] = () if is_date else build_column_query(schemas, name).values

    # Check how each derived column uses its sources. The fits can then use its categories.
    for column in plan.derived:
        with prefix_errors_with(column.name):
            for source in column.sources:
                values = [value for value, _ in column.targets]
                needs_numbers = column.kind != "merge"
                _check_use(source, categories[source], values, needs_numbers)
        categories[column.name] = column.labels

    for fit in plan.fits:
        with prefix_errors_with(fit.request.name):
            for variable in fit.variables:
                is_equality = variable.operation in ("==", "!=", "C")
                values = [variable.argument] if variable.argument and variable.operation in (*COMPARISONS, "C") else []
                needs_numbers = bool(variable.operation) and not is_equality
                _check_use(variable.column, categories[variable.column], values, needs_numbers)


def _used_directly(plan: ParsedPlan) -> set[str]:
    """Return the columns that a plan uses in another way than for a duration."""
    names = {variable.column for fit in plan.fits for variable in fit.variables}
    return names.union(*(each.sources for each in plan.derived if each.kind != "days"))


def _check_use(name: str, categories: Sequence[str], values: Sequence[str], needs_numbers: bool) -> None:
    if None not in map(to_number, categories):  # numbers, or classes that are numbers
        if text := next((value for value in values if to_number(value) is None), None):
            raise FitError(f"column {name!r} is numeric, so {text!r} must be a number")
    elif needs_numbers:
        raise FitError(f"column {name!r} is categorical ({format_names(categories)}), but numbers are needed here")
    elif unknown := [value for value in values if not any(find_name(value, [each]) for each in categories)]:
        raise FitError(
            f"column {name!r} has no category {unknown[0]!r}. Its categories are: {format_names(categories)}."
        )
