"""Builds the result tables of a study, with one row per group, as data frames, CSV or LaTeX."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.analysis import measures
from p2pfl.analysis.formats.latex import escape as escape
from p2pfl.analysis.formats.latex import to_latex as to_latex
from p2pfl.analysis.formats.numbers import format_cell, format_p_value, format_signed
from p2pfl.analysis.formats.numbers import is_number as is_number
from p2pfl.analysis.loading.interface import Measured, is_on_lan, is_simulated
from p2pfl.analysis.settings.display_labels import RELEASED_HEADINGS
from p2pfl.analysis.statistics import mean_std
from p2pfl.analysis.targets import Target
from p2pfl.errors import DataError
from p2pfl.printable import format_percent, to_percent
from p2pfl.storage.files import atomic_files
from p2pfl.telemetry.run_folder.quantities import LOCAL_LOSS, QUANTITIES, quantity_of

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.analysis.study import Agreement, Comparison, RunGroup, Study

_QUANTITY_KEYS = {
    "worst": "accuracy_worst",
    "p5": "accuracy_p5",
    "over_peers_std": "accuracy_std",
    "jain": "accuracy_jain",
}
_CUSTOM_PREFIX = "metric_"
# These follow all other columns of `comparison_table`, whose positions scripts may rely on.
_LAST_COLUMNS = ("train_objective", "mean_model_objective", "excess_loss", "consensus_distance_settled")


def _format_of(key: str) -> tuple[str, float, int]:
    quantity = quantity_of(key)
    return RELEASED_HEADINGS.get(key, quantity.heading_with_unit), quantity.scale, quantity.digits


# Maps each displayed column of `comparison_table` to (heading, scale factor, digits). Negative digits are significant
# digits. Programs select columns by these headings, so reword them only in `display_labels`.
HEADINGS: Mapping[str, tuple[str, float, int]] = {
    "seeds": ("seeds", 1, 0),
    "runs": ("runs", 1, 0),
    "folds": ("held-back parts", 1, 0),
    "failed": ("failed", 1, 0),
    "missing": ("missing", 1, 0),
    "accuracy": _format_of("accuracy"),
    "worst": _format_of("accuracy_worst"),
    "own_accuracy": _format_of("own_accuracy"),
    "p5": _format_of("accuracy_p5"),
    "over_peers_std": ("std over peers, points", 100, 2),
    "jain": _format_of("accuracy_jain"),
    "mean_model_accuracy": _format_of("mean_model_accuracy"),
    "test_loss": _format_of("test_loss"),
    "train_objective": _format_of("train_objective"),
    "mean_model_objective": _format_of("mean_model_objective"),
    "train_loss": _format_of("train_loss"),
    "excess_loss": _format_of("excess_loss"),
    "suboptimality": _format_of("suboptimality"),
    "gradient_norm": _format_of("gradient_norm"),
    "consensus_distance": _format_of("consensus_distance"),
    "consensus_distance_settled": _format_of("consensus_distance_settled"),
    "noise_floor": ("noise floor", 1, -3),
    "spectral_gap": ("spectral gap", 1, -3),
    "megabytes": ("MB a peer", 1, -3),
    "analytic_megabytes": ("expected, MB a peer", 1, -3),
    "reached": ("seeds that reached it", 1, 0),
    "to_rounds": ("rounds to target", 1, 1),
    "to_steps": ("steps to target", 1, 0),
    "to_megabytes": ("MB to target", 1, -3),
    "to_wall_s": ("wall s to target", 1, 1),
    "to_simulated_s": ("simulated s to target", 1, 1),
    "alone": ("alone, %", 100, 1),
    "fedavg": ("FedAvg, %", 100, 1),
    "pooled": ("pooled, %", 100, 1),
}
_GROUP_ONLY_COLUMNS = (
    "seeds",
    "runs",
    "folds",
    "failed",
    "missing",
    "reached",
    "noise_floor",
    "spectral_gap",
    *measures.REFERENCES,
)  # columns that exist only for groups, not for single runs
# Subsets of the columns that fit in a terminal or on a page. The output files contain all columns.
REACHED = (
    "seeds",
    "runs",
    "folds",
    "failed",
    "missing",
    "accuracy",
    "worst",
    "own_accuracy",
    "mean_model_accuracy",
    "consensus_distance",
    "noise_floor",
    "megabytes",
)
REACHED_LOSS = (
    "seeds",
    "runs",
    "folds",
    "failed",
    "missing",
    "test_loss",
    "train_objective",
    "train_loss",
    "excess_loss",
    "suboptimality",
    "consensus_distance",
    "noise_floor",
    "megabytes",
)  # for runs without an accuracy
TO_TARGET = ("reached", "to_rounds", "to_steps", "to_megabytes", "to_wall_s", "to_simulated_s")
BRIEF = (
    "seeds",
    "runs",
    "folds",
    "failed",
    "missing",
    "accuracy",
    "worst",
    "own_accuracy",
    "consensus_distance",
    "noise_floor",
    "reached",
    "to_rounds",
    "to_megabytes",
    "to_simulated_s",
)

_CAPTIONS = {  # text that follows the study's title in the caption of each LaTeX table
    "comparison": ". ± is the sample standard deviation over {repeats}",
    "tests": ": difference from the {best} group, with two-sided tests {pairing}. Holm's correction "
    "covers the t-tests of all pairs. The intervals and the other p-values are corrected for the selection of that "
    "group",
    "prediction": ": rank correlation (Spearman's ρ) between the predicted noise floor and the measured results",
}


def final_metrics(run: Measured, curve: "pd.DataFrame", target: float | None = None) -> dict[str, float]:
    """Return a run's final metrics, keyed like `HEADINGS`, with NaN for values not measured or not reached."""
    goal = None if target is None else Target.of_run(curve, target)
    return _table_metrics(run, curve, measures.final_values(run, curve), goal)


