"""Runs fits between owners in one process, adding their contributions without a network."""

from importlib.resources import files

import numpy as np
import pandas as pd
from scipy import stats

from p2pfl.fits.disclosure import SubsetHistory
from p2pfl.fits.formula import make_request
from p2pfl.fits.program import FitSums
from p2pfl.fits.result import FitResult, to_result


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


def run_fit(parts, method, formula, times=None, *, totals=None) -> FitResult:
    """Fit a table that is split by hospital, or a list of tables. The history of subsets is kept in `P2PFL_HOME`.

    Args:
        totals: A list to which the total of every sum is appended.
    """
    parts = by_hospital(parts) if isinstance(parts, pd.DataFrame) else parts
    request, count = make_request(method, formula, times), len(parts)
    programs = [
        FitSums(request, part, SubsetHistory("fits", f"owner {k}"), owners=count, min_owners=3).start(k, count)
        for k, part in enumerate(parts)
    ]
    return to_result(request, run_programs(programs, totals), [f"owner {k}" for k in range(count)], {})


class _NoHistory:
    subsets = ()

    def record(self, subsets):
        pass


def fit_study(table, method, formula, times=None) -> FitResult:
    """Fit one of many independent studies. A table without a column `hospital` has one owner, which is faster."""
    parts = by_hospital(table) if "hospital" in table else [table]
    request, count = make_request(method, formula, times), len(parts)
    sums = [FitSums(request, part, _NoHistory(), owners=count, min_owners=1) for part in parts]
    return to_result(request, run_programs([each.start(k, count) for k, each in enumerate(sums)]), [], {})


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
