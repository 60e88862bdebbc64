"""Draws sequences of queries, plans and fits on tables with rare values, and solves the answers for single rows.

The attacker knows all columns except the secret outcomes `cd4` and `sick`, and even which rows the owners withhold. It
turns each released table into linear equations on a secret column. Run this file for a range of seeds:

    python -m tests.claims.test_random_plans 0 2000 shared     # queries and plans
    python -m tests.claims.test_random_plans 0 2000 separate   # the same, but queries have their own history
    python -m tests.claims.test_random_plans 0 2000 plans      # the same plans without the queries
    python -m tests.claims.test_random_plans 0 2000 unguarded  # these plans, which are not compared with each other
"""

import argparse
import re
from collections import Counter
from contextlib import ExitStack, suppress
from unittest.mock import patch

import numpy as np
import pandas as pd
import pytest
from scipy import special

from p2pfl.fits.requests.request import FitError
from p2pfl.grid.messages.questions import ColumnStatistics
from tests.support.fits import MemoryHistory, reported_rows, run_fit, run_query, run_study, summarized_rows

ROWS, SITES = 180, 3
TERMS = [
    "count",
    "I(count > 0)",
    "I(count ^ 2)",
    "C(count)",
    "age",
    "I(age > 59)",
    "I(age > 60)",
    "arm",
    "twin",
    "dose",
]
BINS = {"cd4": (0, 1000, 10), "sick": (0, 1, 2), "age": (40, 80, 8), "count": (0, 3, 3), "dose": (0, 1, 4)}
CRITERIA = ["age >= 45", "age >= 46", "age < 79", "count < 2", "arm == 1", "twin == 1"]