def _table_metrics(
    run: Measured, curve: "pd.DataFrame", values: Mapping[str, float], target: Target | None
) -> dict[str, float]:
    columns = (name for name in HEADINGS if name not in _GROUP_ONLY_COLUMNS)
    metrics = {name: values.get(_QUANTITY_KEYS.get(name, name), math.nan) for name in columns}
    if "test_loss" in values or "accuracy" in values:
        metrics[LOCAL_LOSS] = math.nan
    traffic = measures.volume(run)
    peers = max(1, len(traffic.by_peer))
    metrics["megabytes"] = traffic.total / peers / 1e6
    if traffic.analytic_per_round is not None:
        metrics["analytic_megabytes"] = traffic.analytic_per_round * len(traffic.by_round) / peers / 1e6
    if target is not None:
        for name, cost in target.costs(curve).items():
            column, unit = ("to_megabytes", 1e6) if name == "bytes" else (f"to_{name}", 1)
            metrics[column] = math.nan if cost is None else cost / unit
    return metrics


def comparison_table(study: "Study", target: float | None = None) -> "pd.DataFrame":
    """Return a table with one row per group: its settings, seed count, and each metric's mean and std.

    Each metric has two columns: its name for the mean over seeds, and its name plus `_std`. The noise floor, the
    spectral gap and the seed count have a single column. Further columns, a metric's name plus `_n`, count the runs
    that each mean covers. A custom metric, or a requested one that has no column of its own, has the prefix `metric_`.

    `failed` counts the runs that ended with an error, which are excluded from all metrics. It is NaN if no run in the
    study failed. Likewise, `missing` counts the planned runs that have neither finished nor failed. `reached` counts
    the seeds that reached the target in the ranking metric, and the costs to the target are averaged over those seeds.

    If live runs repeat a seed, they are averaged first, and the column `runs` counts them all, as does `reached`.
    If records of live peers are missing, the column `missing_records` names those peers.
    """
    import pandas as pd

    rows = [_comparison_row(study, group, study.target(target)) for group in study.groups]
    for group in study.empty_groups:
        row: dict[str, Any] = dict.fromkeys(rows[0], math.nan)
        row[study.compared] = group.label
        row |= study.settings_of(group)
        row |= {"seeds": 0, "failed": group.failed, "missing": group.missing}
        rows.append(row)
    table = pd.DataFrame(rows)
    for name in ("failed", "missing"):
        if not table[name].any():
            table[name] = math.nan
    return table[sorted(table.columns, key=lambda name: name.startswith(_LAST_COLUMNS))]


