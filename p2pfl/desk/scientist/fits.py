"""Describes the fits that the console offers, and converts their results to JSON values. `p2pfl.fits` computes them."""

import re
from typing import TYPE_CHECKING, Any

from p2pfl.fits.requests.request import METHOD_TITLES, Method
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.questions.columns import queryable_columns
from p2pfl.printable import printable

if TYPE_CHECKING:
    from p2pfl.fits.result import FitResult

_PLAIN_NAME = re.compile(r"[^\W\d]\w*( \w+)*")  # a column name that needs no quotes in a formula


def fit_options(schema: Schema) -> dict[str, Any]:
    """Return the "methods" as {value, title, example}, and the "columns" as a formula spells them.

    A schema does not show which column is a time, an event or a count, so the examples name those in capital letters.
    """
    columns = {_quote(name): values for name, values in queryable_columns(schema).items()}
    boolean_columns = [_quote(column.name) for column in schema.columns if column.kind == "bool"]

    # Choose the responses of the examples, preferring the dataset's target. A numeric column has no list of values.
    target_first = sorted(columns, key=lambda name: name != _quote(schema.target))
    numeric = [name for name in target_first if not columns[name] and name not in boolean_columns]
    binary = [name for name in target_first if len(columns[name]) == 2 or name in boolean_columns]
    number = numeric[0] if numeric else "NUMBER"
    outcome = binary[0] if binary else "OUTCOME"
    curve_groups = "1"  # "~ 1" draws one curve for all rows
    if len(binary) > 1:
        curve_groups = binary[1]  # the first binary column is the outcome

    def terms(response: str = "") -> str:
        """Return the right side of an example formula: the first two columns other than the response."""
        predictors = [name for name in columns if name != response]
        return " + ".join(predictors[:2])

    examples: dict[Method, str] = {
        "linear": f"{number} ~ {terms(number)}",
        "logistic": f"{outcome} ~ {terms(outcome)}",
        "poisson": f"COUNT ~ {terms()}",
        "cox": f"Surv(TIME, EVENT) ~ {terms()}",
        "kaplan-meier": f"Surv(TIME, EVENT) ~ {curve_groups}",
        "baseline": f"{outcome} ~ {terms(outcome)}",
    }
    methods = [{"value": name, "title": title, "example": examples[name]} for name, title in METHOD_TITLES.items()]
    return {"methods": methods, "columns": list(columns)}


def describe_fit(result: "FitResult") -> dict[str, Any]:
    """Return the "title", "notes", "header" and "rows" of a fit, and the "files" to save, by extension."""
    from p2pfl.analysis.plots.style import as_svg

    table, files = result.formatted(), {"csv": result.csv_text(), "tex": result.to_latex()}
    if result.has_plot:
        files["svg"] = as_svg(result.plot()).decode()
    return {
        "title": printable(result.title),
        "notes": [*result.flow_lines(), *result.summary_lines()],
        "header": list(map(printable, table.columns)),
        "rows": [list(map(printable, row)) for row in table.to_numpy()],
        "files": files,
    }


def _quote(name: str) -> str:
    quote = '"' if "`" in name else "`"
    return name if _PLAIN_NAME.fullmatch(name) else f"{quote}{name}{quote}"