def draw_table(rng):
    """Return a table in which a few rows have a count of 2, a `twin` that differs from `arm`, or no dose."""
    table = pd.DataFrame({name: rng.integers(2, size=ROWS) for name in ("count", "arm", "sick")})
    table = table.assign(age=rng.integers(40, 80, ROWS), cd4=rng.normal(500, 120, ROWS), dose=rng.random(ROWS))
    rare, changed, empty = (rng.choice(ROWS, rng.integers(1, limit), replace=False) for limit in (3, 3, 14))
    table["twin"] = table["arm"] ^ table.index.isin(changed)
    table.loc[rare, "count"], table.loc[empty, "dose"] = 2, np.nan
    draws = [MemoryHistory(site).draw(range(ROWS // SITES)) for site in range(SITES)]
    return table.assign(hospital=np.arange(ROWS) // (ROWS // SITES), draw=np.concatenate(draws))


def draw_analysis(rng, secret):
    terms = " + ".join(rng.choice(TERMS, rng.integers(1, 3), replace=False))
    if rng.random() < 0.25:
        return "baseline", f"sick ~ {terms}" if secret == "sick" else f"{rng.choice(['arm', 'twin'])} ~ cd4"
    return "linear" if secret == "cd4" else "logistic", f"{secret} ~ {terms}"


def request_fits(table, rng, secret, histories, counts):
    """Return the results of a single fit or of a plan."""
    if rng.random() < 0.5:
        counts["analyses"] += 1
        return [run_fit(table, *draw_analysis(rng, secret), histories=histories)]
    analyses = [
        (
            *draw_analysis(rng, secret),
            {"include": rng.choice(CRITERIA, rng.integers(2)).tolist(), "adjust_for_site": rng.random() < 0.5},
        )
        for _ in range(rng.integers(1, 3))
    ]
    counts["analyses"] += len(analyses)
    return list(run_study(table, *analyses, histories=histories).results.values())


def collect_answers(table, rng, query_rng, secret, mode, counts):
    """Yield the results of two to four fits or plans, and of queries about the secret before, between or after them."""
    histories = [MemoryHistory(site) for site in range(SITES)]
    query_histories = histories if mode == "shared" else [MemoryHistory(site) for site in range(SITES)]
    steps = [None] * rng.integers(2, 5)  # the column of a query, or None for fits
    if mode in ("shared", "separate"):
        for column in (secret, query_rng.choice(list(BINS))):
            steps.insert(query_rng.integers(len(steps) + 1), str(column))
    for column in steps:
        with suppress(FitError):
            if column is None:
                results = request_fits(table, rng, secret, histories, counts)
                counts["answered analyses"] += len(results)
                yield from results
                continue
            counts["queries"] += 1
            bins = BINS[column] if query_rng.random() < 0.5 else None
            statistics = run_query(table, column, bins, histories=query_histories)
            counts["answered queries"] += 1
            if column == secret:
                yield statistics


def term_values(rows, term):
    if term == "intercept":
        return pd.Series(1.0, rows.index)
    if found := re.match(r"count \(merged\) = (\d)", term):  # the rare count of 2 has joined the count of 1
        return (rows["count"].clip(upper=1) == int(found[1])) * 1.0
    return rows.eval(term.replace(" = ", " == ").replace("^", "**")) * 1.0


def equations(table, result):
    """Yield pairs of weights for the used rows, and the weighted total of the secret column."""
    if isinstance(result, ColumnStatistics):
        yield term_values(table, "intercept"), result.sum
        return
    rows, released = reported_rows(table, result), result.table
    if result.method == "baseline":
        yield from baseline_equations(rows, result)
        return
    x = pd.DataFrame({term: term_values(rows, term) for term in released["term"]})
    if "intercept" not in x:
        if result.method == "logistic":  # the equations would need the owners' intercepts
            return
        x -= x.groupby(rows["hospital"]).transform("mean")
    predictor = x @ released["coefficient"].to_numpy()
    fitted = predictor if result.method == "linear" else special.expit(predictor)
    yield from ((x[term], x[term] @ fitted) for term in x)


def baseline_equations(table_rows, result):
    for row in result.table.itertuples():
        is_listed_twice = {row.variable, f"C({row.variable})"} <= set(result.formula.split())
        name = f"C({row.variable})" if is_listed_twice and pd.notna(row.level) else row.variable
        rows = summarized_rows(table_rows, result, name)
        if row.variable == "cd4" and pd.notna(row.mean):
            yield term_values(rows, "intercept" if row.group == "all" else row.group), row.count * row.mean
        elif row.group != "sick = 1" or row.level == "others":
            continue
        elif row.variable == "rows":
            yield term_values(rows, "intercept"), row.count
        elif pd.isna(row.level):
            values = term_values(rows, row.variable).dropna()
            yield values * 0 + 1, row.count
            if pd.notna(row.mean):
                yield values, row.count * row.mean
            if pd.notna(row.std):
                yield values**2, (row.count - 1) * row.std**2 + row.count * row.mean**2
        else:
            is_threshold = " " in row.level
            term = f"{row.variable.split()[0]} {row.level}" if is_threshold else f"{row.variable} = {row.level}"
            yield term_values(rows, term), row.count


def attack(seed, mode, counts):
    """Return whether the answers of one try give the secret value of some row. Adds its requests to `counts`."""
    rng = np.random.default_rng(seed)
    table, secret = draw_table(rng), rng.choice(["cd4", "sick"])
    results = list(collect_answers(table, rng, np.random.default_rng([seed, 1]), secret, mode, counts))
    found = [equation for result in results for equation in equations(table, result)]
    if not found:
        return False
    weights = np.array([each.reindex(table.index, fill_value=0.0) for each, _ in found])
    totals, truth = np.array([total for _, total in found]), table[secret].to_numpy()
    np.testing.assert_allclose(weights @ truth, totals, 1e-6, 1e-5)  # the attacker has understood the answers
    scales = np.linalg.norm(weights, axis=1) + 1e-300
    inverse = np.linalg.pinv(weights / scales[:, None], 1e-9)
    is_solved = np.einsum("ij,ji->i", inverse, weights / scales[:, None]) > 0.999
    return bool((np.abs(inverse @ (totals / scales) - truth)[is_solved] < 0.01).any())


def find_recoveries(seeds, mode):
    """Return the seeds that recover a row, and the numbers of requests and answers."""

    def nothing(*arguments):
        yield from ()
        return []

    counts = Counter()
    with ExitStack() as stack:
        if mode == "unguarded":
            stack.enter_context(patch("p2pfl.fits.guards.disclosure.DisclosureGuard._near_pairs", nothing))
            stack.enter_context(patch("p2pfl.fits.guards.leverage._check_stack", lambda *arguments: []))
        return [seed for seed in seeds if attack(seed, mode, counts)], counts


@pytest.mark.slow
@pytest.mark.parametrize("tries", [3, pytest.param(60, marks=pytest.mark.exhaustive)])
def test_no_row_is_recovered(tries):
    recoveries, counts = find_recoveries(range(tries), "shared")
    assert counts["answered analyses"] >= 2 * tries
    assert counts["answered queries"] >= tries
    assert not recoveries


@pytest.mark.slow
def test_notes_tell_a_number_from_its_categories():
    assert not attack(411, "shared", Counter())  # its table omits rows from C(count), but not from count


@pytest.mark.exhaustive
def test_many_rows_are_recovered_without_the_guards():
    assert len(find_recoveries(range(40), "unguarded")[0]) >= 4


@pytest.mark.exhaustive
def test_rows_are_recovered_if_queries_have_their_own_history():
    assert find_recoveries([0, 31], "separate")[0]


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("start", type=int)
    parser.add_argument("stop", type=int)
    parser.add_argument("modes", nargs="+", choices=["shared", "separate", "plans", "unguarded"])
    arguments = parser.parse_args()
    for mode in arguments.modes:
        recoveries, counts = find_recoveries(range(arguments.start, arguments.stop), mode)
        print(f"{mode}: {len(recoveries)} tries recover a row; first seeds: {recoveries[:20]}")
        for kind in filter(counts.get, ("analyses", "queries")):
            answered = counts[f"answered {kind}"]
            print(f"  {answered} of {counts[kind]} {kind} are answered ({answered / counts[kind]:.1%})", flush=True)