def _comparison_row(study: "Study", group: "RunGroup", target: Target | None) -> dict[str, Any]:
    """Return the row of `comparison_table` for a group that has finished runs. The keys are in column order."""
    run_metrics = _metrics_of_runs(study, group, target)
    row: dict[str, Any] = {study.compared: group.label}
    row.update(zip(study.within, group.within, strict=True))
    if study.best is not None:
        row[study.best.setting] = group.at
    row["seeds"] = group.seed_count
    fold_count = len({run.recipe.fold for run in group.runs.values()})
    row["folds"] = fold_count if fold_count > 1 else math.nan
    if study.has_repetitions:
        row["runs"] = len(group.runs)
    row["failed"] = group.failed
    if target is not None:
        row["reached"] = _count_measured(run_metrics["to_rounds"])
    row["noise_floor"] = group.noise_floor
    row["spectral_gap"] = group.spectral_gap
    for name, values in run_metrics.items():
        row[name], row[f"{name}_std"] = _mean_and_std(group, values)
    row |= dict.fromkeys(measures.REFERENCES, math.nan)
    row |= study.group_baselines(group)
    for name, values in study.baseline_values(group).items():
        row[f"{name}_n"] = len(values)
    for name, values in run_metrics.items():
        row[f"{name}_n"] = _count_measured(values)
    row |= study.settings_of(group)
    row |= _custom_metric_columns(study, group)
    row["missing"] = group.missing
    return row | study.missing_records_cell(group)


def _metrics_of_runs(study: "Study", group: "RunGroup", target: Target | None) -> dict[str, list[float]]:
    """Return the final value of each metric for each run of a group, with NaN for a value that a run lacks."""
    by_run = [_table_metrics(run, group.curves[key], group.finals[key], target) for key, run in group.runs.items()]
    by_name = {}
    for name in by_run[0]:
        by_name[name] = [metrics.get(name, math.nan) for metrics in by_run]
    if is_simulated(group.first) and any(map(is_on_lan, study.runs)):
        by_name["to_wall_s"] = [math.nan] * len(by_run)  # beside live runs, the simulator's speed would mislead
    return by_name


def _count_measured(values: Sequence[float]) -> int:
    return sum(not math.isnan(value) for value in values)


def _mean_and_std(group: "RunGroup", values: Sequence[float]) -> tuple[float, float]:
    """Return the mean and the standard deviation over seeds, given one value per run. Either is NaN if undefined."""
    if not _count_measured(values):
        return math.nan, math.nan
    stats = mean_std(group.observations(values))
    return stats.mean, _none_to_nan(stats.std)


def _custom_metric_columns(study: "Study", group: "RunGroup") -> dict[str, float]:
    import pandas as pd

    names = [name for run in group.runs.values() for name in measures.custom_metric_names(run)]
    if _ranking_column(study).startswith(_CUSTOM_PREFIX):
        names.append(study.ranking_metric)
    columns = {}
    for name in dict.fromkeys(names):
        observed = pd.Series(group.final_observations(name), dtype=float)
        columns[f"{_CUSTOM_PREFIX}{name}"] = observed.mean()
        columns[f"{_CUSTOM_PREFIX}{name}_std"] = observed.std()
        columns[f"{_CUSTOM_PREFIX}{name}_n"] = len(group.final_values(name))
    return columns


def _ranking_column(study: "Study") -> str:
    """Return the column of `comparison_table` that has the ranking metric."""
    key = study.ranking_metric
    column = next((name for name, other in _QUANTITY_KEYS.items() if other == key), key)
    return column if key in QUANTITIES and column in HEADINGS else f"{_CUSTOM_PREFIX}{key}"


