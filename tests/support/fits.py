"""Runs fits between owners in one process, adding their contributions without a network."""

import re
import zlib
from dataclasses import replace
from importlib.resources import files

import numpy as np
import pandas as pd
from scipy import stats

from p2pfl.fits.guards.history import SubsetHistory
from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.program import FitSums
from p2pfl.fits.queries.sums import LocalQuery, QuerySums
from p2pfl.fits.requests.formula import make_request
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.result import FitResult, to_result
from p2pfl.fits.study.plan_file import load_plan
from p2pfl.fits.study.result import StudyResult, to_study_result
from p2pfl.grid.messages.questions import ColumnQuery
from p2pfl.grid.questions.columns import HISTOGRAM_SUFFIX, build_sum_spec, local_contributions, totals_to_statistics


def heart_table() -> pd.DataFrame:
    """Return the 920 patients of the four hospitals."""
    return pd.read_csv(str(files("p2pfl.data.sources") / "heart.csv"))


def survival_table(rows: int = 1200, seed: int = 0) -> pd.DataFrame:
    """Return a simulated trial at four hospitals with different baseline hazards, tied times and a count outcome."""
    rng = np.random.default_rng(seed)
    site, age, arm = rng.integers(4, size=rows), rng.normal(60, 10, rows).round(), rng.integers(3, size=rows)
    risk = np.exp(0.03 * (age - 60) - 0.3 * arm + 0.2 * site)
    death, dropout = rng.exponential(30 / risk), rng.uniform(1, 90, rows)
    months = np.ceil(np.minimum(death, dropout))
    return pd.DataFrame(
        {
            "hospital": np.array(["a", "b", "c", "d"])[site],
            "age": age,
            "arm": np.array(["control", "high", "low"])[arm],
            "smoker": rng.integers(2, size=rows),
            "months": months,
            "died": (death <= dropout).astype(int),
            "visits": rng.poisson(0.1 * months * risk),
        }
    )


def by_hospital(table: pd.DataFrame) -> list[pd.DataFrame]:
    return [part for _, part in table.groupby("hospital")]


class MemoryHistory:
    """A history that is not stored, and whose withheld rows depend only on a seed."""

    def __init__(self, seed=0):
        self.subsets, self._seed = [], seed

    def record(self, subsets):
        self.subsets = list(dict.fromkeys((*self.subsets, *subsets)))

    def record_contents(self, contents):
        pass

    def columns_with_own_categories(self):
        return set()

    def draw(self, patients):
        codes = pd.factorize(pd.Series(patients))[0]
        return np.random.default_rng([self._seed, 99]).random(len(codes))[codes]


class SeededHistory(SubsetHistory):
    """The history in `P2PFL_HOME`, with seeded withheld rows."""

    def draw(self, patients):
        return MemoryHistory(int(self._dataset[-1], 36)).draw(patients)


def as_local_table(part, has_stamps):
    stamps = {name.lower(): str(zlib.crc32(cells.to_json().encode())) for name, cells in part.items() if has_stamps}
    return LocalTable(part, part.get("patient"), stamps=stamps)


def make_owners(parts, histories, has_stamps):
    """Return the table and the history of each owner. See `run_plan`."""
    parts = by_hospital(parts) if isinstance(parts, pd.DataFrame) else parts
    tables = [p if isinstance(p, LocalTable) else as_local_table(p, has_stamps) for p in parts]
    if has_stamps:
        version = str(zlib.crc32(repr([table.stamps for table in tables]).encode()))
        tables = [replace(table, version=version) for table in tables]
    histories = histories or [SeededHistory("fits", f"owner {k}") for k in range(len(parts))]
    return list(zip(tables, histories, strict=True))


def run_query(parts, column, bins=None, *, histories=None, has_stamps=False, amended=()):
    """Return the statistics of a numeric column as a scientist in the grid receives them. See `run_plan`."""
    owners = make_owners(parts, histories, has_stamps)
    queries = [ColumnQuery(column=column, bins=bins)]
    spec = build_sum_spec(queries)
    histograms = {column: column + HISTOGRAM_SUFFIX} if bins else {}
    programs = []
    for position, (table, history) in enumerate(owners):
        values = local_contributions(queries, {column: table.frame[column].dropna().to_numpy(float)}, len(table.frame))
        query = LocalQuery(spec, spec.encode(values), [column], histograms, amended=amended)
        programs.append(QuerySums(query, table, history, owners=len(owners)).start(position, len(owners)))
    return totals_to_statistics(queries, run_programs(programs))[0]