def main_columns(study: "Study", *, brief: bool = False) -> tuple[str, ...]:
    """Return the columns of `comparison_table` that the terminal and a report's first table show, or else LaTeX."""
    if not study.has_accuracy:
        # Of the three training losses, a table shows only the most informative one.
        losses = ("excess_loss", "train_objective", LOCAL_LOSS)
        shown = next((name for name in losses if any(group.ended_with(name) for group in study.groups)), LOCAL_LOSS)
        columns = [name for name in REACHED_LOSS if name == shown or name not in losses]
    elif brief:
        columns = [*BRIEF]
    else:
        columns = [*REACHED, "suboptimality"] if study.methods else [*REACHED]
    if (ranked := _ranking_column(study)) not in columns:
        columns.insert(columns.index("missing") + 1, ranked)
    return tuple(columns)


def format_comparison(
    table: "pd.DataFrame", labels: Sequence[str], columns: Sequence[str] | None = None
) -> "pd.DataFrame":
    """Format a comparison table as strings: mean ± std, units in the headings, and a dash for missing values.

    A mean that covers fewer runs than its row has is followed by their number, as in "12.5 (1 of 3)".

    Args:
        table: The result of `comparison_table`.
        labels: The columns that identify a group.
        columns: The metrics to show. Defaults to all metrics that at least one group has.
    """
    import pandas as pd

    selected = [name for name in columns or HEADINGS if name in table and table[name].notna().any()]
    formatted = {name: [_format_value(value) for value in table[name]] for name in labels}
    missing = pd.Series(math.nan, index=table.index)
    for name in selected:
        heading, unit, digits = HEADINGS.get(name) or _format_of(name.removeprefix(_CUSTOM_PREFIX))
        convert = to_percent if unit == 100 else float
        spreads = table.get(f"{name}_std", missing)
        runs = table.get("runs", table.get("seeds", missing) * table.get("folds", missing).fillna(1))
        formatted[heading] = [
            format_cell(convert(value), convert(spread), digits) + (f" ({n:g} of {total:g})" if 0 < n < total else "")
            for value, spread, n, total in zip(table[name], spreads, table.get(f"{name}_n", missing), runs, strict=True)
        ]
    return pd.DataFrame(formatted)


def tests_table(comparisons: Sequence["Comparison"], study: "Study") -> "pd.DataFrame":
    """Return a table of paired test results as strings: the difference, its 95 % interval and the p-values.

    Differences are in percentage points of accuracy, or in the unit of the study's ranking metric. `notes` returns the
    caveats of the tests.
    """
    import pandas as pd

    rows = []
    difference_column, unit, digits = _difference_format(study)
    for comparison in comparisons:
        test = comparison.test
        interval = (
            "–" if test.interval is None else " … ".join(format_signed(unit * end, digits) for end in test.interval)
        )
        rows.append(
            {
                study.compared: comparison.label,
                **{name: _format_value(value) for name, value in zip(study.within, comparison.within, strict=True)},
                "against": comparison.against,
                "seeds": str(test.n),
                difference_column: format_signed(unit * test.difference, digits),
                "95 % interval": interval,
                "p, paired t": format_p_value(test.t_p and test.t_p * test.selection_factor),
                "p, Holm": format_p_value(test.holm_p),
                "p, Wilcoxon": format_p_value(test.wilcoxon_p and test.wilcoxon_p * test.selection_factor),
            }
        )
    return pd.DataFrame(rows)


def exact_tests_table(comparisons: Sequence["Comparison"], study: "Study") -> "pd.DataFrame":
    """Return `tests_table` at full precision, with the ends of the interval also in `low` and `high`."""
    import pandas as pd

    difference_column, unit, _ = _difference_format(study)
    rows = []
    for comparison in comparisons:
        test = comparison.test
        low, high = (unit * end for end in test.interval or (math.nan, math.nan))
        interval = None if test.interval is None else f"{low} … {high}"
        t_p, wilcoxon_p = (p and min(1.0, p * test.selection_factor) for p in (test.t_p, test.wilcoxon_p))
        pair = [comparison.label, *comparison.within, comparison.against, test.n]
        rows.append([*pair, unit * test.difference, interval, t_p, test.holm_p, wilcoxon_p, low, high])
    results = [difference_column, "95 % interval", "p, paired t", "p, Holm", "p, Wilcoxon", "low", "high"]
    table = pd.DataFrame(rows, columns=[study.compared, *study.within, "against", "seeds", *results])
    groups = {group.key: group for group in study.groups}
    cells = [study.missing_records_cell(groups[c.within, c.label], groups[c.within, c.against]) for c in comparisons]
    return table.join(pd.DataFrame(cells))


def _difference_format(study: "Study") -> tuple[str, int, int]:
    """Return the heading, scale factor and digits of a difference in the ranking metric."""
    if study.quantity.is_percent:
        return "points", 100, 2
    return study.ranking_metric.replace("_", " "), 1, -3


def notes(comparisons: Sequence["Comparison"]) -> list[str]:
    """Return the distinct caveats of the given significance tests, in sorted order."""
    selections = {
        f"the best of {2 * factor:g} groups was selected on the same results, so the paired t and Wilcoxon p-values "
        f"are multiplied by {factor:g}, and the intervals are widened to match"
        for comparison in comparisons
        if (factor := comparison.test.selection_factor) > 1 and comparison.test.n > 1
    }
    return sorted({comparison.test.note for comparison in comparisons} - {""} | selections)


def agreements_table(agreements: Sequence["Agreement"], study: "Study") -> "pd.DataFrame":
    """Return a table of the rank correlations between predicted noise floors and measured results, as strings."""
    import pandas as pd

    rows = []
    for agreement in agreements:
        row = {name: _format_value(value) for name, value in zip(study.within, agreement.within, strict=True)}
        row["topologies"] = str(max(agreement.distance.n, agreement.accuracy.n))
        for name, rank in (("Ξ²", agreement.distance), ("accuracy", agreement.accuracy)):
            row |= {
                f"ρ, {name}": format_cell(_none_to_nan(rank.rho), math.nan, 3),
                f"p, {name}": format_p_value(rank.p),
            }
        rows.append(row)
    return pd.DataFrame(rows)


def caption(
    title: str,
    name: str,
    table: "pd.DataFrame",
    target: Target | None = None,
    best: str = "best",
    pairing: str = "paired by seed",
) -> str:
    """Return the caption for the LaTeX table called `name`: "comparison", "tests" or "prediction".

    `best` and `pairing` are the study's `best_adjective` and `pairing`.
    """
    has_spread = any("±" in str(value) for column in table for value in table[column])
    text = _CAPTIONS[name] if has_spread or name != "comparison" else ""
    has_folds = HEADINGS["folds"][0] in table or "folds" in table
    text = text.format(repeats="seeds and cross-validation folds" if has_folds else "seeds", best=best, pairing=pairing)
    if target is not None and name == "comparison":
        text += f". {describe_target(target)}"
    return f"{title}{text}."


def describe_target(target: Target) -> str:
    """Return sentences, without the final period, that name the target and the seeds that its costs cover."""
    return f"Target: {target.description}. Costs to target cover only the seeds that reached it"


def drop_constant_columns(table: "pd.DataFrame", labels: Sequence[str]) -> tuple["pd.DataFrame", str]:
    """Drop the columns that have the same value in every row, and return the table and a sentence listing them.

    Args:
        labels: The columns that are never dropped.
    """
    constant_columns = (
        [name for name in table if name not in labels and table[name].nunique() == 1] if len(table) > 1 else []
    )
    description = "; ".join(
        f"{name} = {table[name].iloc[0]}" for name in constant_columns if table[name].iloc[0] != "–"
    )
    return table.drop(columns=constant_columns), f" Same in every row: {description}." if description else ""


def format_baselines(references: Mapping[str, float]) -> str:
    """Format the baseline accuracies as one line of text, or return "" if there are none."""
    labels = {
        "alone": "each peer alone",
        "fedavg": "exact average every round (FedAvg)",
        "pooled": "all data in one place",
    }
    return ", ".join(f"{labels[name]} {format_percent(value)}" for name, value in references.items())


def write(path: Path, text: str) -> Path:
    """Write text to a file, creating its parent folders, or raise `DataError` if that fails."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        atomic_files.overwrite(path, text.encode())
    except OSError as error:
        raise DataError(f"cannot write {path}: {error.strerror}") from error
    return path


def _format_value(value: object) -> str:
    if value != value:
        return "–"
    return f"{value:g}" if isinstance(value, float | np.floating) else str(value)


def _none_to_nan(value: float | None) -> float:
    return math.nan if value is None else value