def run_plan(parts, plan: StudyPlan, *, histories=None, min_owners=3, totals=None, has_stamps=False):
    """Run a plan on a table that is split by hospital, or on a list of tables. A column `patient` is the group.

    Args:
        histories: The history of each owner. By default, they are kept in `P2PFL_HOME`.
        has_stamps: Whether changed columns are amendments, as in the grid.
        totals: A list to which the total of every sum is appended.
    """
    owners = make_owners(parts, histories, has_stamps)
    sums = [FitSums(plan, *owner, owners=len(owners), min_owners=min_owners) for owner in owners]
    report = run_programs([each.start(k, len(owners)) for k, each in enumerate(sums)], totals)
    return report, [f"owner {k}" for k in range(len(owners))], {}


def with_overdispersion(fit):
    """Return a Poisson fit of statsmodels, with quasi-Poisson errors if its counts are overdispersed."""
    import statsmodels.api as sm

    dispersion = (fit.resid_pearson**2).sum() / fit.df_resid
    if dispersion <= 1.15:
        return fit
    model = sm.GLM(fit.model.endog, fit.model.exog, sm.families.Poisson(), offset=getattr(fit.model, "offset", None))
    return model.fit(start_params=fit.params, scale=round(float(dispersion), 1))


def run_fit(parts, method, formula, times=None, **options) -> FitResult:
    """Run a single fit. See `run_plan`."""
    request = make_request(method, formula, times)
    report, *owners = run_plan(parts, StudyPlan((request,)), **options)
    return to_result(request, report.only_fit(), *owners)


def run_study(parts, *analyses, include=(), derive=None, labels=None, **options) -> StudyResult:
    """Run a plan whose analyses, named "0", "1" and so on, are given as (method, formula) or with a dict of keys."""
    analysis = [
        {"name": str(k), "method": method, "formula": formula, **dict(*more)}
        for k, (method, formula, *more) in enumerate(analyses)
    ]
    plan, text = load_plan(
        {
            "title": "trial",
            "include": list(include),
            "derive": derive or {},
            "labels": labels or {},
            "analysis": analysis,
        }
    )
    return to_study_result(plan, text, *run_plan(parts, plan, **options))


def independently(table):
    """Return the arguments for one of many independent studies. Without a column `hospital`, there is one owner."""
    parts = by_hospital(table) if "hospital" in table else [table]
    return {"parts": parts, "histories": [MemoryHistory() for _ in parts], "min_owners": 1}


def fit_study(table, method, formula, times=None) -> FitResult:
    """Run a single fit in one of many independent studies."""
    return run_fit(method=method, formula=formula, times=times, **independently(table))


def reported_rows(table: pd.DataFrame, result: FitResult) -> pd.DataFrame:
    """Apply a patient flow. The withheld rows have the lowest secret numbers in the column `draw`."""
    for reason in (reason for exclusion in result.flow for reason in exclusion.reason.split(", or ")):
        if found := re.match(r"no value for (\S+)", reason):
            table = table.dropna(subset=found[1])
        elif reason.startswith("not "):
            table = table.query(reason.removeprefix("not ").replace(" = ", " == "))
    is_withheld = any("withheld" in exclusion.reason for exclusion in result.flow)
    return table.nlargest(result.rows, "draw") if is_withheld else table


def summarized_rows(rows: pd.DataFrame, result: FitResult, variable: str) -> pd.DataFrame:
    """Apply the note on the further rows that one variable of a baseline table omits, as in `reported_rows`."""
    found = re.search(rf"[:,] {re.escape(variable)} \((\d+) in total; (.*?)\)", " ".join(result.notes))
    if not found:
        return rows
    complete = rows.dropna(
        subset=[re.match(r"(?:C\()?(\w+)", variable)[1], *re.findall(r"no value for (\w+)", found[2])]
    )
    return complete.nlargest(len(rows) - int(found[1]), "draw") if "withheld" in found[2] else complete


def pooled_survival(rows: pd.DataFrame, times) -> np.ndarray:
    """Return SciPy's Kaplan-Meier estimate from the exact values of the columns `months` and `died`."""
    return stats.ecdf(stats.CensoredData.right_censored(rows["months"], rows["died"] == 0)).sf.evaluate(times)


def run_programs(programs, totals=None):
    """Add the contributions of all owners until they finish, and return their common report."""
    total, reports = None, []
    while not reports:
        contributions = []
        for program in programs:
            try:
                contributions.append(program.send(total))
            except StopIteration as finished:
                reports.append(finished.value)
        total = sum(contributions)
        if totals is not None and contributions:
            totals.append(total)
    assert reports == [reports[0]] * len(programs)
    return reports[0]
